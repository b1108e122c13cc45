//! Detects a restored disk by comparing a node's write history with what its peers have seen
//! (ADR 77).
//!
//! A node counts its disk writes in each boot, and sends the count in its datagrams. A peer keeps
//! the highest count of each boot, and returns it to the node's later boots until one confirms it.
//! A count is on disk before it is sent, so only a restored or cloned disk can lack it.

use std::time::{Duration, Instant};

use rand::{Rng, RngExt};
use serde::{Deserialize, Serialize};
use weft_api::{Boot, NodeId, Space, Write};
use weft_collections::{SortedMap, SortedSet};

use crate::membership::roster::Roster;
use crate::output::{Member, RestoreError};
use crate::wire::{Message, codec};

/// The `App` channel of [`Report`]s.
const CHANNEL: u8 = 4;
/// Key prefixes in [`Space::Node`]. Earlier releases ignore unknown keys in that space.
const OWN_PREFIX: &[u8] = b"history/own/";
pub(super) const PEER_PREFIX: &[u8] = b"history/peer/";
/// Maximum number of stored boots of this node. Boots that met no peer are not stored.
const OWN_BOOTS_MAX: usize = 1024;
/// Maximum number of unconfirmed boots per peer.
const PEER_BOOTS_MAX: usize = 4;
/// How long peers' counts wait for another write, so that they need no fsync of their own.
const SAVE_DELAY: Duration = Duration::from_secs(5);

/// The number of writes that a node has made in one boot.
type Checkpoint = (Boot, u64);

/// The first message of a datagram.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct Report {
    /// The sender's write count in its current boot.
    count: u64,
    /// The receiver must verify its own checkpoints. The sender's are confirmations. Those of a
    /// failed node are passed on, so that they outlast the peers that received them.
    checkpoints: Vec<(NodeId, Checkpoint)>,
}

/// This node's write counts, and the checkpoints of its peers.
#[derive(Debug)]
pub struct History {
    node: NodeId,
    boot: Boot,
    is_enabled: bool,
    own: SortedMap<Boot, u64>,
    peers: SortedMap<NodeId, Vec<Checkpoint>>,
    /// The verified checkpoints of this node, by the peer that awaits the confirmation.
    confirmations: SortedMap<NodeId, Vec<Checkpoint>>,
    has_written: bool,
    /// The peers whose checkpoints differ from the stored ones.
    unsaved: SortedSet<NodeId>,
    save_at: Option<Instant>,
    is_saving: bool,
}

impl History {
    pub(super) fn restore(
        node: NodeId,
        boot: Boot,
        records: &[(Space, Vec<u8>, Vec<u8>)],
    ) -> Result<Self, RestoreError> {
        let damaged = |_| RestoreError::Undecodable { what: "write history" };
        let (mut own, mut peers) = (SortedMap::new(), SortedMap::new());
        for (_, key, value) in records.iter().filter(|(space, ..)| *space == Space::Node) {
            let value = value.as_slice();
            if let Some(key) = key.strip_prefix(OWN_PREFIX) {
                let boot = codec::decode(key).map_err(damaged)?;
                own.insert(boot, codec::decode(value).map_err(damaged)?);
            } else if let Some(key) = key.strip_prefix(PEER_PREFIX) {
                let peer = codec::decode(key).map_err(damaged)?;
                peers.insert(peer, codec::decode(value).map_err(damaged)?);
            }
        }
        Ok(Self {
            node,
            boot,
            is_enabled: false,
            own,
            peers,
            confirmations: SortedMap::new(),
            has_written: false,
            unsaved: SortedSet::new(),
            save_at: None,
            is_saving: false,
        })
    }

    /// Starts the detection, which takes `App` channel 4 from the caller.
    pub fn enable(&mut self) {
        self.is_enabled = true;
    }

    /// Counts a write that is committed before the next datagram is sent.
    pub fn count_write(&mut self) {
        self.has_written = self.is_enabled;
    }

    /// Stores the peers' checkpoints without further delay.
    pub(super) fn save(&mut self) {
        (self.is_saving, self.save_at) = (true, None);
    }

    /// Returns the next write. Call it until it returns `None` before sending a datagram.
    pub(super) fn poll_write(&mut self, roster: &Roster) -> Option<Write> {
        if std::mem::take(&mut self.has_written) {
            self.save();
            // A boot is stored from its first contact on, so that restarts of an isolated node do
            // not displace the boots that its peers know. The contact itself causes a write.
            let is_live_peer = |member: &Member| member.id != self.node && member.state.is_live();
            if self.own.contains_key(&self.boot) || roster.iter().any(is_live_peer) {
                let count = self.own.entry(self.boot).or_default();
                *count += 1;
                return Some(write(OWN_PREFIX, &self.boot, Some(&*count)));
            }
        }
        if self.own.len() > OWN_BOOTS_MAX {
            return Some(write(OWN_PREFIX, &self.own.pop_first()?.0, None::<&u64>));
        }
        self.is_saving &= !self.unsaved.is_empty();
        let peer = self.is_saving.then(|| self.unsaved.pop_first())??;
        Some(write(PEER_PREFIX, &peer, self.peers.get(&peer)))
    }

    /// Returns the encoded message that precedes the other messages of a datagram.
    pub(super) fn report(&mut self, to: &Member, roster: &Roster, rng: &mut impl Rng) -> Vec<u8> {
        let Some(&count) = self.own.get(&self.boot) else { return Vec::new() };
        let confirmed = self.confirmations.remove(&to.id).into_iter().flatten();
        let mut checkpoints: Vec<_> = confirmed.map(|one| (self.node, one)).collect();
        let earlier = self.of(to.id).filter(|(_, (boot, _))| *boot != to.boot);
        checkpoints.extend(earlier);
        let index = rng.random_range(0..self.peers.len().max(1));
        let other = self.peers.keys().nth(index).copied();
        if let Some(other) = other.filter(|one| *one != to.id && !roster.answers(*one)) {
            if roster.is_gone(other) {
                self.peers.remove(&other);
                self.confirmations.remove(&other);
                self.unsaved.insert(other);
            }
            checkpoints.extend(self.of(other));
        }
        encode(&Message::App { channel: CHANNEL, bytes: encode(&Report { count, checkpoints }) })
    }

    fn of(&self, node: NodeId) -> impl Iterator<Item = (NodeId, Checkpoint)> {
        self.peers.get(&node).into_iter().flatten().map(move |one| (node, *one))
    }

    /// Returns whether a channel's messages are reports.
    pub(super) const fn uses(&self, channel: u8) -> bool {
        self.is_enabled && channel == CHANNEL
    }

    /// Merges a peer's report. Returns `false` if it has a checkpoint that this node's disk lacks.
    pub(super) fn merge(&mut self, from: &Member, report: Report, roster: &Roster) -> bool {
        let mut verified = Vec::new();
        for (node, (boot, count)) in report.checkpoints {
            if node == self.node {
                let is_dropped = self.own.len() >= OWN_BOOTS_MAX
                    && self.own.first_key_value().is_some_and(|(oldest, _)| boot < *oldest);
                if !is_dropped && self.own.get(&boot).is_none_or(|own| *own < count) {
                    return false;
                }
                verified.push((boot, count));
            } else if node == from.id {
                let all = self.peers.entry(node).or_default();
                all.retain(|known| known.0 != boot || known.1 > count);
                self.unsaved.insert(node);
            } else if roster.get(node).is_some() && !roster.is_gone(node) {
                self.raise(node, (boot, count));
            }
        }
        if !verified.is_empty() {
            verified.truncate(PEER_BOOTS_MAX);
            self.confirmations.insert(from.id, verified);
        }
        self.raise(from.id, (from.boot, report.count));
        true
    }

    fn raise(&mut self, node: NodeId, (boot, count): Checkpoint) {
        let all = self.peers.entry(node).or_default();
        match all.iter().position(|known| known.0 == boot) {
            Some(index) if all[index].1 < count => all[index].1 = count,
            None if all.len() < PEER_BOOTS_MAX => all.push((boot, count)),
            Some(_) | None => return,
        }
        self.unsaved.insert(node);
    }

    /// Stores the peers' checkpoints if they have waited for [`SAVE_DELAY`].
    pub(super) fn save_if_due(&mut self, now: Instant) {
        if !self.unsaved.is_empty() && now >= *self.save_at.get_or_insert(now + SAVE_DELAY) {
            self.save();
        }
    }
}

fn encode(value: &impl Serialize) -> Vec<u8> {
    codec::encode(value).expect("numbers, ids and lists can always be encoded")
}

fn write(prefix: &[u8], key: &impl Serialize, value: Option<&impl Serialize>) -> Write {
    Write { space: Space::Node, key: [prefix, &encode(key)].concat(), value: value.map(encode) }
}
