//! Identifies the attachment that a command refers to, and looks it up in the CNI cache.

use cni::libcni::{Cni as _, CniConfig, NetworkAttachment, NetworkConfigList, RuntimeConf};
use cni::types::v100;
use serde::Serialize;
use sha2::{Digest, Sha512};
use weft_agent_client::failure::Failure;
use weft_datapath::kernel::error::NetlinkError;
use weft_datapath::kernel::namespace::Namespace;

use crate::cli::{PodNetworkArgs, PodTargetArgs, PodValueArgs};
use crate::commands::endpoint;
use crate::commands::pod::{configuration, refusal};

/// Number of digest bytes in a derived container id.
const DIGEST_BYTES: usize = 10;

/// Whether a namespace exists.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(rename_all = "lowercase")]
pub(super) enum Presence {
    /// The namespace exists.
    There,
    /// The path does not exist or is not a namespace.
    Gone,
    /// The path is unknown or cannot be opened.
    Unknown,
}

impl Presence {
    /// Checks whether the namespace at a path exists.
    pub(super) fn of(netns: &str) -> Self {
        if netns.is_empty() {
            return Self::Unknown;
        }
        match Namespace::open(netns) {
            Ok(_) => Self::There,
            Err(NetlinkError::NamespaceGone(_) | NetlinkError::NotNamespace(_)) => Self::Gone,
            Err(_) => Self::Unknown,
        }
    }
}

/// The attachment that the command's arguments select.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Target {
    container_id: Option<String>,
    netns: Option<String>,
    if_name: String,
}

impl Target {
    /// Builds the target from the command's arguments.
    pub(super) fn of(args: &PodTargetArgs) -> Result<Self, Failure> {
        Ok(Self {
            container_id: args.container_id.clone(),
            netns: endpoint::path_of(args.netns.as_deref(), args.pid)?,
            if_name: args.ifname.clone(),
        })
    }

    /// Builds the plugin arguments for an attachment that is not cached.
    pub(super) fn runtime_conf(&self, values: &PodValueArgs) -> RuntimeConf {
        let netns = self.netns.clone().unwrap_or_default();
        let id = self.container_id.clone().unwrap_or_else(|| derived_id(&netns));
        let mut rt = RuntimeConf::new(id, netns, &self.if_name);
        apply_values(&mut rt, values);
        rt
    }

    /// Finds the target in the cache: by container id if given, otherwise by namespace.
    pub(super) fn find<'a>(
        &self,
        network: &str,
        cached: &'a [NetworkAttachment],
    ) -> Result<Option<&'a NetworkAttachment>, Failure> {
        let of_network = |attachment: &&NetworkAttachment| {
            attachment.network == network && attachment.if_name == self.if_name
        };
        let is_meant = |attachment: &&NetworkAttachment| match (&self.container_id, &self.netns) {
            (Some(id), _) => attachment.container_id == *id,
            (None, Some(netns)) => is_same_path(&attachment.netns, netns),
            (None, None) => false,
        };
        let found: Vec<_> = cached.iter().filter(of_network).filter(is_meant).collect();
        if let [first, second, ..] = found[..] {
            return Err(Failure::usage(format!(
                "`{}` and `{}` are both attached to `{network}` in that namespace",
                first.container_id, second.container_id
            ))
            .with_hint("select one with --container-id"));
        }
        Ok(found.first().copied())
    }
}

/// An attachment with the configuration and the arguments to call its plugins with.
#[derive(Debug)]
pub(super) struct Resolved {
    /// The configuration.
    pub(super) list: NetworkConfigList,
    /// The arguments.
    pub(super) rt: RuntimeConf,
    /// Whether the attachment is in the cache.
    pub(super) is_cached: bool,
}

impl Resolved {
    /// Finds the attachment, with the network configuration that was cached when it was added.
    /// Falls back to the current configuration.
    pub(super) fn find(
        cni: &CniConfig,
        network: &PodNetworkArgs,
        target: &PodTargetArgs,
        values: &PodValueArgs,
    ) -> Result<Self, Failure> {
        let target = Target::of(target)?;
        let given = configuration::given(network)?;
        let name = configuration::name(network, given.as_ref())?;
        let cached = all(cni)?;
        let Some(attachment) = target.find(&name, &cached)? else {
            let list = given.map_or_else(|| configuration::wanted(network), Ok)?;
            return Ok(Self { list, rt: target.runtime_conf(values), is_cached: false });
        };
        let mut rt = attachment.runtime_conf();
        if let Some(netns) = &target.netns {
            rt.netns.clone_from(netns);
        }
        apply_values(&mut rt, values);
        let list = given.or_else(|| configuration::from_cache(attachment).ok());
        let list = list.map_or_else(|| configuration::wanted(network), Ok)?;
        Ok(Self { list, rt, is_cached: true })
    }
}

/// Returns all cached attachments. Runtimes with libcni before 1.2.0, including containerd 1.6, do
/// not record the namespace path, so the path is then taken from the cached CNI result.
pub(super) fn all(cni: &CniConfig) -> Result<Vec<NetworkAttachment>, Failure> {
    let mut all = cni.get_cached_attachments(None).map_err(|error| refusal::of_cache(&error))?;
    for attachment in all.iter_mut().filter(|attachment| attachment.netns.is_empty()) {
        let Some(result) = result(attachment, cni) else { continue };
        let mut inside = result.interfaces.into_iter().filter(|it| !it.sandbox.is_empty());
        if let Some(own) = inside.find(|interface| interface.name == attachment.if_name) {
            attachment.netns = own.sandbox;
        }
    }
    Ok(all)
}

/// Returns an attachment's cached result, or `None` if it cannot be read.
pub(super) fn result(attachment: &NetworkAttachment, cni: &CniConfig) -> Option<v100::Result> {
    let current = NetworkConfigList {
        name: attachment.network.clone(),
        cni_version: cni::version::CURRENT.to_owned(),
        ..NetworkConfigList::default()
    };
    let result = cni.get_network_list_cached_result(&current, &attachment.runtime_conf());
    result.ok().flatten()?.to_current().ok()
}

/// Overrides the values in `rt` with those from the command line.
fn apply_values(rt: &mut RuntimeConf, values: &PodValueArgs) {
    let args: Vec<_> = values.args.iter().flat_map(|pairs| pairs.0.iter().cloned()).collect();
    if !args.is_empty() {
        rt.args = args;
    }
    rt.capability_args.extend(values.cap.iter().flat_map(|all| all.0.clone()));
}

/// Compares two paths, treating `/var/run` as an alias of `/run`.
fn is_same_path(one: &str, other: &str) -> bool {
    let plain = |path: &str| match path.strip_prefix("/var/run/") {
        Some(rest) => format!("/run/{rest}"),
        None => path.to_owned(),
    };
    plain(one) == plain(other)
}

/// Derives a container id from a namespace's path, as cnitool does.
fn derived_id(netns: &str) -> String {
    format!("cnitool-{}", hex::encode(&Sha512::digest(netns)[..DIGEST_BYTES]))
}

#[cfg(test)]
mod tests;
