//! Recovers the ranges of nodes that are no longer members.
//!
//! The work follows from the decisions and the ownership records alone. So it continues after a
//! restart, and passes to another node if the successor departs too.

use std::time::{Duration, Instant};

use weft_api::NodeId;
use weft_collections::SortedMap;
use weft_ipam::{Purpose, Space};
use weft_networkdb::MemberState;

use crate::endpoints::{End, EndpointCommand};
use crate::{Effect, Node};

/// The first round notifies each peer of the removal, after which the peer accepts nothing from
/// the removed nodes. The second fetches everything that the peer has accepted.
const SYNC_ROUNDS: u32 = 2;
/// How long a round waits for peers that are live, but that this node cannot reach.
const SYNC_TIMEOUT: Duration = Duration::from_secs(30);
/// How long the records of a departed node's own handover may take to arrive.
const HANDOVER_DELAY: Duration = Duration::from_secs(10);

#[derive(Debug, Default)]
pub(super) struct Takeover {
    /// No departed node owns anything, and no record has changed since that was checked.
    pub(super) is_complete: bool,
    collection: Option<Collection>,
    /// The departed nodes that need a successor, and since when.
    unassigned: SortedMap<NodeId, Instant>,
}

/// The collection of the peers' ownership records, which reveals the removed nodes' last transfers.
#[derive(Debug)]
struct Collection {
    /// The removed nodes, by the number of the decision that made this node their successor.
    nodes: SortedMap<u64, Vec<NodeId>>,
    round: u32,
    deadline: Instant,
}

impl Takeover {
    pub(super) const fn is_collecting(&self) -> bool {
        self.collection.is_some()
    }

    pub(super) fn without_successor(&self, now: Instant) -> impl Iterator<Item = NodeId> {
        let due = self.unassigned.iter().filter(move |(_, since)| **since + HANDOVER_DELAY <= now);
        due.map(|(node, _)| *node)
    }
}

impl Node {
    /// Returns whether a takeover is making progress.
    pub(super) fn drive_takeover(&mut self, now: Instant) -> bool {
        if !self.voting.is_enabled() || self.voting.leaving.deadline.is_some() {
            return false;
        }
        self.advance_collection(now);
        if !self.voting.takeover.is_collecting() && !self.voting.takeover.is_complete {
            self.find_departed_owners(now);
        }
        self.voting.takeover.is_collecting() && self.has_majority()
    }

    fn find_departed_owners(&mut self, now: Instant) {
        let history = self.voting.quorum.history();
        let mut owners = self.ipam.owners(|space| space != Space::Vni);
        // A node that leaves keeps the VNIs that it has used.
        let is_forgotten = |node: &NodeId| self.db.standing(*node) == Some(MemberState::Forgotten);
        owners
            .extend(self.ipam.owners(|space| space == Space::Vni).into_iter().filter(is_forgotten));
        owners.retain(|node| self.is_gone(*node));
        let (mut nodes, mut unassigned) = (SortedMap::<_, Vec<_>>::new(), SortedMap::new());
        for &owner in &owners {
            let (responsible, decision) = history.succession(owner).unwrap_or((owner, 0));
            if responsible == self.id {
                nodes.entry(decision).or_default().push(owner);
            } else if self.is_gone(responsible) && !history.is_removed(responsible) {
                let since = self.voting.takeover.unassigned.get(&responsible);
                unassigned.insert(responsible, since.copied().unwrap_or(now));
            }
        }
        let mut collection = None;
        if !nodes.is_empty() && self.ipam.knows_owners() {
            collection = Some(Collection { nodes, round: 1, deadline: now + SYNC_TIMEOUT });
            self.db.resync_records(now);
        }
        self.voting.takeover = Takeover { is_complete: owners.is_empty(), collection, unassigned };
    }

    fn advance_collection(&mut self, now: Instant) {
        let Some(deadline) = self.voting.takeover.collection.as_ref().map(|one| one.deadline)
        else {
            return;
        };
        let is_synced = |node| node == self.id || self.db.records_synced(node);
        let live = || self.db.members().filter(|member| member.state.is_live());
        // A successor that is cut off must not override transfers that the majority knows.
        let is_done = self.voting.is_majority(|voter| self.can_vote(voter) && is_synced(voter))
            && (deadline <= now || live().all(|member| is_synced(member.id)));
        let Some(done) = self.voting.takeover.collection.take_if(|_| is_done) else { return };
        if done.round < SYNC_ROUNDS {
            let next = Collection { round: done.round + 1, deadline: now + SYNC_TIMEOUT, ..done };
            self.voting.takeover.collection = Some(next);
            return self.db.resync_records(now);
        }
        let taken: Vec<_> = self.db.vnis().collect();
        for (decision, nodes) in done.nodes {
            self.ipam.inherit_once(&nodes, decision, &taken, now);
        }
        self.exchange(now);
    }

    /// Deletes the local endpoints and reservations whose addresses a successor has taken over.
    /// This node received those addresses from a removed node, unknown to the majority.
    pub(crate) fn release_lost_addresses(&mut self, now: Instant) {
        self.voting.detaching.retain(|id| self.state.endpoints.life(*id).is_some());
        for (space, address, purpose) in self.ipam.endpoint_allocations() {
            let (Space::Subnet { network, .. }, Purpose::Endpoint(id)) = (space, purpose) else {
                continue;
            };
            let Some(owner) = self.ipam.taken_over_by(space, address) else { continue };
            if let Some(reservation) = self.state.endpoints.booking(network, address).cloned() {
                self.drop_reservation(&reservation, now);
            }
            if self.state.endpoints.life(id).is_some() && self.voting.detaching.insert(id) {
                self.queue(id, EndpointCommand::End(End::Always), None);
                self.outputs.push_back(Effect::Alarm(format!(
                    "a container was detached from network `{}`, because its address {address} \
                     came from a removed node and was taken over by `{}`; recreate the container",
                    self.state.network_name(network),
                    self.state.member_name(owner)
                )));
            }
        }
    }
}
