//! Replaces the oldest host again and again, often behind a partition with joins on both sides.
//!
//! After each replacement, the cluster must converge with all its capacity, and without `--force`.

use std::collections::{BTreeSet, VecDeque};
use std::time::Duration;

use rand::RngExt;
use rand::seq::{IndexedRandom, IteratorRandom};
use rand_chacha::ChaCha8Rng;
use weft_api::NodeId;
use weft_collections::SortedSet;
use weft_networkdb::quorum::Evidence;
use weft_networkdb::{MemberState, Reach};

use super::{Faults, Knobs, millis};
use crate::nodes::{Crash, Mutation, Nodes};

pub(super) const HOSTS: usize = 8;
const NETWORKS_MAX: usize = 3;
const ENDPOINTS_MAX: usize = 5;
const RECOVERY_STEP: Duration = Duration::from_secs(2);
const RECOVERY_STEPS_MAX: usize = 90;

struct Autoscaler<'a> {
    nodes: &'a mut Nodes,
    rng: &'a mut ChaCha8Rng,
    knobs: &'a Knobs,
    evidence: Evidence,
    size: usize,
    /// The hosts in the order of their joins.
    order: VecDeque<usize>,
    networks: u32,
}

/// Returns the longest time to converge after a replacement.
pub(super) fn run(nodes: &mut Nodes, rng: &mut ChaCha8Rng, knobs: &Knobs) -> Duration {
    let evidence =
        [Evidence::Expired, Evidence::Swarm, Evidence::Operator][(nodes.seed % 3) as usize];
    nodes.forget_after_seconds = (evidence == Evidence::Expired).then(|| rng.random_range(10..20));
    nodes.vnis = 4096..=0xff_ffff;
    nodes.init(0);
    let size = if rng.random_bool(0.7) { 3 } else { 5 };
    let mut scaler =
        Autoscaler { nodes, rng, knobs, evidence, size, order: [0].into(), networks: 0 };
    scaler.recover();
    (0..knobs.replacements).map(|_| scaler.replace()).max().unwrap_or_default()
}

impl Autoscaler<'_> {
    fn replace(&mut self) -> Duration {
        self.nodes.ledger.tally.replacements += 1;
        self.work(6);
        self.order.retain(|host| self.nodes.runs(*host));
        let oldest = self.order.pop_front().expect("the cluster has converged");
        if self.knobs.splits != Faults::Never && self.rng.random_bool(0.6) {
            self.replace_behind_partition(oldest);
        } else if self.knobs.leaves != Faults::Never && self.rng.random_bool(0.2) {
            // The power may go off before the node has left.
            self.nodes.leave(oldest);
            self.nodes.run(millis(1 << self.rng.random_range(0..12)));
            self.nodes.destroy(oldest);
        } else {
            self.nodes.destroy(oldest);
            let steps = self.rng.random_range(0..20);
            self.work(steps);
        }
        // The host's latest changes may have existed nowhere else.
        self.nodes.ledger.acknowledged.clear();
        self.recover()
    }

    fn replace_behind_partition(&mut self, oldest: usize) {
        let voters = self.nodes.node(oldest).quorum_status().voters.unwrap_or_default();
        let votes =
            |host: usize| self.nodes.hosts[host].id().is_some_and(|id| voters.contains(&id));
        let (mut minority, mut majority) = (vec![oldest], Vec::new());
        for host in (0..HOSTS).filter(|host| *host != oldest) {
            let count = minority.iter().chain([&host]).filter(|host| votes(**host)).count();
            let fits = !self.nodes.runs(host) || count * 2 < voters.len();
            if fits && self.rng.random_bool(0.5) { &mut minority } else { &mut majority }
                .push(host);
        }
        let doomed = self.nodes.node(oldest).id();
        self.nodes.split(&minority, &majority);
        for side in [&minority, &minority, &majority] {
            if self.rng.random_bool(0.6) {
                self.join(side);
            }
        }
        let (destroy_at, is_contested) = (self.rng.random_range(0..8), self.rng.random_bool(0.3));
        // Without the quorum, the check of addresses would report the consequence first.
        let is_planted = self.nodes.planted.is(Mutation::SkipsQuorum);
        self.nodes.ledger.allowance.forced |= is_planted;
        for round in 0..6 {
            self.work(10);
            if round == destroy_at {
                self.nodes.destroy(oldest);
            }
            for side in [&minority, &majority] {
                let Some(host) = self.member_of(side) else { continue };
                if is_contested || is_planted {
                    self.nodes.forget_nodes(host, self.failed(host).collect(), Reach::Everyone);
                } else {
                    self.give_evidence(host, [doomed].into());
                }
            }
        }
        self.nodes.heal();
        self.work(4);
        self.nodes.destroy(oldest);
    }

    fn give_evidence(&mut self, host: usize, mut dead: BTreeSet<NodeId>) {
        if self.evidence == Evidence::Swarm {
            return self.nodes.report_swarm_removals(host, dead);
        }
        // A host whose join was interrupted has not declared itself disposable.
        let node = self.nodes.node(host);
        dead.retain(|id| node.declaration_of(*id).forget_after_seconds.is_none());
        let failed: Vec<NodeId> = self.failed(host).filter(|id| dead.contains(id)).collect();
        if !failed.is_empty() {
            self.nodes.forget_nodes(host, failed, Reach::Everyone);
        }
    }

    fn failed(&self, host: usize) -> impl Iterator<Item = NodeId> {
        let members = self.nodes.node(host).db().members();
        members.filter(|member| member.state == MemberState::Failed).map(|member| member.id)
    }

    fn member_of(&mut self, side: &[usize]) -> Option<usize> {
        self.nodes.members().filter(|host| side.contains(host)).choose(self.rng)
    }

    fn join(&mut self, side: &[usize]) {
        let free = side.iter().copied().filter(|host| self.nodes.hosts[*host].id().is_none());
        if let Some((host, seed)) = free.choose(self.rng).zip(self.member_of(side)) {
            self.order.retain(|other| *other != host);
            self.order.push_back(host);
            self.nodes.join(host, &[seed]);
        }
    }

    fn work(&mut self, steps: u32) {
        for _ in 0..steps {
            if let Some(host) = self.nodes.members().choose(self.rng) {
                self.act(host);
            }
            self.nodes.run(millis(self.rng.random_range(0..1500)));
            self.restart_crashed();
        }
    }

    fn act(&mut self, host: usize) {
        let networks: Vec<_> = self.nodes.node(host).db().definitions().map(|one| one.id).collect();
        let endpoints = self.nodes.endpoints(host);
        let network = networks.choose(self.rng).copied();
        match (self.rng.random_range(0..40), network) {
            (0, _) if self.knobs.crashes != Faults::Never => {
                let ways =
                    [Crash::Now, Crash::LosingUntold, Crash::BeforeCommit, Crash::AfterCommit];
                let how = ways[self.rng.random_range(0..ways.len())];
                self.nodes.crash_at(host, self.rng.random_range(0..8), how);
            }
            (1, Some(network)) if networks.len() >= NETWORKS_MAX => {
                for member in Vec::from_iter(self.nodes.members()) {
                    for (endpoint, of) in self.nodes.endpoints(member) {
                        if of == network && self.nodes.runs(member) {
                            self.nodes.detach(member, endpoint);
                        }
                    }
                }
                self.nodes.run(millis(500));
                if self.nodes.runs(host) {
                    self.nodes.delete(host, network);
                }
            }
            (1, _) | (_, None) => {
                self.networks += 1;
                self.nodes.create(host, &format!("net-{}", self.networks), None);
            }
            (_, Some(network)) => match endpoints.get(self.rng.random_range(0..ENDPOINTS_MAX)) {
                Some((endpoint, _)) => self.nodes.detach(host, *endpoint),
                None => self.nodes.attach(host, network),
            },
        }
    }

    fn restart_crashed(&mut self) {
        for host in 0..HOSTS {
            if !self.nodes.runs(host) && self.nodes.hosts[host].id().is_some() {
                self.nodes.restart(host);
            }
        }
    }

    /// Restores the cluster's size, and waits until the cluster and its voters have converged.
    fn recover(&mut self) -> Duration {
        let (begin, all) = (self.nodes.now, Vec::from_iter(0..HOSTS));
        self.nodes.hosts.iter_mut().for_each(|host| host.crash_point = None);
        for step in 0..RECOVERY_STEPS_MAX {
            self.restart_crashed();
            if all.iter().filter(|host| self.nodes.runs(**host)).count() < self.size {
                self.join(&all);
            }
            if let Some(host) = self.member_of(&all) {
                self.give_evidence(host, self.nodes.lost().into_keys().collect());
            }
            // Under heavy loss, some member is nearly always a suspect.
            self.nodes.network.loss = if step < 15 { self.knobs.loss } else { 0.0 };
            self.nodes.remove_unused_endpoints();
            self.nodes.run(RECOVERY_STEP);
            self.nodes.ledger.allowance.ranges_left = false;
            if self.has_caught_up() && self.nodes.discord().is_none() {
                break;
            }
        }
        self.nodes.quiet(Duration::ZERO);
        let has_caught_up = self.has_caught_up();
        self.nodes.until(Duration::ZERO, "the voters follow the members", |_| has_caught_up);
        self.nodes.network.loss = self.knobs.loss;
        self.nodes.ledger.forbid_duplicates();
        self.nodes.now - begin
    }

    fn has_caught_up(&self) -> bool {
        let nodes: Vec<_> = self.nodes.members().map(|host| self.nodes.node(host)).collect();
        let ids: BTreeSet<NodeId> = nodes.iter().map(|node| node.id()).collect();
        let views: SortedSet<_> = nodes.iter().map(|node| node.quorum_status().voters).collect();
        let spare = usize::from(ids.len().is_multiple_of(2));
        let is_complete =
            |voters: &BTreeSet<NodeId>| voters.is_subset(&ids) && voters.len() + spare >= ids.len();
        ids.len() >= self.size && views.len() == 1 && views.iter().flatten().all(is_complete)
    }
}
