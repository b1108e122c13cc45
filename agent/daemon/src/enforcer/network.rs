//! One network's policies and containers, and their compiled table.

use std::collections::BTreeMap;
use std::sync::Arc;

use weft_api::NetworkId;
use weft_node::Node;
use weft_node::policies::{self, TopologySource, Versions};
use weft_policy::{Mode, Policy, Table, Topology};

use super::Networks;

/// A decoded policy or the decoding error, with the hash of its JSON.
type Decoded = (u64, Result<Arc<Policy>, String>);

/// The policies of one network, as this host enforces them.
#[derive(Debug, Clone)]
pub(crate) struct Enforced {
    /// The network's name.
    pub(crate) name: String,
    pub(crate) topology: Arc<Topology>,
    /// Why `table` is not the current policies' table. It is then the last good one, or closed.
    pub(crate) error: Option<String>,
    pub(super) table: Arc<Table>,
    pub(super) last_good: Option<Arc<Compiled>>,
    source: TopologySource,
    decoded: BTreeMap<String, Decoded>,
}

/// A table, and what it was compiled from.
#[derive(Debug)]
pub(super) struct Compiled {
    pub(super) policies: Vec<Arc<Policy>>,
    pub(super) topology: Arc<Topology>,
    pub(super) table: Arc<Table>,
}

impl Compiled {
    fn new(policies: Vec<Arc<Policy>>, topology: Arc<Topology>) -> Result<Arc<Self>, String> {
        let table = Table::build(&Vec::from_iter(policies.iter().map(Arc::as_ref)), &topology);
        let table = Arc::new(table.map_err(|error| error.to_string())?);
        Ok(Arc::new(Self { policies, topology, table }))
    }

    /// Returns the table without the containers that have since left or changed.
    fn restricted_to(&self, topology: &Topology) -> Table {
        let current: BTreeMap<_, _> = topology.members.iter().map(|one| (one.mac, one)).collect();
        let members = self.topology.members.iter();
        self.table.without(members.filter(|member| current.get(&member.mac) != Some(member)))
    }
}

/// The inputs of a network's last good table, as the previous agent stored them.
pub(super) type StoredInputs = (Vec<Policy>, Topology);

impl Enforced {
    pub(crate) fn policies(&self) -> Vec<&Policy> {
        self.decoded.values().filter_map(|(_, policy)| policy.as_deref().ok()).collect()
    }
}

/// What a network's table is compiled from.
#[derive(Debug)]
pub(super) struct Inputs {
    name: String,
    source: TopologySource,
    /// Each policy's hash, and its JSON unless it is already decoded.
    policies: BTreeMap<String, (u64, Option<Vec<u8>>)>,
}

impl Inputs {
    /// Reads the inputs of all networks that have a policy.
    pub(super) fn of_all(
        node: &Node,
        versions: &Versions,
        known: &Networks,
    ) -> BTreeMap<NetworkId, Self> {
        let inputs = versions.iter().filter_map(|(id, versions)| {
            let present = versions.iter().filter_map(|(name, version)| {
                let decoded = known.get(id).and_then(|network| network.decoded.get(name));
                let is_known = decoded.map(|(digest, _)| *digest) == version.digest;
                let json = if is_known { None } else { policies::read(node, *id, name) };
                Some((name.clone(), (version.digest?, json)))
            });
            let present: BTreeMap<_, _> = present.collect();
            let network = node.db().definition(*id).filter(|_| !present.is_empty())?;
            let source = TopologySource::of(node, network);
            Some((*id, Self { name: network.name.clone(), source, policies: present }))
        });
        inputs.collect()
    }

    /// Compiles the table. Returns `before` itself if nothing has changed.
    pub(super) async fn compile(
        self,
        before: Option<&Arc<Enforced>>,
        stored: Option<StoredInputs>,
    ) -> Arc<Enforced> {
        let is_current = |it: &&Arc<Enforced>| it.source == self.source && self.has_policies_of(it);
        if let Some(before) = before.filter(is_current) {
            return before.clone();
        }
        let before = before.cloned();
        match tokio::task::spawn_blocking(move || self.build(before.as_deref(), stored)).await {
            Ok(enforced) => Arc::new(enforced),
            // The runtime is shutting down, or the compiler has panicked and so ends the agent.
            Err(_) => std::future::pending().await,
        }
    }

    fn has_policies_of(&self, before: &Enforced) -> bool {
        before.decoded.keys().eq(self.policies.keys())
            && self.policies.values().all(|(_, json)| json.is_none())
    }

    fn build(self, before: Option<&Enforced>, stored: Option<StoredInputs>) -> Enforced {
        let topology = Arc::new(self.source.build());
        if let Some(same) = before.filter(|it| self.has_policies_of(it) && it.topology == topology)
        {
            return Enforced { source: self.source, ..same.clone() };
        }
        let decode = |(name, (digest, json)): (String, (u64, Option<Vec<u8>>))| {
            let known =
                before.and_then(|before| before.decoded.get(&name)).filter(|_| json.is_none());
            let policy = known.map(|(_, policy)| policy.clone()).unwrap_or_else(|| {
                let decoded = serde_json::from_slice(&json.unwrap_or_default()).map(Arc::new);
                decoded
                    .map_err(|error| format!("this release cannot read policy `{name}`: {error}"))
            });
            (name, (digest, policy))
        };
        let decoded: BTreeMap<String, Decoded> = self.policies.into_iter().map(decode).collect();
        let policies: Result<_, _> = decoded.values().map(|(_, policy)| policy.clone()).collect();
        let compiled = policies.and_then(|policies| Compiled::new(policies, topology.clone()));
        let error = compiled.as_ref().err().cloned();
        let last_good = compiled.ok().or_else(|| before?.last_good.clone()).or_else(|| {
            let (policies, topology) = stored?;
            Compiled::new(policies.into_iter().map(Arc::new).collect(), Arc::new(topology)).ok()
        });
        let table = match &last_good {
            Some(current) if error.is_none() => current.table.clone(),
            Some(earlier) => Arc::new(earlier.restricted_to(&topology)),
            None => {
                let is_audit =
                    |(_, one): &Decoded| one.as_ref().is_ok_and(|it| it.mode == Mode::Audit);
                let mode = if decoded.values().all(is_audit) { Mode::Audit } else { Mode::Enforce };
                Arc::new(Table::closed(&topology, mode))
            }
        };
        Enforced {
            name: self.name,
            topology,
            error,
            table,
            last_good,
            source: self.source,
            decoded,
        }
    }
}
