//! One network's policies and containers, and their compiled table.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Instant;

use weft_api::NetworkId;
use weft_node::Node;
use weft_node::policies::{self, MemberMemory, Versions};
use weft_policy::{Mode, Policy, Table, Topology};

use super::Networks;

/// A decoded policy or the decoding error, with the hash of its JSON.
type Decoded = (u64, Result<Arc<Policy>, String>);

/// The policies of one network, as this host enforces them.
#[derive(Debug)]
pub(crate) struct Enforced {
    /// The network's name.
    pub(crate) name: String,
    pub(crate) topology: Topology,
    /// Why `table` is not the current policies' table. It is then the last good one, or closed.
    pub(crate) error: Option<String>,
    pub(super) table: Arc<Table>,
    decoded: BTreeMap<String, Decoded>,
}

impl Enforced {
    pub(crate) fn policies(&self) -> Vec<&Policy> {
        self.decoded.values().filter_map(|(_, policy)| policy.as_deref().ok()).collect()
    }
}

/// What a network's table is compiled from.
#[derive(Debug)]
pub(super) struct Inputs {
    name: String,
    topology: Topology,
    /// Each policy's hash, and its JSON unless it is already decoded.
    policies: BTreeMap<String, (u64, Option<Vec<u8>>)>,
}

impl Inputs {
    /// Reads the inputs of all networks that have a policy.
    pub(super) fn of_all(
        node: &Node,
        versions: &Versions,
        (known, memories): (&Networks, &mut BTreeMap<NetworkId, MemberMemory>),
        now: Instant,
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
            let topology = policies::topology(node, network, memories.entry(*id).or_default(), now);
            Some((*id, Self { name: network.name.clone(), topology, policies: present }))
        });
        let inputs: BTreeMap<_, _> = inputs.collect();
        memories.retain(|id, _| inputs.contains_key(id));
        inputs
    }

    /// Compiles the table. Returns `before` itself if nothing has changed.
    pub(super) async fn compile(self, before: Option<&Arc<Enforced>>) -> Arc<Enforced> {
        let is_current = |before: &&Arc<Enforced>| {
            before.topology == self.topology
                && before.decoded.keys().eq(self.policies.keys())
                && self.policies.values().all(|(_, json)| json.is_none())
        };
        if let Some(before) = before.filter(is_current) {
            return before.clone();
        }
        let before = before.cloned();
        match tokio::task::spawn_blocking(move || self.build(before.as_deref())).await {
            Ok(enforced) => Arc::new(enforced),
            // The runtime is shutting down, or the compiler has panicked and so ends the agent.
            Err(_) => std::future::pending().await,
        }
    }

    fn build(self, before: Option<&Enforced>) -> Enforced {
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
        let policies = decoded.values().map(|(_, policy)| policy.as_deref().map_err(Clone::clone));
        let compiled = policies.collect::<Result<Vec<_>, String>>().and_then(|policies| {
            Table::compile(&policies, &self.topology).map_err(|error| error.to_string())
        });
        let (table, error) = match (compiled, before) {
            (Ok(table), _) => (Arc::new(table), None),
            (Err(error), Some(before)) => {
                let current: BTreeMap<_, _> =
                    self.topology.members.iter().map(|member| (member.mac, member)).collect();
                let members = before.topology.members.iter();
                let gone = members.filter(|member| current.get(&member.mac) != Some(member));
                (Arc::new(before.table.without(gone)), Some(error))
            }
            (Err(error), None) => {
                let is_audit =
                    |(_, one): &Decoded| one.as_ref().is_ok_and(|it| it.mode == Mode::Audit);
                let mode = if decoded.values().all(is_audit) { Mode::Audit } else { Mode::Enforce };
                (Arc::new(Table::closed(&self.topology, mode)), Some(error))
            }
        };
        if error.is_some() && before.is_none_or(|before| before.error != error) {
            tracing::error!(network = self.name, error, "cannot compile the network's policies");
        }
        Enforced { name: self.name, topology: self.topology, error, table, decoded }
    }
}
