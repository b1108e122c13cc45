//! The sole owner of the agent's replicated and durable state.
//!
//! One task runs [`Core::run`]. It passes ready inputs (calls, datagrams, streams, timeouts) to the
//! [`Node`], drains the node's outputs, and commits all their writes in one fsynced transaction.
//! Only then does it send packets, events and responses, so nothing is visible before it is on
//! disk. Inputs that arrive during a commit share the next one.
//!
//! Other tasks read the snapshot that the core publishes after each commit. They call the core only
//! to change something, or with one of the `queries`.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant, UNIX_EPOCH};

use tokio::net::UdpSocket;
use tokio::sync::{mpsc, oneshot, watch};
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;
use weft_api::access::PortMapping;
use weft_api::{Definition, NetworkId, NodeId, Space, Write};
use weft_collections::{Shared, SortedMap};
use weft_networkdb::{MemberEvent, ProposalId, StreamId, StreamInput, TableEvent, WatchId};
use weft_node::endpoints::Call;
use weft_node::{Effect, Node};

use crate::core::catalog::{CatalogHandle, Publisher};
use crate::core::gossip::streams::{Generation, Incoming, SharedSecrets, Streams};
use crate::core::identity::Identity;
use crate::core::invitations::Ledger;
use crate::core::store::{Store, StoreError};
use crate::core::tunnel_keys::TunnelKeys;
use crate::runtime::clock::sleep_until;
use crate::runtime::journal::Journal;
use calls::Decision;
use operations::OperationQueue;
use rate_limit::{RateLimit, refused};

pub mod calls;
pub(crate) mod catalog;
pub mod cluster;
pub(crate) mod containers;
pub(crate) mod definitions;
mod effects;
pub(crate) mod failed_nodes;
pub mod gossip;
mod handle;
pub mod identity;
pub mod invitations;
pub(crate) mod mesh;
mod operations;
pub(crate) mod queries;
pub(crate) mod quorum;
mod rate_limit;
mod readmission;
pub(crate) mod release_check;
mod snapshot;
pub(crate) mod state_guard;
pub mod store;
pub(crate) mod subscriptions;
#[cfg(test)]
pub(crate) mod tests;
pub mod tunnel_keys;
pub(crate) mod wireguard_port;

pub use handle::{CoreHandle, Stopped};
pub use operations::Task;
pub(crate) use snapshot::{Revision, Snapshot};

/// Maximum number of calls queued for the core.
const CALLS_QUEUED_MAX: usize = 1024;
/// Maximum number of queued stream inputs. Streams stop reading when the queue is full.
const STREAM_INPUTS_QUEUED_MAX: usize = 256;
/// Maximum number of inputs of one kind (datagrams, stream inputs or calls) that the core processes
/// per loop iteration, so that no kind starves another.
const INPUTS_PER_ROUND: usize = 64;
/// Maximum number of event batches queued for the dispatcher. If the queue overflows, the
/// dispatcher must read all state again.
const EVENT_BATCHES_QUEUED_MAX: usize = 16_384;
/// Maximum number of events queued for one watcher. An overflow ends the watch.
const WATCH_QUEUED_MAX: usize = 4096;
/// Maximum number of queued messages from peer agents. Further messages are dropped.
const PEER_MESSAGES_QUEUED_MAX: usize = 1024;
/// Driver operations that may be queued or running. Each endpoint and network has at most one.
const OPERATIONS_PENDING_MAX: usize = 65_536;
/// How long shutdown waits for streams to send their queued data.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(2);

/// An event that the core sends to the dispatcher and the drivers.
#[derive(Debug, Clone, PartialEq)]
pub enum CoreEvent {
    /// An entry changed.
    Table(TableEvent),
    /// A network was created.
    Defined(Definition),
    /// A network was deleted.
    Deleted(NetworkId),
    /// A member changed.
    Member(MemberEvent),
    /// The cluster-wide records, such as network definitions, are synced with all live members.
    Ready,
    /// The set of WireGuard peers, or a peer's key or port, may have changed.
    TunnelEnds,
    /// The node left its cluster, or must take a new identity.
    Ended,
    /// Events were dropped because the dispatcher read them too slowly. The dispatcher must read
    /// all state again.
    Missed,
}

/// A closure that runs on the core's state. Its result is sent after the commit.
type Job = Box<dyn FnOnce(&mut Core, Instant) + Send>;

/// An action that runs after the commit.
type Deferred = Box<dyn FnOnce() + Send>;

/// The node's settings that do not depend on the cluster.
#[derive(Debug, Clone)]
pub struct Settings {
    /// The node's name.
    pub name: String,
    /// The address at which peers reach this node.
    pub advertise: SocketAddr,
    /// The delay before a released address is reused.
    pub rest: Duration,
}

/// What other tasks read about this host, besides the node's state. It rarely changes.
#[derive(Debug, Clone)]
pub(crate) struct Local {
    pub(crate) settings: Settings,
    /// `None` outside a cluster.
    pub(crate) identity: Option<Identity>,
    pub(crate) mesh: mesh::MeshState,
    pub(crate) wireguard_port: wireguard_port::WireguardPort,
    /// The alarms for the operator, and how often each was raised.
    pub(crate) alarms: BTreeMap<String, u64>,
    /// The `Node` was replaced, and only a restart of the agent restores its endpoints.
    pub(crate) needs_restart: bool,
}

/// The state that the core task owns: the `Node` state machine, the state file and the gossip
/// sockets.
pub struct Core {
    pub(crate) local: Shared<Local>,
    /// `None` until [`quorum::configure`].
    declared: Option<quorum::Declared>,
    /// Accepts streams in the WireGuard namespace.
    tunnel_listener: JoinSet<()>,
    journal: Journal,
    store: Store,
    udp: Arc<UdpSocket>,
    limit: RateLimit,
    streams: Streams,
    secrets: SharedSecrets,
    next_accepted: u64,
    tunnel_keys: Option<TunnelKeys>,
    node: Option<Node>,
    pub(crate) invitations: Ledger,
    writes: Vec<Write>,
    /// The number of transactions that stored `writes`.
    commits: u64,
    /// The number of event batches.
    batches: u64,
    deferred: Vec<Deferred>,
    pending_events: Vec<CoreEvent>,
    event_sender: mpsc::Sender<Vec<CoreEvent>>,
    /// `Some` if events were dropped because the receiver's queue was full. The value is `true` if
    /// `CoreEvent::Ended` was among the dropped events.
    events_missed: Option<bool>,
    next_ticket: u64,
    tickets: SortedMap<u64, oneshot::Sender<Result<weft_ipam::Granted, weft_ipam::Error>>>,
    proposals: SortedMap<ProposalId, oneshot::Sender<Decision>>,
    /// Callers that wait for the node's reply to an endpoint request.
    answers: SortedMap<Call, oneshot::Sender<weft_node::endpoints::Answer>>,
    operations: OperationQueue,
    /// Identifies the node's current cluster membership. Incremented when a membership ends, so
    /// that late results of that membership's driver operations are ignored.
    membership: u64,
    watches: SortedMap<WatchId, mpsc::Sender<TableEvent>>,
    /// `None` until [`Core::open_catalog`].
    catalog: Option<Publisher>,
    /// `None` while readers must wait.
    snapshots: watch::Sender<Option<Snapshot>>,
    /// Forwards messages from peer agents to their subscriber.
    peer_message_sender: Option<mpsc::Sender<(NodeId, Vec<u8>)>>,
    joining: Option<oneshot::Sender<Result<(), cluster::MembershipError>>>,
    /// Fallback join addresses for a node that must rejoin because the cluster has removed it. They
    /// are used if the peer that reported the removal does not respond.
    other_seeds: Vec<SocketAddr>,
    /// The addresses of the last `weft join`, which a readmission uses again.
    join_seeds: Vec<SocketAddr>,

    /// This host's published ports in the state file, before any peer's records have arrived.
    /// `None` if the agent started outside a cluster.
    pub(crate) restored_ports: Option<Vec<PortMapping>>,
    leaving: Option<oneshot::Sender<Result<(), cluster::MembershipError>>>,
    counters: BTreeMap<String, u64>,
}

/// The other components' ends of the core's channels.
#[derive(Debug)]
pub struct Channels {
    /// Calls the core.
    pub handle: CoreHandle,
    /// The core's events.
    pub events: mpsc::Receiver<Vec<CoreEvent>>,
    /// Driver operations, in order.
    pub operations: mpsc::UnboundedReceiver<Task>,
}

/// The receiving ends of the channels that bring calls and streams to the core task.
#[derive(Debug)]
pub struct Inputs {
    calls: mpsc::Receiver<Job>,
    streams: mpsc::Receiver<(Generation, StreamInput)>,
    incoming: mpsc::Receiver<Incoming>,
}

impl std::fmt::Debug for Core {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Core").field("identity", &self.local.identity).finish_non_exhaustive()
    }
}

impl Core {
    /// Creates the core from its state file and sockets, and resumes a stored cluster membership.
    ///
    /// # Errors
    /// The state file cannot be decoded.
    pub fn open(
        settings: Settings,
        store: Store,
        udp: UdpSocket,
        secrets: SharedSecrets,
        incoming: mpsc::Receiver<Incoming>,
        now: Instant,
    ) -> anyhow::Result<(Self, Inputs, Channels)> {
        let (call_sender, calls) = mpsc::channel(CALLS_QUEUED_MAX);
        let (stream_sender, streams) = mpsc::channel(STREAM_INPUTS_QUEUED_MAX);
        let (event_sender, events) = mpsc::channel(EVENT_BATCHES_QUEUED_MAX);
        let (queue, operations) = OperationQueue::new(OPERATIONS_PENDING_MAX);
        let local = Local {
            settings,
            identity: None,
            mesh: mesh::MeshState::default(),
            wireguard_port: wireguard_port::WireguardPort::default(),
            alarms: BTreeMap::new(),
            needs_restart: false,
        };
        let mut core = Self {
            local: local.into(),
            declared: None,
            tunnel_listener: JoinSet::new(),
            journal: Journal::default(),
            store,
            udp: Arc::new(udp),
            limit: RateLimit::new(now),
            streams: Streams::new(secrets.clone(), stream_sender),
            secrets,
            next_accepted: 1,
            tunnel_keys: None,
            node: None,
            invitations: Ledger::default(),
            writes: Vec::new(),
            commits: 0,
            batches: 0,
            deferred: Vec::new(),
            pending_events: Vec::new(),
            event_sender,
            events_missed: None,
            next_ticket: 0,
            tickets: SortedMap::new(),
            proposals: SortedMap::new(),
            answers: SortedMap::new(),
            operations: queue,
            membership: 0,
            watches: SortedMap::new(),
            catalog: None,
            snapshots: watch::Sender::new(None),
            peer_message_sender: None,
            joining: None,
            other_seeds: Vec::new(),
            join_seeds: Vec::new(),
            restored_ports: None,
            leaving: None,
            counters: BTreeMap::new(),
        };
        core.resume(now)?;
        core.invitations = Ledger::restore(core.store.load(Space::Node)?);
        let handle = CoreHandle::new(call_sender, core.snapshots.subscribe());
        let channels = Channels { handle, events, operations };
        Ok((core, Inputs { calls, streams, incoming }, channels))
    }

    /// Sets the source address of all datagrams and streams to peers.
    pub(crate) fn send_from(&mut self, source: IpAddr) {
        self.streams.routes.source = Some(source);
    }

    /// Restores the catalog from the run directory, and keeps it there from now on.
    pub(crate) fn open_catalog(&mut self, run_dir: &Path, now: Instant) -> CatalogHandle {
        self.catalog.insert(Publisher::open(run_dir, self.node.as_mut(), now)).subscribe()
    }

    /// Runs until `stop`, then flushes. Stopping does not leave the cluster or change the data
    /// path.
    ///
    /// # Errors
    /// A commit failed. No uncommitted change has been sent or acknowledged.
    pub async fn run(
        mut self,
        mut inputs: Inputs,
        stop: CancellationToken,
    ) -> Result<(), StoreError> {
        let mut buffer = vec![0; 65_536];
        let udp = self.udp.clone();
        self.drain()?;
        loop {
            let held = self.limit.held_until(Instant::now());
            let due = self.node.as_ref().and_then(Node::poll_timeout).into_iter().chain(held).min();
            let is_serving = !readmission::is_running(&self);
            let (mut stream, mut call) = (None, None);
            let tunnel = self.streams.routes.tunnel.borrow().as_ref().map(|port| port.udp.clone());
            tokio::select! {
                biased;
                () = stop.cancelled() => break,
                Some(input) = inputs.streams.recv() => stream = Some(input),
                Some(incoming) = inputs.incoming.recv() => self.accept(incoming, Instant::now()),
                ready = udp.readable(), if held.is_none() => drop(ready),
                () = mesh::readable(tunnel.as_deref()) => {}
                Some(job) = inputs.calls.recv(), if is_serving => call = Some(job),
                () = sleep_until(due) => {}
            }
            // If the host was suspended meanwhile, no input may use the old allocation lease.
            if let Some(node) = &mut self.node {
                node.note_wall_clock(UNIX_EPOCH.elapsed().unwrap_or_default(), Instant::now());
            }
            if let Some(input) = stream {
                self.take_stream(input, Instant::now());
            } else if let Some(call) = call {
                call(&mut self, Instant::now());
            }
            // Process a batch of every kind of input, so that a flood of one kind delays neither
            // the others nor the timeouts.
            self.take_more_streams(&mut inputs);
            self.take_datagrams(&mut buffer, Instant::now);
            mesh::take_datagrams(&mut self, tunnel.as_deref(), &mut buffer);
            if is_serving {
                self.take_more_calls(&mut inputs);
            }
            self.take_due();
            self.drain()?;
        }
        if let Some(node) = &mut self.node {
            node.with_db(Instant::now(), |db| db.shutdown(Instant::now()));
        }
        self.drain()?;
        self.streams.shutdown(FLUSH_TIMEOUT).await;
        Ok(())
    }

    fn take_datagrams(&mut self, buffer: &mut [u8], clock: impl Fn() -> Instant) {
        for _ in 0..INPUTS_PER_ROUND {
            let now = clock();
            if self.limit.held_until(now).is_some() {
                return;
            }
            let Ok((length, from)) = self.udp.try_recv_from(buffer) else { return };
            let wrong = self.node.as_mut().map_or(1, |node| {
                let before = refused(node.gossip_counters());
                node.handle_datagram(from, &buffer[..length], now);
                refused(node.gossip_counters()) - before
            });
            if self.limit.refuse(wrong, now) {
                self.count("datagrams_held");
            }
        }
    }

    fn take_due(&mut self) {
        let now = Instant::now();
        if let Some(node) = &mut self.node
            && node.poll_timeout().is_some_and(|due| due <= now)
        {
            node.handle_timeout(now);
        }
    }

    fn take_more_streams(&mut self, inputs: &mut Inputs) {
        for _ in 1..INPUTS_PER_ROUND {
            let Ok(input) = inputs.streams.try_recv() else { return };
            self.take_stream(input, Instant::now());
        }
    }

    fn take_more_calls(&mut self, inputs: &mut Inputs) {
        for _ in 1..INPUTS_PER_ROUND {
            let Ok(call) = inputs.calls.try_recv() else { return };
            call(self, Instant::now());
        }
    }

    fn take_stream(&mut self, (life, input): (Generation, StreamInput), now: Instant) {
        self.streams.reap();
        if let Some(node) = &mut self.node
            && life == self.streams.life()
        {
            node.handle_stream(input, now);
        }
    }

    fn accept(&mut self, incoming: Incoming, now: Instant) {
        let Some(node) = &mut self.node else { return };
        let stream = StreamId::accepted(self.next_accepted);
        self.next_accepted += 1;
        let from = incoming.from;
        self.streams.accept(stream, incoming);
        node.handle_stream(StreamInput::Accepted { stream, from }, now);
    }

    /// Collects the outputs of the `Node` and commits its disk writes. Only then applies the other
    /// outputs, such as packets to send. Callers and subscribers are notified last.
    fn drain(&mut self) -> Result<(), StoreError> {
        // Repeat, because applying an output can produce further outputs. For example, once a
        // leaving node has handed over its address ranges, it starts to leave the cluster.
        while self.drain_once()? {}
        for answer in std::mem::take(&mut self.deferred) {
            answer();
        }
        self.send_events();

        Ok(())
    }

    /// Takes one batch of outputs from the `Node`, commits its disk writes, and then applies the
    /// other outputs. Returns whether there were any such other outputs.
    fn drain_once(&mut self) -> Result<bool, StoreError> {
        cluster::report_failed_dial_back(self);
        let mut effects = Vec::new();
        while let Some(output) = self.node.as_mut().and_then(Node::poll_effect) {
            if let Effect::Persist(write) = output {
                self.writes.push(write);
            } else {
                effects.push(output);
            }
        }
        self.writes.extend(self.invitations.take_writes());
        self.mark_joined(&effects);
        self.keep_keys(&effects);
        self.commit()?;
        let any = !effects.is_empty();
        self.batches += u64::from(!any && !self.pending_events.is_empty());
        // A task that receives an output must find a snapshot that has its cause.
        self.publish();
        // Apply the outputs that end the cluster membership last, because they may replace the
        // `Node`. The other outputs belong to the old `Node`. If one of them opened a stream after
        // the replacement, the stream would be attributed to the new `Node`.
        let (ends, rest): (Vec<_>, Vec<_>) = effects.into_iter().partition(ends_membership);
        for effect in rest.into_iter().chain(ends) {
            readmission::apply(self, effect)?;
        }
        Ok(any)
    }

    fn commit(&mut self) -> Result<(), StoreError> {
        if self.writes.is_empty() {
            return Ok(());
        }
        let writes = std::mem::take(&mut self.writes);
        self.commits += 1;
        tokio::task::block_in_place(|| self.store.commit(&writes))
    }

    /// Sends the pending events to the dispatcher. If events were dropped because its queue was
    /// full, sends one `Missed` event in their place. An `Ended` event is never lost.
    fn send_events(&mut self) {
        if let Some(ended) = self.events_missed.take() {
            let ended = ended || self.pending_events.contains(&CoreEvent::Ended);
            self.pending_events =
                ended.then_some(CoreEvent::Ended).into_iter().chain([CoreEvent::Missed]).collect();
        }
        if self.pending_events.is_empty() {
            return;
        }
        let batch = std::mem::take(&mut self.pending_events);
        self.events_missed = match self.event_sender.try_send(batch) {
            Ok(()) | Err(mpsc::error::TrySendError::Closed(_)) => None,
            Err(mpsc::error::TrySendError::Full(lost)) => {
                *self.counters.entry("news_missed".to_owned()).or_default() += 1;
                Some(lost.contains(&CoreEvent::Ended))
            }
        };
    }

    /// Queues the removal of all records in these key spaces of the state file.
    fn wipe(&mut self, spaces: &[Space]) {
        for space in spaces {
            match self.store.load(*space) {
                Ok(records) => self.writes.extend(records.into_iter().map(|(key, _)| Write {
                    space: *space,
                    key,
                    value: None,
                })),
                Err(error) => tracing::error!(%error, "cannot remove records"),
            }
        }
    }
}

const fn ends_membership(effect: &Effect) -> bool {
    matches!(effect, Effect::JoinFailed(_) | Effect::Left | Effect::RolledBack(_))
}
