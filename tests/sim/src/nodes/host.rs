//! A simulated host: a disk and a kernel that survive restarts, and an optional running agent.

use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};
use std::time::Instant;

use weft_api::{EndpointId, NetworkId, NodeId, Space, Vni, Write};
use weft_collections::{SortedMap, SortedSet};
use weft_names::Directory;
use weft_networkdb::{Key, ProposalId};
use weft_node::Node;
use weft_node::catalog::Catalog;
use weft_node::endpoints::{Call, Endpoint};
use weft_planner::fake_kernel::FakeKernel;
use weft_planner::{Planner, SyncState};

use super::calls::PendingCall;
use super::clock::Clock;
use super::crash::CrashPoint;
use super::encryption::Progress;
use super::ledger::Bound;
use crate::cluster::Disk;

/// The key of the record that marks this disk's node as admitted.
const JOINED: &[u8] = b"joined";

/// The node's id and boot counter. Both are on disk before the node sends anything.
#[derive(Debug, Clone, Copy)]
pub(super) struct Identity {
    pub(super) node: NodeId,
    pub(super) boots: u64,
}

/// A simulated host.
pub(super) struct Host {
    pub(super) index: usize,
    pub(super) addr: SocketAddr,
    pub(super) identity: Option<Identity>,
    pub(super) disk: Disk,
    /// The key with which the host joined. Stored keys override it.
    pub(super) token: Key,
    /// The writes that would undo all disk commits made since this host last sent a packet or
    /// response. A simulated crash can apply them to lose those commits.
    pub(super) unannounced: Vec<Write>,
    pub(super) kernel: FakeKernel,
    /// The catalog's file in the run directory.
    pub(super) stored_catalog: Vec<u8>,
    pub(super) process: Option<Process>,
    pub(super) generation: u64,
    pub(super) accepted: u64,
    /// The arrival time of the latest datagram from each other host.
    pub(super) arrivals: SortedMap<usize, Instant>,
    pub(super) wake: Option<Instant>,
    /// A planned crash, and the number of commits that succeed before it happens.
    pub(super) crash_point: Option<(u32, CrashPoint)>,
    /// Number of commits, across all restarts.
    pub(super) commits: u64,
    /// The kernel's boot id.
    pub(super) boot_id: String,
    pub(super) clock: Clock,
    /// The end of the current stall.
    pub(super) stalled: Option<Instant>,
    /// The disk was rolled back or cloned, and the node has not detected that yet.
    pub(super) is_stale: bool,
    /// The network namespace of each VXLAN device in the host's kernel, by VNI.
    pub(super) tunnels: SortedMap<Vni, String>,
}

/// The memory of a running agent.
pub(super) struct Process {
    pub(super) node: Node,
    pub(super) planner: Planner,
    pub(super) knowledge: SyncState,
    /// Calls that await a response.
    pub(super) calls: SortedMap<Call, PendingCall>,
    pub(super) next_call: u64,
    pub(super) proposals: SortedMap<ProposalId, Proposed>,
    pub(super) writes: Vec<Write>,
    /// Whether the stored state has been restored. The kernel is not reconciled until then.
    pub(super) is_resumed: bool,
    /// Whether `weft leave` is waiting for the endpoints to be deleted.
    pub(super) leaves: bool,
    /// The addresses of a `weft join` that is in progress on this member.
    pub(super) rejoin_seeds: Option<Vec<SocketAddr>>,
    /// Endpoints that the driver detached because their container's network namespace was gone.
    pub(super) vanished: BTreeSet<EndpointId>,
    /// Table keys whose deletion this process has seen. The keys are endpoint ids, which are never
    /// reused, so a deleted key must not reappear.
    pub(super) deleted_keys: SortedSet<(NetworkId, String)>,
    /// Networks whose deletion this process has seen.
    pub(super) deleted: BTreeSet<NetworkId>,
    /// Nodes that this agent knows to have left, or to have been removed with `weft forget`.
    pub(super) gone: BTreeSet<NodeId>,
    /// The resolver's records.
    pub(super) directory: Directory,
    /// The snapshot that the resolver and the stored catalog have.
    pub(super) catalog: Catalog,
    pub(super) encryption: Progress,
}

/// The purpose of a proposal (a change that peers must accept) that an operator started.
#[derive(Debug, Clone)]
pub(super) enum Proposed {
    /// Deletes a network.
    Delete,
    /// Forgets these nodes.
    Forget(Vec<NodeId>),
}

impl Host {
    pub(super) fn new(index: usize) -> Self {
        let [high, low] = u16::try_from(index).expect("fewer hosts than ports").to_be_bytes();
        Self {
            index,
            addr: SocketAddr::from(([172, 16, high, low + 1], 7950)),
            identity: None,
            disk: Disk::default(),
            token: Key::from_bytes([7; 32]),
            unannounced: Vec::new(),
            kernel: FakeKernel::new(),
            stored_catalog: Vec::new(),
            process: None,
            generation: 0,
            accepted: 0,
            arrivals: SortedMap::new(),
            wake: None,
            crash_point: None,
            commits: 0,
            boot_id: index.to_string(),
            clock: Clock::default(),
            stalled: None,
            is_stale: false,
            tunnels: SortedMap::new(),
        }
    }

    /// Counts a commit, and returns the crash point if the planned crash is due.
    pub(super) fn next_crash_point(&mut self) -> Option<CrashPoint> {
        let (left, crash_point) = self.crash_point.as_mut()?;
        let crash_point = (*left == 0).then_some(*crash_point);
        *left = left.saturating_sub(1);
        crash_point
    }

    pub(super) fn vtep(&self) -> IpAddr {
        self.addr.ip()
    }

    pub(super) fn id(&self) -> Option<NodeId> {
        self.identity.map(|identity| identity.node)
    }

    /// Returns whether the disk records that the node was admitted.
    pub(super) fn is_joined(&self) -> bool {
        self.disk.of(Space::Node).any(|(key, _)| key == JOINED)
    }

    pub(super) fn joined_mark() -> Write {
        Write { space: Space::Node, key: JOINED.to_vec(), value: Some(vec![1]) }
    }

    /// Returns the endpoints that are stored on the host's disk.
    pub(super) fn endpoints(&self) -> Vec<Endpoint> {
        let records = self.disk.of(Space::Controller).filter(|(key, _)| Endpoint::is_key(key));
        records
            .map(|(_, value)| serde_json::from_slice(value).expect("written by a node"))
            .collect()
    }

    /// The addresses that the disk's records bind to endpoints.
    pub(super) fn bound(&self) -> Vec<Bound> {
        let records = self.disk.of(Space::Controller);
        records.flat_map(|(key, value)| Bound::by(key, value)).collect()
    }
}

impl Process {
    pub(super) fn new(node: Node, planner: Planner) -> Self {
        let gone = node.db().members().filter(|member| member.state.is_gone());
        Self {
            gone: gone.map(|member| member.id).collect(),
            node,
            planner,
            knowledge: SyncState::Partial,
            calls: SortedMap::new(),
            next_call: 0,
            proposals: SortedMap::new(),
            writes: Vec::new(),
            is_resumed: false,
            leaves: false,
            rejoin_seeds: None,
            vanished: BTreeSet::new(),
            deleted_keys: SortedSet::new(),
            deleted: BTreeSet::new(),
            directory: Directory::default(),
            catalog: Catalog::default(),
            encryption: Progress::default(),
        }
    }
}
