//! The member table, which combines foca's state, the stored nodes and the removed nodes.

use std::collections::VecDeque;
use std::net::SocketAddr;

use serde::{Deserialize, Serialize};
use weft_api::{Boot, NodeId, Space, Write};
use weft_collections::{Shared, SortedMap, SortedSet};

use crate::membership::identity::{Identity, Record, Standing};
use crate::membership::removed_nodes::Gone;
use crate::output::{Member, MemberState, RestoreError};
use crate::wire::codec;

/// A change of one member.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Change {
    /// The node is alive: it was seen for the first time, returned after a failure, or restarted.
    Up(NodeId, Boot),
    Failed(NodeId),
    Gone(NodeId, Gone),
    /// A node was removed from the cluster before this node ever learned of it.
    UnknownGone(NodeId, Gone),
    /// A removed node's record was dropped; only its id is kept.
    RecordDropped(NodeId),
    /// The name or address changed.
    Renamed(NodeId),
    /// This node's own record changed, and only needs to be persisted.
    Own(NodeId),
}

impl Change {
    pub(crate) fn node(&self) -> NodeId {
        match self {
            Self::Up(node, _)
            | Self::Failed(node)
            | Self::Gone(node, _)
            | Self::UnknownGone(node, _)
            | Self::RecordDropped(node)
            | Self::Renamed(node)
            | Self::Own(node) => *node,
        }
    }
}

/// A member's stored record; the key is its NodeId.
#[derive(Debug, Serialize, Deserialize)]
struct Stored {
    boot: Boot,
    name: String,
    addr: SocketAddr,
    gone: Option<Gone>,
}

/// All known nodes, including this one. The ids of removed nodes are kept forever, but only the
/// most recently removed ones keep their records.
#[derive(Debug)]
pub(crate) struct Roster {
    pub(crate) members: Shared<SortedMap<NodeId, Member>>,
    /// All removed nodes, whether or not their name and address are still kept. The removals are
    /// also stored as cluster-wide records.
    pub(crate) gone: Shared<SortedMap<NodeId, Gone>>,
    /// Removed nodes that still have a record, oldest first.
    last_gone: VecDeque<NodeId>,
    /// The maximum number of nodes. The same limit applies separately to the records of removed
    /// nodes.
    limit: usize,
    /// Nodes loaded from disk and not seen since startup. Proposals of cluster-wide changes and the
    /// readiness check wait for them as for live nodes, until the first attempt to contact them
    /// fails.
    pub(crate) unheard: Shared<SortedSet<NodeId>>,
    /// The last identities of nodes that a peer reported as removed with `weft forget`. Each is
    /// kept here until the cluster-wide `Forgotten` record confirms the removal.
    former: SortedMap<NodeId, Identity>,
    /// Increases whenever a node that is not removed may have changed.
    pub(crate) revision: u64,
}

impl Roster {
    pub(crate) fn new(
        own: &Identity,
        mut restored: SortedMap<NodeId, Member>,
        limit: usize,
    ) -> Self {
        restored.remove(&own.node);
        let unheard: SortedSet<_> = restored
            .values()
            .filter(|member| member.state == MemberState::Failed)
            .map(|member| member.id)
            .collect();
        let gone: SortedMap<NodeId, Gone> = restored
            .values()
            .filter_map(|member| Some((member.id, Gone::of(member.state)?)))
            .collect();
        let last_gone = gone.keys().copied().collect();
        let former = SortedMap::new();
        let (members, gone) = (restored.into(), gone.into());
        let unheard = Shared::from(unheard);
        let mut roster = Self { members, gone, last_gone, limit, unheard, former, revision: 0 };
        roster.set_own(own);
        roster
    }

    /// Reads the stored nodes. Every node that is not removed starts in state `Failed`, until it is
    /// seen again.
    pub(crate) fn restore(
        records: &[(Space, Vec<u8>, Vec<u8>)],
    ) -> Result<SortedMap<NodeId, Member>, RestoreError> {
        let damaged = RestoreError::Undecodable { what: "member" };
        let mut members = SortedMap::new();
        for (_, key, value) in records.iter().filter(|(space, ..)| *space == Space::Members) {
            let id: [u8; 16] = key.as_slice().try_into().map_err(|_| damaged.clone())?;
            let id = NodeId::from_bytes(id);
            let stored: Stored = codec::decode(value).map_err(|_| damaged.clone())?;
            let state = stored.gone.map_or(MemberState::Failed, MemberState::from);
            let Stored { boot, name, addr, .. } = stored;
            members.insert(id, Member { id, boot, name, addr, state });
        }
        Ok(members)
    }

    /// Returns the disk write for a node's member record, if the node has one. A removed node
    /// without a member record is stored only as a cluster-wide record of its removal.
    pub(crate) fn write(&self, node: NodeId) -> Option<Write> {
        let member = self.members.get(&node)?;
        let gone = Gone::of(member.state);
        let Member { boot, name, addr, .. } = member.clone();
        let value = codec::encode(&Stored { boot, name, addr, gone }).ok()?;
        Some(Write { space: Space::Members, key: node.as_bytes().to_vec(), value: Some(value) })
    }

    /// Returns the write that deletes a node's record.
    pub(crate) fn removal(node: NodeId) -> Write {
        Write { space: Space::Members, key: node.as_bytes().to_vec(), value: None }
    }

    pub(crate) fn get(&self, node: NodeId) -> Option<&Member> {
        self.members.get(&node)
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = &Member> {
        self.members.values()
    }

    /// Returns the number of live and failed nodes, including this one.
    pub(crate) fn present(&self) -> usize {
        self.members.len() - self.last_gone.len()
    }

    /// Returns whether the node limit allows another node.
    pub(crate) fn has_room(&self) -> bool {
        self.present() < self.limit
    }

    /// Returns whether this node has never known a peer.
    pub(crate) fn is_alone(&self) -> bool {
        self.members.len() == 1 && self.gone.is_empty()
    }

    /// Returns all nodes that left or were removed with `weft forget`, sorted by id.
    pub(crate) fn all_gone(&self) -> impl Iterator<Item = (NodeId, Gone)> {
        self.gone.iter().map(|(node, gone)| (*node, *gone))
    }

    /// Returns how a node was removed, if it was.
    pub(crate) fn gone(&self, node: NodeId) -> Option<Gone> {
        self.gone.get(&node).copied()
    }

    /// Returns whether the node left or was removed with `weft forget`.
    pub(crate) fn is_gone(&self, node: NodeId) -> bool {
        self.gone.contains_key(&node)
    }

    /// Returns whether a node is alive or suspect.
    pub(crate) fn answers(&self, node: NodeId) -> bool {
        self.get(node).is_some_and(|member| member.state.is_live())
    }

    /// Returns whether the node has a record or is removed.
    pub(crate) fn knows(&self, node: NodeId) -> bool {
        self.members.contains_key(&node) || self.is_gone(node)
    }

    /// Returns whether a node was loaded from this node's stored member list, and has not been
    /// heard from since startup.
    pub(crate) fn is_unheard(&self, node: NodeId) -> bool {
        self.unheard.contains(&node)
    }

    /// Returns the nodes that were loaded from disk and have not been heard from since startup.
    pub(crate) fn unheard(&self) -> impl Iterator<Item = NodeId> {
        self.unheard.iter().copied()
    }

    /// Marks as failed a node that was loaded from disk and not heard from since startup, after an
    /// unsuccessful attempt to contact it.
    pub(crate) fn set_unreachable(&mut self, node: NodeId) -> Option<Change> {
        // Mutable access would make the snapshots differ after each failed dial.
        (self.is_unheard(node) && self.unheard.remove(&node)).then_some(Change::Failed(node))
    }

    /// Stores this node's current identity.
    pub(crate) fn set_own(&mut self, own: &Identity) -> Vec<Change> {
        let member = member_of(own.clone(), MemberState::Alive);
        if self.members.get(&own.node) == Some(&member) {
            return Vec::new();
        }
        self.members.insert(own.node, member);
        self.revision += 1;
        vec![Change::Own(own.node)]
    }

    /// Returns whether a node's entry in the member table matches the record that foca (the SWIM
    /// library) has.
    pub(crate) fn agrees(&self, member: &Record) -> bool {
        let id = member.id();
        let state = state_of(member);
        let agrees = |own: &Member| {
            (own.boot, own.addr, own.state) == (id.boot, id.addr, state) && own.name == id.name
        };
        self.members.get(&id.node).is_some_and(agrees) && !self.unheard.contains(&id.node)
    }

    /// Updates a node in the member table from the record that foca (the SWIM library) has, and
    /// returns the changes.
    pub(crate) fn set(&mut self, record: &Record) -> Vec<Change> {
        let Identity { node, boot, addr, name, .. } = record.id().clone();
        let state = state_of(record);
        let old = self.members.get(&node);
        if self.is_gone(node) || old.is_some_and(|old| boot < old.boot) {
            return Vec::new();
        }
        let new = Member { id: node, boot, name, addr, state };
        if old == Some(&new) && !self.unheard.contains(&node) {
            return Vec::new();
        }
        self.revision += 1;
        let first_seen = self.unheard.remove(&node);
        let old = self.members.insert(node, new.clone());
        let was_live = old.as_ref().is_some_and(|old| old.state.is_live());
        let mut changes = Vec::new();
        if old.as_ref().is_some_and(|old| (&old.name, old.addr) != (&new.name, new.addr)) {
            changes.push(Change::Renamed(node));
        }
        let restarted = old.as_ref().is_some_and(|old| old.boot != boot);
        if state.is_live() && (!was_live || restarted) {
            changes.push(Change::Up(node, boot));
        } else if !state.is_live() && (was_live || old.is_none() || first_seen) {
            changes.push(Change::Failed(node));
        }
        changes
    }

    /// Adds an unknown, unresponsive node that a peer reported in a `Silent` message. The node
    /// starts in state `Failed`.
    pub(crate) fn adopt(&mut self, silent: Identity) -> Change {
        let node = silent.node;
        self.revision += 1;
        self.members.entry(node).or_insert(member_of(silent, MemberState::Failed));
        Change::Failed(node)
    }

    /// Removes a node permanently. If the node is unknown, only its id is stored, which is enough
    /// to refuse the node later.
    pub(crate) fn set_gone(&mut self, node: NodeId, gone: Gone) -> Vec<Change> {
        self.revision += 1;
        self.unheard.remove(&node);
        if let Some(former) = self.former.remove(&node) {
            self.members.entry(node).or_insert(member_of(former, MemberState::Failed));
        }
        let before = self.gone.insert(node, gone);
        if before == Some(gone) {
            return Vec::new();
        }
        let Some(member) = self.members.get_mut(&node) else {
            return vec![Change::UnknownGone(node, gone)];
        };
        member.state = MemberState::from(gone);
        if before.is_none() {
            self.last_gone.push_back(node);
        }
        let mut changes = vec![Change::Gone(node, gone)];
        changes.extend(self.prune());
        changes
    }

    /// Drops the oldest records of removed nodes that exceed the limit.
    pub(crate) fn prune(&mut self) -> Vec<Change> {
        let over = self.last_gone.len().saturating_sub(self.limit);
        let over: Vec<NodeId> = self.last_gone.drain(..over).collect();
        over.iter().for_each(|node| {
            self.members.remove(node);
        });
        over.into_iter().map(Change::RecordDropped).collect()
    }

    /// Stores the last address of a node removed with `weft forget`. If the cluster-wide record of
    /// the removal has not arrived yet, the address is set aside until that record arrives.
    pub(crate) fn note_former(&mut self, identity: Identity) -> Vec<Change> {
        let id = identity.node;
        if !self.knows(id) {
            if self.former.len() < self.limit {
                self.former.insert(id, identity);
            }
            return Vec::new();
        }
        let line = self.members.get(&id);
        let is_known = line.is_some_and(|member| !member.addr.ip().is_unspecified());
        if is_known || self.gone(id) != Some(Gone::Forgotten) {
            return Vec::new();
        }
        if line.is_none() {
            if self.last_gone.len() >= self.limit {
                return Vec::new();
            }
            self.last_gone.push_back(id);
        }
        self.members.insert(id, member_of(identity, MemberState::Forgotten));
        vec![Change::Renamed(id)]
    }
}

fn member_of(Identity { node: id, boot, addr, name, .. }: Identity, state: MemberState) -> Member {
    Member { id, boot, name, addr, state }
}

fn state_of(record: &Record) -> MemberState {
    match record.state() {
        Standing::Alive => MemberState::Alive,
        Standing::Suspect => MemberState::Suspect,
        Standing::Down => MemberState::Failed,
    }
}

/// Decodes one node from the keys and values of [`Space::Members`].
///
/// # Errors
/// The node's record is damaged.
pub fn stored_member(
    node: NodeId,
    records: Vec<(Vec<u8>, Vec<u8>)>,
) -> Result<Option<Member>, RestoreError> {
    let record = records.into_iter().find(|(key, _)| key == node.as_bytes());
    let record = record.map(|(key, value)| (Space::Members, key, value));
    Ok(Roster::restore(record.as_slice())?.remove(&node))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A record in the first release's format: boot, name, address, and the state `Left`.
    const LINE: &[u8] = b"\x03\xfd\x08\x07\x06\x05\x04\x03\x02\x01\x06host-7\
        \x00\x0a\x00\x00\x07\xfb\x0e\x1f\x01\x00";

    fn id(byte: u8) -> NodeId {
        NodeId::from_bytes([byte; 16])
    }

    fn restored(gone: u8, limit: usize) -> Roster {
        let line = |byte| (Space::Members, vec![byte; 16], LINE.to_vec());
        let lines: Vec<_> = (1..=gone).map(line).collect();
        let members = Roster::restore(&lines).unwrap();
        let addr = SocketAddr::from(([10, 0, 0, 1], 7950));
        let boot = Boot::default();
        let own = Identity { node: id(99), boot, renewal: 0, addr, name: "own".to_owned() };
        Roster::new(&own, members, limit)
    }

    #[test]
    fn records_of_the_first_release_round_trip_exactly() {
        let roster = restored(1, 4);
        let member = roster.get(id(1)).unwrap();
        assert_eq!((member.name.as_str(), member.state), ("host-7", MemberState::Left));
        assert_eq!(member.boot, Boot { counter: 3, nonce: 0x0102_0304_0506_0708 });
        assert_eq!(member.addr, SocketAddr::from(([10, 0, 0, 7], 7950)));
        assert_eq!(roster.write(id(1)).unwrap().value.as_deref(), Some(LINE));
    }

    #[test]
    fn removed_nodes_beyond_the_limit_keep_only_their_ids() {
        let mut roster = restored(6, 4);
        assert_eq!(roster.prune(), [Change::RecordDropped(id(1)), Change::RecordDropped(id(2))]);
        assert_eq!((roster.all_gone().count(), roster.iter().count()), (6, 4 + 1));
        assert!(roster.is_gone(id(1)) && roster.get(id(1)).is_none());
        assert_eq!(roster.present(), 1);
        let unknown = Change::UnknownGone(id(7), Gone::Left);
        assert_eq!(roster.set_gone(id(7), Gone::Left), [unknown]);
        assert_eq!(roster.set_gone(id(7), Gone::Left), []);
        assert_eq!(roster.prune(), []);
    }
}
