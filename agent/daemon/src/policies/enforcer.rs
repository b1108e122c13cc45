//! Compiles the replicated network policies, and passes them to this host's data path.

mod cache;
mod dns;
mod flow_log;
mod network;
mod own_perimeter;

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::OptionFuture;
use tokio::sync::{Mutex, watch};
use tokio::time::{Instant, sleep, sleep_until, timeout};
use weft_agent_client::policy::{Flow, FlowQuery};
use weft_agent_client::views::{Severity, Topic};
use weft_api::control::{AgentError, Answer};
use weft_api::{EndpointId, NetworkId, Stamp};
use weft_collections::{SortedMap, SortedSet};
use weft_datapath::watch::Changes;
use weft_node::Observation;
use weft_node::State;
use weft_node::endpoints::{EgressProvider, Endpoint};
use weft_node::policies::{self, Versions, waiting};
use weft_node::records::BY_NAME;
use weft_policy::{Mode, Policy};

use self::cache::Cache;
use self::flow_log::FlowLog;
use self::network::{Inherited, Inputs};
use self::own_perimeter::OwnPerimeter;
use crate::core::CoreHandle;
use crate::core::catalog::CatalogHandle;
use crate::drivers::overlay_driver::OverlayDriver;
use crate::engine::EngineState;
use crate::runtime::journal::{Journal, now_ms};

pub(crate) use self::flow_log::{backends_at, selector_at};
pub(crate) use self::network::{Enforced, compiling};

/// The interval at which flow records are read from the kernel, while any network has a policy.
const COLLECT_INTERVAL: Duration = Duration::from_secs(1);
/// The interval at which the policies are read even without a change.
const POLL_INTERVAL: Duration = Duration::from_secs(5);
/// The minimum interval between writes of the flows and the tables to the run directory.
const SAVE_INTERVAL: Duration = Duration::from_secs(10);
/// How long a new container is held back, so that its peers know it before its first packet. Peers
/// do not report when their filters have a record, and a slow peer must not delay every start.
const PROPAGATION_DELAY: Duration = Duration::from_millis(25);
/// How long a node may take to receive and apply an edit before it is reported as pending.
const EDIT_TIMEOUT: Duration = Duration::from_secs(5);

/// The networks that have a policy.
pub(crate) type Networks = SortedMap<NetworkId, Arc<Enforced>>;

/// What the data path was last given.
#[derive(Debug, Clone, Default)]
struct Applied {
    versions: Versions,
    networks: Networks,
    flow_losses: FlowLosses,
}

/// When each network's recorded flows were lost in a reboot, in milliseconds since 1970.
type FlowLosses = SortedMap<NetworkId, u64>;

/// Enforces the network policies on this host.
#[derive(Debug)]
pub(crate) struct Enforcer {
    core: CoreHandle,
    overlay: OverlayDriver,
    journal: Journal,
    pub(crate) perimeter: OwnPerimeter,
    /// `None` until the first update.
    applied: watch::Sender<Option<Applied>>,
    /// Locked during an update, so updates run in order.
    state: Mutex<Collected>,
    pub(crate) resolver: dns::ResolverLink,
}

#[derive(Debug)]
struct Collected {
    cache: Cache,
    /// What the previous agent left, until the first update.
    inherited: SortedMap<NetworkId, Inherited>,
    flows: FlowLog,
    /// The networks that enforce a policy on Docker's veths. A network stays listed if this node
    /// loses its definition, because its containers are detached only afterwards.
    guarded: SortedSet<NetworkId>,
}

impl Collected {
    /// `before` is `None` in the first update. If the previous agent has then left no table for a
    /// network with a policy, a reboot has emptied the run directory.
    fn update_flow_losses(&self, before: Option<FlowLosses>, networks: &Networks) -> FlowLosses {
        let mut losses = before.clone().unwrap_or_else(|| self.cache.flow_losses());
        for (id, network) in networks.iter().filter(|_| before.is_none()) {
            let query = FlowQuery { network: Some(network.name.clone()), ..FlowQuery::default() };
            let has_table = self.inherited.get(id).is_some_and(|it| it.table.is_some());
            if !has_table && self.flows.select(&query).is_empty() {
                losses.entry(*id).or_insert_with(now_ms);
            }
        }
        losses.retain(|id, _| networks.contains_key(id));
        if before.is_none_or(|before| before != losses) {
            self.cache.store_flow_losses(&losses);
        }
        losses
    }

    fn save_flows(&mut self, interval: Duration) {
        if let Some(flows) = self.flows.unsaved(interval) {
            self.cache.store_flows(&flows);
        }
    }
}

impl Enforcer {
    pub(crate) fn new(
        core: CoreHandle,
        overlay: OverlayDriver,
        journal: Journal,
        engine: EngineState,
        run_dir: &Path,
    ) -> Self {
        let cache = Cache::new(run_dir);
        let flows = FlowLog::new(cache.flows());
        let state =
            Collected { inherited: SortedMap::new(), flows, cache, guarded: SortedSet::new() };
        let perimeter = OwnPerimeter::new(core.clone(), overlay.clone(), engine);
        Self {
            core,
            overlay,
            journal,
            perimeter,
            applied: watch::Sender::new(None),
            state: Mutex::new(state),
            resolver: Default::default(),
        }
    }

    /// Reads what the previous agent left. Call it before the core runs and changes the catalog.
    pub(crate) async fn inherit(&self, catalog: &CatalogHandle) {
        let mut state = self.state.lock().await;
        for (id, table) in state.cache.tables() {
            if table.0.iter().any(enforces_all) {
                state.guarded.insert(id);
            }
            state.inherited.entry(id).or_default().table = Some(table);
        }
        if !state.guarded.is_empty() {
            self.overlay.set_guarded(state.guarded.clone()).await;
        }
        for (id, network) in catalog.borrow().catalog.networks() {
            let endpoints = network.containers().map(|(endpoint, _)| endpoint);
            state.inherited.entry(id).or_default().endpoints = endpoints.collect();
        }
    }

    /// Returns the policies in force on this host.
    pub(crate) fn networks(&self) -> Networks {
        self.applied.borrow().as_ref().map(|one| one.networks.clone()).unwrap_or_default()
    }

    /// Follows `changes` and the catalog until the agent stops, which leaves the filters in force.
    pub(crate) async fn run(&self, mut changes: watch::Receiver<()>, mut catalog: CatalogHandle) {
        let mut address_changes = None;
        loop {
            changes.mark_unchanged();
            catalog.mark_unchanged();
            let start = Instant::now();
            self.update().await;
            if self.networks().is_empty() {
                address_changes = None;
                drop(changes.changed().await);
                continue;
            }
            if address_changes.is_none() {
                address_changes = Changes::of_addresses().ok();
                self.perimeter.read_addresses().await;
                // Without a subscription, each round reads the addresses for the next one.
                if address_changes.is_some() {
                    changes.mark_changed();
                }
            }
            for network in self.networks().into_keys() {
                self.perimeter.publish(network).await;
            }
            // During a burst of changes, use at most half a core.
            sleep(start.elapsed().min(COLLECT_INTERVAL)).await;
            let address_change = OptionFuture::from(address_changes.as_mut().map(Changes::next));
            tokio::select! {
                _ = changes.changed() => {}
                Ok(()) = catalog.changed() => {}
                Some(()) = address_change => drop(self.perimeter.read_addresses().await),
                () = self.collect_until(start + POLL_INTERVAL) => {}
            }
        }
    }

    async fn collect_until(&self, deadline: Instant) {
        while Instant::now() < deadline {
            sleep_until(deadline.min(Instant::now() + COLLECT_INTERVAL)).await;
            self.collect(&mut *self.state.lock().await, &Networks::new()).await;
        }
    }

    /// Moves the kernel's flow records into the log. `before` names containers that have just left.
    async fn collect(&self, state: &mut Collected, before: &Networks) {
        let mut records = self.overlay.take_flow_records().await;
        records.extend(self.resolver.take_records());
        state.flows.add(&records, [&self.networks(), before]);
        state.save_flows(SAVE_INTERVAL);
    }

    /// Saves the recorded flows and the last good tables for the next agent.
    pub(crate) async fn save(&self) {
        let mut state = self.state.lock().await;
        state.save_flows(Duration::ZERO);
        if state.inherited.is_empty() {
            state.cache.store_tables(&self.networks(), Duration::ZERO).await;
        }
    }

    /// Returns the flows that this host has recorded.
    pub(crate) async fn flows(&self, query: &FlowQuery) -> Vec<Flow> {
        let mut state = self.state.lock().await;
        self.collect(&mut state, &Networks::new()).await;
        state.flows.select(query)
    }

    /// Returns how many seconds ago a reboot ended an earlier record of a network's flows.
    pub(crate) fn flows_lost_s(&self, network: NetworkId) -> Option<u64> {
        let lost_ms = *self.applied.borrow().as_ref()?.flow_losses.get(&network)?;
        Some(now_ms().saturating_sub(lost_ms) / 1000)
    }

    /// Applies the current policies and containers, and returns once the kernel has them.
    pub(crate) async fn update(&self) {
        let mut state = self.state.lock().await;
        let before = self.applied.borrow().clone();
        let known = before.as_ref().map(|one| one.networks.clone()).unwrap_or_default();
        let (current, own) = (known.clone(), self.perimeter.addresses().await);
        let mut known_guarded = state.guarded.clone();
        let read = self.core.read_snapshot(move |snapshot| {
            let Some(state) = snapshot.state() else { return Default::default() };
            let versions = policies::versions(state);
            // A Swarm's tasks can outlive their network, and keep its last table until they stop.
            let mut deleted = current.clone();
            deleted.retain(|id, _| {
                state.is_deleted(*id) && state.endpoints().of(*id).next().is_some()
            });
            known_guarded.retain(|id| {
                state.definition(*id).is_some()
                    || (state.is_deleted(*id) && state.endpoints().of(*id).next().is_none())
            });
            (Inputs::of_all(state, &versions, &current, &own), versions, deleted, known_guarded)
        });
        // This fails only while the agent stops.
        let Ok((inputs, versions, mut networks, known_guarded)) = read.await else { return };
        for (id, inputs) in inputs {
            let inherited = state.inherited.get(&id).cloned().unwrap_or_default();
            let network = inputs.compile(known.get(&id), inherited).await;
            if network.error.as_ref() != known.get(&id).and_then(|old| old.error.as_ref()) {
                self.note_compile_result(&network);
            }
            networks.insert(id, network);
        }
        let mut guarded = &state.guarded - &known_guarded;
        guarded.extend(networks.iter().filter(|(_, it)| is_guarded(it)).map(|(id, _)| *id));
        if guarded != state.guarded {
            self.overlay.set_guarded(guarded.clone()).await;
            state.guarded = guarded;
        }
        state.cache.store_tables(&networks, SAVE_INTERVAL).await;
        let is_same = |(id, new): (_, &Arc<Enforced>)| {
            known.get(id).is_some_and(|old| Arc::ptr_eq(&old.table, &new.table))
        };
        let is_changed = networks.len() != known.len() || !networks.iter().all(is_same);
        if is_changed || before.is_none() {
            self.install(&networks).await;
        }
        if let Some(before) = &before {
            self.note_conflicts(&before.versions, &versions).await;
        }
        let flow_losses = state.update_flow_losses(before.map(|it| it.flow_losses), &networks);
        self.applied.send_modify(|applied| {
            *applied = Some(Applied { versions, networks: networks.clone(), flow_losses });
            if is_changed {
                self.resolver.note_change();
            }
        });
        state.inherited.clear();
        if is_changed {
            state.flows.keep(&networks);
            self.collect(&mut state, &known).await;
        }
    }

    async fn install(&self, networks: &Networks) {
        let tables = networks.iter().map(|(id, network)| (*id, network.table.clone()));
        self.overlay.set_policies(tables.collect()).await;
        if self.overlay.policy_status().await.unavailable.is_some() {
            self.core.notify(Observation::CannotEnforce).await;
        }
    }

    /// Records that a network's policies have stopped compiling, or compile again.
    fn note_compile_result(&self, Enforced { name, error, last_good, .. }: &Enforced) {
        let (severity, text) = match error {
            Some(error) => {
                tracing::error!(network = name, error, "cannot compile the network's policies");
                let otherwise =
                    if last_good.is_some() { "" } else { ", or a stricter one if it has none" };
                (Severity::Error, format!("uses its last good policy table{otherwise}: {error}"))
            }
            None => (Severity::Info, "uses its current policies again".to_owned()),
        };
        self.journal.record((severity, Topic::Policy), Some(name), name, &text);
    }

    async fn note_conflicts(&self, before: &Versions, now: &Versions) {
        for (network, versions) in now {
            for (name, version) in versions.iter().filter(|(_, one)| !one.overruled.is_empty()) {
                if before.get(network).and_then(|all| all.get(name)) == Some(version) {
                    continue;
                }
                let (network, version) = (*network, version.clone());
                let described = self.core.read(move |state| {
                    (state.network_name(network), policies::describe_conflict(state, &version))
                });
                let Ok((network, text)) = described.await else { return };
                let (class, subject) =
                    ((Severity::Warning, Topic::Policy), format!("policy {name}"));
                self.journal.record(class, Some(&network), &subject, &text);
            }
        }
    }

    /// Waits until the policies that waited for a network are in force, before its first local
    /// container gets an interface.
    pub(crate) async fn prepare(&self, network: NetworkId) -> Answer<()> {
        self.await_records("this node has not received the cluster's policies yet", move |node| {
            !policies::are_incomplete(node, network)
                || node.endpoints().of(network).any(|one| one.sandbox.is_some())
        })
        .await?;
        let read = self.core.read(move |state| policies::versions(state).remove(&network));
        let stored = read.await?;
        let applied =
            self.applied.borrow().as_ref().and_then(|all| all.versions.get(&network).cloned());
        if stored != applied {
            self.update().await;
        }
        Ok(())
    }

    async fn await_records(
        &self,
        if_late: &str,
        have_arrived: impl Fn(&State) -> bool + Send,
    ) -> Answer<()> {
        if self.core.wait_until(EDIT_TIMEOUT, have_arrived).await? {
            return Ok(());
        }
        Err(AgentError::transient(if_late))
    }

    /// Waits until the policies apply to a container that has just been announced, here and
    /// probably on the other hosts. A dropped SYN would delay its first connection by a second.
    pub(crate) async fn admit(&self, network: NetworkId) {
        if self.networks().contains_key(&network) {
            tokio::join!(self.update(), sleep(PROPAGATION_DELAY));
            self.resolver.flush().await;
        }
    }

    /// Waits until an edit of a policy, or a later edit, is in force on this host.
    pub(crate) async fn await_edit(
        &self,
        (network, name): (NetworkId, &str),
        stamp: Stamp,
    ) -> Answer<()> {
        if network == BY_NAME {
            let key = name.to_owned();
            let has_edit = move |state: &State| waiting::has_edit(state, &key, stamp);
            return self.await_records("the change has not arrived yet", has_edit).await;
        }
        let mut applied = self.applied.subscribe();
        let has_edit = |applied: &Option<Applied>| {
            let version = applied.as_ref().and_then(|all| all.versions.get(&network)?.get(name));
            version.is_some_and(|version| version.stamp >= stamp)
        };
        if timeout(EDIT_TIMEOUT, applied.wait_for(has_edit)).await.is_err() {
            return Err(AgentError::unavailable("the change has not arrived yet"));
        }
        self.resolver.flush().await;
        let own_error = self.networks().get(&network).and_then(|one| one.error.clone());
        let error = own_error.or(self.overlay.policy_status().await.error);
        error.map_or(Ok(()), |error| Err(AgentError::internal(error)))
    }

    /// Waits until the veths that Docker has created so far have their filters.
    pub(crate) async fn filter_engine_links(&self) {
        if self.networks().values().any(|network| network.table.covers_all()) {
            self.overlay.filter_engine_links().await;
        }
    }

    /// Closes the interface before its endpoint leaves, unless another network needs it. Docker
    /// removes the interface and the published ports only afterwards.
    pub(crate) async fn before_leave(&self, id: EndpointId) {
        let mut networks = self.networks();
        networks.retain(|_, it| it.policies().any(enforces_all));
        if networks.is_empty() {
            return;
        }
        let last = self.core.read(move |state| {
            let all = state.endpoints();
            let uses_bridge = |it: &Endpoint| {
                let hold = it.engine.as_ref().and_then(|engine| all.hold(&engine.engine_network));
                hold.is_some_and(|hold| hold.way_out == EgressProvider::Engine)
                    && state.definition(it.network).is_none_or(|network| !network.internal)
            };
            let own = all.get(id).filter(|it| networks.contains_key(&it.network))?;
            let (key, engine) = (&own.sandbox.as_ref()?.key, own.engine.as_ref()?);
            let is_last = all.in_sandbox(key).all(|(it, _)| uses_bridge(it) == (it.id == id));
            is_last.then_some((engine.engine_endpoint.clone(), own.mac?, key.clone()))
        });
        if let Ok(Some((engine_endpoint, mac, key))) = last.await {
            self.overlay.close_engine_link(engine_endpoint, mac, key).await;
        }
    }

    /// Opens the interface again, which a network of another driver may still use.
    pub(crate) async fn after_leave(&self, engine_endpoint: &str) {
        self.overlay.reopen_engine_link(engine_endpoint.to_owned()).await;
    }
}

fn enforces_all(policy: &Policy) -> bool {
    policy.covers_all() && policy.mode == Mode::Enforce
}

/// After an error, the table in force is not that of the current policies.
fn is_guarded(network: &Enforced) -> bool {
    let Enforced { error, table, .. } = network;
    network.policies().any(enforces_all)
        || (error.is_some() && table.covers_all() && table.is_enforcing)
}
