//! The streams to peers. At most one stream per peer is used for sending. Streams are opened on
//! demand and closed when idle.

use std::collections::VecDeque;
use std::net::IpAddr;
use std::time::{Duration, Instant};

use weft_api::NodeId;
use weft_collections::{SortedMap, SortedSet};

use crate::membership::dialer::Target;
use crate::output::StreamId;

/// The state of a stream.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Phase {
    /// Requested; the caller has not reported the result yet.
    Opening(Target),
    /// Connected, and this node has sent its hello.
    Greeting(Target),
    /// Accepted; the hello has not arrived.
    Awaiting,
    /// Accepted; the reply to the peer's hello is delayed until an address probe has finished.
    Held,
    /// Opened only to find out which node is at an address.
    Probing,
    /// The handshake with this peer is complete, so the stream carries messages.
    Up(NodeId),
}

#[derive(Debug)]
pub(crate) struct Stream {
    pub(crate) phase: Phase,
    last: Instant,
    /// Opened with a key that is no longer primary, so it carries no new messages.
    stale: bool,
    /// The address from which an accepted stream was opened.
    source: Option<IpAddr>,
}

/// Frames that wait for a stream.
#[derive(Debug, Default)]
struct Queue {
    frames: VecDeque<Vec<u8>>,
    bytes: usize,
}

/// All streams, and the frames that wait for one.
#[derive(Debug)]
pub(crate) struct Streams {
    streams: SortedMap<StreamId, Stream>,
    /// Each stream's idle or handshake deadline.
    deadlines: SortedSet<(Instant, StreamId)>,
    /// The established streams, by peer.
    peers: SortedSet<(NodeId, StreamId)>,
    queues: SortedMap<NodeId, Queue>,
    opened: u64,
    open_timeout: Duration,
    idle: Duration,
    queue_max: usize,
}

impl Streams {
    pub(crate) fn new(open_timeout: Duration, idle: Duration, queue_max: usize) -> Self {
        Self {
            streams: SortedMap::new(),
            deadlines: SortedSet::new(),
            peers: SortedSet::new(),
            queues: SortedMap::new(),
            opened: 0,
            open_timeout,
            idle,
            queue_max,
        }
    }

    /// Registers an outgoing stream, and returns its id.
    pub(crate) fn open(&mut self, phase: Phase, now: Instant) -> StreamId {
        self.opened += 1;
        let id = StreamId::opened(self.opened);
        self.put(id, Stream { phase, last: now, stale: false, source: None });
        id
    }

    /// Registers an accepted stream. Returns false if there are too many.
    pub(crate) fn accept(&mut self, id: StreamId, from: IpAddr, most: usize, now: Instant) -> bool {
        if self.streams.len() >= most || self.streams.contains_key(&id) {
            return false;
        }
        self.put(
            id,
            Stream { phase: Phase::Awaiting, last: now, stale: false, source: Some(from) },
        );
        true
    }

    pub(crate) fn phase(&self, id: StreamId) -> Option<Phase> {
        self.streams.get(&id).map(|stream| stream.phase)
    }

    pub(crate) fn source(&self, id: StreamId) -> Option<IpAddr> {
        self.streams.get(&id)?.source
    }

    /// Sets a stream's phase.
    pub(crate) fn set(&mut self, id: StreamId, phase: Phase, now: Instant) {
        if let Some(stream) = self.take(id) {
            self.put(id, Stream { phase, last: now, ..stream });
        }
    }

    /// Resets a stream's idle timer.
    pub(crate) fn touch(&mut self, id: StreamId, now: Instant) {
        if let Some(phase) = self.phase(id) {
            self.set(id, phase, now);
        }
    }

    pub(crate) fn remove(&mut self, id: StreamId) -> Option<Phase> {
        self.take(id).map(|stream| stream.phase)
    }

    /// Returns a stream to a peer that is not close to its idle timeout.
    pub(crate) fn usable(&self, node: NodeId, now: Instant) -> Option<StreamId> {
        let fresh = |stream: &Stream| {
            !stream.stale && now.saturating_duration_since(stream.last) < self.idle * 2 / 3
        };
        let all = (node, StreamId::FIRST)..=(node, StreamId::LAST);
        let mut ids = self.peers.range(all).map(|(_, id)| *id);
        ids.find(|id| self.streams.get(id).is_some_and(fresh))
    }

    /// Returns a stream to close if a peer has too many.
    pub(crate) fn surplus(&self, node: NodeId) -> Option<StreamId> {
        const PER_PEER_MAX: usize = 16;
        let all = || self.peers.range((node, StreamId::FIRST)..=(node, StreamId::LAST));
        all().nth(PER_PEER_MAX)?;
        all().map(|(_, id)| *id).min_by_key(|id| self.streams.get(id).map(|stream| stream.last))
    }

    /// Stops sending new messages on the existing streams. They are still read until they are idle.
    pub(crate) fn outdate(&mut self) {
        for stream in self.streams.values_mut() {
            stream.stale = true;
        }
    }

    /// Queues a frame until a stream to the peer opens. Returns false if the queue is full.
    pub(crate) fn enqueue(&mut self, node: NodeId, frame: Vec<u8>) -> bool {
        let queue = self.queues.entry(node).or_default();
        if queue.bytes + frame.len() > self.queue_max {
            return false;
        }
        queue.bytes += frame.len();
        queue.frames.push_back(frame);
        true
    }

    /// Removes and returns a peer's queued frames.
    pub(crate) fn take_queue(&mut self, node: NodeId) -> VecDeque<Vec<u8>> {
        self.queues.remove(&node).unwrap_or_default().frames
    }

    pub(crate) fn has_queue(&self, node: NodeId) -> bool {
        self.queues.contains_key(&node)
    }

    fn put(&mut self, id: StreamId, stream: Stream) {
        self.deadlines.insert((self.deadline(&stream), id));
        if let Phase::Up(node) = stream.phase {
            self.peers.insert((node, id));
        }
        self.streams.insert(id, stream);
    }

    fn take(&mut self, id: StreamId) -> Option<Stream> {
        let stream = self.streams.remove(&id)?;
        self.deadlines.remove(&(self.deadline(&stream), id));
        if let Phase::Up(node) = stream.phase {
            self.peers.remove(&(node, id));
        }
        Some(stream)
    }

    fn deadline(&self, stream: &Stream) -> Instant {
        match stream.phase {
            Phase::Opening(_) | Phase::Greeting(_) | Phase::Awaiting | Phase::Held => {
                stream.last + self.open_timeout
            }
            // An address probe has a shorter timeout, so that the probe ends before the incoming
            // stream that waits for the probe's result times out.
            Phase::Probing => stream.last + self.open_timeout * 2 / 3,
            Phase::Up(_) => stream.last + self.idle,
        }
    }

    /// Returns the streams that have timed out.
    pub(crate) fn due(&self, now: Instant) -> Vec<StreamId> {
        self.deadlines.range(..=(now, StreamId::LAST)).map(|(_, id)| *id).collect()
    }

    pub(crate) fn poll_timeout(&self) -> Option<Instant> {
        self.deadlines.first().map(|(at, _)| *at)
    }

    /// All streams.
    pub(crate) fn ids(&self) -> impl Iterator<Item = StreamId> {
        self.streams.keys().copied()
    }
}
