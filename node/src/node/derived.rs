//! Keeps what the node derives from the records up to date: the catalog's services and projects,
//! and the records that follow from other records.

use std::mem::take;
use std::time::{Duration, Instant};

use weft_api::NetworkId;
use weft_collections::{SortedMap, SortedSet};
use weft_ipam::Space;
use weft_names::Project;
use weft_networkdb::{Member, MemberEvent, Output};

use super::Node;
use crate::access::{self, locality};
use crate::declaration::DECLARATIONS_TABLE;
use crate::effect::Effect;
use crate::projects::{mode, names, names_of};
use crate::records::{self, Change};
use crate::service::ServiceName;
use crate::services::{scoped, single};
use crate::state::entries::Entries;
use crate::{limits, policies};

/// The delay before a refused write of a single service's first owner is repeated.
const OWNER_RETRY_DELAY: Duration = Duration::from_secs(5);

/// What must be derived again.
#[derive(Debug)]
pub(super) struct Outdated {
    /// The networks whose services may have changed.
    services: SortedSet<NetworkId>,
    /// The networks whose [`Entries`] have changed.
    entries: SortedSet<NetworkId>,
    /// The projects whose names may have changed. `None` stands for all.
    projects: Option<SortedSet<Project>>,
    locality: bool,
    modes: bool,
    singles: bool,
    /// The agent must read the tunnels, the published ports and the policies again.
    host: bool,
    policy_copies: bool,
    mode_records: bool,
    owner_copies: bool,
    archive: bool,
    departures: bool,
    has_singles: bool,
    /// Some single service waits for its first host.
    has_vacancy: bool,
    /// When this node may try again to become that host.
    pub(super) vacancy_retry: Option<Instant>,
}

impl Outdated {
    pub(super) fn everything(networks: SortedSet<NetworkId>) -> Self {
        Self {
            services: networks.clone(),
            entries: networks,
            projects: None,
            locality: true,
            modes: true,
            singles: true,
            host: false,
            policy_copies: true,
            mode_records: true,
            owner_copies: true,
            archive: true,
            departures: true,
            has_singles: false,
            has_vacancy: false,
            vacancy_retry: None,
        }
    }
}

impl Node {
    /// Notes what depends on a record that has changed.
    pub(super) fn on_change(&mut self, change: &Change) {
        self.encryption.on_change(change);
        self.voting.on_change(change);
        let outdated = &mut self.outdated;
        if let Some(network) = change.network_of_table() {
            self.state.revision += 1;
            outdated.services.insert(network);
            (outdated.locality, outdated.host) = (true, true);
        }
        #[expect(
            clippy::wildcard_enum_match_arm,
            reason = "the node derives nothing from the rest"
        )]
        match change {
            Change::Archive => outdated.archive = true,
            Change::Departure => outdated.departures = true,
            Change::Ranges(network) | Change::Allocation(network) => {
                outdated.services.extend(*network);
            }
            Change::Tunnel(node) | Change::TunnelOverflow(node) => {
                self.state.tracker.peers.handle_record_change(*node);
                outdated.host = true;
            }
            Change::Policy(_) | Change::LostPolicy(_) => {
                (outdated.policy_copies, outdated.host) = (true, true);
            }
            Change::NameMode(_) => (outdated.modes, outdated.mode_records) = (true, true),
            Change::ProjectNames((_, project)) => {
                if let Some(all) = &mut outdated.projects {
                    all.insert(project.clone());
                }
            }
            Change::SingleOwner(_) => (outdated.singles, outdated.owner_copies) = (true, true),
            _ => {}
        }
    }

    /// Notes what depends on a member, a network or a table entry that has changed.
    pub(super) fn update_derived(&mut self, output: &Output, now: Instant) {
        let (outdated, state) = (&mut self.outdated, &mut self.state);
        if let Output::Table(event) = output {
            if Entries::TABLES.contains(&&*event.table) {
                outdated.entries.insert(event.network);
                state.revision += u64::from(&*event.table == DECLARATIONS_TABLE);
            }
            outdated.locality |= locality::depends_on(&self.db, event);
            state.tracker.handle_table_event(&self.db, event, now);
        } else if let Output::Member(event) = output {
            let (MemberEvent::Up(Member { id, .. })
            | MemberEvent::Renamed(Member { id, .. })
            | MemberEvent::Failed(id)
            | MemberEvent::Left(id)
            | MemberEvent::Forgotten(id)) = event;
            state.tracker.update_replaced(&self.db, *id);
            state.revision += 1;
            (outdated.policy_copies, outdated.mode_records) = (true, true);
            // A record can arrive before its node is known.
            if !matches!(event, MemberEvent::Renamed(_) | MemberEvent::Failed(_)) {
                outdated.projects = None;
            }
        } else if let Output::Defined(weft_api::Definition { id, .. }) | Output::Deleted(id) =
            output
        {
            state.revision += 1;
            outdated.services.insert(*id);
            outdated.entries.insert(*id);
            (outdated.projects, outdated.locality, outdated.modes) = (None, true, true);
            (outdated.singles, outdated.owner_copies) = (true, true);
            (outdated.policy_copies, outdated.mode_records) = (true, true);
        } else if let Output::Ready = output {
            state.revision += 1;
        }
    }

    /// Completes the state after the database's outputs have been handled.
    pub(super) fn finish_exchange(&mut self) {
        self.state.leaving = self.ipam.leaving_peers().collect();
        for network in take(&mut self.outdated.entries) {
            self.state.entries.reload(&self.db, network);
        }
        self.outputs.extend(take(&mut self.outdated.host).then_some(Effect::TunnelEnds));
    }

    /// Writes the records that follow from other records. Returns whether that may have caused
    /// output.
    pub(super) fn repair_records(&mut self, now: Instant) -> bool {
        if !self.db.is_ready() || self.readmission.is_some() {
            return false;
        }
        let mut is_written = false;
        if take(&mut self.outdated.policy_copies) {
            for write in policies::waiting::repairs(&self.state) {
                is_written |= self.store_or_alarm("cannot copy a policy", vec![write], now);
            }
        }
        if self.outdated.mode_records {
            // A peer's records are synchronised without an event.
            self.outdated.mode_records = mode::awaits_members(&self.state);
            let writes = mode::repairs(&self.state);
            is_written |=
                self.store_or_alarm("cannot store the mode of a network's names", writes, now);
        }
        if take(&mut self.outdated.owner_copies) {
            let writes = single::repairs(&self.state);
            is_written |= self.store_or_alarm("cannot copy the owner of a service", writes, now);
        }
        if take(&mut self.outdated.departures) {
            let writes = self.state.records.remove_overflow_of_departed(&self.state);
            is_written |= self.store_or_alarm("cannot remove a node's record", writes, now);
        }
        is_written || self.maintain_archive(now)
    }

    /// Switches to the archive when that is due, and frees what the archive has made unnecessary.
    fn maintain_archive(&mut self, now: Instant) -> bool {
        let mut writes = Vec::from_iter(limits::start_archiving(&self.state, &self.db));
        if take(&mut self.outdated.archive) && self.db.record_store().is_archiving() {
            self.ipam.retain_deleted(&|id| records::is_recently_deleted(&self.db, id));
            writes.extend(access::remove_unused(&self.state, &self.db));
        }
        self.store_or_alarm("cannot archive", writes, now)
    }

    /// Updates the catalog's projects, and returns whether a network's mode has changed.
    pub(super) fn update_projects(&mut self, now: Instant) -> bool {
        let state = &mut self.state;
        let changed: SortedMap<_, _> = match self.outdated.projects.replace(SortedSet::new()) {
            Some(some) => some.iter().map(|it| (it.clone(), names::merge(state, it))).collect(),
            None => {
                let mut all = names::merge_all(state);
                for (project, _) in state.catalog().project_names() {
                    all.entry(project.clone()).or_default();
                }
                all
            }
        };
        for (project, names) in changed {
            state.tracker.catalog.projects.set_names(project, names);
        }
        if !take(&mut self.outdated.modes) {
            return false;
        }
        let networks = mode::project_networks(state);
        let switched = state.tracker.catalog.projects.set_networks(networks);
        switched.iter().for_each(|network| self.publish_unique_names(*network, now));
        self.outdated.services.extend(switched.iter().copied());
        !switched.is_empty()
    }

    /// An endpoint in transition publishes its names when it has joined its sandbox.
    fn publish_unique_names(&mut self, network: NetworkId, now: Instant) {
        let state = &self.state;
        let outdated = state.endpoints.of(network).filter(|endpoint| {
            let published = state.catalog().container(network, endpoint.id);
            let published = published.filter(|it| it.project().is_some());
            published.is_some_and(|it| it.names != names_of(state, endpoint))
                && state.endpoints.life(endpoint.id).is_some_and(|life| life.transition.is_none())
        });
        for id in Vec::from_iter(outdated.map(|endpoint| endpoint.id)) {
            self.publish_hostnames(id, now);
        }
    }

    /// Updates the rest of the catalog. Call it once nothing else is left to do for an input.
    pub(super) fn update_catalog(&mut self, now: Instant) {
        let (db, services) = (&self.db, take(&mut self.outdated.services));
        let (tracker, ipam) = (&mut self.state.tracker, &self.ipam);
        let mut events = tracker.advance(db, &self.state.records, self.id, now);
        let owners = (db, self.voting.is_enabled().then_some(ipam));
        events.extend(tracker.resolve_duplicates(owners, self.id, !services.is_empty()));
        self.outputs.extend(events.into_iter().map(Effect::Table));
        if tracker.withholds_any() {
            self.outputs.retain(|it| !matches!(it, Effect::Table(it) if tracker.withholds(it)));
        }
        // A network's mode and its services decide which containers a declaration applies to.
        self.outdated.singles |= self.outdated.has_singles && !services.is_empty();
        services.into_iter().for_each(|network| self.update_services(network));
        if take(&mut self.outdated.locality) {
            let local_first = locality::all(&self.state);
            self.state.tracker.set_local_first(local_first);
        }
        if take(&mut self.outdated.singles) {
            let all = single::derive(&self.state);
            self.outdated.has_vacancy = all.values().flatten().any(|it| it.owner.is_none());
            self.outdated.has_singles = !all.is_empty();
            self.state.tracker.catalog.set_singles(all);
        }
    }

    fn update_services(&mut self, network: NetworkId) {
        let definition = self.db.definition(network);
        let pools = definition.into_iter().flat_map(|it| &it.subnets).map(|subnet| subnet.pool);
        let reserved =
            pools.flat_map(|pool| self.ipam.allocations(Space::Subnet { network, pool }));
        let reserved = Vec::from_iter(reserved.filter(|it| ServiceName::of(&it.1).is_some()));
        if self.state.virtual_ips.get(&network).map_or(&[][..], AsRef::as_ref) != reserved {
            self.state.virtual_ips.remove(&network);
            self.state
                .virtual_ips
                .extend((!reserved.is_empty()).then(|| (network, reserved.into())));
        }
        let services = definition.map(|it| scoped::of_network(&self.state, it));
        self.state.tracker.set_services(network, services.unwrap_or_default());
    }

    /// Takes a single service without an owner if this host runs it. Returns whether it wrote.
    pub(super) fn take_vacancy(&mut self, now: Instant) -> bool {
        self.outdated.vacancy_retry.take_if(|due| *due <= now);
        let may_write = self.outdated.vacancy_retry.is_none() && self.readmission.is_none();
        if !self.outdated.has_vacancy || !may_write {
            return false;
        }
        let Some((service, writes)) = single::take_vacancy(&self.state) else { return false };
        match self.store(writes, now) {
            // The write changes the records, which sets this again if another vacancy remains.
            Ok(()) => self.outdated.has_vacancy = false,
            Err(error) => {
                let text = format!("cannot store the owner of service `{service}`: {error}");
                self.outputs.push_back(Effect::Alarm(text));
                self.outdated.vacancy_retry = Some(now + OWNER_RETRY_DELAY);
            }
        }
        true
    }
}
