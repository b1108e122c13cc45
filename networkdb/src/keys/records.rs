//! Cluster-wide records about keys: which keys are active, and which key each node encrypts with.
//! They contain no secrets.

use serde::{Deserialize, Serialize};

use super::Fingerprint;
use crate::records::{Join, JoinError, Joined};
use crate::wire::codec;

/// The key under which the cluster-wide record of the key ring is stored.
pub(crate) const RING_SUBJECT: &[u8] = b"ring";

/// Number of active keys: the primary key and its predecessor.
const IN_FORCE: usize = 2;

/// Maximum jump in the rotation number. Without this limit, a malicious node could use the highest
/// possible number and so prevent further rotations.
const LEAP_MAX: u64 = 1 << 16;

/// The active cluster keys, as a replicated record.
///
/// A merge takes the greater `floor` of the two states, and keeps the two greatest (rotation, key)
/// pairs at or above that floor. The merge uses only maxima of total orders, so it is commutative,
/// associative and idempotent, and all nodes select the same primary key. The state with the
/// greater floor has a key at or above that floor, so the result is never empty.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct RingState {
    /// Keys from rotations below this number are permanently retired.
    floor: u64,
    /// One or two keys with their rotation numbers, in ascending order. The last is the primary.
    keys: Vec<(u64, Fingerprint)>,
}

impl RingState {
    /// Returns the ring of a cluster that still has its original key.
    pub(crate) fn founded(key: Fingerprint) -> Self {
        Self { floor: 0, keys: vec![(0, key)] }
    }

    /// Returns the ring after a rotation in which `key` replaces `base` as the primary key.
    pub(crate) fn rotated((rotation, key): (u64, Fingerprint), base: Fingerprint) -> Self {
        let keys = vec![(rotation.saturating_sub(1), base), (rotation, key)];
        Self { floor: 0, keys }
    }

    /// Returns the primary key and its rotation number.
    pub(crate) fn primary(&self) -> (u64, Fingerprint) {
        *self.keys.last().expect("a state has one key at least")
    }

    /// Returns the active keys with their rotation numbers, in ascending order.
    pub(crate) fn keys(&self) -> &[(u64, Fingerprint)] {
        &self.keys
    }

    pub(crate) fn contains(&self, key: Fingerprint) -> bool {
        self.keys.iter().any(|(_, known)| *known == key)
    }

    /// Returns whether the key from this rotation was retired explicitly, rather than only
    /// displaced by newer keys. Retiring a key also retires all older keys.
    pub(crate) fn is_retired(&self, rotation: u64) -> bool {
        rotation < self.floor
    }

    /// Returns the lowest valid rotation number and the primary key's, which order two rings.
    pub(crate) fn progress(&self) -> (u64, u64) {
        (self.floor, self.primary().0)
    }

    /// Returns the ring with only its primary key.
    pub(crate) fn without_others(&self) -> Self {
        let primary = self.primary();
        Self { floor: primary.0, keys: vec![primary] }
    }

    pub(crate) fn join(&self, other: &Self) -> Self {
        let floor = self.floor.max(other.floor);
        let mut all = [self.keys.as_slice(), other.keys.as_slice()].concat();
        all.sort_unstable();
        // If a key appears twice, its latest rotation wins.
        let mut keys: Vec<(u64, Fingerprint)> = Vec::new();
        for (rotation, key) in all.into_iter().rev() {
            let known = keys.iter().any(|(_, known)| *known == key);
            if !known && rotation >= floor && keys.len() < IN_FORCE {
                keys.push((rotation, key));
            }
        }
        keys.reverse();
        Self { floor, keys }
    }

    pub(crate) fn encode(&self) -> Vec<u8> {
        codec::encode(self).expect("a ring has two short keys")
    }

    pub(crate) fn decode(bytes: &[u8]) -> Result<Self, JoinError> {
        let state: Self = codec::decode(bytes).map_err(|error| JoinError(error.to_string()))?;
        let ascending = state.keys.windows(2).all(|pair| pair[0] < pair[1]);
        let distinct = state.keys.windows(2).all(|pair| pair[0].1 != pair[1].1);
        let above = state.keys.iter().all(|(rotation, _)| *rotation >= state.floor);
        if !(1..=IN_FORCE).contains(&state.keys.len()) || !ascending || !distinct || !above {
            return Err(JoinError("a key ring must have one or two sorted keys".to_owned()));
        }
        Ok(state)
    }
}

/// The merge function of [`RingState`].
#[derive(Debug)]
pub(crate) struct RingJoin;

impl Join for RingJoin {
    fn join(&self, current: Option<&[u8]>, incoming: &[u8]) -> Result<Joined, JoinError> {
        let incoming = RingState::decode(incoming)?;
        let current = current.map(RingState::decode).transpose()?;
        // A cluster that has never rotated its key has no cluster-wide record of its key ring.
        let latest = current.as_ref().map_or(0, |current| current.primary().0);
        if incoming.primary().0.saturating_sub(latest) > LEAP_MAX {
            return Err(JoinError("the key rotation number is too far ahead".to_owned()));
        }
        let joined = current.as_ref().map_or_else(|| incoming.clone(), |c| c.join(&incoming));
        Ok(if current.as_ref() == Some(&joined) {
            Joined::Unchanged
        } else {
            Joined::Changed(joined.encode())
        })
    }
}

/// The key that a node reports encrypting with. The greater value wins a merge.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) struct UseState {
    /// The rotation that introduced the key.
    pub(crate) rotation: u64,
    /// The key.
    pub(crate) key: Fingerprint,
}

impl UseState {
    pub(crate) fn encode(&self) -> Vec<u8> {
        codec::encode(self).expect("a number and a name are short")
    }

    pub(crate) fn decode(bytes: &[u8]) -> Result<Self, JoinError> {
        codec::decode(bytes).map_err(|error| JoinError(error.to_string()))
    }
}

/// The merge function of [`UseState`].
#[derive(Debug)]
pub(crate) struct UseJoin;

impl Join for UseJoin {
    fn join(&self, current: Option<&[u8]>, incoming: &[u8]) -> Result<Joined, JoinError> {
        let incoming = UseState::decode(incoming)?;
        let current = current.map(UseState::decode).transpose()?;
        Ok(if current.is_some_and(|current| current >= incoming) {
            Joined::Unchanged
        } else {
            Joined::Changed(incoming.encode())
        })
    }
}

#[cfg(test)]
impl RingState {
    pub(super) fn of(floor: u64, keys: Vec<(u64, Fingerprint)>) -> Self {
        Self { floor, keys }
    }
}
