//! The state of the cluster and of the engine in one round.

use std::collections::BTreeSet;

use ipnetwork::IpNetwork;
use weft_agent_client::docker_names::is_swarm_network;
use weft_agent_client::docker_networks::{SWARM_OPTION, is_provisioned};
use weft_api::{Definition, NetworkId};
use weft_collections::SortedMap;
use weft_node::endpoints::AttachedFor;
use weft_node::{State, access, conflicts, mesh};

use super::{has_docker_flag, is_created_by_docker, with_docker_flag};
use crate::engine::{Failure, Network, Snapshot};

/// The names under which the engine reaches this agent.
#[derive(Debug, Clone)]
pub struct Drivers {
    /// The driver of local networks. `None` if the plugin's scope is global.
    pub local: Option<String>,
    /// The driver of Swarm networks.
    pub swarm: String,
}

/// The cluster's side of a round.
#[derive(Debug, Default)]
pub struct ClusterView {
    /// The networks with `--docker`.
    pub(super) wanted: Vec<Definition>,
    /// Those of them that this mesh node cannot use.
    pub(super) unusable: BTreeSet<NetworkId>,
    /// Those of them whose deletion is proposed.
    pub(super) ending: BTreeSet<NetworkId>,
    /// Those of them in which a live node may have a container or a published port.
    pub(super) used: BTreeSet<NetworkId>,
    /// The cluster's network behind each of the engine's network ids.
    pub(super) holds: SortedMap<String, NetworkId>,
    /// The engine's ids of the local networks that this agent created, and that have no endpoint.
    pub(super) idle_holds: BTreeSet<String>,
}

/// The engine's side of a round.
#[derive(Debug, Default)]
pub struct EngineView {
    pub(super) networks: Vec<EngineNetwork>,
    /// False if the plugin's scope is global.
    pub(super) has_local_driver: bool,
    /// `None` outside a Swarm, and if no network concerns a Swarm.
    pub swarm: Option<SwarmRole>,
}

/// The engine's role in its Swarm.
#[derive(Debug, Default)]
pub struct SwarmRole {
    /// The Swarm's id, which only a manager knows.
    pub manager_of: Option<String>,
    pub(super) is_leader: bool,
    /// The Swarm can reach this agent.
    pub has_plugin: bool,
}

/// One of the engine's networks.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct EngineNetwork {
    /// The engine's id.
    pub id: String,
    /// The name in the engine.
    pub name: String,
    pub(super) subnets: Vec<IpNetwork>,
    pub(super) is_swarms: bool,
    /// An agent created the network.
    pub(super) is_owned: bool,
    /// The cluster's network in the driver options. A Swarm adds it during the allocation.
    pub(super) target: Option<NetworkId>,
    /// The cluster has deleted `target`.
    pub(super) is_deleted: bool,
}

impl ClusterView {
    /// Returns whether the cluster needs nothing from the engine.
    pub fn is_empty(&self) -> bool {
        self.wanted.is_empty() && self.idle_holds.is_empty()
    }

    /// Reads a node that has synced. Read the engine afterwards.
    pub fn of(state: &State) -> Self {
        let mut view = Self::default();
        let wanted = state.definitions().filter(|one| {
            has_docker_flag(state, one)
                && is_created_by_docker(one) == one.options.contains_key(SWARM_OPTION)
                && conflicts::named(state, &one.name).is_some_and(|named| named.id == one.id)
        });
        let exposures = access::exposures(state);
        for network @ &Definition { id, .. } in wanted {
            // Only an attached node knows the containers of a host that exposes the network.
            let is_empty = state.attached(id).contains(&state.id())
                && state.catalog().network(id).containers().next().is_none();
            let is_used = state.attached(id).into_iter().any(|host| {
                state.member(host).is_some_and(|member| member.state.is_live())
                    && !(is_empty && exposures.contains_key(&(id, host)))
            });
            view.unusable.extend(mesh::is_unusable(state, network).then_some(id));
            view.used.extend(is_used.then_some(id));
            view.ending.extend(state.is_barred(id).then_some(id));
            view.wanted.push(with_docker_flag(state, network));
        }
        for hold in state.endpoints().holds() {
            let id = &hold.engine_network;
            let mut used = state.endpoints().of(hold.network).flat_map(|one| &one.engine);
            if hold.attached_for == AttachedFor::Endpoints
                && !is_swarm_network(id)
                && !used.any(|one| one.engine_network == *id)
            {
                view.idle_holds.insert(id.clone());
            }
            view.holds.insert(id.clone(), hold.network);
        }
        view
    }
}

impl EngineView {
    /// Converts the engine's networks. `state` is `None` outside a cluster.
    pub fn of(listed: &[Network], drivers: &Drivers, state: Option<&State>) -> Self {
        let networks = listed.iter().map(|network| {
            let (is_swarms, target) = (network.is_swarms(), network.target());
            // A Swarm's network has no driver until it is allocated.
            let is_wefts = match target {
                Some(_) => is_swarms || Some(&network.driver) == drivers.local.as_ref(),
                None => is_swarms && network.driver.is_empty(),
            };
            EngineNetwork {
                id: network.id.clone(),
                name: network.name.clone(),
                subnets: network.subnets(),
                is_swarms,
                is_owned: is_wefts && is_provisioned(&network.labels),
                target,
                is_deleted: state.zip(target).is_some_and(|(state, id)| state.is_deleted(id)),
            }
        });
        Self {
            networks: networks.collect(),
            has_local_driver: drivers.local.is_some(),
            swarm: None,
        }
    }

    /// Returns whether the round needs the engine's role, for which the engine runs programs.
    pub fn needs_role(&self, cluster: &ClusterView) -> bool {
        self.networks.iter().any(|one| one.is_owned && one.is_swarms)
            || cluster.wanted.iter().any(|one| one.options.contains_key(SWARM_OPTION))
    }
}

impl SwarmRole {
    /// Returns `None` outside a Swarm. Refresh the membership, the plugins and the nodes first.
    ///
    /// # Errors
    /// A part could not be read, such as the nodes of a Swarm without a leader.
    pub fn of(engine: &Snapshot, drivers: &Drivers) -> Result<Option<Self>, Failure> {
        let own = engine.membership.require()?;
        if own.node_id.is_empty() {
            return Ok(None);
        }
        let mut plugins = engine.plugins.require()?.iter();
        let nodes = if own.is_manager { engine.nodes.require()?.as_slice() } else { &[] };
        Ok(Some(Self {
            manager_of: own.swarm_id().map(str::to_owned),
            is_leader: nodes.iter().any(|one| one.id == own.node_id && one.is_leader),
            has_plugin: drivers.local.is_none()
                || plugins.any(|one| one.name == drivers.swarm && one.enabled),
        }))
    }
}
