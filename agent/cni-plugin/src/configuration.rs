//! A configuration as every command reads it: which network, which agent, whose addresses.
//!
//! DEL must work with a configuration that ADD would refuse, so what only ADD needs is read
//! elsewhere ([`super::requested`]).

use std::path::PathBuf;

use cni::types::{Code, NetConf, PluginError};
use serde_json::{Map, Value};
use weft_agent_client::client::DEFAULT_SOCKET;
use weft_agent_client::text::nearest;
use weft_api::control::{AttachmentKey, AttachmentRef};

use super::field::{self, invalid};
use super::socket::Agent;

/// The members there are beside the specification's; `args` is a convention for others.
const OWN: [&str; 14] = [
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
    "socket",
    "runtimeConfig",
];

/// A configuration, decoded.
pub(super) struct Configuration {
    /// What the specification names.
    pub(super) standard: NetConf,
    /// All of it.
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

    /// The network on Weft: `network`, or else the name of the configuration.
    pub(super) fn network(&self) -> Result<String, PluginError> {
        let named: Option<String> = field::read(&self.members, "network")?;
        let network = named.unwrap_or_else(|| self.standard.name.clone());
        if network.is_empty() {
            return Err(invalid("network", "a network has a name"));
        }
        Ok(network)
    }

    /// The agent of this host.
    pub(super) fn agent(&self) -> Result<Agent, PluginError> {
        let socket: Option<PathBuf> = field::read(&self.members, "socket")?;
        let socket = socket.unwrap_or_else(|| DEFAULT_SOCKET.into());
        if !socket.is_absolute() {
            return Err(invalid("socket", "an absolute path is needed"));
        }
        Ok(Agent::at(socket))
    }

    /// The plugin that gives the addresses, where it is not Weft.
    pub(super) fn ipam(&self) -> Option<&str> {
        Some(self.standard.ipam.plugin_type.as_str()).filter(|plugin| !plugin.is_empty())
    }

    /// The attachment that a call is about.
    pub(super) fn attachment(&self, id: &str, ifname: &str) -> Result<AttachmentRef, PluginError> {
        let key = AttachmentKey { container_id: id.to_owned(), ifname: ifname.to_owned() };
        let configuration = self.standard.name.clone();
        Ok(AttachmentRef { network: self.network()?, configuration, key })
    }

    /// The members that nobody here reads.
    pub(super) fn unknown(&self) -> impl Iterator<Item = &str> {
        self.members.keys().map(String::as_str).filter(|key| !is_known(key))
    }

    /// Refuses a member that was meant to be another one: without it the network would be made as
    /// nobody wants it.
    pub(super) fn refuse_mistyped(&self) -> Result<(), PluginError> {
        // Short words are near to each other by chance.
        let mistyped = self.unknown().filter(|key| key.len() > 4);
        let mut meant = mistyped.filter_map(|key| Some((key, nearest(key, OWN)?)));
        match meant.next() {
            Some((key, meant)) => {
                Err(invalid(key, format!("there is no such member; did you mean `{meant}`?")))
            }
            None => Ok(()),
        }
    }
}

fn is_known(key: &str) -> bool {
    OWN.contains(&key) || NetConf::names(key)
}

/// Gives each member the name it is read by. As Go's plugins have it, case does not count; neither
/// do a plural, hyphens and underscores. A member that is there under its own name stays.
fn named(members: Map<String, Value>) -> Map<String, Value> {
    let fold = |key: &str| {
        let key = key.replace(['-', '_'], "").to_lowercase();
        key.strip_suffix('s').map(str::to_owned).unwrap_or(key)
    };
    let (mut named, others): (Map<_, _>, Vec<_>) = {
        let (known, others): (Vec<_>, Vec<_>) =
            members.into_iter().partition(|(key, _)| is_known(key));
        (known.into_iter().collect(), others)
    };
    for (key, value) in others {
        let own = OWN.iter().find(|own| fold(own) == fold(&key));
        let name =
            own.filter(|own| !named.contains_key(**own)).map_or(key, |own| (*own).to_owned());
        named.insert(name, value);
    }
    named
}
