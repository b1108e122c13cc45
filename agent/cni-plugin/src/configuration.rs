//! The configuration that all commands need: the network, the agent's socket and the IPAM plugin.
//!
//! DEL must work with a configuration that ADD would reject, so the keys that only ADD needs are
//! parsed in [`super::requested`].

use std::path::PathBuf;

use cni::skel::CmdArgs;
use cni::types::{Code, NetConf, PluginError};
use serde_json::{Map, Value};
use weft_agent_client::client::DEFAULT_SOCKET;
use weft_agent_client::network_options::{EncryptionRequest, encryption};
use weft_agent_client::text::nearest;
use weft_api::control::{AttachmentKey, AttachmentRef};

use super::field::{self, invalid};
use super::socket::Agent;

/// The configuration keys that this plugin reads in addition to those of the CNI specification. The
/// key `args` is a convention shared with other plugins.
const PLUGIN_KEYS: [&str; 15] = [
    "args",
    "network",
    "subnet",
    "ipv6",
    "mtu",
    "ips",
    "mac",
    "ranges",
    "isGateway",
    "ipMasq",
    "multicast",
    "floating",
    "publishPorts",
    "socket",
    "runtimeConfig",
];

/// A decoded network configuration.
pub(super) struct Configuration {
    /// The keys that the specification defines.
    pub(super) standard: NetConf,
    /// Every key of the configuration, with its JSON value.
    pub(super) members: Map<String, Value>,
}

impl Configuration {
    /// Decodes standard input.
    pub(super) fn decode(stdin: &[u8]) -> Result<Self, PluginError> {
        let undecodable = |error: serde_json::Error| {
            PluginError::new(Code::DECODING_FAILURE, format!("network configuration: {error}"))
        };
        let standard = NetConf::decode(stdin).map_err(undecodable)?;
        let members = serde_json::from_slice(stdin).map_err(undecodable)?;
        Ok(Self { standard, members: named(members) })
    }

    /// Returns the Weft network's name: `network`, or else the configuration's name.
    pub(super) fn network(&self) -> Result<String, PluginError> {
        let named: Option<String> = field::read(&self.members, "network")?;
        let network = named.unwrap_or_else(|| self.standard.name.clone());
        if network.is_empty() {
            return Err(invalid("network", "the network name must not be empty"));
        }
        Ok(network)
    }

    /// Returns a client for the local agent.
    pub(super) fn agent(&self) -> Result<Agent, PluginError> {
        let socket: Option<PathBuf> = field::read(&self.members, "socket")?;
        let socket = socket.unwrap_or_else(|| DEFAULT_SOCKET.into());
        if !socket.is_absolute() {
            return Err(invalid("socket", "the path must be absolute"));
        }
        Ok(Agent { socket })
    }

    /// Returns the third-party IPAM plugin, if there is one.
    pub(super) fn ipam(&self) -> Option<&str> {
        Some(self.standard.ipam.plugin_type.as_str()).filter(|plugin| !plugin.is_empty())
    }

    /// Identifies the attachment that the call refers to.
    pub(super) fn attachment(&self, args: &CmdArgs) -> Result<AttachmentRef, PluginError> {
        let key =
            AttachmentKey { container_id: args.container_id.clone(), ifname: args.if_name.clone() };
        let configuration = self.standard.name.clone();
        Ok(AttachmentRef { network: self.network()?, configuration, key })
    }

    /// Returns the keys that this plugin ignores.
    pub(super) fn unknown(&self) -> impl Iterator<Item = &str> {
        let is_unread =
            |key: &&str| !is_known(key) && encryption(key, "") == EncryptionRequest::Unsaid;
        self.members.keys().map(String::as_str).filter(is_unread)
    }

    /// Rejects a misspelt key, because ignoring it would create the network with the wrong
    /// settings.
    pub(super) fn refuse_mistyped(&self) -> Result<(), PluginError> {
        // Skip short keys, because they often resemble a known key by coincidence.
        for key in self.unknown().filter(|key| key.len() > 4) {
            if let Some(meant) = nearest(key, PLUGIN_KEYS) {
                return Err(invalid(key, format!("unknown key; did you mean `{meant}`?")));
            }
        }
        Ok(())
    }
}

fn is_known(key: &str) -> bool {
    PLUGIN_KEYS.contains(&key) || NetConf::names(key)
}

/// Renames misspelled keys to the plugin's own spelling. Matching ignores case (as Go plugins do),
/// a plural `s`, hyphens and underscores. If the correctly spelled key is also present, it takes
/// precedence.
fn named(members: Map<String, Value>) -> Map<String, Value> {
    let fold = |key: &str| {
        let key = key.replace(['-', '_'], "").to_lowercase();
        key.strip_suffix('s').map(str::to_owned).unwrap_or(key)
    };
    let (mut named, others): (Map<_, _>, Map<_, _>) =
        members.into_iter().partition(|(key, _)| is_known(key));
    for (key, value) in others {
        let own = PLUGIN_KEYS.iter().find(|own| fold(own) == fold(&key));
        let name =
            own.filter(|own| !named.contains_key(**own)).map_or(key, |own| (*own).to_owned());
        named.insert(name, value);
    }
    named
}
