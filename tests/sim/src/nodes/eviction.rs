//! `weft evict`, the readmission of the nodes that it locks out, and the check of
//! [`Invariant::EvictionIsFinal`].
//!
//! Hosts without the new key are *outside*. They form a second cluster that contradicts the first,
//! so the ledger ignores their disks.

use std::collections::BTreeSet;
use std::time::Duration;

use weft_api::{NodeId, Space, Write};
use weft_collections::SortedSet;
use weft_networkdb::{EvictionStep, Key, KeyRing, Reach, RecordKind, StreamInput, is_own_record};
use weft_node::{Effect, Node};

use super::invariant::{Invariant, ensure};
use super::{Mutation, Nodes};

const NEW_KEY: Key = Key::from_bytes([8; 32]);
/// How often `weft evict` repeats a step, once per second.
const ATTEMPTS: usize = 90;

pub(super) type Record = (Space, Vec<u8>, Vec<u8>);

/// What has happened since an eviction.
#[derive(Debug, Default)]
pub(super) struct Aftermath {
    /// The evicted node, and the nodes that joined outside and will get no invitation.
    pub(super) excluded: BTreeSet<NodeId>,
    /// The records that any disk had at the eviction, or has received since.
    seen: SortedSet<Record>,
    /// The records that an excluded node wrote first.
    forbidden: SortedSet<Record>,
}

impl Nodes {
    /// `weft evict --force`. The caller must not crash or disconnect the remaining nodes.
    pub fn evict(&mut self, host: usize, target: usize) {
        self.note_on(host, format!("evict host {target}"));
        self.ledger.tally.evictions += 1;
        self.ledger.tally.forced += 1;
        self.ledger.allowance.forced = true;
        self.partitioned();
        let (evicted, now) = (self.node(target).id(), self.local(host));
        let node = &mut self.process_mut(host).node;
        let plan = node.with_db(now, |db| db.plan_eviction([evicted].into()));
        let (_, old) = self.node(host).db().key_ring().primary();
        let old = old.fingerprint();
        let step = |nodes: &mut Self, step| {
            nodes.repeat(host, "an eviction step", |node, now| {
                node.with_db(now, |db| db.drive_eviction(&plan, step, now)).is_empty()
            });
        };
        step(self, EvictionStep::Prepare);
        step(self, EvictionStep::Fence);
        self.repeat(host, "the evicted node is removed", |node, now| {
            let is_gone = node.db().standing(evicted).is_some_and(|state| state.is_gone());
            if !is_gone {
                node.forget(vec![evicted], Reach::Present, now);
            }
            is_gone
        });
        self.repeat(host, "all remaining nodes use the new key", |node, now| {
            let keys = node.db().keys();
            if keys.len() == 1 {
                node.with_db(now, |db| db.rotate_key(NEW_KEY, Reach::Present, now));
            }
            keys[0].rotation > 0 && !keys[0].missing.iter().any(|id| plan.remaining().contains(id))
        });
        self.repeat(host, "the old key is retired", |node, now| {
            node.with_db(now, |db| db.retire_key(old, Reach::Present, now)).is_ok()
        });
        step(self, EvictionStep::Finish);
        let seen = self.hosts.iter().flat_map(|host| host.disk.records()).collect();
        self.aftermath = Some(Aftermath { excluded: [evicted].into(), seen, ..Default::default() });
        for host in self.outside() {
            let bound = self.hosts[host].bound();
            self.ledger.discount(host, &bound);
        }
    }

    fn repeat(
        &mut self,
        host: usize,
        what: &str,
        mut attempt: impl FnMut(&mut Node, std::time::Instant) -> bool,
    ) {
        for _ in 0..ATTEMPTS {
            let now = self.local(host);
            let is_done = attempt(&mut self.process_mut(host).node, now);
            self.drain(host);
            if is_done {
                return;
            }
            self.run(Duration::from_secs(1));
        }
        self.fail(Invariant::NodesEqualModel, format!("host {host} waits in vain until {what}"));
    }

    /// `weft key rotate --force`.
    pub fn rotate_key(&mut self, host: usize, key: Key) {
        self.note_on(host, "rotate the key");
        let now = self.local(host);
        self.process_mut(host).node.with_db(now, |db| db.rotate_key(key, Reach::Present, now));
        self.drain(host);
    }

    /// `weft join` on a member, with an invitation from `seed`.
    pub fn rejoin(&mut self, host: usize, seed: usize) {
        self.note_on(host, format!("rejoin through host {seed}"));
        let key = self.node(seed).db().key_ring().primary().1.clone();
        let (seeds, now) = (vec![self.hosts[seed].addr], self.local(host));
        let process = self.process_mut(host);
        process.node.with_db(now, |db| {
            db.readmit(key, now);
            db.join(&seeds, now);
        });
        process.rejoin_seeds = Some(seeds);
        self.drain(host);
    }

    /// Returns whether an eviction has happened, and a host lacks the new key.
    pub fn is_outside(&self, host: usize) -> bool {
        self.aftermath.is_some() && {
            let new = NEW_KEY.fingerprint();
            !self.hosts[host].disk.of(Space::Keys).any(|(key, _)| key == new.as_bytes())
        }
    }

    pub(super) fn outside(&self) -> Vec<usize> {
        (0..self.len()).filter(|host| self.is_outside(*host)).collect()
    }

    /// Returns whether a host's `weft join` is in progress.
    pub fn is_rejoining(&self, host: usize) -> bool {
        self.hosts[host]
            .process
            .as_ref()
            .is_some_and(|process| process.rejoin_seeds.is_some() || process.node.is_readmitting())
    }

    /// Continues a member's `weft join` as the agent does. Returns whether that replaced the node.
    pub(super) fn continue_rejoin(&mut self, host: usize, effect: &Effect) -> bool {
        if !matches!(effect, Effect::Joined | Effect::JoinFailed(_)) || !self.is_rejoining(host) {
            return false;
        }
        let key = self.node(host).readmission_key().cloned();
        let seeds = self.process_mut(host).rejoin_seeds.take();
        match (seeds, key.filter(|_| *effect != Effect::Joined), self.hosts[host].identity) {
            (Some(seeds), Some(key), Some(identity)) => {
                self.note_on(host, "is locked out, and fetches the cluster's records");
                let crash_point = self.hosts[host].crash_point;
                self.drop_process(host);
                self.hosts[host].crash_point = crash_point;
                self.hosts[host].stored_catalog.clear();
                self.start_with(host, identity, |mut config, stored, now| {
                    config.keys = KeyRing::of_token(1, key);
                    Node::for_readmission(config, stored, &seeds, now)
                });
            }
            (Some(_), ..) => {
                let now = self.local(host);
                self.process_mut(host).node.with_db(now, |db| db.end_join(now));
                return false;
            }
            (None, ..) => {
                self.note_on(host, format!("ends its readmission: {effect:?}"));
                self.ledger.tally.readmissions += u64::from(*effect == Effect::Joined);
                self.drop_process(host);
                self.hosts[host].stored_catalog.clear();
                self.restart(host);
            }
        }
        true
    }

    /// Closes the streams that were established with a retired key, as the agent does.
    pub(super) fn close_retired(&mut self, host: usize, ring: &KeyRing) {
        for stream in self.connections.made_without(host, ring) {
            self.close_stream(host, stream);
            self.schedule_input(host, Duration::ZERO, StreamInput::Closed { stream });
        }
    }

    /// Returns whether the planted bug loses this write.
    pub(super) fn keeps_old_record(&self, host: usize, write: &Write) -> bool {
        self.planted.is(Mutation::KeepsRecordsFromOutside)
            && (write.space, &write.value) == (Space::Records, &None)
            && write.key.first() == Some(&RecordKind::DEFINITION.0)
            && self.is_rejoining(host)
    }

    /// Checks that no host with the new key stores an excluded node, or a record from one.
    pub(super) fn check_eviction(&mut self, host: usize, write: &Write) {
        let (is_outside, writer) = (self.is_outside(host), self.hosts[host].id());
        let Some((aftermath, value)) = self.aftermath.as_mut().zip(write.value.clone()) else {
            return;
        };
        let record = (write.space, write.key.clone(), value);
        // Nodes derive equal rows for a peer's log independently, so only the writer's log counts.
        let is_own_log = writer.is_some_and(|node| is_own_record(node, Space::Logs, &write.key));
        // Both sides can complete a proposal that voters accepted before the eviction.
        let is_accepted = |(_, key, vote): &Record| {
            key == b"quorum/vote" && vote.windows(record.2.len()).any(|part| part == record.2)
        };
        let is_shared = matches!(write.space, Space::Records | Space::Keys)
            || (write.space == Space::Logs && is_own_log)
            || (write.key.starts_with(b"quorum/decision/")
                && !aftermath.seen.iter().any(is_accepted));
        if is_shared
            && aftermath.seen.insert(record.clone())
            && writer.is_some_and(|node| aftermath.excluded.contains(&node))
        {
            aftermath.forbidden.insert(record.clone());
            self.ledger.tally.writes_after_eviction += 1;
        }
        // The cluster keeps a record of the evicted node, to notify it of its removal.
        let is_admitted = |node: &NodeId| {
            write.space == Space::Members
                && write.key == node.as_bytes()
                && !self.ledger.forgotten.contains(node)
        };
        let is_foreign =
            aftermath.forbidden.contains(&record) || aftermath.excluded.iter().any(is_admitted);
        self.hold(ensure(is_outside || !is_foreign, Invariant::EvictionIsFinal, || {
            format!("host {host} stores {:?} {:02x?} from outside", write.space, write.key)
        }));
    }
}
