//! The table of this node's peers: their paths, and whether their hosts and agents work (ADR 88).
//!
//! Gossip, the tunnel probes and the Swarm's managers each know one aspect of a peer. This table
//! combines them. The catalog copies a peer's [`HostState`] to each of its containers.

pub(crate) mod path_status;
#[cfg(test)]
mod tests;

use std::net::{IpAddr, SocketAddr};
use std::time::{Duration, Instant};

use weft_api::mesh::is_mesh_pair;
use weft_api::{Boot, Definition, NodeId};
use weft_collections::{Shared, SortedMap, SortedSet};
use weft_networkdb::{Member, MemberState, NetworkDb};
use weft_planner::FailedHosts;

use self::path_status::PathStatus;
use crate::records::Records;

/// How long gossip must miss an agent before it counts as silent. Gossip misses an agent after 1 s
/// at the earliest, and rarely after more than 5 s. So a restart may take 10 s, and a frozen host
/// is avoided within 15 s.
const SILENT_AFTER: Duration = Duration::from_millis(9300);
/// How long a silent agent that returns as a new process still counts as silent. It needs a few
/// round trips to withdraw the containers that exited while it was down.
const RETURN_DELAY: Duration = Duration::from_secs(3);

/// The encapsulation of a network's packets between hosts.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Transport {
    /// For unencrypted networks.
    Vxlan,
    /// For encrypted networks.
    WireGuard,
}

impl Transport {
    /// Returns `None` for the network of a third-party driver.
    pub fn of(network: &Definition) -> Option<Self> {
        let transport = if network.is_encrypted() { Self::WireGuard } else { Self::Vxlan };
        Definition::is_built_in(&network.driver).then_some(transport)
    }
}

/// The tunnel to a peer, which uses the peer's selected path of this transport.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Tunnel {
    /// The peer.
    pub node: NodeId,
    /// The transport.
    pub transport: Transport,
}

/// What the probes show about a path.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Verdict {
    /// The peer answers.
    Up,
    /// The probes have just been lost, or have just resumed.
    Silent,
    /// The silence has lasted for seconds.
    Down,
    /// The peer answers, but is avoided because the path has failed repeatedly.
    Flapping,
}

/// The results of all probes.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Verdicts {
    /// A tunnel is missing until it has answered or timed out.
    pub tunnels: SortedMap<Tunnel, Verdict>,
    /// The peers whose hosts answer some probe, if only at the gossip port.
    pub running: SortedSet<NodeId>,
    /// The lost hosts by address, for the data path.
    pub hosts: FailedHosts,
}

/// A way to send packets to a peer.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Path {
    /// The encapsulation.
    pub transport: Transport,
    /// The destination of the outer packets. A mesh pair's is in its [`PathStatus`] instead.
    pub endpoint: SocketAddr,
    /// `None` while the path is not probed, and until it has answered or timed out.
    pub verdict: Option<Verdict>,
}

impl Path {
    fn is_failing(&self) -> bool {
        self.verdict.is_some_and(|verdict| verdict != Verdict::Up)
    }
}

/// The state of a peer, for the containers in the networks of one transport.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum HostState {
    /// The agent is live, and no probe has failed.
    Live,
    /// The host answers probes, but its agent is silent.
    AgentSilent,
    /// The agent is live, but the host does not answer this node's probes.
    Unreachable,
    /// The agent is silent, and no probe is answered.
    #[default]
    Offline,
    /// The host has been offline for so long that its containers count as gone.
    Lost,
}

impl HostState {
    /// Whether gossip reaches the agent. Unlike the probes' results, this is the same on all nodes
    /// that reach each other, so decisions with cluster-wide effects use it.
    pub const fn has_live_agent(self) -> bool {
        matches!(self, Self::Live | Self::Unreachable)
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Agent {
    Live,
    /// Gossip misses the agent, which counts as live until this time.
    Missing(Instant),
    /// With the agent's last process, if that is known.
    Silent(Option<Boot>),
    /// A new process has replaced this one, and counts as silent until this time.
    Returning(Boot, Instant),
}

impl Agent {
    fn next(self, member: &Member, now: Instant) -> Self {
        match (self, member.state == MemberState::Alive) {
            (Self::Live | Self::Missing(_), true) => Self::Live,
            (Self::Live, false) => Self::Missing(now + SILENT_AFTER),
            (Self::Missing(until), false) if now >= until => Self::Silent(Some(member.boot)),
            (Self::Missing(_) | Self::Silent(_), false) => self,
            (Self::Silent(Some(boot)), true) if boot != member.boot => {
                Self::Returning(boot, now + RETURN_DELAY)
            }
            (Self::Returning(_, until), true) if now < until => self,
            (Self::Silent(_) | Self::Returning(..), true) => Self::Live,
            (Self::Returning(boot, _), false) => Self::Silent(Some(boot)),
        }
    }

    const fn deadline(self) -> Option<Instant> {
        match self {
            Self::Missing(until) | Self::Returning(_, until) => Some(until),
            Self::Live | Self::Silent(_) => None,
        }
    }
}

/// A member that has not left. This node has an entry too, without paths.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Peer {
    address: IpAddr,
    boot: Boot,
    agent: Agent,
    /// In the order of preference.
    paths: Vec<Path>,
    /// The host answers some probe.
    is_running: bool,
    /// The host has answered no probe of any kind for 30 s.
    is_lost: bool,
    /// The short ids of the members that this peer, as a Swarm manager, reports as down.
    reported_down: Vec<String>,
    is_swarm_node_down: bool,
}

impl Peer {
    /// Returns the path that carries a transport's packets: the first one that does not fail, or
    /// else the first. `None` until the peer's tunnel record has arrived.
    pub fn selected_path(&self, transport: Transport) -> Option<&Path> {
        let mut paths = self.paths.iter().filter(|path| path.transport == transport);
        paths.clone().find(|path| !path.is_failing()).or_else(|| paths.next())
    }

    /// Returns the peer's state. `transport` is `None` for a network whose paths Weft cannot probe.
    pub fn state(&self, transport: Option<Transport>) -> HostState {
        let verdict = transport.and_then(|transport| self.selected_path(transport)?.verdict);
        match (self.has_live_agent(), verdict) {
            (true, None | Some(Verdict::Up)) => HostState::Live,
            (true, Some(_)) => HostState::Unreachable,
            (false, Some(Verdict::Up)) => HostState::AgentSilent,
            (false, None) if transport.is_none() && self.is_running => HostState::AgentSilent,
            (false, _) if self.is_lost => HostState::Lost,
            (false, _) => HostState::Offline,
        }
    }

    /// Whether a manager with a live agent reports the peer's Swarm node as down.
    pub const fn is_swarm_node_down(&self) -> bool {
        self.is_swarm_node_down
    }

    const fn has_live_agent(&self) -> bool {
        matches!(self.agent, Agent::Live | Agent::Missing(_))
    }

    /// Reads the peer's tunnel record. A path keeps its transport's verdict until it is probed.
    fn read_record(&mut self, db: &NetworkDb, records: &Records, id: NodeId, own: NodeId) {
        let is_mesh = db.member(own).is_some_and(|own| is_mesh_pair(own.addr.ip(), self.address));
        let vxlan = records.tunnel(id).map(|it| (Transport::Vxlan, it.port));
        let wireguard = records.encrypted_end(id).map(|it| (Transport::WireGuard, it.port));
        let ports = vxlan.into_iter().chain(wireguard);
        let ports = ports.filter(|(it, _)| id != own && (!is_mesh || *it == Transport::WireGuard));
        let paths = ports.map(|(transport, port)| Path {
            transport,
            endpoint: SocketAddr::new(self.address, port),
            verdict: self.selected_path(transport).and_then(|path| path.verdict),
        });
        self.paths = paths.collect();
        self.reported_down = records.swarm_nodes_down(id);
    }

    fn set_verdict(&mut self, transport: Transport, verdict: Option<Verdict>) {
        let selected = self.selected_path(transport).copied();
        if let Some(path) = self.paths.iter_mut().find(|path| Some(**path) == selected) {
            path.verdict = verdict;
        }
    }
}

/// The peers of one node.
#[derive(Debug, Clone, Default)]
pub struct PeerTable {
    own: NodeId,
    peers: Shared<SortedMap<NodeId, Peer>>,
    /// The results of path selection, also for introduced peers that are no members yet.
    statuses: Shared<SortedMap<NodeId, PathStatus>>,
    /// The revision of the member list at the last update.
    members_revision: Option<u64>,
    /// The members whose tunnel records have changed since the last update.
    changed_records: SortedSet<NodeId>,
    /// The earliest deadline of an agent.
    deadline: Option<Instant>,
}

impl PeerTable {
    pub(crate) fn is_unchanged_since(&self, earlier: &Self) -> bool {
        self.peers.is_unchanged_since(&earlier.peers)
            && self.statuses.is_unchanged_since(&earlier.statuses)
    }

    pub(crate) fn new(db: &NetworkDb, records: &Records, own: NodeId, now: Instant) -> Self {
        let mut table = Self { own, ..Self::default() };
        table.update(db, records, now);
        table
    }

    /// Looks up a member that has not left.
    pub fn get(&self, node: NodeId) -> Option<&Peer> {
        self.peers.get(&node)
    }

    /// Returns the WireGuard path to a peer, while the cluster uses WireGuard.
    pub fn path_status(&self, node: NodeId) -> Option<&PathStatus> {
        self.statuses.get(&node)
    }

    /// Returns the path to a peer that forms a mesh pair with this node.
    pub fn mesh_path(&self, node: NodeId) -> Option<&PathStatus> {
        self.path_status(node).filter(|status| status.is_mesh_pair)
    }

    pub(crate) fn set_path_statuses(&mut self, paths: SortedMap<NodeId, PathStatus>) {
        self.statuses = paths.into();
    }

    /// Like [`Peer::state`]. A node that is not a member yet, or no longer, has no known fault.
    pub fn state(&self, node: NodeId, transport: Option<Transport>) -> HostState {
        self.get(node).map_or(HostState::Live, |peer| peer.state(transport))
    }

    /// Continues with the state that the previous agent has stored for one of a peer's containers.
    /// `boot` is the peer's agent process at that time, if it is known.
    pub(crate) fn restore(
        &mut self,
        (node, boot): (NodeId, Option<Boot>),
        transport: Option<Transport>,
        state: HostState,
    ) {
        let Some(peer) = self.peers.get_mut(&node) else { return };
        if !state.has_live_agent() {
            peer.agent = Agent::Silent(boot);
        }
        peer.is_running |= state == HostState::AgentSilent;
        let verdict = match state {
            HostState::Live | HostState::Offline | HostState::Lost => None,
            HostState::AgentSilent => Some(Verdict::Up),
            HostState::Unreachable => Some(Verdict::Down),
        };
        if let Some(transport) = transport.filter(|_| verdict.is_some()) {
            peer.set_verdict(transport, verdict);
        }
        self.members_revision = None;
    }

    pub(crate) fn handle_record_change(&mut self, node: NodeId) {
        self.changed_records.insert(node);
    }

    /// Stores the probes' results. Returns the peers that have changed.
    pub(crate) fn set_verdicts(&mut self, verdicts: &Verdicts) -> SortedSet<NodeId> {
        let mut changed = SortedSet::new();
        for (&node, peer) in self.peers.iter_mut() {
            let before = peer.clone();
            for transport in [Transport::Vxlan, Transport::WireGuard] {
                peer.set_verdict(
                    transport,
                    verdicts.tunnels.get(&Tunnel { node, transport }).copied(),
                );
            }
            peer.is_running = verdicts.running.contains(&node);
            peer.is_lost = verdicts.hosts.lost.contains(&peer.address);
            if *peer != before {
                changed.insert(node);
            }
        }
        changed
    }

    /// Follows the members, their records and the time. Returns the peers that have changed. It
    /// takes constant time if nothing is new, so call it after each input of the node.
    pub(crate) fn update(
        &mut self,
        db: &NetworkDb,
        records: &Records,
        now: Instant,
    ) -> SortedSet<NodeId> {
        let mut changed = SortedSet::new();
        let revision = Some(db.members_revision());
        if std::mem::replace(&mut self.members_revision, revision) == revision
            && self.changed_records.is_empty()
            && self.deadline.is_none_or(|deadline| now < deadline)
        {
            return changed;
        }
        let (earlier, outdated) = (std::mem::take(&mut self.peers), &self.changed_records);
        for member in db.members().filter(|member| !member.state.is_gone()) {
            let (address, known) = (member.addr.ip(), earlier.get(&member.id));
            let mut peer = known.cloned().unwrap_or_else(|| Peer {
                address,
                boot: member.boot,
                agent: Agent::Live,
                paths: Vec::new(),
                is_running: false,
                is_lost: false,
                reported_down: Vec::new(),
                is_swarm_node_down: false,
            });
            (peer.address, peer.boot) = (address, member.boot);
            peer.agent = peer.agent.next(member, now);
            if known.is_none_or(|known| known.address != address) || outdated.contains(&member.id) {
                peer.read_record(db, records, member.id, self.own);
            }
            self.peers.insert(member.id, peer);
        }
        self.changed_records.clear();
        self.apply_swarm_reports();
        self.deadline = self.peers.values().filter_map(|peer| peer.agent.deadline()).min();
        let all = earlier.keys().chain(self.peers.keys());
        changed.extend(all.filter(|id| earlier.get(*id) != self.peers.get(*id)));
        changed
    }

    /// A manager whose agent is silent cannot withdraw its report, so that report does not count.
    fn apply_swarm_reports(&mut self) {
        let managers = self.peers.values().filter(|peer| peer.has_live_agent());
        let down: SortedSet<String> = managers.flat_map(|it| it.reported_down.clone()).collect();
        for (id, peer) in self.peers.iter_mut() {
            peer.is_swarm_node_down = !down.is_empty() && down.contains(&id.short());
        }
    }

    pub(crate) const fn poll_timeout(&self) -> Option<Instant> {
        self.deadline
    }
}
