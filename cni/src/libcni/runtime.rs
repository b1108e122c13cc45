//! The runtime's arguments for an attachment.

use std::collections::BTreeMap;
use std::path::PathBuf;

use serde_json::Value;

use crate::types::GcAttachment;

/// The arguments of one call, except for the configuration.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct RuntimeConf {
    /// The container's id.
    pub container_id: String,
    /// The path of the container's network namespace; may be empty for DEL.
    pub netns: String,
    /// The name of the interface to create in the namespace.
    pub if_name: String,
    /// CNI_ARGS, in order.
    pub args: Vec<(String, String)>,
    /// Argument values by capability name, such as `portMappings`. In `runtimeConfig`, a plugin
    /// receives the values of the capabilities that its configuration declares.
    pub capability_args: BTreeMap<String, Value>,
    /// The cache directory, unless the [`CniConfig`](super::CniConfig) sets one. libcni's
    /// contract has this field.
    pub cache_dir: Option<PathBuf>,
}

impl RuntimeConf {
    /// Creates a configuration with no CNI_ARGS or capability arguments.
    pub fn new(
        container_id: impl Into<String>,
        netns: impl Into<String>,
        if_name: impl Into<String>,
    ) -> Self {
        Self {
            container_id: container_id.into(),
            netns: netns.into(),
            if_name: if_name.into(),
            ..Self::default()
        }
    }
}

/// A cached attachment.
#[derive(Clone, Debug, PartialEq)]
pub struct NetworkAttachment {
    /// The container's id.
    pub container_id: String,
    /// The network's name.
    pub network: String,
    /// The interface's name.
    pub if_name: String,
    /// The configuration list (or single configuration) that ADD was called with.
    pub config: Vec<u8>,
    /// The path of the network namespace; empty in entries written by libcni before 1.2.0.
    pub netns: String,
    /// CNI_ARGS.
    pub cni_args: Vec<(String, String)>,
    /// Argument values by capability name, such as `portMappings`.
    pub capability_args: BTreeMap<String, Value>,
}

impl NetworkAttachment {
    /// Returns the arguments for a DEL of this attachment.
    #[must_use]
    pub fn runtime_conf(&self) -> RuntimeConf {
        RuntimeConf {
            args: self.cni_args.clone(),
            capability_args: self.capability_args.clone(),
            ..RuntimeConf::new(&self.container_id, &self.netns, &self.if_name)
        }
    }
}

/// The attachments that garbage collection must keep.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct GcArgs {
    /// All of the network's attachments that are in use. An empty list means that none are.
    pub valid_attachments: Vec<GcAttachment>,
}
