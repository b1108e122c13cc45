//! Selects and performs the actions and faults of a schedule.

use std::time::Duration;

use ipnetwork::IpNetwork;
use rand::RngExt;
use rand::seq::{IndexedRandom, SliceRandom};
use rand_chacha::ChaCha8Rng;
use weft_api::{NetworkId, NodeId};
use weft_networkdb::Reach;

use super::knobs::{Faults, Knobs};
use crate::nodes::disk::Snapshot;
use crate::nodes::{Crash, Nodes};

/// Network names. There are only a few, so that different hosts often create the same name.
const NAMES: [&str; 5] = ["red", "green", "blue", "grey", "pink"];
/// Subnets that `weft network create` may request. Some of them overlap.
const POOLS: [&str; 3] = ["10.9.0.0/24", "10.9.0.128/25", "10.8.0.0/28"];
/// The time allowed for a node to detect that it was rolled back or cloned.
const DETECTION_TIME: Duration = Duration::from_secs(60);
/// Maximum number of snapshots kept for rollbacks.
const SNAPSHOTS: usize = 4;

/// The state of a running schedule.
pub(super) struct Scheduler<'a> {
    pub(super) nodes: &'a mut Nodes,
    pub(super) rng: &'a mut ChaCha8Rng,
    pub(super) knobs: &'a Knobs,
    pub(super) snapshots: Vec<(usize, NodeId, Snapshot)>,
}

impl Scheduler<'_> {
    pub(super) fn act(&mut self) {
        match self.rng.random_range(0..100) {
            0..12 => self.join(),
            12..28 => self.attach(),
            28..40 => self.create(),
            40..50 => self.attach(),
            50..60 => self.detach(),
            60..66 => self.delete(),
            66..75 => self.crash_or_restart(),
            75..76 => self.vanish(),
            76..83 => self.cut_or_heal(),
            83..85 => self.flap(),
            85..88 => self.stall(),
            88..91 => self.leave(),
            91..93 => self.forget(),
            93..95 => self.lose_disk(),
            95..98 => self.roll_back_or_clone_disk(),
            98..99 => self.power_cut(),
            _ => self.attach(),
        }
    }

    /// Picks a running member that is not stalled.
    pub(super) fn member(&mut self) -> Option<usize> {
        let nodes = &self.nodes;
        let members: Vec<usize> = nodes.members().filter(|host| !nodes.is_stalled(*host)).collect();
        members.choose(self.rng).copied()
    }

    pub(super) fn network(&mut self, host: usize) -> Option<NetworkId> {
        let db = self.nodes.node(host).db();
        let networks: Vec<NetworkId> = db.definitions().map(|network| network.id).collect();
        networks.choose(self.rng).copied()
    }

    fn outside(&self) -> Vec<usize> {
        let idle = |host: &usize| !self.nodes.runs(*host) && !self.nodes.is_down(*host);
        (0..self.nodes.len()).filter(idle).collect()
    }

    fn has(&self, fault: Faults) -> bool {
        fault != Faults::Never
    }

    pub(super) fn join(&mut self) {
        let Some(host) = self.outside().choose(self.rng).copied() else { return self.attach() };
        if self.nodes.is_split() && !self.has(self.knobs.joins_in_splits) {
            return;
        }
        let near: Vec<usize> =
            self.nodes.members().filter(|member| self.nodes.reaches(host, *member)).collect();
        // Usually join through a reachable member, and sometimes through any member.
        let seed = match near.choose(self.rng) {
            Some(seed) if self.rng.random_bool(0.9) => Some(*seed),
            _ => self.member(),
        };
        if let Some(seed) = seed {
            self.nodes.join(host, &[seed]);
        }
    }

    fn create(&mut self) {
        let Some(host) = self.member() else { return };
        let name = NAMES.choose(self.rng).copied().unwrap_or("red");
        let pool = self.pool();
        self.nodes.create(host, name, pool);
        // Create the same name or pool on another host at the same time.
        if self.has(self.knobs.concurrent)
            && self.rng.random_bool(0.4)
            && let Some(other) = self.member().filter(|other| *other != host)
        {
            self.nodes.ledger.tally.concurrent_creates += 1;
            let (name, pool) = if self.rng.random_bool(0.3) {
                (NAMES.choose(self.rng).copied().unwrap_or("red"), pool)
            } else {
                (name, self.pool())
            };
            self.nodes.create(other, name, pool);
        }
    }

    fn pool(&mut self) -> Option<IpNetwork> {
        if self.rng.random_bool(0.3) {
            POOLS.choose(self.rng).and_then(|pool| pool.parse().ok())
        } else {
            None
        }
    }

    fn attach(&mut self) {
        let Some(host) = self.member() else { return };
        if let Some(network) = self.network(host) {
            self.nodes.attach(host, network);
        }
    }

    fn detach(&mut self) {
        let Some(host) = self.member() else { return };
        if let Some((endpoint, _)) = self.nodes.endpoints(host).choose(self.rng) {
            self.nodes.detach(host, *endpoint);
        }
    }

    fn vanish(&mut self) {
        if self.has(self.knobs.vanishing)
            && let Some(host) = self.member()
            && let Some((endpoint, _)) = self.nodes.endpoints(host).choose(self.rng)
        {
            self.nodes.vanish(host, *endpoint);
        }
    }

    fn delete(&mut self) {
        let Some(host) = self.member() else { return };
        let Some(network) = self.network(host) else { return };
        self.nodes.delete(host, network);
        if self.has(self.knobs.concurrent)
            && self.rng.random_bool(0.4)
            && let Some(other) = self.member().filter(|other| *other != host)
            && self.nodes.node(other).db().definition(network).is_some()
        {
            self.nodes.ledger.tally.concurrent_deletes += 1;
            if self.rng.random_bool(0.5) {
                self.nodes.delete(other, network);
            } else {
                self.nodes.attach(other, network);
            }
        }
    }

    pub(super) fn crash_or_restart(&mut self) {
        let down: Vec<usize> =
            (0..self.nodes.len()).filter(|host| self.nodes.is_down(*host)).collect();
        if let Some(host) = down.choose(self.rng)
            && self.rng.random_bool(0.6)
        {
            return self.nodes.restart(*host);
        }
        if !self.has(self.knobs.crashes) {
            return;
        }
        let Some(host) = self.member() else { return };
        let count = self.rng.random_range(0..6);
        let ways = [
            Crash::Now,
            Crash::LosingUntold,
            Crash::BeforeCommit,
            Crash::Torn,
            Crash::AfterCommit,
            Crash::AfterSome(count),
        ];
        let how = ways.choose(self.rng).copied().unwrap_or(Crash::Now);
        let after = if self.rng.random_bool(0.5) { 0 } else { self.rng.random_range(0..8) };
        self.nodes.crash_at(host, after, how);
    }

    pub(super) fn cut_or_heal(&mut self) {
        if self.rng.random_bool(0.4) {
            return self.nodes.heal();
        }
        let all: Vec<usize> = (0..self.nodes.len()).collect();
        if self.rng.random_bool(0.4) {
            if self.has(self.knobs.one_way)
                && let (Some(from), Some(to)) = (all.choose(self.rng), all.choose(self.rng))
                && from != to
            {
                self.nodes.cut(*from, *to);
            }
            return;
        }
        if !self.has(self.knobs.splits) {
            return;
        }
        let side: Vec<bool> = all.iter().map(|_| self.rng.random_bool(0.5)).collect();
        let (one, other): (Vec<usize>, Vec<usize>) = all.iter().partition(|host| side[**host]);
        self.nodes.split(&one, &other);
    }

    fn flap(&mut self) {
        if self.has(self.knobs.flaps)
            && let Some(host) = self.member()
        {
            let times = self.rng.random_range(1..5);
            self.nodes.flap(host, times);
        }
    }

    fn stall(&mut self) {
        if self.has(self.knobs.stalls)
            && let Some(host) = self.member()
        {
            let span = Duration::from_millis(self.rng.random_range(200..10_000));
            self.nodes.stall(host, span);
        }
    }

    /// Runs `weft forget` for all nodes that crashed or lost their disk. Unless forced, the command
    /// is refused if it would remove half of the nodes or more.
    fn forget(&mut self) {
        if !self.has(self.knobs.forgets) {
            return;
        }
        let down = (0..self.nodes.len()).filter(|host| self.nodes.is_down(*host));
        let mut victims: Vec<NodeId> =
            down.filter_map(|host| self.nodes.hosts[host].id()).collect();
        victims.extend(self.nodes.lost().into_keys());
        let Some(host) = self.member().filter(|_| !victims.is_empty()) else { return };
        let forced = self.has(self.knobs.force) && self.rng.random_bool(0.5);
        if forced {
            self.nodes.ledger.tally.forced += 1;
            self.nodes.ledger.allowance.forced = true;
        }
        let reach = if forced { Reach::Present } else { Reach::Everyone };
        self.nodes.forget_nodes(host, victims, reach);
    }

    fn leave(&mut self) {
        if !self.has(self.knobs.leaves) || self.nodes.members().count() < 3 {
            return;
        }
        if let Some(host) = self.member() {
            self.nodes.leave(host);
        }
    }

    /// Wipes a member's disk, but only if another member knows who owns the address ranges. The
    /// cluster could not recover from losing the last copy of that information.
    fn lose_disk(&mut self) {
        if self.has(self.knobs.lost_disks)
            && self.nodes.members().count() > 2
            && let Some(host) = self.member()
        {
            let knows = |other: usize| self.nodes.node(other).ipam().knows_owners();
            if self.nodes.members().any(|other| other != host && knows(other)) {
                self.nodes.lose_disk(host);
            }
        }
    }

    /// Sometimes takes a snapshot for a later rollback.
    pub(super) fn remember_disk(&mut self) {
        if self.has(self.knobs.old_disks)
            && self.snapshots.len() < SNAPSHOTS
            && self.rng.random_bool(0.3)
            && let Some(host) = self.member()
        {
            let node = self.nodes.node(host).id();
            self.snapshots.push((host, node, self.nodes.snapshot(host)));
        }
    }

    /// Rolls back or clones a disk, if all members are up. No other action follows until the node
    /// can have detected that, because a network that it creates meanwhile may reuse a VNI.
    fn roll_back_or_clone_disk(&mut self) {
        let Some(host) = self.member() else { return };
        let (olds, clones) = (self.has(self.knobs.old_disks), self.has(self.knobs.cloned_disks));
        let roll_back = olds && (!clones || self.rng.random_bool(0.5));
        if !self.all_members_are_up() || !(roll_back || clones) {
            return;
        }
        if roll_back {
            let nodes = &self.nodes;
            let is_theirs = |(host, node, _): &(usize, NodeId, Snapshot)| {
                nodes.runs(*host) && nodes.hosts[*host].id() == Some(*node)
            };
            self.snapshots.retain(is_theirs);
            self.snapshots.shuffle(self.rng);
            let Some((host, _, snapshot)) = self.snapshots.pop() else { return };
            // As with a lost disk, another member must know who owns the address ranges.
            let knows = |other: usize| self.nodes.node(other).ipam().knows_owners();
            if self.nodes.members().any(|other| other != host && knows(other)) {
                self.restore(host, &snapshot);
            }
        } else {
            // A clone is told from its original only if the original is reachable (ADR 34).
            self.nodes.heal();
            self.nodes.steady();
            self.nodes.run(DETECTION_TIME);
            if let Some(to) = self.outside().choose(self.rng).copied()
                && self.all_members_are_up()
                && self.nodes.runs(host)
            {
                self.nodes.clone_disk(host, to);
            }
        }
        self.nodes.steady();
        self.nodes.run(DETECTION_TIME);
    }

    fn all_members_are_up(&self) -> bool {
        let nodes = &self.nodes;
        let is_there = |host: usize| {
            let idle = !nodes.runs(host) && !nodes.is_down(host);
            idle || (nodes.runs(host) && !nodes.is_stalled(host) && !nodes.is_doomed(host))
        };
        nodes.members().count() > 2 && (0..nodes.len()).all(is_there)
    }

    fn power_cut(&mut self) {
        if self.has(self.knobs.power_cuts) {
            let pause = Duration::from_millis(self.rng.random_range(0..5000));
            self.nodes.restart_all(pause);
        }
    }
}
