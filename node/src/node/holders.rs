//! Finds the remote endpoints that use a requested address or MAC.

use std::net::IpAddr;

use ipnetwork::IpNetwork;
use weft_api::{Definition, Mac, NetworkId, NodeId, Subnet};
use weft_planner::{PEER_TABLE, PeerRecord};

use crate::{NAMES_TABLE, Node};

impl Node {
    /// If an endpoint on a live peer uses `address`, returns a description of that endpoint and its
    /// self.
    pub fn endpoint_elsewhere(&self, network: NetworkId, address: IpAddr) -> Option<String> {
        let (endpoint, owner) = elsewhere(self, network, |record| has(record, address))?;
        Some(describe(self, network, &endpoint, owner))
    }

    /// The name of the live peer that has an endpoint with the address.
    pub fn live_holder(&self, network: NetworkId, address: IpAddr) -> Option<String> {
        let (_, owner) = elsewhere(self, network, |record| has(record, address))?;
        Some(self.state.member_name(owner))
    }
}

/// If an endpoint on a live peer uses `mac` in the same segment (VNI) as `addresses`, returns a
/// description of that endpoint and its node.
pub(super) fn mac_elsewhere(
    node: &Node,
    definition: &Definition,
    mac: Mac,
    addresses: &[IpNetwork],
) -> Option<String> {
    let within = |subnet: &&Subnet| addresses.iter().any(|a| subnet.pool.contains(a.ip()));
    let vni = definition.subnets.iter().find(within).map(|subnet| subnet.vni);
    let segment = || definition.subnets.iter().filter(|subnet| Some(subnet.vni) == vni);
    let network = definition.id;
    let (endpoint, owner) = elsewhere(node, network, |record| {
        let mut theirs = record.v4.into_iter().chain(record.v6);
        record.mac == mac && theirs.any(|one| segment().any(|s| s.pool.contains(one.ip())))
    })?;
    Some(describe(node, network, &endpoint, owner))
}

fn has(record: &PeerRecord, address: IpAddr) -> bool {
    record.v4.into_iter().chain(record.v6).any(|one| one.ip() == address)
}

/// Finds a matching endpoint on a live peer.
fn elsewhere(
    node: &Node,
    network: NetworkId,
    is_it: impl Fn(&PeerRecord) -> bool,
) -> Option<(String, NodeId)> {
    let lives = |owner| node.db.member(owner).is_some_and(|member| member.state.is_live());
    node.db.walk(network, PEER_TABLE).find_map(|entry| {
        let found = entry.owner != node.id()
            && PeerRecord::decode(&entry.value).is_ok_and(|record| is_it(&record))
            && lives(entry.owner);
        found.then(|| (entry.key.to_string(), entry.owner))
    })
}

/// Describes a remote endpoint for users. A container's endpoint is described only as "a
/// container", because its name is not replicated to other nodes.
fn describe(node: &Node, network: NetworkId, endpoint: &str, owner: NodeId) -> String {
    let mut names = node.db.walk(network, NAMES_TABLE);
    let name = names.find(|entry| *entry.value == *endpoint.as_bytes());
    let what = match name {
        Some(entry) => format!("endpoint `{}`", entry.key),
        None => "a container".to_owned(),
    };
    format!("{what} on node `{}`", node.state.member_name(owner))
}
