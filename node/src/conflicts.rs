//! Selects this host's network among those that conflict after a partition (ADR 60).
//!
//! A host stays with the network that it uses. All other hosts get the winner.

use weft_api::{Definition, NetworkId, Subnet};

use crate::{IPAM, Node};

/// Returns whether this host has an endpoint in a network, or its engine has the network.
fn is_used(node: &Node, network: NetworkId) -> bool {
    let local = node.endpoints();
    local.holds().any(|hold| hold.network == network) || local.of(network).next().is_some()
}

/// The lowest rank has precedence on this host.
fn rank(node: &Node, network: &Definition) -> impl Ord + use<> {
    (!is_used(node, network.id), network.stamp, network.id)
}

/// Lists the networks with a name. Only a partition leaves more than one.
pub(crate) fn all_named<'a>(node: &'a Node, name: &str) -> impl Iterator<Item = &'a Definition> {
    node.db().definitions().filter(move |one| one.name == name)
}

/// Returns the network that a name refers to on this host.
pub fn named<'a>(node: &'a Node, name: &str) -> Option<&'a Definition> {
    all_named(node, name).min_by(|one, other| rank(node, one).cmp(&rank(node, other)))
}

/// Describes the VNI or subnet that prevents one host from having both networks.
pub fn shared_resource(one: &Definition, other: &Definition) -> Option<String> {
    if one.id == other.id {
        return None;
    }
    let shared = |a: &Subnet, b: &Subnet| {
        if a.vni == b.vni {
            return Some(format!("VNI {}", a.vni));
        }
        let overlap = a.pool.contains(b.pool.ip()) || b.pool.contains(a.pool.ip());
        (overlap && one.ipam == IPAM && other.ipam == IPAM).then(|| format!("subnet {}", b.pool))
    };
    one.subnets.iter().find_map(|a| other.subnets.iter().find_map(|b| shared(a, b)))
}

/// Finds a network in use on this host that excludes `network`, with their [`shared_resource`].
pub fn excluded_by(node: &Node, network: NetworkId) -> Option<(&Definition, String)> {
    let network = node.db().definition(network)?;
    let all = node.db().definitions();
    all.filter_map(|other| Some((other, shared_resource(network, other)?)))
        .find(|(other, _)| is_used(node, other.id))
}

/// Returns whether this host may create endpoints in a network.
pub fn accepts_endpoints(node: &Node, network: NetworkId) -> bool {
    is_used(node, network)
        || !(node.db().is_frozen(network) || excluded_by(node, network).is_some())
}

/// Returns whether this host may forward into a network. `is_wanted` selects all candidates.
pub(crate) fn can_forward(
    node: &Node,
    network: NetworkId,
    is_wanted: impl Fn(NetworkId) -> bool,
) -> bool {
    let Some(network) = node.db().definition(network) else { return true };
    !node.db().definitions().any(|other| {
        shared_resource(network, other).is_some()
            && !is_used(node, network.id)
            && (is_wanted(other.id) || is_used(node, other.id))
            && rank(node, other) < rank(node, network)
    })
}
