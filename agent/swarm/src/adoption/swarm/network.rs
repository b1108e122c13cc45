//! A Swarm network, and the translation between Docker's overlay and a Weft network.

use std::net::Ipv4Addr;

use ipnetwork::{IpNetwork, Ipv4Network};
use serde_json::Value;
use weft_agent_client::docker_names::{ADOPTION_UNDONE, SWARM_PLUGIN};
use weft_agent_client::network_options::{INTERNAL, MTU, VXLAN_IDS};
use weft_collections::SortedMap;

use super::document::Document;

/// The path of an adopted network's label with the request that creates the original overlay.
const ADOPTED: &str = "Labels/weft-adopted";
/// The fields of a listed network that a request can set.
const SETTINGS: [&str; 8] =
    ["Name", "Driver", "Attachable", "Internal", "EnableIPv6", "IPAM", "Options", "Labels"];
const ENCRYPTED: &str = "encrypted";
/// The option that names the network in Weft.
const WEFT_NAME: &str = "network";
/// The bytes that Weft's tunnels add to a packet.
const OVERHEAD: u32 = 50;
const ENCRYPTED_OVERHEAD: u32 = 110;

/// The driver to which a network moves.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Driver {
    /// Weft's managed plugin.
    Weft,
    /// Docker's built-in overlay.
    Overlay,
}

#[derive(Debug, Clone)]
pub(crate) struct Network {
    pub id: String,
    pub spec: NetworkSpec,
    /// Whether the network is `ingress`, or takes its settings from another network on each node.
    pub is_special: bool,
    /// Whether the network is the result of a deliberate `--undo`.
    pub is_undone: bool,
    /// The overlay that this network has replaced.
    pub original: Option<NetworkSpec>,
}

/// The request that creates a network.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct NetworkSpec {
    pub name: String,
    /// Empty in a network that the leader has not allocated.
    pub driver: String,
    pub subnets: Vec<IpNetwork>,
    /// The addresses that the Swarm's own IPAM driver assigns first.
    pub dynamic_range: Option<Ipv4Network>,
    pub has_ipv6: bool,
    pub is_internal: bool,
    pub options: SortedMap<String, String>,
    /// The stack whose file defines the network.
    pub stack: Option<String>,
    document: Document,
}

impl Network {
    pub(crate) fn read(network: &Document) -> Self {
        let mut spec = Document::object();
        for key in SETTINGS {
            spec.set(key, network.part(key).0);
        }
        spec.remove(&format!("Options/{VXLAN_IDS}"));
        spec.remove(&format!("Labels/{ADOPTION_UNDONE}"));
        Self {
            id: network.text("Id"),
            spec: NetworkSpec::read(spec),
            is_special: network.flag("Ingress") || !network.text("ConfigFrom/Network").is_empty(),
            is_undone: network.has(&format!("Labels/{ADOPTION_UNDONE}")),
            original: Document::parse(&network.text(ADOPTED)).map(NetworkSpec::read),
        }
    }

    /// Also uses the label, because a network has no driver until the leader has allocated it.
    pub(crate) fn driver(&self) -> Driver {
        let is_weft = self.original.is_some() || self.spec.driver == SWARM_PLUGIN;
        if is_weft { Driver::Weft } else { Driver::Overlay }
    }

    pub(crate) fn is_allocated(&self) -> bool {
        !self.spec.driver.is_empty()
    }
}

impl NetworkSpec {
    pub(crate) fn read(spec: Document) -> Self {
        let pools = spec.items("IPAM/Config");
        let range = |pool: &Document| {
            pool.text("IPRange").parse().or_else(|_| pool.text("Subnet").parse()).ok()
        };
        let has_default_ipam = matches!(spec.text("IPAM/Driver").as_str(), "" | "default");
        let options = spec.entries("Options").into_iter().map(|(key, value)| (key, value.text("")));
        let stack = spec.text("Labels/com.docker.stack.namespace");
        Self {
            name: spec.text("Name"),
            driver: spec.text("Driver"),
            subnets: pools.iter().filter_map(|pool| pool.text("Subnet").parse().ok()).collect(),
            dynamic_range: pools.iter().find_map(range).filter(|_| has_default_ipam),
            has_ipv6: spec.flag("EnableIPv6"),
            is_internal: spec.flag("Internal"),
            options: options.collect(),
            stack: Some(stack).filter(|name| !name.is_empty()),
            document: spec,
        }
    }

    pub(crate) fn json(&self) -> &Value {
        &self.document.0
    }

    /// Docker's overlay encrypts whenever it has the option, even with the value `false`.
    pub(crate) fn is_encrypted(&self) -> bool {
        self.options.contains_key(ENCRYPTED)
    }

    pub(crate) fn mtu(&self) -> Option<u32> {
        self.options.get(MTU)?.parse().ok()
    }

    /// Whether two overlays have the same subnets and protection.
    pub(crate) fn is_like(&self, other: &Self) -> bool {
        self.is_encrypted() == other.is_encrypted()
            && self.is_internal == other.is_internal
            && self.subnets.len() == other.subnets.len()
            && self.subnets.iter().all(|subnet| other.subnets.contains(subnet))
    }

    /// Marks an overlay as the result of a deliberate `--undo`.
    pub(crate) fn undone(&self) -> Self {
        let mut spec = self.document.clone();
        spec.set(&format!("Labels/{ADOPTION_UNDONE}"), "true".into());
        Self::read(spec)
    }

    /// Returns the Weft network that replaces an overlay. The IPAM driver stays, because the Swarm
    /// would otherwise give the subnet to its next overlay.
    pub(crate) fn adopted(&self, encrypts_by_default: bool) -> Self {
        let (mut spec, mut options) = (self.document.clone(), Document::object());
        // Omit the options that the overlay ignored, because Weft might act on them.
        options.set(WEFT_NAME, self.name.as_str().into());
        let encrypts = self.is_encrypted() || encrypts_by_default;
        if encrypts {
            options.set(ENCRYPTED, "true".into());
        }
        if self.is_internal {
            options.set(INTERNAL, "true".into());
        }
        // The overlay's MTU applies between hosts, and Weft's in containers.
        let overhead = if encrypts { ENCRYPTED_OVERHEAD } else { OVERHEAD };
        if let Some(mtu) = self.mtu().and_then(|mtu| mtu.checked_sub(overhead)) {
            options.set(MTU, mtu.to_string().into());
        }
        spec.set("Options", options.0);
        spec.set(ADOPTED, self.document.0.to_string().into());
        spec.set("Driver", SWARM_PLUGIN.into());
        Self::read(spec)
    }

    /// Returns the lines with which the stack's file creates this Weft network.
    pub(crate) fn stack_file_lines(&self) -> Option<String> {
        let prefix = format!("{}_", self.stack.as_ref()?);
        let mut lines = match self.name.strip_prefix(&prefix) {
            Some(key) => format!("networks:\n  {key}:\n"),
            None => {
                format!("networks:\n  NETWORK: # its key in your file\n    name: {}\n", self.name)
            }
        };
        lines += &format!("    driver: {SWARM_PLUGIN}");
        let mut heading = "\n    driver_opts:";
        for (key, value) in self.options.iter().filter(|(key, _)| *key != WEFT_NAME) {
            lines += &format!("{heading}\n      {key}: \"{value}\"");
            heading = "";
        }
        Some(lines)
    }
}

/// Parses an IPv4 address, with or without a prefix length.
pub(super) fn address(text: &str) -> Option<Ipv4Addr> {
    text.split('/').next()?.parse().ok()
}

/// Reads the address of the load balancer from this host's copy of an overlay.
pub(crate) fn balancer_address(network: &Document) -> Option<Ipv4Addr> {
    address(&network.text(&format!("Containers/lb-{}/IPv4Address", network.text("Name"))))
}
