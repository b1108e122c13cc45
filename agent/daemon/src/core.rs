//! The agent's one owner of replicated and durable state.
//!
//! A task runs [`Core::run`]: it takes what is ready (calls, datagrams, streams, deadlines), gives
//! it to the [`Node`], drains the node, commits all writes of the drain in one fsynced transaction,
//! and only then sends, dispatches and answers. So nobody hears of what the disk does not hold,
//! and whatever arrives while a commit is under way shares the next one.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use tokio::net::UdpSocket;
use tokio::sync::{mpsc, oneshot};
use tokio_util::sync::CancellationToken;
use weft_api::{Definition, NetworkId, NodeId, Space, Write};
use weft_names::Update;
use weft_networkdb::{ClaimId, MemberEvent, StreamId, StreamInput, TableEvent, WatchId};
use weft_node::endpoints::{Answer, Call};
use weft_node::{Effect, Node};

use crate::gossip::streams::{Incoming, Life, SharedSecrets, Streams};
use crate::identity::Identity;
use crate::store::{Store, StoreError};
use crate::tunnel_keys::TunnelKeys;
use calls::Decision;
use operations::OperationQueue;
use rate_limit::{RateLimit, refused};

pub mod calls;
pub mod cluster;
mod effects;
mod handle;
mod member_log;
mod operations;
mod rate_limit;
#[cfg(test)]
mod tests;

pub use handle::{CoreHandle, Stopped};
pub use operations::Task;

/// Calls that may wait for the core.
const CALLS_QUEUED_MAX: usize = 1024;
/// Stream inputs that may wait; streams stop reading when it is full.
const STREAM_INPUTS_QUEUED_MAX: usize = 256;
/// Inputs of each kind taken before the drain, so that no kind starves another.
const INPUTS_PER_ROUND: usize = 64;
/// News batches that may wait for the controller; beyond it the listener is told to start over.
const NEWS_QUEUED_MAX: usize = 16_384;
/// Events that may wait for one watcher of the control socket before its watch ends.
const WATCH_QUEUED_MAX: usize = 4096;
/// Words of other members' agents that may wait; those beyond are lost.
const WORDS_QUEUED_MAX: usize = 1024;
/// Driver operations that may be queued or running. Each endpoint and network has at most one.
const OPERATIONS_PENDING_MAX: usize = 65_536;
/// How long a stop waits for streams to send what is queued.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(2);

/// An event that the core sends to the controller and the drivers.
#[derive(Debug, Clone, PartialEq)]
pub enum CoreEvent {
    /// An entry changed.
    Table(TableEvent),
    /// A network is in force.
    Defined(Definition),
    /// A network is deleted.
    Deleted(NetworkId),
    /// A member changed.
    Member(MemberEvent),
    /// Facts are in step with all live members.
    Ready,
    /// Who is at the other ends of encrypted tunnels may have changed.
    TunnelEnds,
    /// The node left its cluster, or must take a new identity.
    Ended,
    /// Events were dropped because the receiver was slow. It must read all state again.
    Missed,
}

/// A piece of work on the core's state; its answer goes out after the commit.
type Job = Box<dyn FnOnce(&mut Core, Instant) + Send>;
/// What waits for the commit.
type Deferred = Box<dyn FnOnce() + Send>;

/// How a node of this agent is set up, whatever cluster it is in.
#[derive(Debug, Clone)]
pub struct Settings {
    /// The node's label.
    pub name: String,
    /// Where others reach it.
    pub advertise: SocketAddr,
    /// How long a released address rests.
    pub rest: Duration,
}

/// The node, its disk and its sockets.
pub struct Core {
    settings: Settings,
    store: Store,
    udp: Arc<UdpSocket>,
    limit: RateLimit,
    streams: Streams,
    secrets: SharedSecrets,
    next_accepted: u64,
    identity: Option<Identity>,
    tunnel_keys: Option<TunnelKeys>,
    node: Option<Node>,
    writes: Vec<Write>,
    deferred: Vec<Deferred>,
    news: Vec<CoreEvent>,
    news_sender: mpsc::Sender<Vec<CoreEvent>>,
    /// News were lost since the last that arrived, and whether an end was among them.
    news_missed: Option<bool>,
    next_ticket: u64,
    tickets: BTreeMap<u64, oneshot::Sender<Result<weft_ipam::Granted, weft_ipam::Error>>>,
    claims: BTreeMap<ClaimId, oneshot::Sender<Decision>>,
    /// Who waits for the node to answer about endpoints.
    answers: BTreeMap<Call, oneshot::Sender<Answer>>,
    operations: OperationQueue,
    /// Grows with each membership that ends: what drivers did for it is nothing to the next one.
    membership: u64,
    watches: BTreeMap<WatchId, mpsc::Sender<TableEvent>>,
    /// Who tells the resolver of containers.
    teller: Option<mpsc::Sender<Update>>,
    /// Who hears the words of other members' agents.
    hearer: Option<mpsc::Sender<(NodeId, Vec<u8>)>>,
    joining: Option<oneshot::Sender<Result<(), cluster::MembershipError>>>,
    /// Through whom a forgotten node joins again where the one who told it does not answer.
    other_seeds: Vec<SocketAddr>,
    leaving: Option<oneshot::Sender<Result<(), cluster::MembershipError>>>,
    counters: BTreeMap<String, u64>,
    alarms: BTreeMap<String, u64>,
}

/// The other components' ends of the core's channels.
#[derive(Debug)]
pub(crate) struct Channels {
    pub(crate) handle: CoreHandle,
    pub(crate) events: mpsc::Receiver<Vec<CoreEvent>>,
    pub(crate) operations: mpsc::UnboundedReceiver<Task>,
}

/// The core's own inputs.
pub struct Inputs {
    calls: mpsc::Receiver<Job>,
    streams: mpsc::Receiver<(Life, StreamInput)>,
    incoming: mpsc::Receiver<Incoming>,
}

impl std::fmt::Debug for Core {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Core").field("identity", &self.identity).finish_non_exhaustive()
    }
}

impl std::fmt::Debug for Inputs {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Inputs")
    }
}

impl Core {
    /// Makes the core around its disk and sockets; a node that was in a cluster starts there.
    ///
    /// # Errors
    /// The state file does not decode.
    pub(crate) fn open(
        settings: Settings,
        store: Store,
        udp: UdpSocket,
        secrets: SharedSecrets,
        incoming: mpsc::Receiver<Incoming>,
        now: Instant,
    ) -> anyhow::Result<(Self, Inputs, Channels)> {
        let (call_sender, calls) = mpsc::channel(CALLS_QUEUED_MAX);
        let (stream_sender, streams) = mpsc::channel(STREAM_INPUTS_QUEUED_MAX);
        let (news_sender, news) = mpsc::channel(NEWS_QUEUED_MAX);
        let (queue, operations) = OperationQueue::new(OPERATIONS_PENDING_MAX);
        let mut core = Self {
            settings,
            store,
            udp: Arc::new(udp),
            limit: RateLimit::new(now),
            streams: Streams::new(secrets.clone(), stream_sender),
            secrets,
            next_accepted: 1,
            identity: None,
            tunnel_keys: None,
            node: None,
            writes: Vec::new(),
            deferred: Vec::new(),
            news: Vec::new(),
            news_sender,
            news_missed: None,
            next_ticket: 0,
            tickets: BTreeMap::new(),
            claims: BTreeMap::new(),
            answers: BTreeMap::new(),
            operations: queue,
            membership: 0,
            watches: BTreeMap::new(),
            teller: None,
            hearer: None,
            joining: None,
            other_seeds: Vec::new(),
            leaving: None,
            counters: BTreeMap::new(),
            alarms: BTreeMap::new(),
        };
        core.resume(now)?;
        let channels = Channels { handle: CoreHandle::new(call_sender), events: news, operations };
        Ok((core, Inputs { calls, streams, incoming }, channels))
    }

    /// Runs until `stop`, then flushes. The data path is left as it is: a stop is no leave.
    ///
    /// # Errors
    /// The disk refused a commit. What was not committed was not told to anybody.
    pub async fn run(
        mut self,
        mut inputs: Inputs,
        stop: CancellationToken,
    ) -> Result<(), StoreError> {
        let mut buffer = vec![0; 65_536];
        let udp = self.udp.clone();
        loop {
            let held = self.limit.held_until(Instant::now());
            let due = self.node.as_ref().and_then(Node::poll_timeout).into_iter().chain(held).min();
            tokio::select! {
                biased;
                () = stop.cancelled() => break,
                Some(input) = inputs.streams.recv() => self.take_stream(input, Instant::now()),
                Some(incoming) = inputs.incoming.recv() => self.accept(incoming, Instant::now()),
                ready = udp.readable(), if held.is_none() => drop(ready),
                Some(call) = inputs.calls.recv() => call(&mut self, Instant::now()),
                () = sleep_until(due) => {}
            }
            // Whatever woke the task, a share of everything that waits: a flood of one kind holds
            // up neither another nor the deadlines.
            self.take_more_streams(&mut inputs);
            self.take_datagrams(&mut buffer);
            self.take_more_calls(&mut inputs);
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

    fn take_datagrams(&mut self, buffer: &mut [u8]) {
        for _ in 0..INPUTS_PER_ROUND {
            let now = Instant::now();
            if self.limit.held_until(now).is_some() {
                return;
            }
            let Ok((length, from)) = self.udp.try_recv_from(buffer) else { return };
            let wrong = self.node.as_mut().map_or(1, |node| {
                let before = refused(node.db().counters());
                node.handle_datagram(from, &buffer[..length], now);
                refused(node.db().counters()) - before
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

    fn take_stream(&mut self, (life, input): (Life, StreamInput), now: Instant) {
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

    /// Drains the node, commits, then carries out what rests on the commit.
    fn drain(&mut self) -> Result<(), StoreError> {
        // What is carried out may want more: that nothing is left to hand over, and the leave.
        while self.drain_once()? {}
        Ok(())
    }

    /// Returns whether there was anything to carry out.
    fn drain_once(&mut self) -> Result<bool, StoreError> {
        let mut effects = Vec::new();
        while let Some(output) = self.node.as_mut().and_then(Node::poll_effect) {
            if let Effect::Persist(write) = output {
                self.writes.push(write);
            } else {
                effects.push(output);
            }
        }
        self.mark_joined(&effects);
        self.keep_keys(&effects);
        self.commit()?;
        let any = !effects.is_empty();
        // What ends a membership comes last: all else of this drain is still the old node's, and
        // a stream of its opened afterwards would pass for one of the next node's.
        let (ends, rest): (Vec<_>, Vec<_>) = effects.into_iter().partition(ends_membership);
        for effect in rest.into_iter().chain(ends) {
            self.carry_out(effect);
        }
        // Carrying out may have ended a membership: its records go before anybody hears of it.
        self.commit()?;
        for answer in std::mem::take(&mut self.deferred) {
            answer();
        }
        self.tell_news();
        Ok(any)
    }

    fn commit(&mut self) -> Result<(), StoreError> {
        if self.writes.is_empty() {
            return Ok(());
        }
        let writes = std::mem::take(&mut self.writes);
        tokio::task::block_in_place(|| self.store.commit(&writes))
    }

    /// What a slow listener missed is told as one word; the end of a membership is never lost.
    fn tell_news(&mut self) {
        if let Some(ended) = self.news_missed.take() {
            let ended = ended || self.news.contains(&CoreEvent::Ended);
            self.news =
                ended.then_some(CoreEvent::Ended).into_iter().chain([CoreEvent::Missed]).collect();
        }
        if self.news.is_empty() {
            return;
        }
        let batch = std::mem::take(&mut self.news);
        self.news_missed = match self.news_sender.try_send(batch) {
            Ok(()) | Err(mpsc::error::TrySendError::Closed(_)) => None,
            Err(mpsc::error::TrySendError::Full(lost)) => {
                *self.counters.entry("news_missed".to_owned()).or_default() += 1;
                Some(lost.contains(&CoreEvent::Ended))
            }
        };
    }

    /// Writes removals of every record of these spaces.
    fn wipe(&mut self, spaces: &[Space]) {
        for space in spaces {
            match self.store.load(*space) {
                Ok(records) => self.writes.extend(records.into_iter().map(|(key, _)| Write {
                    space: *space,
                    key,
                    value: None,
                })),
                Err(error) => tracing::error!(%error, "records were not removed"),
            }
        }
    }
}

const fn ends_membership(effect: &Effect) -> bool {
    matches!(effect, Effect::JoinFailed(_) | Effect::Left | Effect::RolledBack(_))
}

async fn sleep_until(due: Option<Instant>) {
    match due {
        Some(due) => tokio::time::sleep_until(due.into()).await,
        None => std::future::pending().await,
    }
}
