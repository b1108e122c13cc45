//! Connects the replicated database (networkdb), the address allocator (ipam) and the local
//! endpoints. The records, messages and responses that they exchange never leave this crate.

use std::collections::{BTreeSet, VecDeque};
use std::net::SocketAddr;
use std::time::Instant;

use weft_api::{EndpointId, NetworkId, NodeId, Space};
use weft_collections::{SortedMap, SortedSet};
use weft_ipam::{ClusterPools, Ipam};
use weft_networkdb::{
    Entry, Member, MemberEvent, MemberState, NetworkDb, ProposalId, RecordKind, StreamInput,
};

use crate::catalog::{Catalog, Tracker};
use crate::config::{NodeConfig, RestoreError};
use crate::definitions::Draft;
use crate::effect::Effect;
use crate::encryption::{self, Encryption};
use crate::endpoints::{Due, Endpoints, Requester, is_own};
use crate::limits::{self, RecordLimit};
use crate::peers::{PeerTable, Verdicts};
use crate::readmission::{self, Readmission};
use crate::voting::{self, Voting};
use crate::{address_reuse, counters, descriptions, joins, mesh, policies, projects};
use crate::{services, tunnel_ends};

/// The channel number that marks messages between the address allocators of different nodes.
const IPAM_CHANNEL: u8 = 1;
/// The channel for messages between agents, which the node does not interpret.
pub const AGENTS_CHANNEL: u8 = 2;

/// The state machine of one node.
#[derive(Debug)]
pub struct Node {
    pub(crate) id: NodeId,
    pub(crate) db: NetworkDb,
    pub(crate) ipam: Ipam,
    pub(crate) endpoints: Endpoints,
    /// The new networks that this node has proposed to the cluster and that await a decision, by
    /// proposal id.
    pub(crate) drafts: SortedMap<ProposalId, Box<Draft>>,
    pub(crate) outputs: VecDeque<Effect>,
    /// False once this host is known to lack eBPF, which network policies need.
    pub(crate) can_enforce: bool,
    pub(crate) tracker: Tracker,
    pub(crate) voting: Voting,
    pub(crate) mesh: mesh::Mesh,
    pub(crate) encryption: Encryption,
    /// See [`tunnel_ends::report_swarm_nodes_down`].
    pub(crate) swarm_nodes_down: Vec<String>,
    pub(crate) readmission: Option<Readmission>,
    /// The stored endpoints may be from the time when this node was locked out.
    pub(crate) is_readmitted: bool,
    pub(crate) record_limit: RecordLimit,
    /// The networks whose reserved addresses have changed since their services were read.
    outdated_services: SortedSet<NetworkId>,
    /// See [`crate::access::revision`].
    pub(crate) records_revision: u64,
    is_locality_outdated: bool,
    pub(crate) outdated_projects: projects::follower::Outdated,
    /// A policy, network or member has changed since the policies were compared with their copies.
    are_policies_outdated: bool,
    /// False during [`Node::new`], whose caller may still have to report a rollback.
    can_repair_policies: bool,
    /// The local endpoints that lost their sandbox while the agent was down, and whose table
    /// entries are not deleted yet.
    pub(crate) lost: SortedMap<NetworkId, BTreeSet<EndpointId>>,
}

impl Node {
    /// Starts from the persisted records, which are empty on the first start.
    ///
    /// # Errors
    /// [`RestoreError`] if a record cannot be decoded.
    pub fn new(
        config: NodeConfig,
        restored: Vec<(Space, Vec<u8>, Vec<u8>)>,
        now: Instant,
    ) -> Result<Self, RestoreError> {
        let id = config.node;
        let mut ipam_config = weft_ipam::Config::new(id, config.seed);
        ipam_config.rest = config.rest;
        let of = |wanted: Space| restored.iter().filter(move |(space, ..)| *space == wanted);
        let allocations: Vec<_> =
            of(Space::Ipam).map(|(_, key, value)| (key.clone(), value.clone())).collect();
        let kept = of(Space::Controller).map(|(_, key, value)| (&key[..], &value[..]));
        let endpoints = Endpoints::restore(kept)?;
        let quorum = voting::restore(id, &restored)?;
        let is_readmitted = of(Space::Node).any(|(_, key, _)| key == readmission::UNCHECKED);
        let encryption = Encryption::restore(config.boot, &restored);
        let mut mesh = mesh::Mesh::restore(&restored);
        let mut db = NetworkDb::new(joins::db_config(config), restored, now)?;
        db.history().enable();
        crate::release::require_archive(&mut db);
        encryption::add_rules(&mut db);
        crate::release::require_mesh_support(&mut db);
        mesh.read_own_record(&db, id);
        let voting = Voting::new(id, quorum, &mut db, now);
        let records: Vec<_> = joins::IPAM_KINDS
            .into_iter()
            .flat_map(|(kind, ours)| {
                db.records(kind)
                    .map(move |(subject, bytes)| (ours, subject.to_vec(), bytes.to_vec()))
            })
            .collect();
        let ipam = Ipam::new(ipam_config, records, allocations, now)?;
        let (drafts, outputs) = (SortedMap::new(), VecDeque::new());
        let tracker = Tracker::new(&db, id, now);
        let swarm_nodes_down = tunnel_ends::swarm_nodes_down(&db, id);
        let outdated_services = db.definitions().map(|network| network.id).collect();
        let mut node = Self {
            id,
            db,
            ipam,
            endpoints,
            drafts,
            outputs,
            can_enforce: true,
            tracker,
            voting,
            mesh,
            encryption,
            swarm_nodes_down,
            readmission: None,
            is_readmitted,
            record_limit: RecordLimit::DEFAULT,
            outdated_services,
            records_revision: 0,
            is_locality_outdated: true,
            outdated_projects: projects::follower::Outdated::default(),
            are_policies_outdated: true,
            can_repair_policies: false,
            lost: SortedMap::new(),
        };
        for definition in node.db.definitions() {
            node.ipam.on_definition(definition, now);
        }
        let deleted = node.db.records(RecordKind::DELETED).filter_map(|(id, _)| id.try_into().ok());
        for network in deleted.map(NetworkId::from_bytes) {
            node.ipam.forget_network(network, now);
        }
        node.update_ipam_members(now);
        if node.db.is_ready() {
            node.ipam.on_ready(now);
        }
        node.settle(now);
        node.can_repair_policies = true;
        Ok(node)
    }

    /// Makes this node the owner of all VNIs and default pools. Call this only on the node that has
    /// just created a new cluster with `weft init`.
    pub fn found_cluster(&mut self, pools: &ClusterPools, now: Instant) {
        self.ipam.found_cluster(pools, now);
        projects::follower::write_modes(self, projects::mode::of_new_cluster(self), now);
        self.settle(now);
    }

    /// Returns this node's id.
    pub const fn id(&self) -> NodeId {
        self.id
    }

    /// Read access to networkdb.
    pub const fn db(&self) -> &NetworkDb {
        &self.db
    }

    /// Returns the decoded containers and services.
    pub const fn catalog(&self) -> &Catalog {
        &self.tracker.catalog
    }

    /// Returns a table as a network driver needs it: with the entries of failed nodes, and with
    /// those from the stored catalog. [`Effect::Table`] reports the changes to all of them.
    pub fn driver_entries(&self, network: NetworkId, table: &str) -> Vec<Entry> {
        self.tracker.entries(&self.db, network, table)
    }

    /// Adds the peers' containers from the previous run's catalog. Call it before the first input.
    pub fn restore_catalog(&mut self, stored: &Catalog, now: Instant) {
        self.tracker.restore(&self.db, self.id, stored, now);
        self.settle(now);
    }

    /// Returns the table of peers.
    pub const fn peers(&self) -> &PeerTable {
        &self.tracker.peers
    }

    /// Steers new connections by the verdicts of the tunnel probes.
    pub fn set_verdicts(&mut self, verdicts: &Verdicts, now: Instant) {
        self.tracker.set_verdicts(&self.db, verdicts, now);
    }

    /// Read access to the address allocator.
    pub const fn ipam(&self) -> &Ipam {
        &self.ipam
    }

    /// Returns the counters of the replicated database and of the address allocator, by name.
    pub fn counters(&self) -> std::collections::BTreeMap<String, u64> {
        counters::of(&self.db, &self.ipam)
    }

    /// Runs `change` on the replicated database, and processes the outputs that the change causes.
    pub fn with_db<T>(&mut self, now: Instant, change: impl FnOnce(&mut NetworkDb) -> T) -> T {
        let result = change(&mut self.db);
        self.settle(now);
        result
    }

    /// Runs `change` on the address allocator, and processes the outputs that the change causes.
    pub fn with_ipam<T>(&mut self, now: Instant, change: impl FnOnce(&mut Ipam) -> T) -> T {
        let result = change(&mut self.ipam);
        self.settle(now);
        result
    }

    /// Whether at least one peer is unreachable, and no peer is available to take over this node's
    /// data. If this node left in that state, the data that only it has would be lost.
    pub fn is_cut_off(&self) -> bool {
        let others = || self.db.members().filter(|member| member.id != self.id());
        let is_unreachable = |member: &Member| match member.state {
            MemberState::Suspect | MemberState::Failed => true,
            MemberState::Alive | MemberState::Left | MemberState::Forgotten => false,
        };
        // A peer cannot take over this node's data if the peer is leaving too, or has not synced
        // the cluster-wide records since it became reachable again.
        let is_available = |member: &Member| {
            member.state == MemberState::Alive
                && self.db.records_synced(member.id)
                && !self.ipam.leaves(member.id)
        };
        others().any(is_unreachable) && !others().any(is_available)
    }

    /// Starts leaving the cluster.
    ///
    /// The node stops admitting members, releases its unused address reservations, and hands over
    /// all its address ranges. [`Effect::HandedOver`] signals when to call [`NetworkDb::leave`].
    pub fn leave(&mut self, now: Instant) {
        self.endpoints.is_closed = true;
        self.drop_reservations(now);
        self.db.shut();
        self.voting.start_leaving(now);
        self.with_ipam(now, |ipam| ipam.leave(now));
    }

    /// Handles a received datagram.
    pub fn handle_datagram(&mut self, from: SocketAddr, bytes: &[u8], now: Instant) {
        self.db.handle_datagram(from, bytes, now);
        self.settle(now);
    }

    /// Handles a stream event.
    pub fn handle_stream(&mut self, input: StreamInput, now: Instant) {
        self.db.handle_stream(input, now);
        self.settle(now);
    }

    /// Handles all expired timers.
    pub fn handle_timeout(&mut self, now: Instant) {
        readmission::handle_timeout(self, now);
        mesh::handle_timeout(self, now);
        if self.db.poll_timeout().is_some_and(|(due, _)| due <= now) {
            self.db.handle_timeout(now);
        }
        if self.ipam.poll_timeout().is_some_and(|(due, _)| due <= now) {
            self.ipam.handle_timeout(now);
        }
        if self.voting.poll_timeout().is_some_and(|due| due <= now) {
            self.exchange(now);
            self.drive_voting(now);
        }
        while self.endpoints.due.first().is_some_and(|(at, _)| *at <= now) {
            let Some((_, due)) = self.endpoints.due.pop_first() else { break };
            match due {
                Due::Endpoint(id) => self.endpoints.runnable.push_back(id),
                Due::Network(network) => self.end_lingering(network, now),
                Due::RetryRestore(id) => self.retry_restore(id),
            }
        }
        encryption::advance(self, now);
        self.settle(now);
    }

    /// The latest time at which to call [`Node::handle_timeout`].
    pub fn poll_timeout(&self) -> Option<Instant> {
        let db = self.db.poll_timeout().map(|(due, _)| due);
        let ipam = self.ipam.poll_timeout().map(|(due, _)| due);
        let endpoints = self.endpoints.due.first().map(|(due, _)| *due);
        let (tracker, voting) = (self.tracker.poll_timeout(), self.voting.poll_timeout());
        let readmission = self.readmission.as_ref().and_then(|one| one.deadline);
        let (encryption, mesh) = (self.encryption.poll_timeout(), self.mesh.poll_timeout());
        let all = [db, ipam, endpoints, tracker, voting, readmission, encryption, mesh];
        all.into_iter().flatten().min()
    }

    /// Returns the next effect, or `None` when all are drained.
    pub fn poll_effect(&mut self) -> Option<Effect> {
        self.outputs.pop_front()
    }

    /// Passes outputs between networkdb and ipam, and advances the endpoints, until nothing is left
    /// to do.
    pub(crate) fn settle(&mut self, now: Instant) {
        loop {
            self.exchange(now);
            if encryption::follow_records(self, now) {
                continue;
            }
            if let Some(id) = self.endpoints.runnable.pop_front() {
                self.advance(id, now);
            } else if !self.withdraw_lost(now)
                && !self.repair_policies(now)
                && !self.follow_projects(now)
                && !limits::maintain(self, now)
            {
                break;
            }
        }
        let deletions = self.tracker.advance(&self.db, self.id, now);
        self.outputs.extend(deletions.into_iter().map(Effect::Table));
        let outdated = std::mem::take(&mut self.outdated_services);
        self.resolve_duplicates(!outdated.is_empty());
        self.tracker.singles.observe_services(!outdated.is_empty());
        for network in outdated.into_iter().filter_map(|id| self.db.definition(id)) {
            let services = services::scoped::of_network(self, network);
            self.tracker.set_services(network.id, services);
        }
        if std::mem::take(&mut self.is_locality_outdated) {
            self.tracker.set_local_first(crate::access::locality::all(self));
        }
        services::single::follow(self, now);
    }

    /// Updates what depends on the projects, and returns whether that may have caused output.
    fn follow_projects(&mut self, now: Instant) -> bool {
        let switched = projects::follower::update_catalog(self, now);
        self.outdated_services.extend(switched.iter().copied());
        let can_write =
            self.can_repair_policies && self.readmission.is_none() && self.db.is_ready();
        !switched.is_empty() || (can_write && projects::follower::repair_modes(self, now))
    }

    /// Updates the policies' copies, and returns whether it wrote a record.
    fn repair_policies(&mut self, now: Instant) -> bool {
        if !self.can_repair_policies
            || self.readmission.is_some()
            || !self.db.is_ready()
            || !std::mem::take(&mut self.are_policies_outdated)
        {
            return false;
        }
        let mut is_written = false;
        for (kind, subject, state) in policies::waiting::repairs(self) {
            match self.db.put_record(kind, &subject, &state, now) {
                Ok(()) => is_written = true,
                Err(error) => {
                    self.outputs.push_back(Effect::Alarm(format!("cannot copy a policy: {error}")));
                }
            }
        }
        is_written
    }

    /// Passes cluster-wide records and messages between the replicated database and the address
    /// allocator, until neither has more output.
    pub(crate) fn exchange(&mut self, now: Instant) {
        loop {
            let mut idle = true;
            while let Some(output) = self.db.poll_output() {
                idle = false;
                let Some(output) = readmission::filter(self, output) else { continue };
                self.update_catalog(&output, now);
                self.update_voting(&output, now);
                self.record_limit.observe(&output);
                encryption::observe(self, &output);
                self.handle_db_output(output, now);
            }
            while let Some(output) = self.ipam.poll_output() {
                idle = false;
                self.handle_ipam_output(output, now);
            }
            if idle {
                return;
            }
        }
    }

    fn update_catalog(&mut self, output: &weft_networkdb::Output, now: Instant) {
        use weft_networkdb::Output as Db;
        self.records_revision += u64::from(crate::access::is_affected_by(output));
        self.outdated_projects.observe(output);
        self.tracker.singles.observe(output);
        self.is_locality_outdated |= matches!(
            output,
            Db::Defined(_) | Db::Deleted(_) | Db::Record { kind: RecordKind::ACCESS, .. }
        );
        if let Db::Member(
            MemberEvent::Up(Member { id, .. })
            | MemberEvent::Renamed(Member { id, .. })
            | MemberEvent::Failed(id)
            | MemberEvent::Left(id)
            | MemberEvent::Forgotten(id),
        ) = output
        {
            self.tracker.update_replaced(&self.db, *id);
        }
        if let Db::Table(event) = output {
            self.is_locality_outdated |= crate::access::locality::depends_on(&self.db, event);
            self.tracker.handle_table_event(&self.db, event, now);
        } else if let Db::Record { kind: RecordKind::TUNNEL_END, subject, .. } = output
            && let Some(id) = subject.first_chunk().copied()
        {
            self.tracker.peers.handle_record_change(NodeId::from_bytes(id));
        } else if let Db::Deleted(network) = output {
            self.tracker.set_services(*network, Vec::new());
        } else if let Db::Defined(network) = output {
            self.outdated_services.insert(network.id);
        } else if let Db::Record {
            kind: RecordKind::ALLOCATION | RecordKind::RANGES,
            subject,
            ..
        } = output
        {
            self.outdated_services.extend(weft_ipam::Space::network_of(subject));
        } else if let Db::Record { kind: RecordKind::ACCESS, subject, .. } = output {
            self.outdated_services
                .extend(subject.first_chunk().copied().map(NetworkId::from_bytes));
        }
    }

    fn handle_db_output(&mut self, output: weft_networkdb::Output, now: Instant) {
        use weft_networkdb::Output as Db;
        self.are_policies_outdated |=
            matches!(output, Db::Defined(_) | Db::Deleted(_) | Db::Member(_))
                || matches!(&output, Db::Record { kind, subject, .. }
            if policies::waiting::depends_on(*kind, subject));
        let output = match output {
            Db::Persist(write) => Effect::Persist(write),
            Db::Datagram { to, bytes } => Effect::Datagram { to, bytes },
            Db::OpenStream { stream, to } => Effect::OpenStream { stream, to },
            Db::StreamFrame { stream, bytes } => Effect::StreamFrame { stream, bytes },
            Db::CloseStream { stream } => Effect::CloseStream { stream },
            Db::Table(event) => Effect::Table(event),
            Db::Watch { id, event } => Effect::Watch { id, event },
            Db::Member(event) => {
                self.update_ipam_members(now);
                if let MemberEvent::Up(member) = &event {
                    self.ipam.on_new_life(member.id, now);
                }
                self.outputs.push_back(Effect::TunnelEnds);
                Effect::Member(event)
            }
            Db::Record { kind, subject, value } => {
                if let Some(kind) = joins::ipam_kind(kind) {
                    self.ipam.handle_record(kind, &subject, &value, now);
                }
                // Records of exposed networks and published services also affect which peers need
                // an encrypted tunnel. The effect also makes the agent read the policies again.
                if [RecordKind::TUNNEL_END, RecordKind::ACCESS, RecordKind::POLICY].contains(&kind)
                {
                    self.outputs.push_back(Effect::TunnelEnds);
                }
                return;
            }
            Db::App { from, channel, bytes } => {
                match channel {
                    IPAM_CHANNEL => self.ipam.handle_message(from, &bytes, now),
                    AGENTS_CHANNEL => self.outputs.push_back(Effect::PeerMessage { from, bytes }),
                    encryption::CHANNEL => encryption::handle_message(self, from, &bytes, now),
                    voting::CHANNEL => self.handle_voting_message(from, &bytes, now),
                    _ => {}
                }
                return;
            }
            Db::Proposal { id, outcome, asked } => {
                if let Some(draft) = self.drafts.remove(&id) {
                    return self.defined(*draft, outcome, asked, now);
                }
                // Taking over the ranges of the members that `weft forget` removed here stores the
                // takeover and the removal in one disk transaction.
                if let weft_networkdb::Outcome::Forgotten(nodes) = &outcome {
                    self.ipam.inherit(nodes, &Vec::from_iter(self.db.vnis()), now);
                }
                self.finish_forced_removal(id, &outcome, now);
                Effect::Proposal { id, outcome, asked }
            }
            Db::Defined(definition) => {
                // The records of which node owns which address range can arrive before the
                // network's definition. Pass those records to the address allocator first, so that
                // it has them when it handles the definition.
                for subnet in &definition.subnets {
                    let (network, pool) = (definition.id, subnet.pool);
                    let subject = weft_ipam::Space::Subnet { network, pool }.subject();
                    if let Some(ranges) = self.db.record(RecordKind::RANGES, &subject) {
                        self.ipam.handle_record(
                            weft_ipam::RecordKind::Ranges,
                            &subject,
                            ranges,
                            now,
                        );
                    }
                }
                self.ipam.on_definition(&definition, now);
                Effect::Defined(definition)
            }
            Db::Deleted(network) => {
                self.ipam.forget_network(network, now);
                Effect::Deleted(network)
            }
            Db::Joined => Effect::Joined,
            Db::JoinFailed { reason } => Effect::JoinFailed(reason),
            Db::LeftCluster => Effect::Left,
            Db::Ready => {
                self.ipam.on_ready(now);
                Effect::Ready
            }
            Db::RolledBack { reason } => Effect::RolledBack(reason),
            Db::Keys(ring) => {
                self.outputs.push_back(Effect::TunnelEnds);
                Effect::Keys(ring)
            }
            Db::Outdated(who) => Effect::Alarm(self.outdated(who)),
            Db::Alarm(alarm) => Effect::Alarm(self.alarm(&alarm)),
            Db::Overflow(bound) => Effect::Overflow(descriptions::bound_name(bound).to_owned()),
        };
        self.outputs.push_back(output);
    }

    fn handle_ipam_output(&mut self, output: weft_ipam::Output, now: Instant) {
        use weft_ipam::Output as Ip;
        let output = match output {
            Ip::Persist(write) => Effect::Persist(write),
            Ip::Record { kind, subject, delta } => {
                // A late transfer can concern a network that the allocator no longer remembers.
                let network = weft_ipam::Space::network_of(&subject);
                if let Some(network) = network.filter(|it| self.db.is_deleted(*it)) {
                    return self.ipam.forget_network(network, now);
                }
                let kind = RecordKind(kind as u8);
                self.outdated_services.extend(network);
                match self.db.put_record(kind, &subject, &delta, now) {
                    Ok(()) => return,
                    Err(error) => Effect::Alarm(format!("ipam record refused: {error}")),
                }
            }
            Ip::Message { to, bytes } => {
                self.db.send(to, IPAM_CHANNEL, bytes, now);
                return;
            }
            Ip::Done { ticket, result } if is_own(ticket) => {
                match self.endpoints.asked.remove(&ticket) {
                    Some(Requester::Endpoint(id)) => {
                        address_reuse::forget_granted(self, &result);
                        self.address_granted(id, result, now);
                    }
                    Some(Requester::Engine(pending)) => self.on_reserved(*pending, result, now),
                    Some(Requester::Block(request)) => self.block_granted(*request, result, now),
                    None => {}
                }
                return;
            }
            Ip::Done { ticket, result } => {
                address_reuse::forget_granted(self, &result);
                Effect::Granted { ticket, result }
            }
            Ip::Alarm(alarm) => {
                if let weft_ipam::Alarm::TakenOver { .. } = alarm {
                    self.release_lost_addresses(now);
                }
                Effect::Alarm(self.allocation_alarm(&alarm))
            }
            Ip::LeaveDone { unacknowledged } => return self.handed_over(unacknowledged, now),
        };
        self.outputs.push_back(output);
    }

    fn update_ipam_members(&mut self, now: Instant) {
        let live = self.db.members().filter(|member| member.state.is_live());
        let alive: Vec<_> = live.map(|member| member.id).collect();
        let mesh_nodes = crate::mesh::members(self).map(|member| member.id).collect();
        self.ipam.set_unreliable(mesh_nodes);
        self.ipam.on_members(&alive, now);
    }
}
