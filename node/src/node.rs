//! Connects the replicated database (networkdb), the address allocator (ipam) and the local
//! endpoints. The records, messages and responses that they exchange never leave this crate.

mod address_reuse;
mod counters;
mod definitions;
mod derived;
mod encryption;
mod entries;
mod holders;
mod in_flight;
mod observations;
mod orphans;
mod queries;
mod readmission;
mod reservations;
mod restart;
mod steps;
mod swarm;
mod tunnels;
mod usage;
mod voting;

use std::collections::{BTreeSet, VecDeque};
use std::net::SocketAddr;
use std::ops::Deref;
use std::time::Instant;

use weft_api::mesh::is_mesh_address;
use weft_api::{EndpointId, NetworkId, NodeId, Space};
use weft_collections::{Shared, SortedMap};
use weft_ipam::{ClusterPools, Ipam};
use weft_networkdb::{Key, MemberEvent, NetworkDb, ProposalId, RecordError, Snapshot, StreamInput};

use self::definitions::Draft;
pub use self::definitions::first_host;
use self::derived::Outdated;
use self::encryption::Encryption;
use self::in_flight::{Due, InFlight, Requester, is_own};
pub use self::observations::Observation;
use self::readmission::Readmission;
pub use self::reservations::{Expired, ReservationRequest};
use self::voting::Voting;
use crate::catalog::{Catalog, Tracker};
use crate::config::{NodeConfig, RestoreError, db_config};
use crate::effect::Effect;
use crate::endpoints::Endpoints;
use crate::records::{self, RecordWrite, Records, Writes};
use crate::state::entries::Entries;
use crate::state::{State, descriptions};
use crate::{limits, migrations, projects, release};

/// The channel number that marks messages between the address allocators of different nodes.
const IPAM_CHANNEL: u8 = 1;
/// The channel for messages between agents, which the node does not interpret.
pub const AGENTS_CHANNEL: u8 = 2;

/// The state machine of one node. It dereferences to its [`State`], which is all that features get.
#[derive(Debug)]
pub struct Node {
    id: NodeId,
    db: NetworkDb,
    ipam: Ipam,
    state: State,
    outdated: Outdated,
    in_flight: InFlight,
    /// The new networks that this node has proposed to the cluster and that await a decision, by
    /// proposal id.
    drafts: SortedMap<ProposalId, Box<Draft>>,
    outputs: VecDeque<Effect>,
    /// False once this host is known to lack eBPF, which network policies need.
    can_enforce: bool,
    voting: Voting,
    encryption: Encryption,
    /// The key and the member of [`Self::lend_key`].
    lent_key: Option<(Key, NodeId)>,
    /// See [`Self::report_swarm_nodes_down`].
    swarm_nodes_down: Vec<String>,
    readmission: Option<Readmission>,
    /// The stored endpoints may be from the time when this node was locked out.
    is_readmitted: bool,
    /// The local endpoints that lost their sandbox while the agent was down, and whose table
    /// entries are not deleted yet.
    lost: SortedMap<NetworkId, BTreeSet<EndpointId>>,
}

impl Deref for Node {
    type Target = State;

    fn deref(&self) -> &State {
        &self.state
    }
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
        let endpoints = migrations::migrate(Endpoints::restore(kept)?);
        let quorum = voting::restore(id, &restored)?;
        let is_readmitted = of(Space::Node).any(|(_, key, _)| key == readmission::UNCHECKED);
        let encryption = Encryption::restore(config.boot, &restored);
        let mesh_names = tunnels::restore_names(&restored);
        let mut db = NetworkDb::new(db_config(config), restored, now)?;
        db.history().enable();
        db.exclude_peers(release::is_unsupported, release::REFUSAL);
        db.forbid_definitions(records::violates_encryption);
        let records = Records::load(&db);
        let voting = Voting::new(quorum, records.declaration(id), &mut db, now);
        let ipam = Ipam::new(ipam_config, records::ipam_records(&db), allocations, now)?;
        let state = State {
            cluster: Snapshot::default(),
            entries: Entries::default(),
            tracker: Tracker::new(&db, &records, id, now),
            endpoints,
            mesh: tunnels::restore_mesh(mesh_names, &records, id).into(),
            virtual_ips: Shared::default(),
            quorum: Shared::default(),
            leaving: Vec::new(),
            records_max: limits::RECORDS_MAX,
            revision: 0,
            records: records.into(),
        };
        let mut node = Self {
            id,
            outdated: Outdated::everything(db.definitions().map(|network| network.id).collect()),
            swarm_nodes_down: state.records.swarm_nodes_down(id),
            db,
            ipam,
            state,
            in_flight: InFlight::default(),
            drafts: SortedMap::new(),
            outputs: VecDeque::new(),
            can_enforce: true,
            voting,
            encryption,
            lent_key: None,
            readmission: None,
            is_readmitted,
            lost: SortedMap::new(),
        };
        node.update_snapshot();
        for definition in node.db.definitions() {
            node.ipam.on_definition(definition, now);
        }
        for network in records::recently_deleted(&node.db) {
            node.ipam.forget_network(network, now);
        }
        node.update_ipam_members(now);
        if node.db.is_ready() {
            node.ipam.on_ready(now);
        }
        node.settle(now);
        Ok(node)
    }

    /// Makes this node the owner of all VNIs and default pools. Call this only on the node that has
    /// just created a new cluster with `weft init`.
    pub fn found_cluster(&mut self, pools: &ClusterPools, now: Instant) {
        self.ipam.found_cluster(pools, now);
        let default = vec![projects::mode::default_to_projects(&self.state, 0)];
        self.store_or_alarm("cannot store the default mode of names", default, now);
        self.settle(now);
    }

    /// Returns this node's id.
    pub const fn id(&self) -> NodeId {
        self.id
    }

    /// Returns the typed state. It is current after each call of the node.
    pub const fn state(&self) -> &State {
        &self.state
    }

    /// Stores a feature's writes in order, up to the first one that is refused.
    ///
    /// # Errors
    /// The cluster is full, or the replicated database refused a record.
    pub fn write(&mut self, writes: Writes, now: Instant) -> Result<(), RecordError> {
        if writes.is_empty() {
            return Ok(());
        }
        let result = self.store(writes, now);
        self.settle(now);
        result
    }

    /// Lowers the limit on cluster-wide records, for tests.
    pub const fn set_records_max(&mut self, max: usize) {
        self.state.records_max = max;
    }

    /// Whether all endpoints and networks have reached their target state, with nothing in
    /// progress.
    pub fn is_at_rest(&self) -> bool {
        self.state.endpoints.is_at_rest() && self.in_flight.asked.is_empty()
    }

    /// Read access to networkdb, for the simulator's invariants. The agent reads [`Self::state`].
    pub const fn db(&self) -> &NetworkDb {
        &self.db
    }

    /// Adds the peers' containers from the previous run's catalog. Call it before the first input.
    pub fn restore_catalog(&mut self, stored: &Catalog, now: Instant) {
        self.state.tracker.restore(&self.db, &self.state.records, self.id, stored, now);
        self.settle(now);
    }

    /// Read access to the address allocator.
    pub const fn ipam(&self) -> &Ipam {
        &self.ipam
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

    /// Starts leaving the cluster.
    ///
    /// The node stops admitting members, releases its unused address reservations, and hands over
    /// all its address ranges. [`Effect::HandedOver`] signals when to call [`NetworkDb::leave`].
    pub fn leave(&mut self, now: Instant) {
        self.state.endpoints.is_closed = true;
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
        self.expire_introductions(now);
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
        while self.in_flight.due.first().is_some_and(|(at, _)| *at <= now) {
            let Some((_, due)) = self.in_flight.due.pop_first() else { break };
            match due {
                Due::Endpoint(id) => self.in_flight.runnable.push_back(id),
                Due::Network(network) => self.end_lingering(network, now),
                Due::RetryRestore(id) => self.retry_restore(id),
            }
        }
        self.advance_encryption(now);
        self.settle(now);
    }

    /// The latest time at which to call [`Node::handle_timeout`].
    pub fn poll_timeout(&self) -> Option<Instant> {
        let db = self.db.poll_timeout().map(|(due, _)| due);
        let ipam = self.ipam.poll_timeout().map(|(due, _)| due);
        let endpoints = self.in_flight.due.first().map(|(due, _)| *due);
        let (tracker, voting) = (self.state.tracker.poll_timeout(), self.voting.poll_timeout());
        let readmission = self.readmission.as_ref().and_then(|one| one.deadline);
        let (encryption, mesh) =
            (self.encryption.commands.poll_timeout(), self.introductions_due());
        let vacancy = self.outdated.vacancy_retry;
        let all = [db, ipam, endpoints, tracker, voting, readmission, encryption, mesh, vacancy];
        all.into_iter().flatten().min()
    }

    /// Returns the next effect, or `None` when all are drained.
    pub fn poll_effect(&mut self) -> Option<Effect> {
        self.outputs.pop_front()
    }

    /// Passes outputs between networkdb and ipam, advances the endpoints and updates the state,
    /// until nothing is left to do.
    fn settle(&mut self, now: Instant) {
        loop {
            self.exchange(now);
            if self.encrypt_definitions(now) {
                continue;
            }
            if let Some(id) = self.in_flight.runnable.pop_front() {
                self.advance(id, now);
                continue;
            }
            if self.withdraw_lost(now) || self.update_projects(now) || self.repair_records(now) {
                continue;
            }
            self.update_catalog(now);
            if !self.take_vacancy(now) {
                return self.update_quorum_status();
            }
        }
    }

    /// Like [`Self::write`]. The state has the writes after the next [`Self::exchange`].
    fn store(&mut self, writes: Writes, now: Instant) -> Result<(), RecordError> {
        let mut result = Ok(());
        for write in writes {
            if write.needs_room(&self.db) {
                limits::check_room(&self.state)?;
            }
            if let Err(error) = write.store(&mut self.db, now) {
                let removal = write.fallback().ok_or_else(|| error.clone())?;
                // A new marker for each attempt would wake the writer again, for ever.
                if removal.replaces_value(&self.db) {
                    removal.store(&mut self.db, now)?;
                }
                result = Err(error);
            }
            self.outputs.extend(write.exceeded_limit.map(|it| Effect::Overflow(it.to_owned())));
        }
        result
    }

    /// Stores writes that no caller waits for. Returns whether there were any, and all succeeded.
    fn store_or_alarm(&mut self, failure: &str, writes: Writes, now: Instant) -> bool {
        let has_writes = !writes.is_empty();
        let Err(error) = self.store(writes, now) else { return has_writes };
        self.outputs.push_back(Effect::Alarm(format!("{failure}: {error}")));
        // The earlier writes of the batch are stored.
        self.exchange(now);
        false
    }

    fn update_snapshot(&mut self) {
        self.state.cluster = self.db.snapshot();
        self.validate_introductions();
    }

    /// Passes cluster-wide records and messages between the replicated database and the address
    /// allocator, until neither has more output.
    fn exchange(&mut self, now: Instant) {
        loop {
            let mut idle = true;
            while let Some(output) = self.db.poll_output() {
                idle = false;
                self.follow_db(&output);
                let Some(output) = readmission::filter(self, output) else { continue };
                self.update_derived(&output, now);
                self.update_voting(&output, now);
                self.update_encryption(&output);
                self.handle_db_output(output, now);
            }
            self.update_snapshot();
            while let Some(output) = self.ipam.poll_output() {
                idle = false;
                self.handle_ipam_output(output, now);
            }
            if idle {
                return self.finish_exchange();
            }
        }
    }

    /// Updates the state before an output is handled. The database emits its writes first, so the
    /// handler of an event sees all records.
    fn follow_db(&mut self, output: &weft_networkdb::Output) {
        use weft_networkdb::Output as Db;
        if let Db::Persist(write) = output {
            let change = Records::follow_write(&mut self.state.records, &self.db, write);
            if let Some(change) = change.filter(|_| self.readmission.is_none()) {
                self.on_change(&change);
            }
        } else if !matches!(output, Db::Datagram { .. } | Db::StreamFrame { .. } | Db::Table(_)) {
            self.update_snapshot();
        }
    }

    fn handle_db_output(&mut self, output: weft_networkdb::Output, now: Instant) {
        use weft_networkdb::Output as Db;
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
                if let Some(kind) = records::for_ipam(kind) {
                    self.ipam.handle_record(kind, &subject, &value, now);
                }
                return;
            }
            Db::App { from, channel, bytes } => {
                match channel {
                    IPAM_CHANNEL => self.ipam.handle_message(from, &bytes, now),
                    AGENTS_CHANNEL => self.outputs.push_back(Effect::PeerMessage { from, bytes }),
                    encryption::CHANNEL => self.handle_encryption_message(from, &bytes, now),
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
                    if let Some((kind, ranges)) = records::ipam_ranges(&self.db, &subject) {
                        self.ipam.handle_record(kind, &subject, ranges, now);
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
            Db::Outdated(who) => Effect::Alarm(self.state.outdated(who)),
            Db::Alarm(alarm) => Effect::Alarm(self.state.alarm(&alarm)),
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
                match RecordWrite::of_ipam(kind, subject, delta).store(&mut self.db, now) {
                    Ok(()) => return,
                    Err(error) => Effect::Alarm(format!("ipam record refused: {error}")),
                }
            }
            Ip::Message { to, bytes } => {
                self.db.send(to, IPAM_CHANNEL, bytes, now);
                return;
            }
            Ip::Done { ticket, result } if is_own(ticket) => {
                match self.in_flight.asked.remove(&ticket) {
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
                Effect::Alarm(self.state.allocation_alarm(&alarm))
            }
            Ip::LeaveDone { unacknowledged } => return self.handed_over(unacknowledged, now),
        };
        self.outputs.push_back(output);
    }

    fn update_ipam_members(&mut self, now: Instant) {
        let live = self.db.members().filter(|member| member.state.is_live());
        let alive: Vec<_> = live.map(|member| member.id).collect();
        let mesh_nodes =
            self.db.members().filter(|it| is_mesh_address(it.addr.ip()) && !it.state.is_gone());
        let mesh_nodes = mesh_nodes.map(|member| member.id).collect();
        self.ipam.set_unreliable(mesh_nodes);
        self.ipam.on_members(&alive, now);
    }
}
