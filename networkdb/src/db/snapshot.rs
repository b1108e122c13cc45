//! An immutable copy of what a node knows about its cluster's members and networks.

use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};
use std::time::Instant;

use weft_api::{Definition, NetworkId, NodeId};
use weft_collections::{Shared, SortedMap, SortedSet};

use crate::db::NetworkDb;
use crate::db::source_addresses::SourceAddresses;
use crate::membership::removed_nodes::Gone;
use crate::output::{Member, MemberState};
use crate::proposals::Networks;
use crate::records::removals::Removals;
use crate::{Eviction, RecordKind};

/// The members and networks at one moment. It shares its memory with the database, so it is cheap
/// to take and to clone. Each query returns what the [`NetworkDb`] method of its name did then.
#[derive(Debug, Clone, Default)]
pub struct Snapshot {
    node: NodeId,
    is_ready: bool,
    lamport: u64,
    record_count: usize,
    members: Shared<SortedMap<NodeId, Member>>,
    gone: Shared<SortedMap<NodeId, Gone>>,
    refused: Shared<SortedMap<NodeId, &'static str>>,
    synced: Shared<SortedSet<NodeId>>,
    networks: Networks,
    barred: Vec<NetworkId>,
    attached: Shared<SortedMap<NetworkId, Shared<BTreeSet<NodeId>>>>,
    exchanges: Shared<SortedMap<NetworkId, (NodeId, Instant)>>,
    removals: Shared<Removals>,
    unheard: Shared<SortedSet<NodeId>>,
    sources: SourceAddresses,
    is_verifying_move: bool,
    second_cluster: Option<(SocketAddr, Instant)>,
    eviction: Option<Eviction>,
}

impl NetworkDb {
    /// Takes a snapshot.
    pub fn snapshot(&self) -> Snapshot {
        let (roster, sync) = (self.membership.roster(), &self.sync);
        Snapshot {
            node: sync.node(),
            is_ready: self.is_ready(),
            lamport: self.lamport(),
            record_count: sync.records.counted(),
            members: roster.members.clone(),
            gone: roster.gone.clone(),
            refused: self.admission.refused.clone(),
            synced: sync.peers.synced.clone(),
            networks: self.definitions.networks.clone(),
            barred: self.proposals.barred().collect(),
            attached: sync.attached.clone(),
            exchanges: sync.exchanges.clone(),
            removals: sync.records.removals.clone(),
            unheard: roster.unheard.clone(),
            sources: self.sources.clone(),
            is_verifying_move: self.is_verifying_move(),
            second_cluster: self.second_cluster,
            eviction: self.unfinished_eviction().cloned(),
        }
    }
}

impl Snapshot {
    /// Returns `true` only if all queries have the same results as in an earlier snapshot.
    pub fn is_unchanged_since(&self, earlier: &Self) -> bool {
        // A field that is missing here causes a compile error.
        let Self {
            node,
            is_ready,
            lamport,
            record_count,
            members,
            gone,
            refused,
            synced,
            networks,
            barred,
            attached,
            exchanges,
            removals,
            unheard,
            sources,
            is_verifying_move,
            second_cluster,
            eviction,
        } = earlier;
        (self.node, self.is_ready, self.lamport) == (*node, *is_ready, *lamport)
            && (self.record_count, self.second_cluster) == (*record_count, *second_cluster)
            && self.is_verifying_move == *is_verifying_move
            && (&self.barred, &self.eviction) == (barred, eviction)
            && self.members.is_unchanged_since(members)
            && self.gone.is_unchanged_since(gone)
            && self.refused.is_unchanged_since(refused)
            && self.synced.is_unchanged_since(synced)
            && self.networks.is_unchanged_since(networks)
            && self.attached.is_unchanged_since(attached)
            && self.exchanges.is_unchanged_since(exchanges)
            && self.removals.is_unchanged_since(removals)
            && self.unheard.is_unchanged_since(unheard)
            && self.sources.is_unchanged_since(sources)
    }

    /// Returns this node's id.
    pub const fn id(&self) -> NodeId {
        self.node
    }

    /// Returns whether this node has synchronised with its peers since it started.
    pub const fn is_ready(&self) -> bool {
        self.is_ready
    }

    /// Returns a Lamport time greater than any that this node has seen.
    pub const fn lamport(&self) -> u64 {
        self.lamport
    }

    /// Returns the number of cluster-wide records that count against their limit.
    pub const fn record_count(&self) -> usize {
        self.record_count
    }

    /// Lists the members by id, including this node and the last ones that were removed.
    pub fn members(&self) -> impl Iterator<Item = &Member> {
        self.members.values()
    }

    /// Looks up a member.
    pub fn member(&self, node: NodeId) -> Option<&Member> {
        self.members.get(&node)
    }

    /// Returns a node's state, also if it was removed too long ago to be listed as a member.
    pub fn standing(&self, node: NodeId) -> Option<MemberState> {
        let gone = self.gone.get(&node).copied().map(MemberState::from);
        gone.or_else(|| self.member(node).map(|member| member.state))
    }

    /// Lists all nodes that have left or were removed.
    pub fn gone(&self) -> impl Iterator<Item = (NodeId, MemberState)> {
        self.gone.iter().map(|(node, gone)| (*node, MemberState::from(*gone)))
    }

    /// Returns why a member's last handshake was refused, if its release was the cause.
    pub fn release_refusal(&self, member: NodeId) -> Option<&'static str> {
        self.refused.get(&member).copied()
    }

    /// Returns whether the cluster-wide records have been synchronised with a peer since it last
    /// came up.
    pub fn records_synced(&self, node: NodeId) -> bool {
        self.synced.contains(&node)
    }

    /// Returns whether a member is alive, and has been heard since this node started.
    pub fn is_in_contact(&self, node: NodeId) -> bool {
        let is_alive = self.member(node).is_some_and(|it| it.state == MemberState::Alive);
        is_alive && !self.unheard.contains(&node)
    }

    /// Returns the addresses from which a member's packets arrive.
    pub fn source_addresses(&self, member: &Member) -> impl Iterator<Item = IpAddr> {
        self.sources.of(member)
    }

    /// Returns whether [`Self::source_addresses`] is complete.
    pub const fn knows_source_addresses(&self) -> bool {
        self.sources.is_complete()
    }

    /// Returns whether this node has a new address, and has not ruled out being a clone.
    pub const fn is_verifying_move(&self) -> bool {
        self.is_verifying_move
    }

    /// Returns from where and when another cluster last contacted this node.
    pub const fn second_cluster(&self) -> Option<(SocketAddr, Instant)> {
        self.second_cluster
    }

    /// Returns the eviction that is in progress.
    pub const fn unfinished_eviction(&self) -> Option<&Eviction> {
        self.eviction.as_ref()
    }

    /// Lists the existing networks by id.
    pub fn definitions(&self) -> impl Iterator<Item = &Definition> {
        self.networks.iter()
    }

    /// Looks up an existing network.
    pub fn definition(&self, network: NetworkId) -> Option<&Definition> {
        self.networks.get(network)
    }

    /// Returns the oldest network with a name.
    pub fn definition_by_name(&self, name: &str) -> Option<&Definition> {
        self.networks.by_name(name)
    }

    /// Returns the older network that conflicts with a network after a partition.
    pub fn frozen_by(&self, network: NetworkId) -> Option<&Definition> {
        self.networks.frozen_by(network)
    }

    /// Returns whether [`Self::frozen_by`] has a result.
    pub fn is_frozen(&self, network: NetworkId) -> bool {
        self.frozen_by(network).is_some()
    }

    /// Returns whether a network's deletion has been proposed, and is not decided yet.
    pub fn is_barred(&self, network: NetworkId) -> bool {
        self.barred.contains(&network)
    }

    /// Returns whether a network was deleted.
    pub fn is_deleted(&self, network: NetworkId) -> bool {
        self.removals.is_deleted(network)
    }

    /// Returns the version of the latest archived removal of one of a network's records.
    pub fn removed_version(
        &self,
        network: NetworkId,
        kind: RecordKind,
        subject: &[u8],
    ) -> Option<u64> {
        self.removals.removed_version(network, kind, subject)
    }

    /// Lists the nodes that are attached to a network, by id.
    pub fn attached(&self, network: NetworkId) -> Vec<NodeId> {
        self.attached.get(&network).into_iter().flat_map(|it| it.iter()).copied().collect()
    }

    /// Returns whether this node is attached to a network.
    pub fn is_attached(&self, network: NetworkId) -> bool {
        self.attached.get(&network).is_some_and(|nodes| nodes.contains(&self.node))
    }

    /// Lists the networks that this node is attached to.
    pub fn own_attachments(&self) -> Vec<NetworkId> {
        let own = self.attached.iter().filter(|(_, nodes)| nodes.contains(&self.node));
        own.map(|(network, _)| *network).collect()
    }

    /// Returns whether this node is waiting for a peer's tables of a network.
    pub fn is_fetching(&self, network: NetworkId, now: Instant) -> bool {
        self.exchanges.get(&network).is_some_and(|(_, until)| *until > now)
    }
}
