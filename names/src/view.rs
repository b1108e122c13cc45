//! A sandbox's DNS view: its networks in search order.

use std::collections::BTreeMap;

use ipnetwork::IpNetwork;
use serde::{Deserialize, Serialize};
use weft_api::NetworkId;

use crate::zone::InNetwork;

/// How names are resolved for one sandbox.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct View {
    /// The first network that knows a name selects the containers.
    pub networks: Vec<ViewNetwork>,
    /// Whether `networks` is complete and in order.
    pub inspection: Inspection,
    /// All networks are internal, so no query may be forwarded through the host.
    pub is_internal: bool,
    /// Whether `networks` begins with networks that were kept from an earlier report by the engine.
    is_inherited: bool,
}

/// Whether the engine has reported a container's networks. Plugin calls do not include them.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum Inspection {
    /// The engine has reported them, or the sandbox has no engine.
    #[default]
    Done,
    /// The report is expected soon.
    Pending,
    /// The engine's API cannot be read.
    Unavailable,
}

/// One network of a [`View`].
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct ViewNetwork {
    /// `None` for a network of another driver, whose names the engine resolves.
    pub id: Option<NetworkId>,
    /// The key of such a network's names in [`Update::EngineNames`](crate::Update::EngineNames).
    pub engine_set: String,
    /// The suffixes that select this network in `NAME.NETWORK`. PTR records use the first.
    pub names: Vec<String>,
    /// The targets of `--link` by alias, both in lower case.
    pub links: BTreeMap<String, String>,
    /// The network's address pools.
    pub subnets: Vec<IpNetwork>,
    /// Traffic between hosts is encrypted.
    pub is_encrypted: bool,
    /// Orders the networks of a namespace that is attached under several paths. Lowest first.
    pub rank: u64,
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

    /// Returns one entry for each name of a Weft network, and none for another driver's network.
    pub fn by_name(&self) -> impl Iterator<Item = InNetwork> {
        let names = self.names.iter();
        names.filter_map(|name| Some(InNetwork { network: self.id?, name: name.clone() }))
    }

    /// Returns `web` for `web.blue` if this network is `blue`. `name` is in lower case.
    pub(crate) fn unqualified<'n>(&self, name: &'n str) -> Option<&'n str> {
        let mut suffixes = self.names.iter().map(|suffix| suffix.to_ascii_lowercase());
        suffixes.find_map(|suffix| name.strip_suffix(&suffix)?.strip_suffix('.'))
    }
}

impl View {
    /// A view that searches `networks` in order.
    pub fn new(networks: Vec<ViewNetwork>) -> Self {
        Self { networks, ..Self::default() }
    }

    /// Builds a default view for a sandbox that was announced without a view. The names that the
    /// engine resolves are searched before the Weft networks.
    pub(crate) fn implied(engine_sets: &[String], networks: &[InNetwork]) -> Self {
        let is_inherited = !engine_sets.is_empty();
        let engine = engine_sets.iter().cloned().map(ViewNetwork::engine);
        let weft = networks.iter().map(|one| ViewNetwork::weft(one.network, one.name.clone()));
        let networks = engine.chain(weft).collect();
        Self { networks, inspection: Inspection::Unavailable, is_internal: false, is_inherited }
    }

    /// Keeps the last inspection's result until there is a new one, as after an agent restart.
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
        if was_done && self.networks == before.networks {
            self.clone_from(before);
        }
    }

    /// Adds the view of another sandbox in the same namespace.
    pub(crate) fn merge(&mut self, other: &Self) {
        self.networks.extend_from_slice(&other.networks);
        self.networks.sort_by_key(|network| network.rank);
        self.is_internal &= other.is_internal;
        if other.inspection == Inspection::Pending {
            self.inspection = Inspection::Pending;
        }
    }
}
