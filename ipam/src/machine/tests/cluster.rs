//! An in-memory cluster: allocators, their disks, a network that loses, duplicates and reorders
//! packets, and replicated records that spread by push and by periodic sync.
//!
//! Like the agent, it commits an allocator's writes before it acts on the other outputs.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::time::{Duration, Instant};

use weft_api::{Definition, EndpointId, NetworkId, NodeId, Stamp, Subnet, Vni};
use weft_collections::{SortedMap, SortedSet};

use crate::interval::width;
use crate::machine::{Config, Ipam};
use crate::output::{Output, RecordKind};
use crate::ranges::Ranges;
use crate::record::Key;
use crate::request::{Block, BlockWant, Granted, Purpose, Request, Ticket, Want};
use crate::space::{BlockPool, ClusterPools, Space};
use crate::{Error, join_allocations, join_ranges};

pub(super) type Answer = Result<Granted, Error>;

/// The point at which a node next crashes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Crash {
    /// The node crashes before it stores the writes of its pending outputs, and sends nothing.
    BeforeCommit,
    /// The node crashes after it stores the writes of its pending outputs, but before it sends
    /// anything.
    AfterCommit,
}

#[derive(Debug, Default, Clone)]
pub(super) struct Disk {
    pub(super) cluster_records: SortedMap<(RecordKind, Vec<u8>), Vec<u8>>,
    pub(super) records: SortedMap<Vec<u8>, Vec<u8>>,
}

pub(super) struct Node {
    pub(super) disk: Disk,
    /// The node's allocator; `None` while the node is down.
    pub(super) ipam: Option<Ipam>,
    pub(super) crash: Option<Crash>,
    left: bool,
}

#[derive(Debug, Clone)]
enum Payload {
    Message(usize, Vec<u8>),
    Record(RecordKind, Vec<u8>, Vec<u8>),
}

pub(super) struct Cluster {
    pub(super) nodes: Vec<Node>,
    pub(super) now: Instant,
    wire: SortedMap<(Instant, u64), (usize, Payload)>,
    sent: u64,
    random: u64,
    /// The number of packets per thousand that are lost.
    pub(super) loss: u64,
    /// The number of packets per thousand that are duplicated.
    pub(super) duplicate: u64,
    /// If set, changes to replicated records are not pushed to peers, and spread only when two
    /// nodes sync.
    pub(super) no_push: bool,
    /// The nodes on one side of a network partition. No packets pass between these nodes and the
    /// others.
    pub(super) isolated: Option<SortedSet<usize>>,
    next_sync: Instant,
    tickets: u64,
    pub(super) answers: SortedMap<Ticket, Answer>,
    pub(super) leave_done: SortedMap<usize, Vec<NodeId>>,
    pub(super) alarms: Vec<String>,
    /// The node and endpoint of each address, from the durable records of all nodes.
    holders: SortedMap<(Space, u128), (usize, EndpointId)>,
    released: SortedMap<(Space, u128), Instant>,
    /// Endpoints that requested an explicit address, to which no reuse delay applies.
    named: BTreeSet<EndpointId>,
    /// Addresses that must not be bound to an endpoint.
    pub(super) in_use: SortedSet<(Space, u128)>,
    /// The node that was granted each VNI or default pool.
    pub(super) blocks: SortedMap<Block, usize>,
}

pub(super) fn id(n: usize) -> NodeId {
    NodeId::from_bytes([u8::try_from(n + 1).unwrap(); 16])
}

pub(super) fn endpoint(n: u64) -> EndpointId {
    let mut bytes = [0xee; 16];
    bytes[..8].copy_from_slice(&n.to_be_bytes());
    EndpointId::from_bytes(bytes)
}

pub(super) fn definition(n: u8, creator: usize, pool: &str) -> Definition {
    let subnet = Subnet {
        pool: pool.parse().unwrap(),
        gateway: None,
        range: None,
        auxiliary: BTreeMap::new(),
        vni: Vni::new(8_388_608 + u32::from(n)).unwrap(),
    };
    Definition {
        id: NetworkId::from_bytes([n; 16]),
        name: format!("net{n}"),
        driver: "overlay".into(),
        ipam: "weft".into(),
        subnets: vec![subnet],
        options: BTreeMap::new(),
        mtu: None,
        internal: false,
        stamp: Stamp { lamport: 1, node: id(creator) },
    }
}

pub(super) fn space_of(definition: &Definition) -> Space {
    Space::Subnet { network: definition.id, pool: definition.subnets[0].pool }
}

pub(super) fn pools() -> ClusterPools {
    let pool = |pool: &str, block_prefix| BlockPool { pool: pool.parse().unwrap(), block_prefix };
    ClusterPools {
        vnis: 8_388_608..=16_777_215,
        default4: pool("10.128.0.0/9", 20),
        default6: pool("fd00:77::/48", 64),
    }
}

#[expect(clippy::disallowed_methods, reason = "the start of virtual time has no other source")]
fn origin() -> Instant {
    Instant::now()
}

impl Cluster {
    /// `n` live and ready nodes that know each other.
    pub(super) fn new(n: usize, seed: u64) -> Self {
        let now = origin();
        let node = |_| Node { disk: Disk::default(), ipam: None, crash: None, left: false };
        let mut cluster = Self {
            nodes: (0..n).map(node).collect(),
            now,
            wire: SortedMap::new(),
            sent: 0,
            random: seed.wrapping_mul(2).wrapping_add(1),
            loss: 0,
            duplicate: 0,
            no_push: false,
            isolated: None,
            next_sync: now + Duration::from_secs(1),
            tickets: 0,
            answers: SortedMap::new(),
            leave_done: SortedMap::new(),
            alarms: Vec::new(),
            holders: SortedMap::new(),
            released: SortedMap::new(),
            named: BTreeSet::new(),
            in_use: SortedSet::new(),
            blocks: SortedMap::new(),
        };
        for i in 0..n {
            cluster.start(i);
        }
        cluster
    }

    pub(super) fn random(&mut self, below: u64) -> u64 {
        self.random ^= self.random << 13;
        self.random ^= self.random >> 7;
        self.random ^= self.random << 17;
        (self.random >> 11) % below
    }

    // ---- starting and stopping nodes

    pub(super) fn boot(&mut self, i: usize) {
        let node = &mut self.nodes[i];
        let records =
            node.disk.cluster_records.iter().map(|((k, s), b)| (*k, s.clone(), b.clone()));
        let mut config = Config::new(id(i), [7; 32]);
        // The leave timeout is not a multiple of the other timeouts, so its deadline does not
        // coincide with theirs.
        config.leave_timeout = Duration::from_millis(9700);
        let ipam = Ipam::new(config, records, node.disk.records.clone(), self.now).unwrap();
        (node.ipam, node.crash) = (Some(ipam), None);
        self.drain(i);
    }

    /// Boots the node, syncs the replicated records with all live nodes, and marks it ready.
    pub(super) fn start(&mut self, i: usize) {
        self.boot(i);
        self.members_changed();
        for j in self.live() {
            self.sync(i, j);
        }
        self.act(i, |ipam, now| ipam.on_ready(now));
    }

    /// Starts a new node with an empty disk, and returns its index.
    pub(super) fn add(&mut self) -> usize {
        self.nodes.push(Node { disk: Disk::default(), ipam: None, crash: None, left: false });
        self.start(self.nodes.len() - 1);
        self.nodes.len() - 1
    }

    pub(super) fn kill(&mut self, i: usize) {
        self.nodes[i].ipam = None;
        self.members_changed();
    }

    pub(super) fn live(&self) -> Vec<usize> {
        (0..self.nodes.len()).filter(|&i| self.is_live(i)).collect()
    }

    pub(super) fn is_live(&self, i: usize) -> bool {
        self.nodes[i].ipam.is_some() && !self.nodes[i].left
    }

    fn reach(&self, i: usize, j: usize) -> bool {
        self.isolated.as_ref().is_none_or(|half| half.contains(&i) == half.contains(&j))
    }

    pub(super) fn members_changed(&mut self) {
        for i in self.live() {
            let alive: Vec<NodeId> =
                self.live().into_iter().filter(|&j| self.reach(i, j)).map(id).collect();
            self.act(i, |ipam, now| ipam.on_members(&alive, now));
        }
    }

    pub(super) fn remove(&mut self, i: usize) {
        self.nodes[i].left = true;
        self.members_changed();
    }

    /// Removes a node permanently, together with its endpoints.
    pub(super) fn destroy(&mut self, i: usize) {
        self.kill(i);
        self.remove(i);
        let now = self.now;
        let held = self.holders.extract_if(.., |_, (holder, _)| *holder == i);
        self.released.extend(held.map(|(at, _)| (at, now)));
    }

    // ---- running the cluster

    /// Runs `act` on a node and processes the outputs.
    pub(super) fn act<T>(
        &mut self,
        i: usize,
        act: impl FnOnce(&mut Ipam, Instant) -> T,
    ) -> Option<T> {
        let now = self.now;
        let result = act(self.nodes[i].ipam.as_mut()?, now);
        self.drain(i);
        Some(result)
    }

    /// Starts a request at a node.
    pub(super) fn submit(&mut self, i: usize, request: Request) -> Ticket {
        self.tickets += 1;
        let ticket = Ticket(self.tickets);
        if let (Want::Exact(_), Purpose::Endpoint(endpoint)) = (request.want, &request.purpose) {
            self.named.insert(*endpoint);
        }
        self.act(i, |ipam, now| ipam.request(ticket, request, now));
        ticket
    }

    /// Requests any address for an endpoint, and runs until the response arrives.
    pub(super) fn any(&mut self, i: usize, space: Space, e: u64) -> Answer {
        let purpose = Purpose::Endpoint(endpoint(e));
        self.ask(i, Request { space, want: Want::First, within: None, purpose })
    }

    /// Requests a specific address for an endpoint.
    pub(super) fn exact(&mut self, i: usize, space: Space, address: &str, e: u64) -> Answer {
        let purpose = Purpose::Endpoint(endpoint(e));
        let want = Want::Exact(address.parse().unwrap());
        self.ask(i, Request { space, want, within: None, purpose })
    }

    pub(super) fn ask(&mut self, i: usize, request: Request) -> Answer {
        let ticket = self.submit(i, request);
        self.answer(ticket)
    }

    pub(super) fn take(&mut self, i: usize, want: BlockWant, avoid: &[&str]) -> Answer {
        self.tickets += 1;
        let ticket = Ticket(self.tickets);
        let avoid: Vec<_> = avoid.iter().map(|prefix| prefix.parse().unwrap()).collect();
        self.act(i, |ipam, now| ipam.take_block(ticket, want, &avoid, now));
        self.answer(ticket)
    }

    pub(super) fn answer(&mut self, ticket: Ticket) -> Answer {
        for _ in 0..100_000 {
            if let Some(answer) = self.answers.remove(&ticket) {
                return answer;
            }
            self.step();
        }
        panic!("{ticket:?} was never answered");
    }

    pub(super) fn release(&mut self, i: usize, space: Space, address: IpAddr, e: u64) {
        self.act(i, |ipam, now| {
            ipam.release(space, address, &Purpose::Endpoint(endpoint(e)), now);
        });
    }

    /// Moves an address to another endpoint. The harness's check for duplicate allocations does not
    /// count the move as a duplicate.
    pub(super) fn rebind(
        &mut self,
        i: usize,
        space: Space,
        address: IpAddr,
        from: u64,
        to: u64,
    ) -> bool {
        let at = space.offset(address).unwrap();
        let holder = self.holders.remove(&(space, at));
        let (from, to) = (endpoint(from), endpoint(to));
        let rebound = self.act(i, |ipam, _| ipam.rebind(space, address, from, to)).unwrap();
        if let (false, Some(holder)) = (rebound, holder) {
            self.holders.insert((space, at), holder);
        }
        rebound
    }

    pub(super) fn run(&mut self, time: Duration) {
        let end = self.now + time;
        while self.next_event() <= end {
            self.step();
        }
        self.now = end;
    }

    fn next_event(&self) -> Instant {
        let packet = self.wire.keys().next().map(|key| key.0);
        let timers = self.nodes.iter().filter(|node| !node.left);
        let timers = timers.filter_map(|n| n.ipam.as_ref()?.poll_timeout()).map(|t| t.0);
        timers.chain(packet).chain([self.next_sync]).min().unwrap_or(self.next_sync)
    }

    /// Advances to the next event and processes it.
    pub(super) fn step(&mut self) {
        self.now = self.now.max(self.next_event());
        while let Some((&key, _)) = self.wire.iter().next().filter(|(key, _)| key.0 <= self.now) {
            let (to, payload) = self.wire.remove(&key).unwrap();
            self.deliver(to, payload);
        }
        for i in self.live() {
            let due = self.nodes[i].ipam.as_ref().and_then(Ipam::poll_timeout);
            if due.is_some_and(|(at, _)| at <= self.now) {
                self.act(i, |ipam, now| ipam.handle_timeout(now));
            }
        }
        if self.next_sync <= self.now {
            self.next_sync = self.now + Duration::from_secs(1);
            let live = self.live();
            for &i in &live {
                let pick = self.random(live.len() as u64);
                self.sync(i, live[usize::try_from(pick).unwrap()]);
            }
        }
    }

    /// Exchanges all records between two nodes.
    pub(super) fn sync(&mut self, i: usize, j: usize) {
        if i == j || !self.is_live(i) || !self.is_live(j) || !self.reach(i, j) {
            return;
        }
        for (from, to) in [(i, j), (j, i)] {
            for ((kind, subject), bytes) in self.nodes[from].disk.cluster_records.clone() {
                self.deliver(to, Payload::Record(kind, subject, bytes));
            }
        }
    }

    fn deliver(&mut self, to: usize, payload: Payload) {
        if !self.is_live(to) {
            return;
        }
        match payload {
            Payload::Message(from, bytes) => {
                self.act(to, |ipam, now| ipam.handle_message(id(from), &bytes, now));
            }
            Payload::Record(kind, subject, bytes) => {
                let Some(full) = self.put(to, kind, &subject, &bytes) else { return };
                if self.nodes[to].crash.take().is_some() {
                    return self.kill(to);
                }
                self.act(to, |ipam, now| ipam.handle_record(kind, &subject, &full, now));
            }
        }
    }

    /// Merges a change to a replicated record into a node's disk. Returns the record's complete
    /// state if it changed.
    fn put(&mut self, i: usize, kind: RecordKind, subject: &[u8], delta: &[u8]) -> Option<Vec<u8>> {
        let key = (kind, subject.to_vec());
        let records = &mut self.nodes[i].disk.cluster_records;
        let current = records.get(&key).map(Vec::as_slice);
        let full = match kind {
            RecordKind::Ranges => join_ranges(current, delta),
            RecordKind::Allocation => join_allocations(current, delta),
        };
        let full = full.unwrap()?;
        records.insert(key, full.clone());
        Some(full)
    }

    fn drain(&mut self, i: usize) {
        let Some(ipam) = self.nodes[i].ipam.as_mut() else { return };
        let outputs: Vec<Output> = std::iter::from_fn(|| ipam.poll_output()).collect();
        let crash = if outputs.is_empty() { None } else { self.nodes[i].crash.take() };
        if crash == Some(Crash::BeforeCommit) {
            return self.kill(i);
        }
        let mut changed = Vec::new();
        let mut rest = Vec::new();
        for output in outputs {
            match output {
                Output::Persist(write) => self.persist(i, &write.key, write.value),
                Output::Record { kind, subject, delta } => {
                    if let Some(full) = self.put(i, kind, &subject, &delta) {
                        changed.push((kind, subject, delta, full));
                    }
                }
                output @ (Output::Message { .. }
                | Output::Done { .. }
                | Output::Alarm(_)
                | Output::LeaveDone { .. }) => rest.push(output),
            }
        }
        if crash == Some(Crash::AfterCommit) {
            return self.kill(i);
        }
        for (kind, subject, delta, full) in changed {
            let receivers = if self.no_push { 0 } else { self.nodes.len() };
            for j in (0..receivers).filter(|&j| j != i) {
                self.transmit(i, j, Payload::Record(kind, subject.clone(), delta.clone()));
            }
            self.act(i, |ipam, now| ipam.handle_record(kind, &subject, &full, now));
        }
        for output in rest {
            self.carry_out(i, output);
        }
    }

    fn carry_out(&mut self, i: usize, output: Output) {
        match output {
            Output::Message { to, bytes } => {
                let to = (0..self.nodes.len()).find(|&j| id(j) == to).unwrap();
                self.transmit(i, to, Payload::Message(i, bytes));
            }
            Output::Done { ticket, result } => {
                if let Ok(Granted::Block(block)) = &result {
                    let before = self.blocks.insert(*block, i);
                    assert_eq!(before, None, "{block:?} was taken twice");
                }
                assert_eq!(self.answers.insert(ticket, result), None, "{ticket:?} done twice");
            }
            Output::Alarm(alarm) => self.alarms.push(format!("node {i}: {alarm}")),
            Output::LeaveDone { unacknowledged } => {
                self.leave_done.insert(i, unacknowledged);
            }
            Output::Persist(_) | Output::Record { .. } => unreachable!("handled in drain"),
        }
    }

    /// Writes a record, and checks that no address is assigned to two endpoints, or during its
    /// reuse delay. The delay does not apply to explicit requests, or if the node has no free
    /// address.
    fn persist(&mut self, i: usize, key: &[u8], value: Option<Vec<u8>>) {
        if let Some(Key::Endpoint(space, at)) = Key::parse(key) {
            match &value {
                Some(bytes) => {
                    let bound: crate::record::Bound = crate::codec::decode(bytes).unwrap();
                    let before = self.holders.insert((space, at), (i, bound.endpoint));
                    assert_eq!(before, None, "{} is bound twice", space.show(at));
                    let rested = self
                        .released
                        .get(&(space, at))
                        .is_none_or(|released| self.now >= *released + Duration::from_secs(60));
                    let pool = self.nodes[i].ipam.as_ref().and_then(|ipam| ipam.pools.get(&space));
                    let is_last = pool.is_none_or(|pool| pool.free_total() == 0);
                    let may = rested || is_last || self.named.contains(&bound.endpoint);
                    assert!(may, "{} is bound during its reuse delay", space.show(at));
                    assert!(!self.in_use.contains(&(space, at)), "{} is taken", space.show(at));
                }
                None => {
                    self.holders.remove(&(space, at));
                    self.released.insert((space, at), self.now);
                }
            }
        }
        let records = &mut self.nodes[i].disk.records;
        match value {
            Some(value) => records.insert(key.to_vec(), value),
            None => records.remove(key),
        };
    }

    fn transmit(&mut self, from: usize, to: usize, payload: Payload) {
        if !self.reach(from, to) {
            return;
        }
        let twice = self.random(1000) < self.duplicate;
        for _ in 0..=u8::from(twice) {
            if self.random(1000) < self.loss {
                continue;
            }
            let delay = Duration::from_micros(200 + self.random(3000));
            self.sent += 1;
            self.wire.insert((self.now + delay, self.sent), (to, payload.clone()));
        }
    }

    /// Drops all packets in transit.
    pub(super) fn drop_in_flight(&mut self) {
        self.wire.clear();
    }

    // ---- assertions

    pub(super) fn define(&mut self, definition: &Definition) -> Space {
        for i in self.live() {
            self.act(i, |ipam, now| ipam.on_definition(definition, now));
        }
        self.run(Duration::from_millis(50));
        space_of(definition)
    }

    pub(super) fn owners(&self, i: usize, space: Space) -> SortedMap<NodeId, u128> {
        let bytes = &self.nodes[i].disk.cluster_records[&(RecordKind::Ranges, space.subject())];
        let Ranges::Marked(marks) = Ranges::decode(bytes).unwrap() else {
            return SortedMap::new();
        };
        let mut owners = SortedMap::new();
        for (low, high, mark) in marks.iter() {
            *owners.entry(mark.owner).or_default() += width(low, high);
        }
        owners
    }

    /// Asserts that all nodes agree, every integer of the space has an owner, and no alarm was
    /// raised.
    pub(super) fn assert_partition(&mut self, space: Space) {
        let live = self.live();
        for &i in &live {
            for &j in &live {
                self.sync(i, j);
            }
        }
        let subject = (RecordKind::Ranges, space.subject());
        for &i in &live {
            let theirs = self.nodes[i].disk.cluster_records.get(&subject);
            assert_eq!(theirs, self.nodes[live[0]].disk.cluster_records.get(&subject), "node {i}");
            let mine = self.nodes[i].ipam.as_ref().unwrap().pools[&space].marks.clone();
            assert_eq!(Some(&crate::ranges::encode_marks(&mine)), theirs, "node {i}");
        }
        let (low, high) = space.bounds();
        let total: u128 = self.owners(live[0], space).values().sum();
        assert_eq!(total, width(low, high));
        assert_eq!(self.alarms, Vec::<String>::new());
    }

    pub(super) fn bound(&self, space: Space) -> usize {
        self.holders.keys().filter(|key| key.0 == space).count()
    }
}

pub(super) fn address(answer: &Answer) -> IpAddr {
    match answer {
        Ok(Granted::Address(address)) => address.ip(),
        other => panic!("no address: {other:?}"),
    }
}
