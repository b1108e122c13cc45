//! Several nodes in memory, in virtual time: loss, duplicates, reorder, delay, partition, crash.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use rand::{Rng, SeedableRng};
use rand_chacha::ChaCha8Rng;
use weft_api::{Definition, NetworkId, NodeId, Write};
use weft_collections::{SortedMap, SortedSet};

use super::UP;
use super::view::{RecordKey, TestView};
use crate::keys::RingState;
use crate::proposals::definition_record::{Change, Definitions};
use crate::proposals::{
    MemberChange, Message, Outcome, Output, ProposalBody, ProposalId, Proposals, Standing, View,
    record,
};
use crate::records::RecordKind;

pub(super) struct Node {
    pub(super) proposals: Option<Proposals>,
    pub(super) view: TestView,
    pub(super) disk: SortedMap<Vec<u8>, Vec<u8>>,
    pub(super) decided: SortedMap<ProposalId, Outcome>,
    boots: u8,
}

enum Event {
    Packet { from: NodeId, to: NodeId, bytes: Vec<u8> },
    Record { from: NodeId, to: NodeId, key: RecordKey, value: Vec<u8> },
    Attach { to: NodeId, node: NodeId, network: NetworkId },
}

/// Fault rates, in percent.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Faults {
    pub(super) loss: u64,
    pub(super) duplicate: u64,
    /// Maximum delay added to a packet's base latency of 1 ms.
    pub(super) jitter_ms: u64,
}

pub(super) struct Cluster {
    pub(super) now: Instant,
    pub(super) nodes: SortedMap<NodeId, Node>,
    pub(super) faults: Faults,
    pub(super) sent: Vec<(NodeId, NodeId, Message)>,
    cut: SortedSet<(NodeId, NodeId)>,
    was_cut: bool,
    crash_after_fsync: BTreeSet<NodeId>,
    queue: SortedMap<(Instant, u64), Event>,
    serial: u64,
    rng: ChaCha8Rng,
    next_sync: Instant,
}

pub(super) fn id(n: u8) -> NodeId {
    NodeId::from_bytes([n; 16])
}

impl Cluster {
    pub(super) fn new(size: u8, seed: u64) -> Self {
        let now = start();
        let mut cluster = Self {
            now,
            nodes: SortedMap::new(),
            faults: Faults::default(),
            sent: Vec::new(),
            cut: SortedSet::new(),
            was_cut: false,
            crash_after_fsync: BTreeSet::new(),
            queue: SortedMap::new(),
            serial: 0,
            rng: ChaCha8Rng::seed_from_u64(seed),
            next_sync: now + SYNC,
        };
        for n in 1..=size {
            let members = (1..=size).map(|other| (id(other), Standing::Live)).collect();
            let view = TestView { members, ..TestView::default() };
            cluster.add(n, view);
        }
        cluster
    }

    pub(super) fn add(&mut self, n: u8, view: TestView) {
        let node = Node {
            proposals: None,
            view,
            disk: SortedMap::new(),
            decided: SortedMap::new(),
            boots: 0,
        };
        self.nodes.insert(id(n), node);
        self.start(n);
    }

    pub(super) fn start(&mut self, n: u8) {
        let now = self.now;
        let node = self.node_mut(n);
        node.boots += 1;
        let restored = node.disk.iter().map(|(key, value)| (key.as_slice(), value.as_slice()));
        let timeout = Duration::from_secs(5);
        let proposals = Proposals::new(id(n), [n ^ node.boots; 32], timeout, restored, now);
        node.proposals = Some(proposals.expect("the disk holds what was written"));
        node.view.kept.clear();
        // Discard the outcomes from before the restart. No caller waits for them, and a new
        // proposal may reuse the number of a proposal that was never sent.
        node.decided.clear();
        self.drain(id(n));
    }

    pub(super) fn crash(&mut self, n: u8) {
        self.node_mut(n).proposals = None;
    }

    /// Crashes the node in its next batch of outputs, between the fsync and the first packet.
    pub(super) fn crash_after_next_fsync(&mut self, n: u8) {
        self.crash_after_fsync.insert(id(n));
    }

    pub(super) fn is_up(&self, n: u8) -> bool {
        self.node(n).proposals.is_some()
    }

    pub(super) fn node(&self, n: u8) -> &Node {
        &self.nodes[&id(n)]
    }

    pub(super) fn node_mut(&mut self, n: u8) -> &mut Node {
        self.nodes.get_mut(&id(n)).expect("the test made the node")
    }

    pub(super) fn submit(&mut self, n: u8, body: ProposalBody) -> ProposalId {
        let proposal = self
            .with(id(n), |proposals, view, now| proposals.submit(body, view, now))
            .expect("the node is up");
        self.drain(id(n));
        proposal
    }

    pub(super) fn submit_two(
        &mut self,
        n: u8,
        a: ProposalBody,
        b: ProposalBody,
    ) -> (ProposalId, ProposalId) {
        let proposals = self
            .with(id(n), |proposals, view, now| {
                (proposals.submit(a, view, now), proposals.submit(b, view, now))
            })
            .expect("the node is up");
        self.drain(id(n));
        proposals
    }

    pub(super) fn leave(&mut self, n: u8) {
        self.with(id(n), |proposals, _, _| proposals.leave());
        self.drain(id(n));
    }

    /// Delivers a message immediately.
    pub(super) fn deliver(&mut self, from: u8, to: u8, message: Message) {
        let bytes = record::encode(&message);
        self.process_event(Event::Packet { from: id(from), to: id(to), bytes });
    }

    /// Adds node `n` to the cluster through node `via`, and gives `n` a copy of that node's member
    /// list. The other nodes learn of `n` later.
    pub(super) fn join(&mut self, n: u8, via: u8) {
        let mut view =
            TestView { members: self.node(via).view.members.clone(), ..TestView::default() };
        view.members.insert(id(via), Standing::Live);
        self.add(n, view);
        let pending = self.with(id(via), |proposals, _, _| proposals.pending_for_joiner());
        for message in pending.expect("the member is up") {
            self.deliver(via, n, message);
        }
        self.declare(via, n, UP);
    }

    pub(super) fn no_more_crashes(&mut self) {
        self.crash_after_fsync.clear();
    }

    /// Reports a membership change of `n` to `observer`.
    pub(super) fn declare(&mut self, observer: u8, n: u8, change: MemberChange) {
        let standing = match change {
            MemberChange::Up { .. } => Standing::Live,
            MemberChange::Failed => Standing::Failed,
            MemberChange::Left | MemberChange::Forgotten => Standing::Gone,
        };
        self.node_mut(observer).view.members.insert(id(n), standing);
        self.with(id(observer), |proposals, view, now| {
            proposals.on_member(id(n), change, view, now)
        });
        self.drain(id(observer));
    }

    pub(super) fn declare_to_all(&mut self, n: u8, change: MemberChange) {
        let all: Vec<NodeId> = self.nodes.keys().copied().filter(|node| *node != id(n)).collect();
        for node in all {
            self.declare(node.as_bytes()[0], n, change);
        }
    }

    /// Cuts every link between the two groups, both ways.
    pub(super) fn cut(&mut self, left: &[u8], right: &[u8]) {
        self.was_cut = true;
        for (a, b) in left.iter().flat_map(|a| right.iter().map(move |b| (*a, *b))) {
            self.cut.insert((id(a), id(b)));
            self.cut.insert((id(b), id(a)));
        }
    }

    /// Cuts one link, one way.
    pub(super) fn cut_one_way(&mut self, from: u8, to: u8) {
        self.cut.insert((id(from), id(to)));
    }

    pub(super) fn heal(&mut self) {
        self.cut.clear();
    }

    /// Attaches node `n` to a network. Like the real database, it returns false if the network is
    /// unknown, deleted or being deleted.
    pub(super) fn attach(&mut self, n: u8, network: NetworkId) -> bool {
        let node = self.nodes.get_mut(&id(n)).expect("the test made the node");
        let Some(proposals) = &node.proposals else { return false };
        if proposals.is_barred(network) || node.view.definitions.get(network).is_none() {
            return false;
        }
        node.view.attached.entry(network).or_default().insert(id(n));
        for to in self.nodes.keys().copied().collect::<Vec<_>>() {
            self.enqueue(Event::Attach { to, node: id(n), network });
        }
        true
    }

    /// Returns whether a node blocks attachments to a network because it is being deleted.
    pub(super) fn bars(&self, n: u8, network: NetworkId) -> bool {
        self.node(n).proposals.as_ref().is_some_and(|proposals| proposals.is_barred(network))
    }

    pub(super) fn detach(&mut self, n: u8, network: NetworkId) {
        for node in self.nodes.values_mut() {
            node.view.attached.entry(network).or_default().remove(&id(n));
        }
    }

    pub(super) fn run_for(&mut self, time: Duration) {
        let end = self.now + time;
        let mut steps = 0;
        while self.step(end) {
            self.check();
            steps += 1;
            assert!(steps < 200_000, "the proposals never settle");
        }
        self.now = end;
    }

    /// Asserts that no two conflicting networks exist, across all nodes. The check is skipped once
    /// the cluster has been partitioned, because partition tests make their own assertions.
    fn check(&self) {
        if self.was_cut {
            return;
        }
        let all: Vec<&Definitions> = self.nodes.values().map(|n| &n.view.definitions).collect();
        let deleted = |id: NetworkId| all.iter().any(|known| known.is_deleted(id));
        let live: SortedMap<NetworkId, &Definition> = all
            .iter()
            .flat_map(|known| known.iter())
            .filter(|definition| !deleted(definition.id))
            .map(|definition| (definition.id, definition))
            .collect();
        for a in live.values() {
            for b in live.values().filter(|b| b.id > a.id) {
                let clash = crate::proposals::conflict::clash(a, b);
                assert_eq!(clash, None, "{} and {} are both in force", a.name, b.name);
            }
        }
    }

    fn step(&mut self, end: Instant) -> bool {
        let packet = self.queue.first_key_value().map(|(key, _)| key.0);
        let timers = self.nodes.iter().filter_map(|(node, state)| {
            let (at, _) = state.proposals.as_ref()?.poll_timeout()?;
            Some((at, *node))
        });
        let timer = timers.min();
        let first = [packet, timer.map(|(at, _)| at), Some(self.next_sync)];
        let at = first.into_iter().flatten().min().expect("the sync is always due").max(self.now);
        if at > end {
            return false;
        }
        self.now = at;
        if self.next_sync <= at {
            self.next_sync = at + SYNC;
            self.sync();
        } else if packet.is_some_and(|packet| packet <= at) {
            let (_, event) = self.queue.pop_first().expect("it was seen above");
            self.process_event(event);
        } else if let Some((_, node)) = timer {
            self.with(node, |proposals, view, now| proposals.handle_timeout(view, now));
            self.drain(node);
        }
        true
    }

    fn process_event(&mut self, event: Event) {
        match event {
            Event::Packet { from, to, bytes } => {
                let message: Message = record::decode(&bytes).expect("it was encoded here");
                self.with(to, |proposals, view, now| {
                    if !proposals.is_outside(from) {
                        proposals.handle_message(from, message, view, now);
                    }
                });
                self.drain(to);
            }
            Event::Record { to, key, value, .. } => self.learn(to, &key, &value),
            Event::Attach { to, node, network } => {
                let state = self.nodes.get_mut(&to).expect("nodes stay");
                state.view.attached.entry(network).or_default().insert(node);
            }
        }
    }

    /// Simulates anti-entropy, which repairs lost pushes.
    fn sync(&mut self) {
        let nodes: Vec<NodeId> = self.nodes.keys().copied().collect();
        for (from, to) in nodes.iter().flat_map(|a| nodes.iter().map(move |b| (*a, *b))) {
            let up = self.nodes[&from].proposals.is_some() && !self.cut.contains(&(from, to));
            if from == to || !up || self.nodes[&from].view.records == self.nodes[&to].view.records {
                continue;
            }
            for (key, value) in self.nodes[&from].view.records.clone() {
                self.enqueue(Event::Record { from, to, key, value });
            }
        }
    }

    fn learn(&mut self, node: NodeId, key: &RecordKey, value: &[u8]) {
        let state = self.nodes.get_mut(&node).expect("nodes stay");
        if state.proposals.is_none() {
            return;
        }
        match state.view.join(key, value) {
            Change::Defined(network) | Change::Deleted(network) => {
                self.with(node, |proposals, view, now| proposals.on_record(network, view, now));
                for to in self.nodes.keys().copied().filter(|to| *to != node).collect::<Vec<_>>() {
                    let (key, value) = (key.clone(), value.to_vec());
                    self.enqueue(Event::Record { from: node, to, key, value });
                }
                self.drain(node);
            }
            Change::None if key.0 == RecordKind::FORGOTTEN => self.forgotten(node, key, value),
            Change::None if key.0 == RecordKind::KEYS => self.rotated(node, key, value),
            Change::None => {}
        }
    }

    /// Simulates how the database handles the cluster-wide record that marks a node as removed with
    /// `weft forget`.
    fn forgotten(&mut self, node: NodeId, key: &RecordKey, value: &[u8]) {
        let victim = NodeId::from_bytes(key.1.as_slice().try_into().expect("a node's id"));
        if self.nodes[&node].view.standing(victim) == Standing::Gone || victim == node {
            return;
        }
        self.declare(node.as_bytes()[0], victim.as_bytes()[0], MemberChange::Forgotten);
        for to in self.nodes.keys().copied().filter(|to| *to != node).collect::<Vec<_>>() {
            self.enqueue(Event::Record { from: node, to, key: key.clone(), value: value.to_vec() });
        }
    }

    /// Simulates how the database handles a change of the cluster-wide record of active keys.
    fn rotated(&mut self, node: NodeId, key: &RecordKey, value: &[u8]) {
        let (_, primary) = RingState::decode(value).expect("a ring").primary();
        let state = self.nodes.get_mut(&node).expect("nodes stay");
        if state.view.rotated.replace(primary) == Some(primary) {
            return;
        }
        self.with(node, |proposals, view, now| proposals.on_keys(view, now));
        for to in self.nodes.keys().copied().filter(|to| *to != node).collect::<Vec<_>>() {
            self.enqueue(Event::Record { from: node, to, key: key.clone(), value: value.to_vec() });
        }
        self.drain(node);
    }

    fn with<R>(
        &mut self,
        node: NodeId,
        call: impl FnOnce(&mut Proposals, &TestView, Instant) -> R,
    ) -> Option<R> {
        let now = self.now;
        let state = self.nodes.get_mut(&node)?;
        Some(call(state.proposals.as_mut()?, &state.view, now))
    }

    /// Executes a batch of outputs like the agent: all disk writes and cluster-wide records first,
    /// then the rest.
    fn drain(&mut self, node: NodeId) {
        let mut rest = Vec::new();
        let mut records = Vec::new();
        let state = self.nodes.get_mut(&node).expect("nodes stay");
        while let Some(output) = state.proposals.as_mut().and_then(Proposals::poll_output) {
            match output {
                Output::Persist(Write { key, value: Some(value), .. }) => {
                    state.disk.insert(key, value);
                }
                Output::Persist(Write { key, value: None, .. }) => {
                    state.disk.remove(&key);
                }
                Output::PutRecord { kind, subject, value } => {
                    records.push(((kind, subject), value))
                }
                other @ (Output::Send { .. }
                | Output::Cede { .. }
                | Output::Decided { .. }
                | Output::KeepKey(_)
                | Output::ReleaseKey(_)) => rest.push(other),
            }
        }
        if self.crash_after_fsync.remove(&node) {
            for (key, value) in records {
                state.view.join(&key, &value);
            }
            state.proposals = None;
            return;
        }
        for output in rest {
            self.execute(node, output);
        }
        for (key, value) in records {
            self.learn(node, &key, &value);
        }
    }

    fn execute(&mut self, node: NodeId, output: Output) {
        let state = self.nodes.get_mut(&node).expect("nodes stay");
        match output {
            Output::Decided { id, outcome, .. } => {
                let earlier = state.decided.insert(id, outcome);
                assert_eq!(earlier, None, "proposal {id} was decided twice");
            }
            // Send the reply in two parts, so that tests can lose one of them.
            Output::Cede { to, proposal, answer } => {
                for part in 0..2 {
                    let records = Vec::new();
                    let message = Message::Ceded { proposal, answer, part, parts: 2, records };
                    self.execute(node, Output::Send { to, message });
                }
            }
            Output::KeepKey(key) => assert!(state.view.kept.insert(key)),
            Output::ReleaseKey(key) => assert!(state.view.kept.remove(&key)),
            Output::Send { to, message } => {
                let bytes = record::encode(&message);
                self.sent.push((node, to, message));
                let copies = 1 + u64::from(self.chance(self.faults.duplicate));
                for _ in 0..copies {
                    if !self.chance(self.faults.loss) {
                        self.enqueue(Event::Packet { from: node, to, bytes: bytes.clone() });
                    }
                }
            }
            Output::Persist(_) | Output::PutRecord { .. } => {
                unreachable!("`drain` has handled these")
            }
        }
    }

    fn enqueue(&mut self, event: Event) {
        let (from, to) = match &event {
            Event::Packet { from, to, .. } | Event::Record { from, to, .. } => (*from, *to),
            Event::Attach { to, node, .. } => (*node, *to),
        };
        if self.cut.contains(&(from, to)) || !self.nodes.contains_key(&to) {
            return;
        }
        let jitter = self.rng.next_u64() % (self.faults.jitter_ms + 1);
        self.serial += 1;
        let at = self.now + Duration::from_millis(1 + jitter);
        self.queue.insert((at, self.serial), event);
    }

    fn chance(&mut self, percent: u64) -> bool {
        percent > 0 && self.rng.next_u64() % 100 < percent
    }

    pub(super) fn random(&mut self, below: u64) -> u64 {
        self.rng.next_u64() % below
    }
}

const SYNC: Duration = Duration::from_millis(100);

#[expect(clippy::disallowed_methods, reason = "virtual time needs an arbitrary origin")]
fn start() -> Instant {
    Instant::now()
}
