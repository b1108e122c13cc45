//! Reads the state of the cluster and of the engine for one round.

use std::collections::BTreeSet;

use ipnetwork::IpNetwork;
use serde_json::Value;
use weft_agent_client::docker_names::is_swarm_network;
use weft_agent_client::docker_networks::{DOCKER_OPTION, SWARM_OPTION, is_provisioned};
use weft_agent_client::engine::swarm::{items, text};
use weft_agent_client::engine::{Engine, EngineError};
use weft_api::driver::Scope;
use weft_api::{Definition, NetworkId};
use weft_collections::SortedMap;
use weft_node::endpoints::AttachedFor;
use weft_node::{Node, access, conflicts, policies, release};

use crate::core::CoreHandle;
use crate::docker::Plugin;
use crate::docker::network_match::is_created_by_docker;
use crate::docker::settings::CLUSTER_NETWORK;

#[derive(Debug, Default)]
pub(super) struct ClusterView {
    /// The networks with `--docker`.
    pub(super) wanted: Vec<Definition>,
    /// Those of them whose deletion is proposed.
    pub(super) ending: BTreeSet<NetworkId>,
    /// Those of them in which a live node may have a container or a published port.
    pub(super) used: BTreeSet<NetworkId>,
    /// Those of them whose policies a node of an earlier release would lose in a replacement.
    pub(super) irreplaceable: BTreeSet<NetworkId>,
    /// The cluster's network behind each of the engine's network ids.
    pub(super) holds: SortedMap<String, NetworkId>,
    /// The engine's ids of the local networks that this agent created, and that have no endpoint.
    pub(super) idle_holds: BTreeSet<String>,
}

#[derive(Debug, Default)]
pub(super) struct EngineView {
    pub(super) networks: Vec<EngineNetwork>,
    /// False if the plugin's scope is global.
    pub(super) has_local_driver: bool,
    /// `None` outside a Swarm, and if no network concerns a Swarm.
    pub(super) swarm: Option<SwarmRole>,
}

#[derive(Debug, Default)]
pub(super) struct SwarmRole {
    /// The Swarm's id, which only a manager knows.
    pub(super) manager_of: Option<String>,
    pub(super) is_leader: bool,
    pub(super) has_plugin: bool,
}

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct EngineNetwork {
    pub(super) id: String,
    pub(super) name: String,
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
    /// Returns `None` until the node has synced. A node outside a cluster has no networks.
    pub(super) async fn read(core: &CoreHandle) -> Option<Self> {
        let read = core.with_core(|core, _| match core.node() {
            Some(node) => node.db().is_ready().then(|| Self::of(node)),
            None => Some(Self::default()),
        });
        read.await.ok()?
    }

    pub(super) fn is_empty(&self) -> bool {
        self.wanted.is_empty() && self.idle_holds.is_empty()
    }

    fn of(node: &Node) -> Self {
        let (db, mut view) = (node.db(), Self::default());
        let wanted = db.definitions().filter(|one| {
            is_provisioned(&one.options)
                && is_created_by_docker(one) == one.options.contains_key(SWARM_OPTION)
                && conflicts::named(node, &one.name).is_some_and(|named| named.id == one.id)
        });
        let exposures = access::exposures(node);
        let is_mixed = release::older_members(node).next().is_some();
        for network @ &Definition { id, .. } in wanted {
            // Only an attached node knows the containers of a host that exposes the network.
            let is_empty = db.attached(id).contains(&node.id())
                && node.catalog().network(id).containers().next().is_none();
            if is_mixed && policies::versions(node).contains_key(&id) {
                view.irreplaceable.insert(id);
            }
            let is_used = db.attached(id).into_iter().any(|host| {
                db.member(host).is_some_and(|member| member.state.is_live())
                    && !(is_empty && exposures.contains_key(&(id, host)))
            });
            view.used.extend(is_used.then_some(id));
            view.ending.extend(db.is_barred(id).then_some(id));
            view.wanted.push(network.clone());
        }
        for hold in node.endpoints().holds() {
            let id = &hold.engine_network;
            let mut used = node.endpoints().of(hold.network).flat_map(|one| &one.engine);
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
    pub(super) async fn read(
        engine: &Engine,
        plugin: &Plugin,
        cluster: &ClusterView,
    ) -> Result<Self, EngineError> {
        let listed: Vec<Value> = engine.read("/networks").await?;
        let mut networks: Vec<_> = listed.iter().map(|one| parse(one, &plugin.name)).collect();
        for network in networks.iter_mut().filter(|one| one.is_owned) {
            let Some(id) = network.target else { continue };
            let is_deleted = plugin.core.with_node(move |node, _| node.db().is_deleted(id));
            network.is_deleted = is_deleted.await.unwrap_or_default();
        }
        // The engine runs several programs to report its role.
        let needs_role = networks.iter().any(|one| one.is_owned && one.is_swarms)
            || cluster.wanted.iter().any(|one| one.options.contains_key(SWARM_OPTION));
        let swarm = if needs_role { SwarmRole::read(engine, plugin).await? } else { None };
        Ok(Self { networks, has_local_driver: plugin.scope == Scope::Local, swarm })
    }
}

impl SwarmRole {
    /// Returns `None` outside a Swarm. Fails on a manager whose Swarm has no leader.
    pub(super) async fn read(
        engine: &Engine,
        plugin: &Plugin,
    ) -> Result<Option<Self>, EngineError> {
        let own = engine.host().await?.swarm;
        if own.node_id.is_empty() {
            return Ok(None);
        }
        let plugins: Value = engine.read("/plugins").await?;
        let is_wefts = |one: &Value| one["Name"] == plugin.swarm_driver() && one["Enabled"] == true;
        let nodes = if own.is_manager { engine.swarm_nodes().await? } else { Vec::new() };
        Ok(Some(Self {
            manager_of: own.swarm_id().map(str::to_owned),
            is_leader: nodes.iter().any(|one| one.id == own.node_id && one.is_leader),
            has_plugin: plugin.scope == Scope::Global || items(&plugins).any(is_wefts),
        }))
    }
}

/// Converts an item of `GET /networks`.
fn parse(network: &Value, local_driver: &str) -> EngineNetwork {
    let is_swarms = network["Scope"] == "swarm";
    let target = text(&network["Options"][CLUSTER_NETWORK]).parse().ok();
    // A Swarm's network has no driver until it is allocated.
    let is_wefts = match target {
        Some(_) => is_swarms || network["Driver"] == local_driver,
        None => is_swarms && network["Driver"] == "",
    };
    let subnets = items(&network["IPAM"]["Config"]).map(|config| text(&config["Subnet"]));
    EngineNetwork {
        id: text(&network["Id"]),
        name: text(&network["Name"]),
        subnets: subnets.filter_map(|subnet| subnet.parse().ok()).collect(),
        is_swarms,
        is_owned: is_wefts && network["Labels"][DOCKER_OPTION] == "true",
        target,
        is_deleted: false,
    }
}
