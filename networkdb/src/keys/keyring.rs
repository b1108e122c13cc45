//! The keys that this node holds: active keys and those of pending rotations.

use std::collections::VecDeque;
use std::time::{Duration, Instant};

use weft_api::{Space, Write};
use weft_collections::{SortedMap, SortedSet};

use super::{Fingerprint, Key, KeyRing, KeysMessage, NamedKey, RingState, Slot};
use crate::output::RestoreError;
use crate::wire::codec;

/// Maximum number of received keys that are kept although they are neither active nor part of a
/// pending rotation yet.
const OFFERS_MAX: usize = 16;
/// Maximum number of keys read from one message: a ring plus the pending rotations.
const KEYS_TAKEN_MAX: usize = 8;

/// An action that the keyring requests.
#[derive(Debug, Clone, PartialEq, Eq)]
#[must_use]
pub(crate) enum Output {
    /// A write that must be durable before later outputs are executed.
    Persist(Write),
    /// The keys for encryption or decryption changed.
    Changed(KeyRing),
    /// The primary key changed to the key of this rotation.
    Switched { rotation: u64, key: Fingerprint },
}

/// The keys of this node.
pub(crate) struct Keyring {
    /// The replicated list of active keys. A cluster that has never rotated its key replicates no
    /// list, and this then holds only the original key.
    state: RingState,
    is_record: bool,
    /// The active keys whose bytes are known.
    held: SortedMap<Fingerprint, NamedKey>,
    /// The keys of pending rotations.
    pending: SortedMap<Fingerprint, NamedKey>,
    /// Keys that pending rotations need, but whose bytes this node has not received.
    wanted: SortedSet<Fingerprint>,
    /// The key of the last rotation that this node requested.
    candidate: Option<NamedKey>,
    /// Received keys that are neither active nor part of a pending rotation yet. When the queue is
    /// full, the oldest key is dropped.
    offers: VecDeque<NamedKey>,
    /// An unverified key that an operator supplied.
    spare: Option<Key>,
    persisted: SortedSet<Fingerprint>,
    ring: KeyRing,
    sealing: (u64, Fingerprint),
    min_interval: Duration,
    replaceable_at: Option<Instant>,
    outputs: VecDeque<Output>,
}

impl std::fmt::Debug for Keyring {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Keyring")
            .field("state", &self.state)
            .field("held", &Vec::from_iter(self.held.keys()))
            .field("pending", &Vec::from_iter(self.pending.keys()))
            .finish_non_exhaustive()
    }
}

impl Keyring {
    /// Restores the keys.
    ///
    /// `ring` holds the key to start with: the cluster's original key or a join token's key.
    /// `state` is the cluster-wide record of active keys, if any. `min_interval` is the minimum
    /// time between rotations.
    pub(crate) fn new(
        ring: &KeyRing,
        restored: &[(Space, Vec<u8>, Vec<u8>)],
        state: Option<&[u8]>,
        min_interval: Duration,
        now: Instant,
    ) -> Result<Self, RestoreError> {
        let damaged = || RestoreError::Undecodable { what: "key" };
        let first = ring.primary().1.fingerprint();
        let is_record = state.is_some();
        let state = match state {
            Some(bytes) => RingState::decode(bytes).map_err(|_| damaged())?,
            None => RingState::founded(first),
        };
        let mut keyring = Self {
            sealing: state.primary(),
            state,
            is_record,
            held: SortedMap::new(),
            pending: SortedMap::new(),
            wanted: SortedSet::new(),
            candidate: None,
            offers: VecDeque::new(),
            spare: None,
            persisted: SortedSet::new(),
            ring: ring.clone(),
            min_interval,
            // Delay the first rotation after a restart, because messages that the previous process
            // encrypted with an older key may still be in flight.
            replaceable_at: is_record.then(|| now + min_interval),
            outputs: VecDeque::new(),
        };
        for slot in &ring.slots {
            keyring.offer(NamedKey { id: slot.id, key: slot.key.clone() });
        }
        for (_, _, value) in restored.iter().filter(|(space, ..)| *space == Space::Keys) {
            let named: NamedKey = codec::decode(value).map_err(|_| damaged())?;
            keyring.persisted.insert(named.key.fingerprint());
            keyring.offer(named);
        }
        keyring.take_offers();
        keyring.ring = keyring.build_ring(ring);
        Ok(keyring)
    }

    /// Returns the keys currently in use.
    pub(crate) fn ring(&self) -> &KeyRing {
        &self.ring
    }

    /// Returns the active keys' fingerprints.
    pub(crate) fn state(&self) -> &RingState {
        &self.state
    }

    /// Returns whether the cluster has no completed or pending rotation.
    pub(crate) fn is_unrotated(&self) -> bool {
        !self.is_record && self.pending.is_empty()
    }

    /// Returns the rotation and key that this node encrypts with.
    pub(crate) fn sealing(&self) -> (u64, Fingerprint) {
        self.sealing
    }

    /// Returns whether this node has the key's bytes.
    pub(crate) fn knows(&self, key: Fingerprint) -> bool {
        self.named(key).is_some()
    }

    pub(crate) fn named(&self, key: Fingerprint) -> Option<&NamedKey> {
        let candidate = self.candidate.as_ref().filter(|named| named.key.fingerprint() == key);
        let offered = || self.offers.iter().find(|named| named.key.fingerprint() == key);
        self.held.get(&key).or_else(|| self.pending.get(&key)).or(candidate).or_else(offered)
    }

    /// Returns whether this node lacks an active key.
    pub(crate) fn lacks_any(&self) -> bool {
        self.state.keys().iter().any(|(_, key)| !self.held.contains_key(key))
    }

    /// Returns whether this node has an active key that is not in `keys`.
    pub(crate) fn has_more_than(&self, keys: &SortedSet<Fingerprint>) -> bool {
        self.is_record && self.held.keys().any(|key| !keys.contains(key))
    }

    /// Returns the earliest time for the next rotation, when no message encrypted with the previous
    /// key can still be in flight.
    pub(crate) fn replaceable_at(&self) -> Option<Instant> {
        self.replaceable_at
    }

    /// Returns the keys of pending rotations.
    pub(crate) fn pending(&self) -> impl Iterator<Item = Fingerprint> {
        self.pending.keys().copied()
    }

    /// Returns the `Ring` message for a peer.
    pub(crate) fn message(&self) -> KeysMessage {
        let state = if self.is_record { self.state.encode() } else { Vec::new() };
        let keys = self.held.values().chain(self.pending.values()).cloned().collect();
        KeysMessage::Ring { state, keys }
    }

    /// Assigns a new key an id that no other local key has.
    pub(crate) fn name(&self, key: Key) -> NamedKey {
        let used: SortedSet<u8> =
            self.held.values().chain(self.pending.values()).map(|named| named.id).collect();
        let [first, ..] = *key.fingerprint().as_bytes();
        let ids = (0..=u8::MAX).map(|step| first.wrapping_add(step));
        // Skip ids 0 and 1, which earlier formats and join tokens use for an unknown id.
        let id = ids.filter(|id| *id > 1).find(|id| !used.contains(id)).unwrap_or(first);
        NamedKey { id, key }
    }

    /// Stores the key for a rotation that this node proposes.
    pub(crate) fn propose(&mut self, key: NamedKey) {
        self.candidate = Some(key);
    }

    /// Stores keys received from a peer.
    pub(crate) fn receive(&mut self, keys: Vec<NamedKey>) {
        for named in keys.into_iter().take(KEYS_TAKEN_MAX) {
            self.offer(named);
        }
        self.refresh();
    }

    fn offer(&mut self, named: NamedKey) {
        let key = named.key.fingerprint();
        if let Some(held) = self.held.get_mut(&key) {
            // Take the id that the peer sent. The local id may be a placeholder, because join
            // tokens omit the key id.
            held.id = named.id;
        } else if self.wanted.remove(&key) {
            self.pending.insert(key, named);
        } else {
            self.offers.retain(|other| other.key != named.key);
            self.offers.push_back(named);
            if self.offers.len() > OFFERS_MAX {
                self.offers.pop_front();
            }
        }
    }

    /// Retains a key that a pending rotation needs. If the key has not arrived yet, it is retained
    /// when it arrives.
    pub(crate) fn retain(&mut self, key: Fingerprint) {
        match self.named(key).cloned() {
            Some(named) => {
                self.pending.insert(key, named);
            }
            None => {
                self.wanted.insert(key);
            }
        }
        self.refresh();
    }

    /// Releases a key that no pending rotation needs. The key is kept if it has become active.
    pub(crate) fn release(&mut self, key: Fingerprint) {
        self.wanted.remove(&key);
        if let Some(named) = self.pending.remove(&key) {
            self.offer(named);
        }
        self.refresh();
    }

    /// Handles a change of the cluster-wide record that lists the active cluster keys.
    pub(crate) fn on_state(&mut self, bytes: &[u8], now: Instant) {
        let Ok(state) = RingState::decode(bytes) else { return };
        self.state = state;
        self.is_record = true;
        self.spare = None;
        self.replaceable_at = Some(now + self.min_interval);
        self.refresh();
    }

    /// Sets or clears an operator's key, which is used for outgoing streams until a peer sends the
    /// ring.
    pub(crate) fn lend(&mut self, key: Option<Key>) {
        self.spare = key;
        self.refresh();
    }

    /// Returns whether the key that an operator supplied for rejoining may be a key that this
    /// cluster has retired.
    ///
    /// A supplied key that is newer than this node's keys is not mistaken for a retired one: the
    /// peer sends its newer key ring before `Welcome`, and that clears the supplied key before this
    /// check.
    pub(crate) fn lends_retired_key(&self) -> bool {
        let is_unknown = |key: &Key| !self.state.contains(key.fingerprint());
        self.state.is_retired(0) && self.spare.as_ref().is_some_and(is_unknown)
    }

    /// Updates the keys in memory, the keys on disk and the ring in use to match the replicated
    /// list of active keys.
    pub(crate) fn refresh(&mut self) {
        self.take_offers();
        self.write();
        let ring = self.build_ring(&self.ring);
        if ring != self.ring {
            self.ring = ring.clone();
            self.outputs.push_back(Output::Changed(ring));
        }
        let first = self.ring.primary().1.fingerprint();
        let sealing = self.state.keys().iter().rev().find(|(_, key)| *key == first).copied();
        if let Some((rotation, key)) = sealing.filter(|sealing| *sealing != self.sealing) {
            self.sealing = (rotation, key);
            self.outputs.push_back(Output::Switched { rotation, key });
        }
    }

    /// Updates `held` so that it contains exactly the active keys whose bytes this node has.
    fn take_offers(&mut self) {
        for (_, key) in self.state.keys() {
            if !self.held.contains_key(key)
                && let Some(named) = self.named(*key).cloned()
            {
                self.held.insert(*key, named);
            }
        }
        let state = &self.state;
        self.held.retain(|key, _| state.contains(*key));
        self.offers.retain(|named| !state.contains(named.key.fingerprint()));
    }

    /// Builds the current ring. Falls back to `last` if no active key is known.
    fn build_ring(&self, last: &KeyRing) -> KeyRing {
        let in_force = self.state.keys().iter().rev().filter_map(|(_, key)| self.held.get(key));
        let mut slots = in_force.chain(self.pending.values()).map(|named| Slot {
            id: named.id,
            guessed: false,
            key: named.key.clone(),
        });
        let mut ring = match slots.next() {
            Some(first) => KeyRing { slots: vec![first], lent: None },
            None => KeyRing { slots: last.slots.iter().take(1).cloned().collect(), lent: None },
        };
        slots.for_each(|slot| ring.push(slot));
        if !self.is_record {
            // The cluster has never rotated its key, so the key's id is still the one from the
            // configuration. That id may be a placeholder (join tokens omit the id), so keep its
            // `guessed` flag.
            for slot in &mut ring.slots {
                let same = last.slots.iter().find(|other| other.key == slot.key);
                slot.guessed = same.is_some_and(|other| other.guessed && other.id == slot.id);
            }
        }
        ring.lent = self.spare.clone();
        ring
    }

    fn write(&mut self) {
        let mut wanted: SortedMap<Fingerprint, &NamedKey> = SortedMap::new();
        if !self.is_unrotated() {
            wanted.extend(self.held.iter().map(|(key, named)| (*key, named)));
        }
        wanted.extend(self.pending.iter().map(|(key, named)| (*key, named)));
        let gone = self.persisted.iter().filter(|key| !wanted.contains_key(key));
        let mut writes: Vec<Write> = gone.map(|key| write(*key, None)).collect();
        let new = wanted.iter().filter(|(key, _)| !self.persisted.contains(key));
        writes.extend(new.map(|(key, named)| write(*key, Some(*named))));
        self.persisted = wanted.into_keys().collect();
        self.outputs.extend(writes.into_iter().map(Output::Persist));
    }

    pub(crate) fn poll_output(&mut self) -> Option<Output> {
        self.outputs.pop_front()
    }
}

fn write(key: Fingerprint, named: Option<&NamedKey>) -> Write {
    let value = named.map(|named| codec::encode(named).expect("a key is short"));
    Write { space: Space::Keys, key: key.as_bytes().to_vec(), value }
}
