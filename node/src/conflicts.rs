//! Selects this host's network among those that conflict after a partition (ADR 60).
//!
//! A host stays with the network that it uses. All other hosts get the winner.

use weft_api::{Definition, NetworkId, Subnet};

use crate::IPAM;
use crate::state::State;

/// Returns whether this host has an endpoint in a network, or its engine has the network.
fn is_used(state: &State, network: NetworkId) -> bool {
    let local = state.endpoints();
    local.holds().any(|hold| hold.network == network) || local.of(network).next().is_some()
}

/// The lowest rank has precedence on this host.
fn rank(state: &State, network: &Definition) -> impl Ord + use<> {
    (!is_used(state, network.id), network.stamp, network.id)
}

/// Lists the networks with a name. Only a partition leaves more than one.
pub(crate) fn all_named<'a>(state: &'a State, name: &str) -> impl Iterator<Item = &'a Definition> {
    state.definitions().filter(move |one| one.name == name)
}

/// Returns the network that a name refers to on this host.
pub fn named<'a>(state: &'a State, name: &str) -> Option<&'a Definition> {
    all_named(state, name).min_by(|one, other| rank(state, one).cmp(&rank(state, other)))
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
pub fn excluded_by(state: &State, network: NetworkId) -> Option<(&Definition, String)> {
    let network = state.definition(network)?;
    let all = state.definitions();
    all.filter_map(|other| Some((other, shared_resource(network, other)?)))
        .find(|(other, _)| is_used(state, other.id))
}

/// Returns whether this host may create endpoints in a network.
pub fn accepts_endpoints(state: &State, network: NetworkId) -> bool {
    is_used(state, network) || !(state.is_frozen(network) || excluded_by(state, network).is_some())
}

/// Returns whether this host may forward into a network. `is_wanted` selects all candidates.
pub(crate) fn can_forward(
    state: &State,
    network: NetworkId,
    is_wanted: impl Fn(NetworkId) -> bool,
) -> bool {
    let Some(network) = state.definition(network) else { return true };
    !state.definitions().any(|other| {
        shared_resource(network, other).is_some()
            && !is_used(state, network.id)
            && (is_wanted(other.id) || is_used(state, other.id))
            && rank(state, other) < rank(state, network)
    })
}
