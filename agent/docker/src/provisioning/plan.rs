//! Decides what to change in the engine.

use weft_agent_client::docker_networks::EngineState::{self, Failed, Pending, Ready, Unavailable};
use weft_agent_client::docker_networks::SWARM_OPTION;
use weft_api::Definition;
use weft_collections::SortedMap;
use weft_node::swarm::swarm_network_id;

use super::views::{ClusterView, EngineNetwork, EngineView};

const UNALLOCATED: &str = "the Swarm's leader has not allocated the network";

/// What to do for one network name.
#[derive(Debug, PartialEq, Eq)]
pub enum Step<'a> {
    /// Create the network in this engine.
    CreateLocal(&'a Definition),
    /// Create the network in this manager's Swarm.
    CreateInSwarm(&'a Definition),
    /// Remove the engine's network.
    Remove(&'a EngineNetwork),
    /// Nothing is changed.
    Report(EngineState),
}

/// Returns the next step for each network name that the cluster wants or an agent has created.
pub fn steps<'a>(cluster: &'a ClusterView, engine: &'a EngineView) -> SortedMap<&'a str, Step<'a>> {
    let wanted = cluster.wanted.iter();
    let mut steps: SortedMap<_, _> =
        wanted.map(|one| (one.name.as_str(), step_towards(one, cluster, engine))).collect();
    let is_manager = engine.swarm.as_ref().is_some_and(|role| role.manager_of.is_some());
    for network in engine.networks.iter().filter(|one| one.is_owned) {
        if cluster.wanted.iter().any(|wanted| is_connected(network, wanted, cluster)) {
            continue;
        }
        // A Swarm's network serves all nodes, so this node's ignorance of it is not enough.
        if !network.is_swarms || (is_manager && network.is_deleted) {
            steps.insert(&network.name, Step::Remove(network));
        } else if is_manager {
            steps.entry(&network.name).or_insert(Step::Report(Pending(UNALLOCATED.to_owned())));
        }
    }
    steps
}

/// Lists the holds of the networks that the engine removed while the agent was down.
pub fn stale_holds<'a>(cluster: &'a ClusterView, engine: &EngineView) -> Vec<&'a String> {
    let all = cluster.idle_holds.iter();
    all.filter(|id| engine.networks.iter().all(|network| network.id != **id)).collect()
}

fn step_towards<'a>(
    wanted: &'a Definition,
    cluster: &ClusterView,
    engine: &EngineView,
) -> Step<'a> {
    let unavailable = |reason: &str| Step::Report(Unavailable(reason.to_owned()));
    let pending = |reason: &str| Step::Report(Pending(reason.to_owned()));
    if cluster.unusable.contains(&wanted.id) {
        return unavailable(&weft_agent_client::mesh::unencrypted_network(&wanted.name));
    }
    let role = match (wanted.options.get(SWARM_OPTION), &engine.swarm) {
        (None, _) if engine.has_local_driver => None,
        (None, _) => return unavailable("its plugin serves only Swarm networks"),
        (Some(id), Some(role)) if role.manager_of.as_ref().is_none_or(|own| own == id) => {
            Some(role)
        }
        (Some(_), _) => return unavailable("it is not in the network's Swarm"),
    };
    if role.is_some_and(|role| !role.has_plugin) {
        return unavailable("`weft swarm setup` has not installed its plugin");
    }
    let foreign = engine.networks.iter().filter(|one| !one.is_owned);
    let mut foreign = foreign.filter(|one| !is_connected(one, wanted, cluster));
    if let Some(reason) = foreign.find_map(|other| conflict(wanted, other)) {
        return Step::Report(Failed(reason));
    }
    let mut named = engine.networks.iter().filter(|one| one.name == wanted.name);
    // A worker's engine gets a Swarm's network with the first container.
    let is_worker = role.is_some_and(|role| role.manager_of.is_none());
    if is_worker || named.clone().any(|one| is_connected(one, wanted, cluster)) {
        return Step::Report(Ready);
    }
    match role {
        _ if named.next().is_some() => pending(UNALLOCATED),
        _ if cluster.ending.contains(&wanted.id) => pending("the network is being deleted"),
        None => Step::CreateLocal(wanted),
        // The Swarm's new network replaces the cluster's, which would cut its users off.
        Some(_) if cluster.used.contains(&wanted.id) => Step::Report(Failed(
            "the Swarm lacks the network, and gets it once no container, published port or \
             `weft expose` uses it"
                .to_owned(),
        )),
        // One manager restores a removed network, so that one that lags cannot undo a deletion.
        Some(role) if swarm_network_id(wanted).is_some() && !role.is_leader => pending(UNALLOCATED),
        Some(_) => Step::CreateInSwarm(wanted),
    }
}

/// Returns whether the containers of an engine's network are in the cluster's network.
fn is_connected(network: &EngineNetwork, wanted: &Definition, cluster: &ClusterView) -> bool {
    if network.is_swarms {
        network.target == Some(wanted.id)
            || (network.target.is_some() && swarm_network_id(wanted) == Some(&network.id))
    } else {
        cluster.holds.get(&network.id) == Some(&wanted.id)
    }
}

fn conflict(wanted: &Definition, other: &EngineNetwork) -> Option<String> {
    let name = &other.name;
    if *name == wanted.name {
        return Some(format!("Docker has another network named `{name}`"));
    }
    wanted.subnets.iter().find_map(|own| {
        let theirs = other.subnets.iter().find(|theirs| {
            theirs.contains(own.pool.network()) || own.pool.contains(theirs.network())
        })?;
        Some(format!("subnet {} overlaps {theirs} of Docker's network `{name}`", own.pool))
    })
}

#[cfg(test)]
mod tests;
