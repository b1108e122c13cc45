//! The core's state for mesh nodes (ADR 101): this node's address, and its further gossip sockets.

use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;
use std::time::{Duration, Instant};

use tokio::net::UdpSocket;
use tokio::sync::mpsc;
use tokio::task::JoinSet;
use weft_agent_client::config::{Config, SystemHost};
use weft_agent_client::failure::Failure;
use weft_agent_client::mesh::{parse_endpoint, unencrypted_network};
use weft_agent_client::seed::Seed;
use weft_api::control::{AgentError, Answer};
use weft_api::mesh::{Family, is_mesh_address, mesh_address};
use weft_api::{Definition, NetworkId, NodeId, Space, Write};
use weft_collections::SortedMap;
use weft_datapath::kernel::namespace::Namespace;
use weft_networkdb::JoinRefusal;
use weft_node::mesh;
use weft_node::mesh::endpoints::{self, Destination, Endpoint};
use weft_node::swarm::swarm_network_id;
use weft_node::{Observation, State};
use weft_planner::wireguard::NAMESPACE;

use super::cluster::restore_node;
use super::gossip::routes::TunnelPort;
use super::gossip::streams::{Incoming, listen};
use super::identity::Identity;
use super::store::{Store, StoreError};
use super::{Core, INPUTS_PER_ROUND, Settings, Snapshot};
use crate::runtime::errors::no_cluster;

/// The reason for a join that has timed out inside WireGuard.
pub(crate) const NO_ANSWER: &str = "the member's agent does not complete a handshake in the tunnel";
/// The key in [`Space::Node`] of the address that a mesh node's host had at the last start.
const HOST_ADDRESS_KEY: &[u8] = b"mesh host address";
/// How long doctor reports a refused network. A Swarm retries a task every 5 s by default.
const REFUSAL_PERIOD: Duration = Duration::from_secs(60);

/// The agent's settings for mesh pairs.
#[derive(Debug, Clone)]
pub(crate) struct Options {
    /// The gossip address that this node would advertise as a direct node.
    pub(crate) host_address: SocketAddr,
    /// The setting `mesh`.
    pub(crate) is_requested: bool,
    /// The setting `endpoints`: each host, with its public WireGuard port if that differs.
    pub(crate) endpoints: Vec<(String, Option<u16>)>,
    /// The setting `relay`.
    relays: bool,
    /// The path of the WireGuard namespace.
    pub(crate) namespace: PathBuf,
    pub(crate) incoming: mpsc::Sender<Incoming>,
}

impl Options {
    pub(crate) fn new(config: &Config, incoming: mpsc::Sender<Incoming>) -> Self {
        // The configuration has validated the entries.
        let entries = config.endpoints.iter().flat_map(|entry| parse_endpoint(entry));
        Self {
            host_address: config.advertise_addr(),
            is_requested: config.mesh,
            endpoints: entries.collect(),
            relays: config.relay,
            namespace: config.run_dir.join("netns").join(NAMESPACE),
            incoming,
        }
    }
}

/// A join that runs inside WireGuard.
#[derive(Debug, Clone)]
pub(crate) struct Join {
    pub(crate) family: Family,
    /// Where the node introduces itself until it is admitted.
    pub(crate) destinations: Vec<Destination>,
}

#[derive(Debug, Clone, Default)]
pub(crate) struct MeshState {
    /// `None` until [`configure`].
    pub(crate) options: Option<Options>,
    /// Makes the next identity a mesh node.
    pub(crate) join: Option<Join>,
    /// When this node last refused each of a Swarm's unencrypted networks.
    refused: SortedMap<NetworkId, Instant>,
}

/// The address with which the agent starts.
#[derive(Debug)]
pub(crate) struct StartAddress {
    pub(crate) advertise: SocketAddr,
    /// Why the setting `mesh` has no effect.
    obstacle: Option<String>,
}

/// Refuses a host address that peers would take for a mesh node's.
pub(crate) fn check_host_address(address: IpAddr) -> Result<(), Failure> {
    if !is_mesh_address(address) {
        return Ok(());
    }
    let message = format!(
        "cannot advertise {address}, because 0.128.0.0/9 and fd77:6566:746d::/64 are reserved for \
         mesh nodes"
    );
    Err(Failure::usage(message).with_hint("set `advertise` to another address of this host"))
}

/// Returns a mesh node's stored address, or converts a member if `is_requested`. Any other node
/// keeps `settings.advertise`.
pub(crate) fn start_address(
    store: &Store,
    settings: &Settings,
    is_requested: bool,
) -> anyhow::Result<StartAddress> {
    let direct = |obstacle| Ok(StartAddress { advertise: settings.advertise, obstacle });
    let Some(identity) = Identity::load(store)?.filter(|identity| identity.joined) else {
        return direct(None);
    };
    let stored = weft_networkdb::stored_member(identity.node, store.load(Space::Members)?)?;
    let stored = stored.map_or(settings.advertise, |member| member.addr).ip();
    if !is_mesh_address(stored) {
        if !is_requested {
            return direct(None);
        }
        let node = restore_node(store, &identity, settings, Instant::now())?;
        if let Some(obstacle) = conversion_obstacle(&node) {
            return direct(Some(obstacle));
        }
    }
    let address = mesh_address(identity.node, Family::of(stored));
    let advertise = SocketAddr::new(address, settings.advertise.port());
    Ok(StartAddress { advertise, obstacle: None })
}

/// Returns why a member would lose peers or containers as a mesh node.
fn conversion_obstacle(state: &State) -> Option<String> {
    let mut used = state.endpoints().all().filter_map(|it| state.definition(it.network));
    if let Some(network) = used.find(|network| !mesh::can_carry(network)) {
        let name = &network.name;
        return Some(format!(
            "it has containers in the unencrypted network `{name}`; run `weft network encrypt \
             {name}`"
        ));
    }
    let is_reachable =
        |it: &mesh::MeshPeer| !is_mesh_address(it.address) || it.relay_offer.exists();
    let has_entry = mesh::nodes(state).iter().any(is_reachable);
    (!has_entry).then(|| "no other member accepts connections".to_owned())
}

/// Returns the address that a mesh node's host had when the agent last ran.
pub(crate) fn stored_host_address(store: &Store) -> Result<Option<SocketAddr>, StoreError> {
    let stored = store.load(Space::Node)?.into_iter().find(|(key, _)| key == HOST_ADDRESS_KEY);
    let decode = |(_, value): (_, Vec<u8>)| {
        let address = String::from_utf8(value).ok().and_then(|text| text.parse().ok());
        address.ok_or_else(|| StoreError::Commit("cannot decode the host's address".to_owned()))
    };
    stored.map(decode).transpose()
}

/// Applies the settings to the current and all later memberships.
pub(crate) fn configure(core: &mut Core, options: Options, start: StartAddress) {
    if let Some(obstacle) = start.obstacle {
        let text = format!("this node ignores `mesh = true` until its next start: {obstacle}");
        tracing::warn!("{text}");
        core.local.alarms.insert(text, 1);
    }
    core.local.mesh.options = Some(options);
    declare(core);
}

/// Passes the settings to a new `Node`.
pub(super) fn declare(core: &mut Core) {
    core.streams.routes.own = Some(core.local.settings.advertise.ip());
    let (Some(node), Some(options), Some(keys)) =
        (&mut core.node, &core.local.mesh.options, &core.tunnel_keys)
    else {
        return;
    };
    let own_port = core.local.wireguard_port.number;
    let endpoint = |(host, port): &(String, Option<u16>)| Endpoint {
        origin: endpoints::Origin::Configured,
        host: host.clone(),
        port: port.unwrap_or(own_port),
        gossip_port: options.host_address.port(),
    };
    node.configure_mesh(mesh::Settings {
        key: *keys.public.as_bytes(),
        port: own_port,
        endpoints: options.endpoints.iter().map(endpoint).collect(),
        no_relay: !options.relays,
    });
    if mesh::is_mesh_node(node) {
        host_subnets().into_iter().for_each(|subnets| node.observe(subnets, Instant::now()));
        let value = Some(options.host_address.to_string().into_bytes());
        core.writes.push(Write { space: Space::Node, key: HOST_ADDRESS_KEY.to_vec(), value });
    }
}

/// Reads the host's subnets. After a failed read, the node keeps the last ones.
pub(crate) fn host_subnets() -> Option<Observation> {
    let warn = |error: &_| tracing::warn!(%error, "cannot read the host's subnets");
    SystemHost::subnets().inspect_err(warn).ok().map(Observation::HostSubnets)
}

/// Selects the address of a new identity.
pub(super) fn choose_address(core: &mut Core, node: NodeId) {
    if let Some(family) = core.local.mesh.join.as_ref().map(|join| join.family) {
        core.local.settings.advertise.set_ip(mesh_address(node, family));
    }
}

/// Returns how a mesh node joins again if it must take a new identity.
pub(super) fn next_join(core: &Core) -> Option<Join> {
    let node = core.node().filter(|node| mesh::is_mesh_node(node))?;
    let known = endpoints::destinations(node).into_iter().flat_map(|(_, all)| all);
    let given = core.local.mesh.join.iter().flat_map(|join| join.destinations.clone());
    let family = Family::of(core.local.settings.advertise.ip());
    Some(Join { family, destinations: given.chain(known).collect() })
}

/// Returns to the host's address at the end of a membership.
pub(super) fn reset(core: &mut Core) {
    core.local.mesh.join = None;
    if let Some(address) = core.local.mesh.options.as_ref().map(|it| it.host_address) {
        core.local.settings.advertise = address;
    }
    close_tunnel_port(core);
}

fn close_tunnel_port(core: &mut Core) {
    core.tunnel_listener = JoinSet::new();
    core.streams.routes.tunnel.send_replace(None);
}

/// Keeps the gossip port open in the WireGuard namespace while the cluster has mesh nodes. Call it
/// once the WireGuard device has this node's address, and periodically, because an open socket
/// would keep a deleted namespace and its device alive.
pub(crate) fn update_tunnel_port(core: &mut Core) -> std::io::Result<()> {
    let is_needed = core.state().is_some_and(mesh::is_active);
    let Some(options) = core.local.mesh.options.clone().filter(|_| is_needed) else {
        close_tunnel_port(core);
        return Ok(());
    };
    let (own, tunnel) = (core.local.settings.advertise, core.streams.routes.tunnel.clone());
    let (namespace, open) = (Namespace::open(&options.namespace), tunnel.borrow().clone());
    let inode = namespace.as_ref().map(Namespace::inode).ok();
    match open {
        Some(port) if Some(port.namespace.inode()) == inode => {
            tunnel.send_replace(Some(TunnelPort { address: own.ip(), ..port }));
        }
        Some(_) | None => {
            close_tunnel_port(core);
            let (port, listener) =
                TunnelPort::bind(namespace.map_err(std::io::Error::other)?, own)?;
            core.tunnel_listener.spawn(listen(listener, core.secrets.clone(), options.incoming));
            tunnel.send_replace(Some(port));
        }
    }
    Ok(())
}

/// Returns whether the gossip port is open in the current WireGuard namespace, at this node's
/// address.
pub(crate) fn is_tunnel_port_current(snapshot: &Snapshot) -> bool {
    let path = snapshot.local.mesh.options.as_ref().map(|options| &options.namespace);
    let inode = path.and_then(|path| Namespace::open(path).ok()).map(|it| it.inode());
    let port = snapshot.routes.tunnel.borrow();
    port.as_ref().is_some_and(|port| {
        Some(port.namespace.inode()) == inode
            && port.address == snapshot.local.settings.advertise.ip()
    })
}

/// Waits for a datagram in the tunnel.
pub(super) async fn readable(socket: Option<&UdpSocket>) {
    match socket {
        Some(socket) => drop(socket.readable().await),
        None => std::future::pending().await,
    }
}

/// WireGuard has authenticated these datagrams, so a flood on the host's port holds none back.
pub(super) fn take_datagrams(core: &mut Core, socket: Option<&UdpSocket>, buffer: &mut [u8]) {
    for _ in 0..INPUTS_PER_ROUND {
        let Some(Ok((length, from))) = socket.map(|it| it.try_recv_from(buffer)) else { return };
        if let Some(node) = &mut core.node {
            node.handle_datagram(from, &buffer[..length], Instant::now());
        }
    }
}

/// Returns whether a join goes on after this refusal, because its first dial can precede its
/// tunnel. The caller of such a join ends it with [`abandon_join`].
pub(super) fn retries(core: &Core, refusal: &JoinRefusal) -> bool {
    core.local.mesh.join.is_some()
        && core.joining.is_some()
        && matches!(refusal, JoinRefusal::Unreachable(_))
}

/// Ends a mesh join that has not succeeded in time.
pub(crate) fn abandon_join(core: &mut Core) {
    if core.joining.is_some() {
        core.local.mesh.join = None;
        core.join_failed(JoinRefusal::Unreachable(NO_ANSWER.to_owned()));
    }
}

/// Fails for a network that does not work on this node, because this is a mesh node.
pub(crate) fn check_network(state: &State, network: &Definition) -> Answer<()> {
    if mesh::is_unusable(state, network) {
        // Docker shows no hint, so the message has the command.
        return Err(AgentError::forbidden(unencrypted_network(&network.name)));
    }
    Ok(())
}

/// Like [`check_network`], and records the refusal of a Swarm's network for doctor.
pub(crate) fn admit_network(core: &mut Core, network: &Definition, now: Instant) -> Answer<()> {
    let checked = check_network(core.node().ok_or_else(no_cluster)?, network);
    if checked.is_err() && swarm_network_id(network).is_some() {
        core.local.mesh.refused.retain(|_, at| now < *at + REFUSAL_PERIOD);
        core.local.mesh.refused.insert(network.id, now);
    }
    checked
}

/// Names the Swarm's networks that this node has just refused, and still would.
pub(crate) fn recently_refused(snapshot: &Snapshot, now: Instant) -> Vec<String> {
    let Some(state) = snapshot.state() else { return Vec::new() };
    let recent = snapshot.local.mesh.refused.iter().filter(|(_, at)| now < **at + REFUSAL_PERIOD);
    let networks = recent.filter_map(|(id, _)| state.definition(*id));
    networks.filter(|it| mesh::is_unusable(state, it)).map(|it| it.name.clone()).collect()
}

/// Returns the address at which other hosts can try to reach this agent outside of WireGuard.
pub(crate) fn outer_address(snapshot: &Snapshot) -> SocketAddr {
    let Some(state) = snapshot.state().filter(|state| mesh::is_mesh_node(state)) else {
        return snapshot.local.settings.advertise;
    };
    let public = endpoints::own_destinations(state).first().map(|it| it.address);
    public.unwrap_or_else(|| host_address(snapshot))
}

/// Lists where an invited host can try to reach this agent, besides [`host_address`].
pub(crate) fn invitation_endpoints(snapshot: &Snapshot) -> Vec<Seed> {
    let own = host_address(snapshot).to_string();
    let all = snapshot.state().into_iter().flat_map(endpoints::for_invitation);
    let all = all.map(|Endpoint { host, gossip_port, .. }| match host.parse() {
        Ok(address) => SocketAddr::new(address, *gossip_port).to_string(),
        Err(_) => format!("{host}:{gossip_port}"),
    });
    all.filter(|text| *text != own).filter_map(|text| text.parse().ok()).collect()
}

/// Returns the address that this node would advertise as a direct node.
pub(crate) fn host_address(snapshot: &Snapshot) -> SocketAddr {
    snapshot
        .local
        .mesh
        .options
        .as_ref()
        .map_or(snapshot.local.settings.advertise, |it| it.host_address)
}
