//! Observes whether this host's containers can connect and resolve names (ADR 89).

mod clients;
mod listing;
mod observer;
mod results;
mod saved_pairs;
mod surroundings;

use std::net::IpAddr;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use tokio::time::{MissedTickBehavior, interval, sleep};
use weft_agent_client::views::{ConnectionView, Connections, Finding};
use weft_agent_diagnostics::outcomes::destination::{Directory, Layout};
use weft_agent_diagnostics::outcomes::owners::{FormerOwner, Owners};
use weft_agent_diagnostics::outcomes::report;
use weft_agent_diagnostics::peer_messages::Call;
use weft_api::NetworkId;
use weft_api::control::AgentError;
use weft_collections::SortedSet;
use weft_node::catalog::Catalog;

use self::observer::{Observer, Programs};
use self::results::Results;
use self::saved_pairs::SavedPairs;
use self::surroundings::Known;
use crate::control::Answer;
use crate::control::metrics::Page;
use crate::core::CoreHandle;
use crate::core::catalog::{CatalogHandle, Snapshot};
use crate::endpoints::dns_state::DnsState;
use crate::engine::EngineState;
use crate::peer_calls::PeerCalls;
use crate::policies::enforcer::Enforcer;
use crate::runtime::locks::locked;
use crate::runtime::settings::Settings;

const POLL_INTERVAL: Duration = Duration::from_secs(5);
/// The pause after a read of the containers is this long for each container, which limits the cost
/// of many attachments in a row.
const PAUSE_PER_CLIENT: Duration = Duration::from_millis(2);
/// The containers are also read at this interval, for a Swarm service's labels.
const REFRESH_INTERVAL: Duration = Duration::from_secs(30);
/// The minimum interval between two searches for changes of this node's containers.
const CATALOG_PAUSE: Duration = Duration::from_millis(250);
const DISABLED: &str = "the setting `observe_connections` is false";

/// The state of [`Outcomes`].
#[derive(Debug, Default)]
pub(crate) struct State {
    observer: Mutex<Observer>,
    owners: Mutex<Owners>,
    results: Mutex<Results>,
}

/// Counts the outcomes of connections and lookups, and evaluates them.
#[derive(Debug)]
pub(crate) struct Outcomes {
    pub(crate) core: CoreHandle,
    pub(crate) settings: Arc<Settings>,
    pub(crate) dns: Arc<DnsState>,
    pub(crate) engine: EngineState,
    pub(crate) enforcer: Arc<Enforcer>,
    pub(crate) peers: Arc<PeerCalls>,
    pub(crate) state: State,
}

impl Outcomes {
    /// Follows the containers and their outcomes. Without `is_enabled`, it follows only the owners
    /// of addresses, which traces use too.
    pub(crate) async fn run(self: Arc<Self>, catalog: CatalogHandle, is_enabled: bool) {
        if !is_enabled {
            locked(&self.state.results).unavailable = Some(DISABLED.to_owned());
            return self.follow_owners(catalog).await;
        }
        let polling = self.poll(catalog.clone());
        tokio::join!(self.follow_owners(catalog.clone()), self.follow_clients(catalog), polling);
    }

    /// Returns the checks of `weft doctor`.
    pub(crate) fn checks(&self) -> Vec<Finding> {
        locked(&self.state.results).checks()
    }

    pub(crate) fn write_metrics(&self, page: &mut Page) {
        locked(&self.state.results).write_metrics(page);
    }

    /// Returns the last container that released an address since the agent started.
    pub(crate) fn former_owner(&self, network: NetworkId, address: IpAddr) -> Option<FormerOwner> {
        locked(&self.state.owners).former_owner(network, address)
    }

    /// Lists the recent connections of all nodes.
    pub(crate) async fn cluster_connections(&self) -> Answer<Connections> {
        let responses = self.peers.call_all::<Vec<ConnectionView>>(Call::Connections).await?;
        let missing = responses.missing();
        let items = responses.received.into_iter().flat_map(|(_, items)| items).collect();
        Ok(Connections { items, missing })
    }

    /// Lists the recent connections of this node.
    pub(crate) async fn connections(self: &Arc<Self>) -> Answer<Vec<ConnectionView>> {
        if let Some(cause) = &locked(&self.state.results).unavailable {
            return Err(AgentError::unavailable(format!("connections are not observed: {cause}")));
        }
        let catalog = self.core.state().await?.catalog().clone();
        let layout = surroundings::layout(&self.core).await;
        let listed = self.with_observer(move |this, observer, now| {
            observer.read_connections(true, now);
            let pairs = listing::pairs(observer, &locked(&this.state.results).failing, now);
            let wanted = pairs.iter().map(|pair| pair.to.ip()).collect();
            let owners = locked(&this.state.owners);
            let directory = Directory::new((&catalog, &layout, &owners), &wanted);
            pairs.into_iter().map(|it| it.view(&this.settings.name, &directory, now)).collect()
        });
        Ok(listed.await)
    }

    async fn follow_owners(&self, mut catalog: CatalogHandle) {
        loop {
            let snapshot = catalog.borrow_and_update().catalog.clone();
            locked(&self.state.owners).update(&snapshot, Instant::now());
            if catalog.changed().await.is_err() {
                return;
            }
        }
    }

    /// Observes a container from its start, because some programs exit after one failure.
    async fn follow_clients(self: &Arc<Self>, mut catalog: CatalogHandle) {
        let (mut sandboxes, mut engine) = (self.dns.subscribe(), self.engine.0.subscribe());
        loop {
            let containers = engine.borrow_and_update().containers.clone();
            let (inspected, earlier) = (containers.clone(), catalog.borrow().catalog.clone());
            let read = self.core.read_snapshot(move |snapshot| {
                snapshot.state().map(|state| clients::read(state, &inspected)).unwrap_or_default()
            });
            let Ok(all) = read.await else { return };
            let pause = PAUSE_PER_CLIENT * all.len() as u32;
            let follow = self.with_observer(|_, observer, now| {
                observer.follow(all, now);
                observer.clients.is_incomplete
            });
            let is_incomplete = follow.await;
            sleep(pause).await;
            let inspection = engine.wait_for(|it| !Arc::ptr_eq(&it.containers, &containers));
            tokio::select! {
                () = local_change(&mut catalog, &earlier) => {}
                // The resolver reports a sandbox as soon as its namespace exists.
                Ok(()) = sandboxes.changed() => {}
                true = async { inspection.await.is_ok() } => {}
                () = sleep(if is_incomplete { POLL_INTERVAL } else { REFRESH_INTERVAL }) => {}
            }
        }
    }

    async fn poll(self: &Arc<Self>, catalog: CatalogHandle) {
        let mut ticks = interval(POLL_INTERVAL);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let load = self.with_observer(|this, observer, now| {
            SavedPairs::load(&this.settings.run_dir, &mut observer.connections.history, now)
        });
        let mut saved = load.await;
        loop {
            // The scheduled time keeps the samples evenly spaced.
            let (now, reports) = (ticks.tick().await.into_std(), self.dns.take_lookups());
            let read = self.with_observer(move |this, observer, _| {
                observer.read_connections(false, now);
                observer.add_lookups(reports, &locked(&this.state.owners), now);
                observer.connections.failing_addresses(now)
            });
            let addresses = read.await;
            let layout = if addresses.is_empty() {
                Layout::default()
            } else {
                surroundings::layout(&self.core).await
            };
            let catalog = catalog.borrow().catalog.clone();
            let evaluate = self.with_observer(move |this, observer, _| {
                let results = this.evaluate(observer, (&catalog, &layout, &addresses), now);
                saved.save(&observer.connections);
                (results, saved)
            });
            let results;
            (results, saved) = evaluate.await;
            let mut published = locked(&self.state.results);
            results.record_changes(&published, &self.settings.journal);
            *published = results;
        }
    }

    fn evaluate(
        &self,
        observer: &mut Observer,
        (catalog, layout, addresses): (&Catalog, &Layout, &SortedSet<IpAddr>),
        now: Instant,
    ) -> Results {
        let (owners, mut failing) = (locked(&self.state.owners), Vec::new());
        if !addresses.is_empty() {
            let directory = Directory::new((catalog, layout, &owners), addresses);
            let known = Known { directory, policies: self.enforcer.networks() };
            failing = observer.connections.evaluate(&known, now);
        }
        let mut findings = report::connections(&failing);
        findings.extend(report::lookups(&observer.lookups.evaluate(&owners, now)));
        findings.extend(report::overflow(observer.connections.overflowed(now)));
        let unavailable = match &observer.programs {
            Programs::Failed { error, .. } => Some(error.clone()),
            Programs::Unused | Programs::Attached(_) => None,
        };
        let clients = observer.clients.running().count();
        Results { failing, findings, unavailable, clients, totals: observer.totals }
    }

    /// Runs on a thread for blocking work, because loading the programs and walking the maps block.
    async fn with_observer<T: Send + 'static>(
        self: &Arc<Self>,
        apply: impl FnOnce(&Self, &mut Observer, Instant) -> T + Send + 'static,
    ) -> T {
        let this = self.clone();
        let task = move || apply(&this, &mut locked(&this.state.observer), Instant::now());
        match tokio::task::spawn_blocking(task).await {
            Ok(result) => result,
            Err(error) if error.is_panic() => std::panic::resume_unwind(error.into_panic()),
            // The runtime is shutting down.
            Err(_) => std::future::pending().await,
        }
    }
}

/// Waits until the record of a container on this node differs from that in `earlier`.
async fn local_change(catalog: &mut CatalogHandle, earlier: &Catalog) {
    let mut earlier = earlier.clone();
    loop {
        let Snapshot { node, catalog: current, .. } = catalog.borrow_and_update().clone();
        let mut changed = current.changes_since(&earlier).into_iter();
        if changed.any(|(network, endpoint, new)| {
            new.or(earlier.container(network, endpoint)).is_some_and(|it| Some(it.node) == node)
        }) {
            return;
        }
        earlier = current.clone();
        sleep(CATALOG_PAUSE).await;
        if catalog.changed().await.is_err() {
            return std::future::pending().await;
        }
    }
}
