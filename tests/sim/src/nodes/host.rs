//! One host: a disk and a kernel that stay, and an agent that may run.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::time::Instant;

use weft_api::{EndpointId, NetworkId, NodeId, Space, Vni, Write};
use weft_names::{Directory, Update};
use weft_networkdb::ClaimId;
use weft_node::Node;
use weft_node::dns_updates;
use weft_node::endpoints::{Call, Endpoint};
use weft_overlay::fake_kernel::FakeKernel;
use weft_overlay::{Knowledge, Planner};

use super::calls::Asked;
use super::clock::Clock;
use super::crash::Doom;
use super::ledger::Bound;
use crate::cluster::Disk;

/// The record that says that this disk's node was let in.
const JOINED: &[u8] = b"joined";

/// Who the node is, durable before it sends anything.
#[derive(Debug, Clone, Copy)]
pub(super) struct Identity {
    pub(super) node: NodeId,
    pub(super) boots: u64,
}

/// A simulated machine.
pub(super) struct Host {
    pub(super) index: usize,
    pub(super) addr: SocketAddr,
    pub(super) identity: Option<Identity>,
    pub(super) disk: Disk,
    /// What undoes the commits since this host last told anybody anything.
    pub(super) untold: Vec<Write>,
    pub(super) kernel: FakeKernel,
    pub(super) process: Option<Process>,
    pub(super) life: u64,
    pub(super) accepted: u64,
    /// When the latest datagram of each other host arrives here.
    pub(super) arrivals: BTreeMap<usize, Instant>,
    pub(super) wake: Option<Instant>,
    /// How it is to end, after so many more commits.
    pub(super) doom: Option<(u32, Doom)>,
    /// How often it committed, in all its lives.
    pub(super) commits: u64,
    pub(super) clock: Clock,
    /// It does nothing until then: a pause of its machine, or a SIGSTOP.
    pub(super) stalled: Option<Instant>,
    /// Its disk was rolled back or cloned, and it has not been told yet.
    pub(super) is_stale: bool,
    /// The networks of the tunnel devices in its kernel, by VNI.
    pub(super) tunnels: BTreeMap<Vni, String>,
}

/// The memory of a running agent.
pub(super) struct Process {
    pub(super) node: Node,
    pub(super) planner: Planner,
    pub(super) knowledge: Knowledge,
    /// Calls that wait for an answer.
    pub(super) calls: BTreeMap<Call, Asked>,
    pub(super) next_call: u64,
    pub(super) claims: BTreeMap<ClaimId, Claimed>,
    pub(super) writes: Vec<Write>,
    /// What an earlier life left is taken up; until then the kernel is not compared with the plan.
    pub(super) is_resumed: bool,
    /// `weft leave` waits for the end of the endpoints.
    pub(super) leaves: bool,
    /// Endpoints that the driver took out of their sandboxes, since those were gone.
    pub(super) vanished: BTreeSet<EndpointId>,
    /// Keys whose delete this life has seen: no endpoint's id is used twice.
    pub(super) buried: BTreeSet<(NetworkId, String)>,
    /// Networks that this life has heard to be deleted.
    pub(super) deleted: BTreeSet<NetworkId>,
    /// Members that this life knows to be gone for good.
    pub(super) gone: BTreeSet<NodeId>,
    /// What its resolver knows.
    pub(super) directory: Directory,
}

/// What a claim of an operator is for.
#[derive(Debug, Clone)]
pub(super) enum Claimed {
    /// A network is to be deleted.
    Delete,
    /// Hosts are to be forgotten.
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
            untold: Vec::new(),
            kernel: FakeKernel::new(),
            process: None,
            life: 0,
            accepted: 0,
            arrivals: BTreeMap::new(),
            wake: None,
            doom: None,
            commits: 0,
            clock: Clock::default(),
            stalled: None,
            is_stale: false,
            tunnels: BTreeMap::new(),
        }
    }

    /// How this commit ends it, if it does.
    pub(super) fn next_doom(&mut self) -> Option<Doom> {
        let (left, doom) = self.doom.as_mut()?;
        let doom = (*left == 0).then_some(*doom);
        *left = left.saturating_sub(1);
        doom
    }

    pub(super) fn vtep(&self) -> IpAddr {
        self.addr.ip()
    }

    pub(super) fn id(&self) -> Option<NodeId> {
        self.identity.map(|identity| identity.node)
    }

    /// Tells whether its disk says that the cluster let it in.
    pub(super) fn is_joined(&self) -> bool {
        self.disk.of(Space::Node).any(|(key, _)| key == JOINED)
    }

    pub(super) fn joined_mark() -> Write {
        Write { space: Space::Node, key: JOINED.to_vec(), value: Some(vec![1]) }
    }

    /// The endpoints on its disk.
    pub(super) fn endpoints(&self) -> Vec<Endpoint> {
        let records = self.disk.of(Space::Controller).filter(|(key, _)| Endpoint::is_key(key));
        records
            .map(|(_, value)| serde_json::from_slice(value).expect("written by a node"))
            .collect()
    }

    /// The addresses that its disk says are somebody's.
    pub(super) fn bound(&self) -> Vec<Bound> {
        let records = self.disk.of(Space::Controller);
        records.flat_map(|(key, value)| Bound::by(key, value)).collect()
    }
}

impl Process {
    pub(super) fn new(node: Node, planner: Planner) -> Self {
        let gone = node.db().members().filter(|member| member.state.is_gone());
        let mut process = Self {
            gone: gone.map(|member| member.id).collect(),
            node,
            planner,
            knowledge: Knowledge::Partial,
            calls: BTreeMap::new(),
            next_call: 0,
            claims: BTreeMap::new(),
            writes: Vec::new(),
            is_resumed: false,
            leaves: false,
            vanished: BTreeSet::new(),
            buried: BTreeSet::new(),
            deleted: BTreeSet::new(),
            directory: Directory::default(),
        };
        for one in dns_updates::present(&process.node).into_iter().chain([Update::SyncEnd]) {
            process.directory.apply(one);
        }
        process
    }
}
