//! The database: a state machine that combines membership, transport, tables, cluster-wide records
//! and the agreement on proposed changes.

mod admission;
mod counting;
mod datagrams;
mod fence;
mod flapping;
mod forget;
mod history;
mod keys;
mod leave;
mod lockout;
mod mesh;
mod networks;
mod parts;
mod snapshot;
mod source_addresses;
mod streams;
mod tables;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::net::{IpAddr, SocketAddr};
use std::time::Instant;

use rand::{Rng, SeedableRng};
use rand_chacha::ChaCha8Rng;
use weft_api::{NodeId, Space, Write};
use weft_collections::SortedMap;

pub use flapping::Symptoms;
pub use history::History;
pub use keys::{KeyRole, KeyStatus, RetireError};
pub use lockout::{is_own_record, readmission_key, report_rejected_keys};
pub use snapshot::Snapshot;

use crate::config::Config;
use crate::db::admission::Admission;
use crate::db::datagrams::Channel;
use crate::db::fence::Fence;
use crate::db::flapping::Flapping;
use crate::db::leave::Leave;
use crate::db::lockout::Lockout;
use crate::db::source_addresses::SourceAddresses;
use crate::keys::{Keyring, RING_SUBJECT, RingJoin, UseJoin};
use crate::membership::Membership;
use crate::membership::dialer::{Dialer, Target};
use crate::membership::identity::{FIRST_RENEWAL, Identity, NAME_MAX};
use crate::membership::probing::Probing;
use crate::membership::removed_nodes::Gone;
use crate::membership::roster::Roster;
use crate::output::{Counters, JoinRefusal, Member, MemberState, Output, Reason, RestoreError};
use crate::proposals::{DefinitionJoin, Definitions, DeletedJoin, GoneJoin, Proposals};
use crate::records::archive::PageJoin;
use crate::records::{Join, RecordKind};
use crate::sync::{self, Sync, SyncConfig};
use crate::times::DurationHistogram;
use crate::wire::outbox::Outbox;
use crate::wire::streams::Streams;

/// One node's database. The crate documentation describes its event loop and has an example.
pub struct NetworkDb {
    config: Config,
    membership: Membership,
    dialer: Dialer,
    admission: Admission,
    fence: Fence,
    flapping: Flapping,
    lockout: Lockout,
    history: History,
    sources: SourceAddresses,
    /// See [`NetworkDb::learn_source_addresses`].
    learns_sources: bool,
    /// Whether a join was requested since this process started.
    asked_to_join: bool,
    /// The address of the peer that reported that this node was removed with `weft forget`, or that
    /// this node's disk was rolled back.
    told_by: Option<SocketAddr>,
    /// See [`NetworkDb::second_cluster`].
    second_cluster: Option<(SocketAddr, Instant)>,
    /// See [`NetworkDb::set_voters`].
    voters: BTreeSet<NodeId>,
    streams: Streams,
    channels: SortedMap<NodeId, Channel>,
    outbox: Outbox,
    sync: Sync,
    proposals: Proposals,
    keyring: Keyring,
    /// The peer for which `Output::Outdated` was emitted, until it returns or the keys change.
    outdated: Option<NodeId>,
    /// Whether a peer dialled for the current join rejected all of this node's keys.
    wrong_key: bool,
    definitions: Definitions,
    definition_rule: networks::DefinitionRule,
    join: Joining,
    leave: Leave,
    /// Whether new nodes are refused.
    shut: bool,
    ready: Readiness,
    /// When this node began to wait for its peers' records.
    syncing_since: Instant,
    rolled_back: bool,
    rng: ChaCha8Rng,
    writes: VecDeque<Write>,
    outputs: VecDeque<Output>,
    counters: Counters,
}

/// The state of a join.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Joining {
    /// No join is in progress.
    Idle,
    /// The join addresses (seeds) are being dialled.
    Trying,
    /// Every join address has failed at least once, and the failure was reported. Retries continue.
    Reported,
}

/// Whether this node may allocate addresses and transfer them to peers.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Readiness {
    /// Not evaluated since startup.
    Unknown(Instant),
    Waiting,
    Ready,
}

impl std::fmt::Debug for NetworkDb {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("NetworkDb")
            .field("config", &self.config)
            .field("membership", &self.membership)
            .field("dialer", &self.dialer)
            .field("streams", &self.streams)
            .field("channels", &self.channels)
            .field("proposals", &self.proposals)
            .field("keyring", &self.keyring)
            .field("definitions", &self.definitions)
            .field("leave", &self.leave)
            .field("ready", &self.ready)
            .field("writes", &self.writes)
            .field("outputs", &self.outputs)
            .finish_non_exhaustive()
    }
}

/// Derives an independent random seed for each component.
fn seeds(seed: [u8; 32]) -> [[u8; 32]; 4] {
    let mut rng = ChaCha8Rng::from_seed(seed);
    std::array::from_fn(|_| {
        let mut seed = [0; 32];
        rng.fill_bytes(&mut seed);
        seed
    })
}

impl NetworkDb {
    /// Creates a database from the records that an earlier run stored. There are none at the first
    /// start.
    ///
    /// A new database is a single-node cluster until [`NetworkDb::join`] joins another cluster.
    ///
    /// # Errors
    /// [`RestoreError`] if a stored record cannot be decoded.
    pub fn new(
        mut config: Config,
        restored: Vec<(Space, Vec<u8>, Vec<u8>)>,
        now: Instant,
    ) -> Result<Self, RestoreError> {
        let [membership_seed, sync_seed, proposals_seed, own_seed] = seeds(config.seed);
        let identity = own_identity(&config);
        let members = Roster::restore(&restored)?;
        let stored_address = members.get(&config.node).map(|own| own.addr);
        let sync = Sync::new(
            SyncConfig {
                node: config.node,
                seed: sync_seed,
                limits: config.limits.sync.clone(),
                timing: config.timing.sync.clone(),
                joins: joins(&mut config),
            },
            &restored,
            now,
        )?;
        let proposals = Proposals::new(
            config.node,
            proposals_seed,
            config.timing.proposal_timeout,
            restored
                .iter()
                .filter(|(space, ..)| *space == Space::Proposals)
                .map(|(_, key, value)| (key.as_slice(), value.as_slice())),
            now,
        )
        .map_err(|error| RestoreError::Proposals(error.to_string()))?;
        let (limits, timing) = (&config.limits, &config.timing);
        let ring_record = sync.record(RecordKind::KEYS, RING_SUBJECT);
        let keyring = Keyring::new(&config.keys, &restored, ring_record, timing.key_rest, now)?;
        let mut db = Self {
            membership: Membership::new(identity, membership_seed, limits, timing, members),
            dialer: Dialer::new(config.node, timing.greet_first, timing.greet_longest),
            admission: Admission::default(),
            fence: Fence::restore(&restored)?,
            flapping: Flapping::default(),
            lockout: Lockout::default(),
            history: History::restore(config.node, config.boot, &restored)?,
            sources: SourceAddresses::restore(&restored)?,
            learns_sources: false,
            asked_to_join: false,
            told_by: None,
            second_cluster: None,
            voters: BTreeSet::new(),
            streams: Streams::new(
                timing.stream_patience,
                timing.stream_idle,
                limits.stream_queue_bytes,
            ),
            channels: SortedMap::new(),
            outbox: Outbox::default(),
            sync,
            proposals,
            keyring,
            outdated: None,
            wrong_key: false,
            definitions: Definitions::default(),
            definition_rule: |_, _| false,
            join: Joining::Idle,
            leave: Leave::None,
            shut: false,
            ready: Readiness::Unknown(now),
            syncing_since: now,
            rolled_back: false,
            rng: ChaCha8Rng::from_seed(own_seed),
            writes: VecDeque::new(),
            outputs: VecDeque::new(),
            counters: Counters::default(),
            config,
        };
        db.verify_own_address(stored_address, now);
        db.start(now);
        Ok(db)
    }

    /// Passes the restored state to the components, and schedules a hello to every known peer.
    fn start(&mut self, now: Instant) {
        let own = self.config.node;
        let kinds = [RecordKind::DEFINITION, RecordKind::ARCHIVED_NETWORKS, RecordKind::DELETED];
        for kind in kinds {
            for (subject, value) in self.sync.records(kind) {
                self.definitions.on_record(kind, subject, value);
            }
        }
        for kind in [RecordKind::LEFT, RecordKind::FORGOTTEN] {
            let subjects: Vec<Vec<u8>> =
                self.sync.records(kind).map(|(subject, _)| subject.to_vec()).collect();
            for subject in subjects {
                self.on_gone_record(kind, &subject, now);
            }
        }
        let members: Vec<Member> = self.membership.roster().iter().cloned().collect();
        for member in members.iter().filter(|member| member.id != own) {
            if let Some(gone) = Gone::of(member.state) {
                self.sync.on_member(member.id, parts::gone_change(gone), now);
                if gone == Gone::Forgotten {
                    self.dialer.want(Target::Forgotten(member.id), now);
                }
            } else {
                self.sync.on_member(member.id, sync::MemberChange::Failed, now);
                self.dialer.want(Target::Node(member.id), now);
            }
        }
        self.settle(now);
        self.start_keys(now);
    }

    /// Joins through any of the seeds. Ends with [`Output::Joined`] or [`Output::JoinFailed`].
    /// Unreachable seeds are retried even after a failure was reported.
    pub fn join(&mut self, seeds: &[SocketAddr], now: Instant) {
        if seeds.is_empty() {
            let reason = JoinRefusal::Unreachable("no seed was given".to_owned());
            self.outputs.push_back(Output::JoinFailed { reason });
            return;
        }
        self.join = Joining::Trying;
        self.asked_to_join = true;
        self.wrong_key = false;
        for seed in seeds {
            self.dialer.want(Target::Seed(*seed), now);
        }
        self.dial(now);
        self.settle(now);
    }

    /// Cancels a join. The node continues with the peers that it knows.
    pub fn end_join(&mut self, now: Instant) {
        self.join = Joining::Idle;
        lockout::end(self, now);
        self.keyring.lend(None);
        self.drop_seeds();
        self.settle(now);
    }

    /// Handles all expired timers.
    pub fn handle_timeout(&mut self, now: Instant) {
        let due = self.timeouts().into_iter().filter(|(at, _)| at.is_some_and(|at| at <= now));
        for (_, reason) in due.collect::<Vec<_>>() {
            match reason {
                Reason::Start => self.ready = Readiness::Waiting,
                Reason::Membership => self.membership.handle_timeout(now),
                Reason::Sync => self.sync.handle_timeout(now),
                Reason::Proposals => {
                    self.with_proposals(|proposals, view| proposals.handle_timeout(view, now))
                }
                Reason::Join => self.dial(now),
                Reason::Streams => self.close_idle(now),
                Reason::Leave => self.drive_leave(now),
            }
        }
        self.dial(now);
        self.settle(now);
    }

    /// Returns the deadline for the next call of [`NetworkDb::handle_timeout`], and its reason.
    pub fn poll_timeout(&self) -> Option<(Instant, Reason)> {
        if self.leave == Leave::Done {
            return None;
        }
        self.timeouts().into_iter().filter_map(|(at, reason)| Some((at?, reason))).min()
    }

    fn timeouts(&self) -> [(Option<Instant>, Reason); 7] {
        let start = match self.ready {
            Readiness::Unknown(at) => Some(at),
            Readiness::Waiting | Readiness::Ready => None,
        };
        [
            (start, Reason::Start),
            (self.membership.poll_timeout(), Reason::Membership),
            (self.sync.poll_timeout().map(|(at, _)| at), Reason::Sync),
            (self.proposals.poll_timeout().map(|(at, _)| at), Reason::Proposals),
            (self.dialer.poll_timeout().filter(|_| !self.is_verifying_move()), Reason::Join),
            (self.streams.poll_timeout(), Reason::Streams),
            (self.leave.poll_timeout(), Reason::Leave),
        ]
    }

    /// Returns the next output, if any. Writes come first.
    pub fn poll_output(&mut self) -> Option<Output> {
        loop {
            if let Some(write) = self.writes.pop_front() {
                self.history.count_write();
                return Some(Output::Persist(write));
            }
            if let Some(write) = self.history.poll_write(self.membership.roster()) {
                return Some(Output::Persist(write));
            }
            if let Some(output) = self.outputs.pop_front() {
                return Some(output);
            }
            if !self.seal_next() {
                return None;
            }
        }
    }

    /// Returns the live and failed nodes, including this one, and the most recently removed nodes,
    /// sorted by id. [`NetworkDb::gone`] lists all removed nodes.
    pub fn members(&self) -> impl Iterator<Item = &Member> {
        self.membership.roster().iter()
    }

    /// Returns a node's member record. A node that was removed long ago has no record, but
    /// [`NetworkDb::standing`] still returns its state.
    pub fn member(&self, node: NodeId) -> Option<&Member> {
        self.membership.roster().get(node)
    }

    /// Returns the detection of restored disks.
    pub fn history(&mut self) -> &mut History {
        &mut self.history
    }

    /// Learns and stores the addresses from which peers send, for [`Self::source_addresses`].
    pub fn learn_source_addresses(&mut self, now: Instant) {
        self.learns_sources = true;
        self.settle(now);
    }

    /// Returns the learned and the advertised addresses of a current or former member.
    pub fn source_addresses(&self, member: &Member) -> impl Iterator<Item = IpAddr> {
        self.sources.of(member)
    }

    /// Returns `false` until a node that has just been upgraded has had time to learn its peers'
    /// addresses.
    pub fn knows_source_addresses(&self) -> bool {
        self.sources.is_complete()
    }

    /// If a peer keeps alternating between failed and alive, returns how often it has returned.
    pub fn flapping(&self, node: NodeId, symptoms: Symptoms, now: Instant) -> Option<u32> {
        self.flapping.returns(node, symptoms, now)
    }

    /// Returns all nodes that ever left or were removed with `weft forget`, sorted by id.
    pub fn gone(&self) -> impl Iterator<Item = (NodeId, MemberState)> {
        self.membership.roster().all_gone().map(|(node, gone)| (node, gone.into()))
    }

    /// Returns a node's state.
    pub fn standing(&self, node: NodeId) -> Option<MemberState> {
        let roster = self.membership.roster();
        let gone = roster.gone(node).map(MemberState::from);
        gone.or_else(|| roster.get(node).map(|member| member.state))
    }

    /// Returns whether the cluster-wide records have been synchronised with every live peer since
    /// startup.
    pub fn is_ready(&self) -> bool {
        self.ready == Readiness::Ready
    }

    /// Returns the counters since startup.
    pub fn counters(&self) -> &Counters {
        &self.counters
    }

    /// Returns the number of recent probes (at most 64), and how many of them timed out. A node
    /// without peers sends no probes.
    pub fn probes(&self) -> (u32, u32) {
        self.membership.probes()
    }

    /// Returns the probe statistics since startup.
    pub fn probing(&self) -> &Probing {
        self.membership.probing()
    }

    /// Returns how long this node's writes took to be acknowledged by every node of their network.
    ///
    /// The times include the delay before acknowledgements are requested
    /// ([`sync::Timing::confirm`]). Large bursts of writes, and networks of more than
    /// [`sync::Limits::push_to_all`] nodes, are not measured, because they request no
    /// acknowledgements.
    pub fn write_spread(&self) -> &DurationHistogram {
        self.sync.write_spread()
    }

    /// Returns the counters for the replication of tables and cluster-wide records.
    pub fn sync_counters(&self) -> &sync::Counters {
        self.sync.counters()
    }

    /// Flushes batched changes before a graceful stop. The node does not leave: its entries remain,
    /// and its peers detect that it has stopped.
    pub fn shutdown(&mut self, now: Instant) {
        self.sync.flush(now);
        self.history.save();
        self.settle(now);
        let streams: Vec<_> = self.streams.ids().collect();
        for stream in streams {
            self.streams.remove(stream);
            self.outputs.push_back(Output::CloseStream { stream });
        }
    }
}

fn own_identity(config: &Config) -> Identity {
    let mut name = config.name.clone();
    while name.len() > NAME_MAX {
        name.pop();
    }
    let renewal = FIRST_RENEWAL;
    Identity { node: config.node, boot: config.boot, renewal, addr: config.advertise, name }
}

/// Returns the caller's merge functions plus those for this crate's kinds of cluster-wide records.
fn joins(config: &mut Config) -> BTreeMap<RecordKind, Box<dyn Join>> {
    let mut joins = std::mem::take(&mut config.joins);
    joins.insert(RecordKind::DEFINITION, Box::new(DefinitionJoin));
    joins.insert(RecordKind::DELETED, Box::new(DeletedJoin));
    joins.insert(RecordKind::LEFT, Box::new(GoneJoin));
    joins.insert(RecordKind::FORGOTTEN, Box::new(GoneJoin));
    joins.insert(RecordKind::ARCHIVING, Box::new(GoneJoin));
    joins.insert(RecordKind::ARCHIVED_NETWORKS, Box::new(PageJoin::Networks));
    joins.insert(RecordKind::ARCHIVED_RECORDS, Box::new(PageJoin::Records));
    joins.insert(RecordKind::KEYS, Box::new(RingJoin));
    joins.insert(RecordKind::KEY_USE, Box::new(UseJoin));
    joins
}
