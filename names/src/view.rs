//! A container's DNS view: the networks that are searched for a name, in order.

use std::collections::BTreeMap;

use ipnetwork::IpNetwork;
use serde::{Deserialize, Serialize};
use weft_api::{EndpointId, NetworkId};
use weft_collections::SharedSort;

use crate::zone::InNetwork;

/// How names are resolved for one sandbox.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct View {
    /// The networks in search order. A name resolves to the matching containers of the first
    /// network that contains a match.
    pub networks: Vec<ViewNetwork>,
    /// Whether the container engine has reported the container's networks. Only then is `networks`
    /// known to be complete and in order.
    pub inspection: Inspection,
    /// Whether all of the container's networks are internal (without egress). If so, the
    /// container's DNS queries must not be forwarded to upstream servers through the host.
    pub is_internal: bool,
    /// Whether the container has `--dns` servers, which the engine queries from its namespace.
    pub has_own_servers: bool,
    /// The container's ID, if podman has attached it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub podman_id: Option<String>,
    /// Whether `networks` begins with networks from the container engine's previous report, which
    /// are kept until the engine reports again.
    is_inherited: bool,
}

/// Whether the container engine's API has reported a container's networks. The engine's calls to
/// the network plugin do not include that list.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Inspection {
    /// The container engine has reported the container's networks, or no container engine manages
    /// the sandbox.
    #[default]
    Done,
    /// The container engine has not reported the container's networks yet, but is expected to soon.
    Pending,
    /// The container engine's API is unavailable, so the container's list of networks is unknown.
    Unavailable,
}

/// One network of a [`View`].
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct ViewNetwork {
    /// The id of the Weft network. `None` for a non-Weft network, such as a Docker bridge, whose
    /// container names the container engine resolves.
    pub id: Option<NetworkId>,
    /// For a non-Weft network, the key of its set of container names in
    /// [`Update::EngineNames`](crate::Update::EngineNames).
    pub engine_set: String,
    /// The network's names, each of which can be the suffix in a query for `NAME.NETWORK`. Reverse
    /// lookups (PTR records) use the first name.
    pub names: Vec<String>,
    /// Maps each alias from Docker's `--link` option to the name of the linked container, both in
    /// lower case.
    pub links: BTreeMap<String, String>,
    /// The network's address pools.
    pub subnets: Vec<IpNetwork>,
    /// Whether the network's traffic between hosts is encrypted.
    pub is_encrypted: bool,
    /// The network's position in the DNS search order, lowest first. It is used when one network
    /// namespace is known under several paths, and the network lists of these paths are merged.
    pub rank: u64,
    /// Whether this is a Swarm network of another driver. Only the engine knows its names.
    pub is_opaque: bool,
    /// The sandbox's own endpoint in a Weft network.
    pub endpoint: Option<EndpointId>,
}

impl ViewNetwork {
    /// A Weft network.
    pub fn weft(id: NetworkId, name: String) -> Self {
        Self { id: Some(id), names: vec![name], ..Self::default() }
    }

    /// A network of another driver.
    pub fn engine(engine_set: String) -> Self {
        Self { engine_set, ..Self::default() }
    }

    /// Returns one (network id, network name) pair for each name of this network. Returns nothing
    /// for a non-Weft network.
    pub fn by_name(&self) -> impl Iterator<Item = InNetwork> {
        let names = self.names.iter();
        names.filter_map(|name| Some(InNetwork { network: self.id?, name: name.clone() }))
    }

    /// Returns `web` for `web.blue` if this network is `blue`. `name` is in lower case.
    pub(crate) fn unqualified<'n>(&self, name: &'n str) -> Option<&'n str> {
        let mut suffixes = self.names.iter().map(|suffix| suffix.to_ascii_lowercase());
        suffixes.find_map(|suffix| name.strip_suffix(&suffix)?.strip_suffix('.'))
    }

    /// Lists the container names to which a lower-case query can refer in this network.
    pub(crate) fn targets<'n>(&'n self, name: &'n str) -> impl Iterator<Item = &'n str> {
        let names = self.unqualified(name).into_iter().chain([name]);
        names.map(|it| self.links.get(it).map_or(it, String::as_str))
    }
}

impl View {
    /// A view that searches `networks` in order.
    pub fn new(networks: Vec<ViewNetwork>) -> Self {
        Self { networks, ..Self::default() }
    }

    /// Builds the DNS search order for a sandbox for which the agent sent no [`View`]: first the
    /// non-Weft networks, whose names the container engine resolves, then the Weft networks.
    pub(crate) fn implied(engine_sets: &[String], networks: &[InNetwork]) -> Self {
        let is_inherited = !engine_sets.is_empty();
        let engine = engine_sets.iter().cloned().map(ViewNetwork::engine);
        let weft = networks.iter().map(|one| ViewNetwork::weft(one.network, one.name.clone()));
        let networks = engine.chain(weft).collect();
        Self { networks, inspection: Inspection::Unavailable, is_inherited, ..Self::default() }
    }

    /// If the container engine has not yet reported the container's networks, for example after an
    /// agent restart, keeps the networks and their search order from the previous view `before`.
    pub(crate) fn inherit(&mut self, before: &Self) {
        let was_done = before.inspection == Inspection::Done;
        if self.inspection == Inspection::Done || !(was_done || before.is_inherited) {
            return;
        }
        let has = |view: &Self, id| view.networks.iter().any(|one| one.id == id);
        let kept = before.networks.iter().filter(|one| one.id.is_none() || has(self, one.id));
        let added = self.networks.iter().filter(|one| !has(before, one.id));
        self.networks = kept.chain(added).cloned().collect();
        self.is_inherited = true;
        self.has_own_servers = before.has_own_servers;
        if was_done && self.networks == before.networks {
            self.clone_from(before);
        }
    }

    /// Adds the networks of `other`, the view of another sandbox path that refers to the same
    /// network namespace.
    pub(crate) fn merge(&mut self, other: &Self) {
        self.networks.extend_from_slice(&other.networks);
        self.networks.shared_sort_by_key(|network| network.rank);
        self.is_internal &= other.is_internal;
        self.has_own_servers |= other.has_own_servers;
        if other.inspection == Inspection::Pending {
            self.inspection = Inspection::Pending;
        }
    }
}
