//! Applies the replicated records of exposed networks and published services to this host.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::{Mutex, watch};
use tokio::time::{Instant, sleep};
use weft_agent_client::backoff::Backoff;
use weft_agent_docker::engine::{Containers, Status};
use weft_api::access::PortMapping;
use weft_api::control::AgentError;
use weft_api::{EndpointId, Mac, NetworkId};
use weft_collections::{SortedMap, SortedSet};
use weft_datapath::routing::reply_routes::{self, ReplyRoutes};
use weft_node::Observation;
use weft_node::endpoints::{Endpoint, PlacedBy};
use weft_node::{State, access};
use weft_planner::access::Access;

use super::OwnPorts;
use super::host_servers::has_server;
use super::new_ports::NewPorts;
use crate::control::Answer;
use crate::core::catalog::CatalogHandle;
use crate::core::{CoreHandle, Snapshot};
use crate::drivers::overlay_driver::OverlayDriver;
use crate::engine::EngineState;
use crate::runtime::locks::locked;
use crate::runtime::settings::Settings;

/// The first retry delay while the engine is still setting up an interface.
const RETRY_DELAY: Duration = Duration::from_millis(20);
/// How often the routes are rewritten. A container loses them if it sets its interface down.
const REFRESH_INTERVAL: Duration = Duration::from_secs(30);

/// The interval at which the records are applied even without a change notification. It is also the
/// longest delay before a retry.
const POLL_INTERVAL: Duration = Duration::from_secs(5);
/// How long after a backend has left its published ports make clients retry. A Swarm stops the next
/// task as soon as a new one runs, and the two changes can arrive in either order.
const REPLACEMENT_PERIOD: Duration = Duration::from_secs(5);
/// Changes are batched for this long.
const BATCH_DELAY: Duration = Duration::from_millis(10);
/// How long the driver may take to create the networks that this host forwards into.
const DRIVER_TIMEOUT: Duration = Duration::from_secs(10);

/// Applies the records of exposed networks and published services to this host's data path.
#[derive(Debug)]
pub(crate) struct AccessSync {
    pub(crate) core: CoreHandle,
    pub(crate) settings: Arc<Settings>,
    pub(crate) own_ports: OwnPorts,
    pub(crate) overlay: OverlayDriver,
    pub(crate) engine: EngineState,
    pub(crate) access_changes: watch::Sender<()>,
    /// The state of the last update. The lock is held during an update, so updates run in order.
    pub(crate) state: Mutex<Applied>,
    pub(crate) new_ports: Arc<std::sync::Mutex<NewPorts>>,
}

#[derive(Debug, Default)]
pub(crate) struct Applied {
    /// The state that was last applied to the data path.
    applied: Option<Arc<Access>>,
    /// What `applied` was derived from, and when.
    source: Option<(access::Source, Instant)>,
    /// The networks that this node was last told to stay attached to, because it forwards host
    /// traffic into them, and the time of that request.
    requested: Option<(BTreeSet<NetworkId>, Instant)>,
    /// When `REPLACEMENT_PERIOD` ends for each published service.
    replacements: SortedMap<(NetworkId, String), Instant>,
    /// When the labels' new ports stop waiting.
    wait_end: Option<Instant>,
}

impl Applied {
    /// Returns when the state must be derived again, even without a change.
    fn due(&self) -> Option<Instant> {
        let poll = self.source.as_ref().map(|(_, at)| *at + POLL_INTERVAL);
        self.replacements.values().copied().chain(poll).chain(self.wait_end).min()
    }

    fn open_ports(&self) -> Vec<PortMapping> {
        let networks = self.applied.iter().flat_map(|applied| applied.networks.values());
        let services = networks.flat_map(|network| network.published.values());
        services.flat_map(|service| &service.publication.ports).copied().collect()
    }

    /// Marks the published services that have recently lost a backend.
    fn mark_replacements(&mut self, desired: &mut Access, now: Instant) {
        self.replacements.retain(|_, end| now < *end);
        for (id, network) in &mut desired.networks {
            let before = self.applied.as_ref().and_then(|applied| applied.networks.get(id));
            for (name, service) in &mut network.published {
                let (key, before) =
                    ((*id, name.clone()), before.and_then(|it| it.published.get(name)));
                let mut backends = before.into_iter().flat_map(|before| before.backends.keys());
                if backends.any(|backend| !service.backends.contains_key(backend)) {
                    self.replacements.insert(key.clone(), now + REPLACEMENT_PERIOD);
                }
                service.awaits_replacement |= self.replacements.contains_key(&key);
            }
        }
    }
}

impl AccessSync {
    /// Returns this host's own address if it differs from the address that peers use, as it does
    /// behind NAT.
    pub(super) fn address_behind_nat(&self) -> Option<IpAddr> {
        let settings = &self.settings;
        Some(settings.local_address).filter(|local| *local != settings.advertise.ip())
    }

    /// Records that this host has found ports to be free.
    pub(super) fn note_check(&self, ports: &[PortMapping]) {
        locked(&self.new_ports).handle_check(ports, self.engine_runs());
    }

    fn engine_runs(&self) -> bool {
        self.engine.0.borrow().status == Status::Running
    }

    /// Removes the ports of labels that must stay closed while this host starts.
    async fn omit_waiting_ports(&self, desired: &mut Access, state: &mut Applied) -> Answer<()> {
        let restored = match state.applied {
            None => self.core.with_core(|core, _| core.restored_ports.take()).await?,
            Some(_) => None,
        };
        state.wait_end = {
            let (mut new_ports, now) = (locked(&self.new_ports), Instant::now());
            if let Some(restored) = restored {
                new_ports.begin_wait(&restored, now);
            }
            new_ports.update(self.engine_runs(), &|| state.open_ports(), now);
            new_ports.deadline()
        };
        if state.wait_end.is_none() {
            return Ok(());
        }
        let records =
            self.core.read_snapshot(|snapshot| snapshot.state().map(access::published)).await?;
        let mut new_ports = locked(&self.new_ports);
        for (id, network) in &mut desired.networks {
            for (key, service) in &mut network.published {
                let record = records.as_ref().and_then(|all| all.get(&(*id, key.clone())));
                if record.is_none_or(|record| record.labels_of.is_some()) {
                    service.publication.ports.retain(|port| new_ports.admit(port));
                }
            }
        }
        Ok(())
    }

    /// Runs until the agent stops, which leaves the kernel state as it is.
    pub(crate) async fn run(&self, mut catalog: CatalogHandle) {
        let mut changed = self.access_changes.subscribe();
        let mut router = ReplyRouter::default();
        loop {
            let seen =
                self.core.read_snapshot(|snapshot| snapshot.revision()).await.unwrap_or_default();
            let is_outdated = self.is_outdated().await;
            if is_outdated {
                // Ignore the error: the data path reports failures in its status, and retries them
                // in its periodic scan.
                drop(self.apply().await);
            }
            self.close_busy_ports(is_outdated).await;
            let access = self.state.lock().await.applied.clone().unwrap_or_default();
            let containers = self.engine.containers();
            let wanted = self.core.read(move |state| wanted(state, &access, &containers));
            let retry_after = router.apply(wanted.await.unwrap_or_default()).await;
            let due = self.state.lock().await.due();
            let delays = retry_after.into_iter().chain(due.map(|at| at - Instant::now()));
            // Exposures can depend on the peers' attachments, which change without an event.
            let follows = self.core.read(access::waiting::follows_attachments);
            let follows = follows.await.unwrap_or(false);
            tokio::select! {
                _ = changed.changed() => {}
                Ok(()) = catalog.changed() => {}
                Ok(()) = self.core.changed_since(seen), if follows => {}
                () = sleep(delays.fold(POLL_INTERVAL, Duration::min)) => {}
            }
            sleep(BATCH_DELAY).await;
            changed.mark_unchanged();
            catalog.mark_unchanged();
        }
    }

    /// Whether a change concerns the applied state, or the periodic update is due.
    async fn is_outdated(&self) -> bool {
        let mut state = self.state.lock().await;
        let is_due = state.due().is_some_and(|due| due <= Instant::now());
        let (Some((source, at)), Some(applied)) = (state.source.take(), state.applied.clone())
        else {
            return true;
        };
        let unchanged = self.core.read(move |state| source.advance(state, &applied));
        state.source = unchanged.await.ok().flatten().filter(|_| !is_due).map(|it| (it, at));
        state.source.is_none()
    }

    /// Keeps the data path from retrying the ports of labels that this host's programs use.
    async fn close_busy_ports(&self, have_records_changed: bool) {
        let status = self.overlay.access_status().await.unwrap_or_default();
        let mut busy = status.busy_ports;
        busy.retain(|port| !status.port_errors.contains_key(port) && has_server(port));
        let is_any_busy = !busy.is_empty();
        let close = move |state: &State| access::lost_ports::close(state, &busy);
        if (is_any_busy || have_records_changed)
            && let Ok(Err(error)) = self.core.write(close).await
        {
            tracing::warn!(%error, "cannot record the ports that are in use; will retry");
        }
        if is_any_busy {
            drop(self.apply().await);
        }
    }

    /// Applies the access records, and waits until this host has the devices of all networks that
    /// it forwards traffic into. At start-up, call this before orphaned devices are removed.
    pub(crate) async fn apply_and_wait(&self) -> Answer<()> {
        self.apply().await?;
        let is_ready =
            |snapshot: &Snapshot| snapshot.state().is_none_or(|it| !it.endpoints().awaits_driver());
        let late = || AgentError::unavailable("the network's devices are not ready yet");
        self.core.wait_for_snapshot(DRIVER_TIMEOUT, is_ready).await?.then_some(()).ok_or_else(late)
    }

    /// Like [`Self::apply_and_wait`], and fails unless this host then forwards into the network.
    pub(super) async fn apply_to(&self, network: NetworkId) -> Answer<()> {
        self.apply_and_wait().await?;
        let refused =
            self.core.read_endpoints(move |all| all.refused_by_driver().any(|id| id == network));
        let error = if refused.await? {
            Some("the network's devices cannot be created; its MTU may be too large".to_owned())
        } else {
            self.overlay.access_status().await.and_then(|status| status.error)
        };
        error.map_or(Ok(()), |error| {
            Err(AgentError::internal(format!("this host cannot forward into the network: {error}"))
                .with_hint("run `weft doctor`"))
        })
    }

    async fn apply(&self) -> Answer<()> {
        let mut state = self.state.lock().await;
        let address = self.address_behind_nat();
        let reconcile = move |state: &State| access::waiting::reconcile(state, address);
        if let Ok(Err(error)) = self.core.write(reconcile).await {
            tracing::warn!(%error, "cannot update this host's exposed networks");
        }
        let read = |state: &State| {
            let (mut desired, own_ports) =
                (access::desired(state), self.own_ports.in_cluster(state));
            for service in desired.networks.values_mut().flat_map(|it| it.published.values_mut()) {
                service.publication.ports.retain(|port| own_ports.check(port).is_ok());
            }
            (desired, access::Source::of(state))
        };
        let (desired, source) =
            self.core.read_snapshot(move |snapshot| snapshot.state().map(read)).await?.unzip();
        let mut desired = desired.unwrap_or_default();
        state.source = source.map(|source| (source, Instant::now()));
        self.omit_waiting_ports(&mut desired, &mut state).await?;
        state.mark_replacements(&mut desired, Instant::now());
        let mut outcome = Ok(());
        if state.applied.as_deref() != Some(&desired) {
            outcome = self.overlay.set_access(desired.clone()).await;
        }
        let forwarding = desired.networks.iter().filter(|(_, access)| access.forwards());
        let networks: BTreeSet<_> = forwarding.map(|(id, _)| *id).collect();
        state.applied = Some(Arc::new(desired));
        let is_current =
            |(last, at): &(_, Instant)| *last == networks && at.elapsed() < POLL_INTERVAL;
        if !state.requested.as_ref().is_some_and(is_current) {
            state.requested = Some((networks.clone(), Instant::now()));
            self.core.notify(Observation::Forwarded(networks)).await;
        }
        outcome.map_err(crate::runtime::errors::driver_error)
    }
}

/// An endpoint's interface and its routes.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Interface {
    sandbox: String,
    mac: Mac,
    routes: ReplyRoutes,
}

#[derive(Debug)]
struct Entry {
    interface: Interface,
    due: Instant,
    backoff: Backoff,
}

#[derive(Debug, Default)]
pub(super) struct ReplyRouter(SortedMap<EndpointId, Entry>);

/// Returns the local endpoints that need policy routes for replies to clients outside the network.
///
/// These are the endpoints in networks that hosts can access. An endpoint is omitted if Weft has
/// set the container's default route through that endpoint when it joined.
pub(super) fn wanted(
    state: &State,
    access: &Access,
    containers: &Containers,
) -> SortedMap<EndpointId, Interface> {
    if access.networks.is_empty() {
        return SortedMap::new();
    }
    let exposures = weft_node::access::exposures(state);
    let interface = |endpoint: &Endpoint| {
        let (network, sandbox) =
            (access.networks.get(&endpoint.network)?, endpoint.sandbox.as_ref()?);
        if sandbox.placed_by == PlacedBy::Driver && sandbox.default_route {
            return None;
        }
        let subnets = &state.definition(endpoint.network)?.subnets;
        let mut routes = ReplyRoutes::default();
        for address in endpoint.addresses().map(|address| address.ip()) {
            let subnet = subnets.iter().find(|subnet| subnet.pool.contains(address));
            routes.addresses.extend(subnet.and_then(|subnet| Some((address, subnet.gateway?))));
        }
        let names = weft_node::projects::names_of(state, endpoint);
        let names: SortedSet<_> = names.iter().map(|name| name.to_lowercase()).collect();
        let services =
            network.published.iter().filter(|(key, _)| names.contains(access::service_of(key)));
        let ports = services.flat_map(|(_, service)| &service.publication.ports);
        routes.udp_ports = ports.filter(|port| port.is_udp).map(|port| port.target).collect();
        // Some routing rules send UDP packets through this network if they are addressed to a host
        // that exposes it. Omit those rules if the container's default route uses another network
        // that hosts can access, because the rules would also divert that network's replies.
        let has_other = state.endpoints().in_sandbox(&sandbox.key).any(|(other, its)| {
            its.placed_by == PlacedBy::Driver
                && other.id != endpoint.id
                && its.is_primary()
                && access.networks.contains_key(&other.network)
        });
        let hosts = exposures.iter().filter(|((id, _), _)| *id == endpoint.network && !has_other);
        let advertised = |id| Some(state.member(id)?.addr.ip());
        routes.hosts =
            hosts.filter_map(|((_, id), one)| one.local_address.or(advertised(*id))).collect();
        let report = endpoint.engine.as_ref().and_then(|it| containers.report(&it.engine_endpoint));
        routes.engine_ports = report.and_then(|places| Some(places.first()?.udp_ports.clone()));
        Some((endpoint.id, Interface { sandbox: sandbox.key.clone(), mac: endpoint.mac?, routes }))
    };
    state.endpoints().all().filter_map(interface).collect()
}

impl ReplyRouter {
    /// Writes the routes that changed or are due. Returns the delay until the next retry.
    pub(super) async fn apply(
        &mut self,
        wanted: SortedMap<EndpointId, Interface>,
    ) -> Option<Duration> {
        let removed = self.0.extract_if(.., |id, _| !wanted.contains_key(id));
        for (_, Entry { interface, .. }) in removed.collect::<Vec<_>>() {
            Interface { routes: ReplyRoutes::default(), ..interface }.write().await;
        }
        for (id, interface) in wanted {
            if self.0.get(&id).is_none_or(|entry| entry.interface != interface) {
                let backoff = Backoff::new(RETRY_DELAY, REFRESH_INTERVAL);
                self.0.insert(id, Entry { interface, due: Instant::now(), backoff });
            }
        }
        for entry in self.0.values_mut().filter(|entry| entry.due <= Instant::now()) {
            let is_written = entry.interface.write().await;
            let delay = if is_written { REFRESH_INTERVAL } else { entry.backoff.next_delay() };
            entry.due = Instant::now() + delay;
        }
        let next = self.0.values().map(|entry| entry.due).min()?;
        Some(next.saturating_duration_since(Instant::now()))
    }
}

impl Interface {
    /// Returns whether the routes were written.
    async fn write(&self) -> bool {
        let written = match weft_agent_dns::open_namespace(&self.sandbox) {
            Ok(Some(namespace)) => reply_routes::ensure(&namespace, self.mac, &self.routes).await,
            other => other.map(|_| false),
        };
        written.unwrap_or_else(|error| {
            tracing::debug!(sandbox = self.sandbox, %error, "cannot set the container's routes \
                 for reply packets");
            false
        })
    }
}
