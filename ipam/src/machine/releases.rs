//! Releases of addresses without an endpoint, such as gateways. Only the node that owns an address
//! can release it, so the request is resent until that node has done so.

use std::time::{Duration, Instant};

use super::{Ipam, Phase};
use crate::allocation::Allocation;
use crate::message::Message;
use crate::pool::Cause;
use crate::record::Key;
use crate::space::Space;

/// The initial interval for resending a release request. It doubles with each attempt.
const PAUSE_MIN: Duration = Duration::from_secs(1);
/// The maximum number of times that the retry interval doubles, which limits it to 32 s.
const DOUBLINGS_MAX: u32 = 5;

/// A release that the address's owner has not yet performed.
#[derive(Debug)]
pub(super) struct Release {
    pub(super) generation: u64,
    pub(super) next: Instant,
    pub(super) tries: u32,
}

impl Ipam {
    /// Asks the owner of an address that has no endpoint, such as a gateway, to release the
    /// address. The request is stored on disk first.
    pub(super) fn release_held(&mut self, space: Space, at: u128, generation: u64, now: Instant) {
        let release = Release { generation, next: now, tries: 0 };
        self.releases.insert((space, at), release);
        self.out.push_back(Key::Release(space, at).put(&generation));
        self.drive(space, at, now);
    }

    /// Retries the releases that are due.
    pub(super) fn repeat_releases(&mut self, now: Instant) {
        self.drive_picked(|_, release| release.next <= now, now);
    }

    /// Retries all releases, because the live members may have changed.
    pub(super) fn drive_releases(&mut self, now: Instant) {
        self.drive_picked(|_, _| true, now);
    }

    /// Retries the releases in a space, because its owners may have changed.
    pub(super) fn drive_releases_of(&mut self, space: Space, now: Instant) {
        self.drive_picked(|at, _| at.0 == space, now);
    }

    /// Stops retrying the release of an address once its allocation record shows that the
    /// allocation has ended.
    pub(super) fn end_release(&mut self, space: Space, at: u128) {
        let Some(release) = self.releases.get(&(space, at)) else { return };
        let held = self.pools.get(&space).and_then(|pool| pool.allocation(at));
        let open = held.is_some_and(|a| is_held(a, release.generation));
        if !open {
            self.releases.remove(&(space, at));
            self.out.push_back(Key::Release(space, at).remove());
        }
    }

    fn drive_picked(&mut self, pick: impl Fn(&(Space, u128), &Release) -> bool, now: Instant) {
        let picked: Vec<_> =
            self.releases.iter().filter(|(at, r)| pick(at, r)).map(|(at, _)| *at).collect();
        for (space, at) in picked {
            self.drive(space, at, now);
        }
    }

    fn drive(&mut self, space: Space, at: u128, now: Instant) {
        let Some(release) = self.releases.get_mut(&(space, at)) else { return };
        release.next = now + PAUSE_MIN * 2u32.pow(release.tries.min(DOUBLINGS_MAX));
        release.tries = release.tries.saturating_add(1);
        let generation = release.generation;
        let owner = self.pools.get(&space).and_then(|pool| pool.owner(at));
        match owner {
            Some(owner) if owner == self.node => self.release_owned(space, at, generation, now),
            Some(owner) if self.alive.contains(&owner) => {
                let subject = space.subject();
                self.send(owner, &Message::Release { subject, at, generation });
            }
            Some(_) | None => {}
        }
        self.end_release(space, at);
    }

    /// Releases an address that this node owns, unless the address has been released or allocated
    /// again since the allocation that `generation` identifies.
    pub(super) fn release_owned(&mut self, space: Space, at: u128, generation: u64, now: Instant) {
        if self.phase != Phase::Ready {
            return;
        }
        let Some(pool) = self.pools.get(&space) else { return };
        if pool.owner(at) != Some(self.node) {
            return;
        }
        let held = pool.allocation(at).filter(|a| is_held(a, generation));
        if let Some(Allocation::Live { kind, .. }) = held.cloned() {
            let released = Allocation::Live { generation, released: true, kind };
            self.write_allocation(space, at, released);
            self.start_reuse_delay(space, at, at, Cause::Released, now);
        }
    }
}

fn is_held(allocation: &Allocation, by: u64) -> bool {
    allocation.held().is_some() && allocation.generation() == by
}
