//! Keeps the catalog up to date with the replicated tables and the table of peers.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use weft_api::{EndpointId, NetworkId, NodeId};
use weft_collections::{SortedMap, SortedSet};
use weft_networkdb::{Cause, Change, Entry, NetworkDb, TableEvent};
use weft_planner::{PEER_TABLE, PeerRecord};

use super::duplicates::Duplicates;
use super::replaced::ReplacedNodes;
use super::replaced_tasks::ReplacedTasks;
use super::udp_flows::UdpFlowDelays;
use super::{Catalog, Container};
use crate::hostnames::{HOSTNAMES_TABLE, Hostnames, Value};
use crate::peers::path_status::PathStatus;
use crate::peers::{HostState, Peer, PeerTable, Transport, Verdict, Verdicts};
use crate::records::Records;
use crate::service::ScopedService;

const TABLES: [&str; 2] = [PEER_TABLE, HOSTNAMES_TABLE];
/// How long a ready node without a stored catalog waits for its peers' tables.
const SYNC_TIMEOUT: Duration = Duration::from_secs(10);

/// The catalog, and the state that only its updates need.
#[derive(Debug, Clone, Default)]
pub(crate) struct Tracker {
    pub(crate) catalog: Catalog,
    pub(super) duplicates: Duplicates,
    pub(super) replaced: ReplacedNodes,
    pub(super) replaced_tasks: ReplacedTasks,
    /// The peers whose records come from the stored catalog, each with the sequence number up to
    /// which its log must arrive to replace them.
    restored: SortedMap<(NetworkId, NodeId), u64>,
    pub(crate) peers: PeerTable,
    udp_flows: UdpFlowDelays,
    sync_deadline: Option<Instant>,
}

impl Tracker {
    /// Starts with this node's own entries, which are the only ones in the state file.
    pub(crate) fn new(db: &NetworkDb, records: &Records, own: NodeId, now: Instant) -> Self {
        let mut tracker = Self { peers: PeerTable::new(db, records, own, now), ..Self::default() };
        for network in db.own_attachments() {
            tracker.reload(db, network, |_, node| node == own);
        }
        tracker
    }

    /// Adds the peers' containers from the previous run's catalog.
    pub(crate) fn restore(
        &mut self,
        db: &NetworkDb,
        records: &Records,
        own: NodeId,
        stored: &Catalog,
        now: Instant,
    ) {
        self.catalog.is_complete |= stored.is_complete;
        let containers = stored.networks().flat_map(|(id, network)| {
            let of_peers = network.containers().filter(|(_, one)| one.node != own);
            of_peers.map(move |(endpoint, container)| (id, endpoint, container))
        });
        let containers: Vec<_> = containers.collect();
        for (id, _, container) in containers.iter().filter(|(.., it)| !it.is_of_earlier_boot(db)) {
            let member = db.member(container.node);
            let peer = (container.node, member.map(|member| member.boot));
            self.peers.restore(peer, transport_of(db, *id), container.host);
        }
        self.update_peers(db, records, now);
        for (id, endpoint, container) in containers {
            let seq = self.restored.entry((id, container.node)).or_default();
            *seq = container.seq.max(*seq);
            let container = Container { udp_flows_until: None, ..container.clone() };
            let container = self.updated(db, (id, endpoint), container, now);
            self.catalog.set(id, endpoint, Some(container));
        }
    }

    /// Whether a peer's records in a network still come from the stored catalog.
    pub(crate) fn is_restored(&self, network: NetworkId, node: NodeId) -> bool {
        self.restored.contains_key(&(network, node))
    }

    /// The number of peers' logs that have not replaced their stored records yet.
    pub(crate) fn restored_count(&self) -> usize {
        self.restored.len()
    }

    /// Returns a table's entries, and the stored forwarding entries that have not arrived again.
    pub(crate) fn entries(&self, db: &NetworkDb, network: NetworkId, table: &str) -> Vec<Entry> {
        let mut entries = db.walk_counting(network, table);
        if table == PEER_TABLE && !self.restored.is_empty() {
            let keys: SortedSet<_> = entries.iter().map(|entry| entry.key.clone()).collect();
            let known = self.catalog.network(network);
            let stored = known.containers().filter(|(_, one)| self.is_restored(network, one.node));
            let stored = stored.filter_map(|(id, one)| one.forwarding_entry(network, id));
            entries.extend(stored.filter(|entry| !keys.contains(&entry.key)));
        }
        entries.retain(|entry| !self.duplicates.withholds(network, table, &entry.key));
        entries
    }

    pub(crate) fn handle_table_event(&mut self, db: &NetworkDb, event: &TableEvent, now: Instant) {
        let &TableEvent { network, owner, .. } = event;
        let endpoint = event.key.parse().ok().filter(|_| TABLES.contains(&&*event.table));
        let Some(endpoint) = endpoint else { return };
        if matches!(event.cause, Cause::Hidden | Cause::Returned) {
            return;
        }
        self.reinstate(db, network);
        let mut container = self.catalog.container(network, endpoint).cloned().unwrap_or_default();
        // A third node's copy of the owner's log can be older than the stored record.
        if self.is_restored(network, owner) && db.log_progress(network, owner).1 < container.seq {
            return;
        }
        container.node = owner;
        container.apply(&event.table, (event.change != Change::Delete).then_some(&event.value));
        let container = self.updated(db, (network, endpoint), container, now);
        self.put(db, network, endpoint, container);
    }

    /// Replaces the selected containers of a network with what the tables have.
    pub(crate) fn reload(
        &mut self,
        db: &NetworkDb,
        network: NetworkId,
        selects: impl Fn(EndpointId, NodeId) -> bool,
    ) {
        self.reinstate(db, network);
        let known = self.catalog.network(network);
        let known = known.containers().filter(|(endpoint, one)| selects(*endpoint, one.node));
        let mut all: SortedMap<_, _> = known.map(|(id, _)| (id, Container::default())).collect();
        for entry in TABLES.into_iter().flat_map(|table| db.walk_counting(network, table)) {
            if let Some(id) = entry.key.parse().ok().filter(|id| selects(*id, entry.owner)) {
                let container = all.entry(id).or_default();
                container.node = entry.owner;
                container.apply(&entry.table, Some(&entry.value));
            }
        }
        for (id, mut container) in all {
            let old = self.catalog.container(network, id);
            container.udp_flows_until = old.and_then(|old| old.udp_flows_until);
            self.put(db, network, id, self.marked(db, network, container));
        }
    }

    /// Stores a container, or removes it if it has neither table entry.
    fn put(&mut self, db: &NetworkDb, network: NetworkId, id: EndpointId, mut new: Container) {
        let old = self.catalog.container(network, id);
        new.seq = old.map_or(0, |old| old.seq);
        new.is_replaced = old.is_some_and(|old| old.is_replaced);
        new.is_standby = old.is_some_and(|old| old.is_standby);
        self.replaced_tasks.handle_change(&new);
        if new.is_replaced {
            self.duplicates.check_later(network, &[]);
        }
        if old != Some(&new) {
            (_, new.seq) = db.log_progress(network, new.node);
            if old.is_none_or(|old| old.addresses != new.addresses) {
                self.duplicates.check_later(network, &new.addresses);
            }
            let exists = new.mac.is_some() || !new.names.is_empty();
            self.catalog.set(network, id, exists.then_some(new));
        }
    }

    /// Returns a network's excluded duplicates to the catalog, until the end of the current input.
    pub(super) fn reinstate(&mut self, db: &NetworkDb, network: NetworkId) {
        for (id, container) in self.duplicates.excluded.remove(&network).unwrap_or_default() {
            self.duplicates.check_later(network, &container.addresses);
            let container = Container { udp_flows_until: None, ..container };
            self.catalog.set(network, id, Some(self.marked(db, network, container)));
        }
    }

    pub(crate) fn remove(&mut self, db: &NetworkDb, network: NetworkId, endpoint: EndpointId) {
        self.reinstate(db, network);
        self.catalog.set(network, endpoint, None);
    }

    pub(crate) fn set_services(&mut self, network: NetworkId, services: Vec<ScopedService>) {
        if self.catalog.network(network).services() != services {
            self.catalog.edit(network, |network| network.services = services.into());
        }
    }

    /// Replaces the services that prefer local backends, in all networks.
    pub(crate) fn set_local_first(&mut self, mut all: SortedMap<NetworkId, BTreeSet<String>>) {
        for (id, _) in self.catalog.networks() {
            all.entry(id).or_default();
        }
        for (id, names) in all {
            if *self.catalog.network(id).local_first != names {
                self.catalog.edit(id, |network| network.local_first = names.into());
            }
        }
    }

    /// Copies the state of a container's node from the table of peers.
    fn marked(&self, db: &NetworkDb, network: NetworkId, container: Container) -> Container {
        let host = if container.is_of_earlier_boot(db) {
            HostState::Offline
        } else {
            self.peers.state(container.node, transport_of(db, network))
        };
        let is_swarm_node_down = container.is_ready.is_some()
            && self.peers.get(container.node).is_some_and(Peer::is_swarm_node_down);
        Container { host, is_swarm_node_down, ..container }
    }

    /// Like [`Self::marked`], for a change that can cost a backend its rank.
    fn updated(
        &mut self,
        db: &NetworkDb,
        (network, id): (NetworkId, EndpointId),
        container: Container,
        now: Instant,
    ) -> Container {
        let (old, mut new) =
            (self.catalog.container(network, id), self.marked(db, network, container));
        self.udp_flows.handle_change((network, id), old, &mut new, now);
        self.replaced_tasks.handle_change(&new);
        if new.is_replaced {
            self.duplicates.check_later(network, &[]);
        }
        new
    }

    fn advance_udp_flows(&mut self, db: &NetworkDb, now: Instant) {
        let is_recovering = |network, container: &Container| {
            let peer = self.peers.get(container.node).zip(transport_of(db, network));
            let path = peer.and_then(|(peer, transport)| peer.selected_path(transport));
            path.is_some_and(|path| path.verdict == Some(Verdict::Silent))
        };
        self.udp_flows.advance(&mut self.catalog, &is_recovering, now);
    }

    pub(crate) fn set_verdicts(&mut self, db: &NetworkDb, verdicts: &Verdicts, now: Instant) {
        let changed = self.peers.set_verdicts(verdicts);
        self.mark_containers(db, &changed, now);
        self.advance_udp_flows(db, now);
    }

    pub(crate) fn set_path_statuses(&mut self, paths: SortedMap<NodeId, PathStatus>) {
        self.peers.set_path_statuses(paths);
    }

    /// Excludes the containers of nodes that have been replaced, or includes them again.
    pub(crate) fn update_replaced(&mut self, db: &NetworkDb, node: NodeId) {
        if self.replaced.update(db, node) {
            for network in db.own_attachments() {
                self.reinstate(db, network);
                self.duplicates.check_later(network, &[]);
            }
        }
    }

    fn update_peers(&mut self, db: &NetworkDb, records: &Records, now: Instant) {
        let changed = self.peers.update(db, records, now);
        self.mark_containers(db, &changed, now);
    }

    /// Copies the state of these nodes to their containers.
    fn mark_containers(&mut self, db: &NetworkDb, nodes: &SortedSet<NodeId>, now: Instant) {
        if nodes.is_empty() {
            return;
        }
        let before = self.catalog.clone();
        for (network, known) in before.networks() {
            for (id, container) in known.containers().filter(|(_, one)| nodes.contains(&one.node)) {
                let container = self.updated(db, (network, id), container.clone(), now);
                self.catalog.set(network, id, Some(container));
            }
        }
    }

    pub(crate) fn poll_timeout(&self) -> Option<Instant> {
        let flows = self.udp_flows.poll_timeout();
        [self.peers.poll_timeout(), flows, self.sync_deadline].into_iter().flatten().min()
    }

    /// Handles the changes that cause no table event. Call it after each input of the node.
    /// Returns the deletions of the stored forwarding entries that turned out to be withdrawn.
    pub(crate) fn advance(
        &mut self,
        db: &NetworkDb,
        records: &Records,
        own: NodeId,
        now: Instant,
    ) -> Vec<TableEvent> {
        self.update_peers(db, records, now);
        if !self.catalog.is_complete && (db.is_ready() || self.sync_deadline.is_some()) {
            let has_arrived = |network| {
                let has_log = |peer| peer == own || db.log_progress(network, peer).0 > 0;
                !db.is_fetching(network, now) && db.attached(network).into_iter().all(has_log)
            };
            self.catalog.is_complete = now >= *self.sync_deadline.get_or_insert(now + SYNC_TIMEOUT)
                || db.own_attachments().into_iter().all(has_arrived);
        }
        self.sync_deadline.take_if(|_| self.catalog.is_complete);
        let deletions = self.replace_restored(db, now);
        self.advance_udp_flows(db, now);
        deletions
    }

    /// Replaces a peer's stored records once its log has arrived, or can no longer arrive.
    fn replace_restored(&mut self, db: &NetworkDb, now: Instant) -> Vec<TableEvent> {
        let mut replaced: SortedMap<NetworkId, BTreeSet<NodeId>> = SortedMap::new();
        let is_outdated = |&(network, node): &(NetworkId, NodeId), seq: &mut u64| {
            let (head, highest) = db.log_progress(network, node);
            (head >= highest.max(*seq) && !db.is_fetching(network, now))
                || !db.is_attached(network)
                || !db.attached(network).contains(&node)
        };
        for ((network, node), _) in self.restored.extract_if(.., is_outdated) {
            replaced.entry(network).or_default().insert(node);
        }
        let mut deletions = Vec::new();
        for (network, nodes) in replaced {
            let before = self.catalog.network(network);
            self.reload(db, network, |_, node| nodes.contains(&node));
            let withdrawn = before.containers().filter(|(id, _)| {
                self.catalog.container(network, *id).is_none_or(|one| one.mac.is_none())
            });
            let entries = withdrawn.filter_map(|(id, one)| one.forwarding_entry(network, id));
            deletions.extend(entries.map(|Entry { table, key, value, owner, .. }| {
                let (change, cause, prev) = (Change::Delete, Cause::Left, Some(value.clone()));
                TableEvent { network, table, key, change, cause, owner, value, prev }
            }));
        }
        deletions
    }
}

fn transport_of(db: &NetworkDb, network: NetworkId) -> Option<Transport> {
    Transport::of(db.definition(network)?)
}

impl Container {
    /// Whether the host has rebooted since the container started, so that it no longer exists.
    fn is_of_earlier_boot(&self, db: &NetworkDb) -> bool {
        let current = db.member(self.node).and_then(crate::boot::host_boot_of);
        self.host_boot.zip(current).is_some_and(|(then, current)| then != current)
    }

    pub(super) fn forwarding_entry(&self, network: NetworkId, id: EndpointId) -> Option<Entry> {
        let value = self.peer_record.as_deref()?.into();
        let (table, key) = (PEER_TABLE.into(), id.to_string().into());
        Some(Entry { network, table, key, value, owner: self.node, seq: self.seq, stamp: 0 })
    }

    /// Sets the fields that come from one table. A malformed value counts as a deletion.
    fn apply(&mut self, table: &str, value: Option<&[u8]>) {
        if table == PEER_TABLE {
            let peer = value.and_then(|value| PeerRecord::decode(value).ok());
            self.peer_record = value.filter(|_| peer.is_some()).map(<[u8]>::to_vec);
            self.mac = peer.as_ref().map(|peer| peer.mac);
            if let Some(peer) = peer {
                self.addresses = peer.v4.into_iter().chain(peer.v6).map(|one| one.ip()).collect();
            }
            return;
        }
        let Self { node, mac, addresses, peer_record, udp_flows_until, .. } = std::mem::take(self);
        *self = Self { node, mac, addresses, peer_record, udp_flows_until, ..Self::default() };
        if let Some(value) = value.and_then(Value::decode) {
            self.sandbox = value.container_id();
            (self.labels, self.host_boot) = (value.labels, value.host_boot);
            (self.is_ready, self.report) = (value.is_ready, value.report);
            let Hostnames { names, addresses, since_s, serves } = value.hostnames;
            (self.names, self.addresses) = (names, addresses);
            (self.since_s, self.serves) = (since_s, serves);
            self.membership = value.membership.unwrap_or_default();
        }
    }
}
