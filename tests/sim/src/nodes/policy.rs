//! Network policies: the operator's command, and the table that a host compiles.

use weft_api::NetworkId;
use weft_node::policies::{self, TopologySource};
use weft_policy::{Perimeter, Policy, Table};

use super::Nodes;

impl Nodes {
    /// `weft policy apply`.
    ///
    /// # Panics
    /// The policy is too large.
    pub fn apply_policy(&mut self, host: usize, network: NetworkId, policy: &Policy) {
        self.note_on(host, format!("apply policy {}", policy.name));
        let now = self.local(host);
        let node = &mut self.process_mut(host).node;
        node.write(policies::edit(node, (network, &policy.name), Some(policy)).1, now)
            .expect("a small policy");
        self.drain(host);
    }

    /// Compiles a network's policies from what a host knows.
    ///
    /// # Panics
    /// The host does not know the network.
    pub fn policy_table(&self, host: usize, network: NetworkId) -> Table {
        let node = self.node(host);
        let names = policies::versions(node).remove(&network).unwrap_or_default().into_keys();
        let stored = names.filter_map(|name| policies::read(node, network, &name));
        let all: Vec<Policy> =
            stored.map(|json| Policy::from_record(&json).expect("a policy")).collect();
        let definition = node.db().definition(network).expect("a known network");
        let topology = TopologySource::of(node, definition).build();
        Table::build(&all.iter().collect(), &topology, &Perimeter::default())
            .expect("small policies")
    }
}
