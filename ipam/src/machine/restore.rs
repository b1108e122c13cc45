//! Restoration of durable state.

use std::collections::{BTreeSet, VecDeque};
use std::time::Instant;

use weft_collections::SortedMap;

use super::releases::Release;
use super::{Config, Counters, Ipam, Phase};
use crate::allocation::Allocation;
use crate::codec;
use crate::error::RestoreError;
use crate::output::RecordKind;
use crate::pool::Pool;
use crate::ranges::Ranges;
use crate::record::{Bound, Cursor, Donation, Key, parse_at};
use crate::space::Space;

impl Ipam {
    /// Restores the allocator from disk: `records` are the replicated ownership and allocation
    /// records, and `restored` are this node's own records in the store's `Space::Ipam`.
    ///
    /// # Errors
    /// A log entry or a cluster-wide record cannot be decoded. Nothing is restored in that case.
    pub fn new(
        config: Config,
        records: impl IntoIterator<Item = (RecordKind, Vec<u8>, Vec<u8>)>,
        restored: impl IntoIterator<Item = (Vec<u8>, Vec<u8>)>,
        now: Instant,
    ) -> Result<Self, RestoreError> {
        let mut ipam = Self {
            node: config.node,
            config,
            phase: Phase::Starting,
            pools: SortedMap::new(),
            definitions: SortedMap::new(),
            deleted: BTreeSet::new(),
            inherited: BTreeSet::new(),
            takeover_version: 1 + super::inherit::LEAP,
            is_paused: false,
            alive: BTreeSet::new(),
            unreliable: BTreeSet::new(),
            final_leave_sent: BTreeSet::new(),
            departing: SortedMap::new(),
            boot: 0,
            serial: 0,
            stamp: 0,
            waiting: SortedMap::new(),
            arrivals: 0,
            asks: SortedMap::new(),
            donations: SortedMap::new(),
            transfers: SortedMap::new(),
            unacknowledged: BTreeSet::new(),
            releases: SortedMap::new(),
            reuse_delays: VecDeque::new(),
            next_top_up: None,
            counters: Counters::default(),
            out: VecDeque::new(),
        };
        for (kind, subject, bytes) in records {
            ipam.restore_cluster_record(kind, &subject, &bytes)
                .ok_or_else(|| RestoreError::ClusterRecord { subject: hex(&subject) })?;
        }
        for (key, value) in restored {
            ipam.restore_record(&key, &value, now)
                .ok_or_else(|| RestoreError::Record { key: hex(&key) })?;
        }
        ipam.drop_deleted();
        ipam.repeat_donations();
        let until = now + ipam.config.rest;
        for pool in ipam.pools.values_mut() {
            let reuse_delays = pool.restored(until);
            ipam.reuse_delays
                .extend(reuse_delays.into_iter().map(|(l, h)| (until, pool.space, l, h)));
        }
        ipam.boot += 1;
        ipam.out.push_back(Key::Boot.put(&ipam.boot));
        Ok(ipam)
    }

    fn restore_cluster_record(
        &mut self,
        kind: RecordKind,
        subject: &[u8],
        bytes: &[u8],
    ) -> Option<()> {
        match kind {
            RecordKind::Ranges => {
                let space = Space::from_subject(subject)?;
                match Ranges::decode(bytes).ok()? {
                    Ranges::Marked(marks) => {
                        if let Some((pool, _)) = self.pool_mut(space) {
                            pool.marks = marks;
                        }
                    }
                    Ranges::Dropped => self.deleted.extend(space.network()),
                }
            }
            RecordKind::Allocation => {
                let (space, at) = parse_at(subject)?;
                if let live @ Allocation::Live { .. } = Allocation::decode(bytes).ok()?
                    && let Some((pool, _)) = self.pool_mut(space)
                {
                    pool.restore_allocation(at, live);
                }
            }
        }
        Some(())
    }

    fn restore_record(&mut self, key: &[u8], value: &[u8], now: Instant) -> Option<()> {
        match Key::parse(key)? {
            Key::Boot => self.boot = codec::decode(value)?,
            Key::Endpoint(space, at) => {
                let bound: Bound = codec::decode(value)?;
                self.stamp = self.stamp.max(bound.stamp);
                self.restored_pool(space).restore_endpoint(at, bound);
            }
            Key::Settled(space, low) => {
                let high = codec::decode(value)?;
                self.restored_pool(space).restore_settled(low, high);
            }
            Key::Spent(space, low) => {
                let high = codec::decode(value)?;
                self.restored_pool(space).restore_spent(low, high);
            }
            Key::Donation(node, id) => {
                let donation: Donation = codec::decode(value)?;
                self.donations.entry(node).or_default().insert(id, donation);
            }
            Key::Inherited(node) => {
                codec::decode::<()>(value)?;
                self.inherited.insert(node);
            }
            Key::Release(space, at) => {
                let generation = codec::decode(value)?;
                let release = Release { generation, next: now, tries: 0 };
                self.releases.insert((space, at), release);
            }
            Key::Cursor(space) => {
                let cursor: Cursor = codec::decode(value)?;
                self.stamp = self.stamp.max(cursor.stamp);
                self.restored_pool(space).restore_cursor(cursor);
            }
        }
        Some(())
    }

    /// The pool to restore a record into, created if necessary. A pool is created even for a
    /// deleted network, so that [`Self::drop_deleted`] can remove its records.
    fn restored_pool(&mut self, space: Space) -> &mut Pool {
        let node = self.node;
        self.pools.entry(space).or_insert_with(|| Pool::new(space, node))
    }

    /// Removes the records of deleted networks that a crash left behind.
    fn drop_deleted(&mut self) {
        let is_deleted = |of: Space| of.network().is_some_and(|id| self.deleted.contains(&id));
        for (_, pool) in self.pools.extract_if(.., |space, _| is_deleted(*space)) {
            pool.erase(&mut self.out);
        }
        let gone = self.releases.extract_if(.., |key, _| is_deleted(key.0));
        self.out.extend(gone.map(|((space, at), _)| Key::Release(space, at).remove()));
    }

    /// Applies the stored grants to peers again. A granted range thus stays with its new owner,
    /// even if the replicated ownership record was lost and only the local record of the grant
    /// survived.
    fn repeat_donations(&mut self) {
        let donations: Vec<_> =
            self.donations.values().flat_map(SortedMap::values).cloned().collect();
        for donation in donations {
            let Some(space) = Space::from_subject(&donation.subject) else { continue };
            let Ok(Ranges::Marked(delta)) = Ranges::decode(&donation.delta) else { continue };
            if let Some(pool) = self.pools.get_mut(&space)
                && !pool.join(&delta, &mut self.out).is_empty()
            {
                self.out.push_back(pool.record(&delta));
            }
        }
    }
}

fn hex(bytes: &[u8]) -> String {
    bytes.iter().map(|byte| format!("{byte:02x}")).collect()
}
