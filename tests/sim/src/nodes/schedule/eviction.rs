//! Evicts a node while others are down or cut off. The evicted node keeps writing and reaches those
//! nodes, which the operator then invites again.

use std::time::Duration;

use rand::RngExt;
use rand::seq::{IndexedRandom, IteratorRandom, SliceRandom};
use rand_chacha::ChaCha8Rng;
use weft_collections::SortedSet;
use weft_networkdb::{Key, MemberState, Reach};

use super::{CONVERGENCE_TIMEOUT, Faults, Knobs, millis};
use crate::nodes::invariant::{Invariant, ensure};
use crate::nodes::{Crash, Nodes};

const STEPS: usize = 25;
/// The first rounds of invitations meet packet loss and crashes.
const FAULTY_ROUNDS: usize = 3;
const ROUNDS_MAX: usize = 40;

struct Operator<'a> {
    nodes: &'a mut Nodes,
    rng: &'a mut ChaCha8Rng,
    knobs: &'a Knobs,
    evicted: usize,
    networks: u32,
}

/// Starts from a converged cluster without faults, and ends with one.
pub(super) fn run(nodes: &mut Nodes, rng: &mut ChaCha8Rng, knobs: &Knobs) {
    let mut members: Vec<usize> = nodes.members().collect();
    members.shuffle(rng);
    let [host, evicted, ref others @ ..] = members[..] else { return };
    // Lost ranges would keep the removal from ever completing.
    if others.is_empty() || !nodes.node(host).ipam().knows_owners() {
        return;
    }
    // A failed node's unfinished proposal blocks conflicting ones, and peers learn late of a
    // withdrawal that was lost.
    nodes.until(CONVERGENCE_TIMEOUT, "no node stores a peer's proposal", |nodes| {
        let mut records = nodes.hosts.iter().flat_map(|it| it.disk.of(weft_api::Space::Proposals));
        !records.any(|(key, _)| key.starts_with(b"h"))
    });
    let absent = &others[..rng.random_range(1..=others.len().min(2))];
    if rng.random_bool(0.5) {
        absent.iter().for_each(|one| nodes.crash(*one, Crash::Now));
    } else {
        nodes.split(absent, &[&[host][..], &others[absent.len()..]].concat());
        absent.iter().for_each(|one| nodes.cut(*one, evicted));
    }
    nodes.until(CONVERGENCE_TIMEOUT, "the absent nodes have failed", |nodes| {
        let db = nodes.node(host).db();
        let state = |one: &usize| nodes.hosts[*one].id().and_then(|id| db.standing(id));
        absent.iter().all(|one| state(one) == Some(MemberState::Failed))
    });
    nodes.evict(host, evicted);
    nodes.heal();
    nodes.network.loss = knobs.loss;
    let mut operator = Operator { nodes, rng, knobs, evicted, networks: 0 };
    (0..STEPS).for_each(|_| operator.step());
    operator.invite_all();
    operator.converge();
}

impl Operator<'_> {
    fn step(&mut self) {
        let outside = self.nodes.outside();
        let inside = self.nodes.members().filter(|host| !outside.contains(host)).choose(self.rng);
        let host = match self.rng.random_range(0..5) {
            0 => inside,
            1 | 2 => Some(self.evicted),
            _ => outside.choose(self.rng).copied(),
        };
        if let Some(host) = host {
            self.act(host);
        }
        self.nodes.run(millis(self.rng.random_range(0..1500)));
    }

    fn act(&mut self, host: usize) {
        if self.nodes.is_down(host) {
            return self.nodes.restart(host);
        }
        if self.nodes.hosts[host].id().is_none() {
            return self.join_outside(host);
        }
        if !self.nodes.members().any(|one| one == host) || self.nodes.is_rejoining(host) {
            return;
        }
        let (db, is_evicted) = (self.nodes.node(host).db(), host == self.evicted);
        let network = db.definitions().map(|one| one.id).choose(self.rng);
        let failed = db.members().filter(|one| one.state == MemberState::Failed);
        let failed: Vec<_> = failed.map(|one| one.id).collect();
        match (self.rng.random_range(0..10), network) {
            (0, _) if is_evicted => self.nodes.rotate_key(host, Key::from_bytes(self.rng.random())),
            (1, _) if is_evicted => self.nodes.forget_nodes(host, failed, Reach::Present),
            (2, Some(network)) if is_evicted => {
                // A locked-out node then drops its log of the network, as if its disk had lost it.
                self.nodes.ledger.allowance.disks_lost = true;
                self.nodes.delete(host, network);
            }
            (2, _) if self.nodes.is_outside(host) => self.nodes.crash(host, Crash::Now),
            (3..=4, _) | (_, None) => {
                self.networks += 1;
                self.nodes.create(host, &format!("net-{}", self.networks), None);
            }
            (_, Some(network)) => self.nodes.attach(host, network),
        }
    }

    /// Joins a host with the revoked token. Half of these hosts get an invitation later.
    fn join_outside(&mut self, host: usize) {
        let seed = self.nodes.members().filter(|one| self.nodes.is_outside(*one)).choose(self.rng);
        let Some(seed) = seed else { return };
        self.nodes.join(host, &[seed]);
        let node = self.nodes.hosts[host].id().filter(|_| self.rng.random_bool(0.5));
        self.nodes.aftermath.iter_mut().for_each(|aftermath| aftermath.excluded.extend(node));
    }

    fn locked_out(&self) -> Vec<usize> {
        let aftermath = self.nodes.aftermath.as_ref().expect("an eviction has happened");
        let is_welcome = |host: &usize| {
            let host = &self.nodes.hosts[*host];
            host.is_joined() && host.id().is_some_and(|id| !aftermath.excluded.contains(&id))
        };
        self.nodes.outside().into_iter().filter(is_welcome).collect()
    }

    fn invite_all(&mut self) {
        for round in 0..ROUNDS_MAX {
            if round == FAULTY_ROUNDS {
                self.nodes.network.loss = 0.0;
                self.nodes.hosts.iter_mut().for_each(|host| host.crash_point = None);
            }
            for host in 0..self.nodes.len() {
                if self.nodes.is_down(host) {
                    self.nodes.restart(host);
                }
            }
            let locked_out = self.locked_out();
            if locked_out.is_empty() && round >= FAULTY_ROUNDS {
                return;
            }
            for host in locked_out {
                self.invite(host, round < FAULTY_ROUNDS && self.knobs.crashes != Faults::Never);
            }
            self.act(self.evicted);
            self.nodes.run(Duration::from_secs(3));
        }
        let what = format!("hosts {:?} are not readmitted", self.locked_out());
        self.nodes.fail(Invariant::NodesEqualModel, what);
    }

    fn invite(&mut self, host: usize, may_crash: bool) {
        let seed = self.nodes.members().filter(|one| !self.nodes.is_outside(*one)).choose(self.rng);
        let is_idle = self.nodes.runs(host) && !self.nodes.is_rejoining(host);
        let Some(seed) = seed.filter(|_| is_idle) else { return };
        if may_crash && self.rng.random_bool(0.5) {
            let how = if self.rng.random_bool(0.5) { Crash::Torn } else { Crash::AfterCommit };
            self.nodes.crash_at(host, self.rng.random_range(0..2), how);
        }
        self.nodes.rejoin(host, seed);
    }

    fn converge(&mut self) {
        let nodes = &mut *self.nodes;
        nodes.run(Duration::from_secs(10));
        nodes.outside().into_iter().for_each(|host| nodes.destroy(host));
        // The cluster may now repeat a change that was made outside, such as a node's removal.
        nodes.aftermath = None;
        let ledger = &mut nodes.ledger;
        ledger.acknowledged.retain(|id, _| ledger.defined.contains_key(id));
        nodes.mend();
        nodes.quiet(CONVERGENCE_TIMEOUT);
        let mut addresses = SortedSet::new();
        for host in nodes.members() {
            for endpoint in nodes.node(host).endpoints().all() {
                let is_unique = addresses.insert((endpoint.network, endpoint.address));
                nodes.hold(ensure(is_unique, Invariant::EvictionIsFinal, || {
                    format!("host {host} shares {:?} after an eviction", endpoint.address)
                }));
            }
        }
    }
}
