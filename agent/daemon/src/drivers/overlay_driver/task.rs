//! The task that owns the data path. It turns requests into kernel operations and repairs drift.

mod inspect;
mod ports;
mod repair;
mod sandboxes;
mod schedule;

use std::collections::VecDeque;
use std::time::{Duration, Instant};

use tokio::sync::mpsc;
use tokio_util::sync::CancellationToken;
use weft_agent_client::views::{Severity, Topic};
use weft_agent_diagnostics::trace::side::Kernel;
use weft_api::error::Error;
use weft_api::{EndpointId, NetworkId, Vni};
use weft_collections::{SharedSort, SortedMap, SortedSet};
use weft_datapath::executor::Executor;
use weft_datapath::filters::Trigger;
use weft_datapath::firewall::senders::Senders;
use weft_datapath::kernel::error::NetlinkError;
use weft_datapath::watch::Changes;
use weft_planner::observed::Observed;
use weft_planner::op::{KernelOp, Origin};
use weft_planner::{ContainerEnd, HandOver, Planner, Subject, SyncState, names};

use super::announcements::Announcements;
use super::error::OverlayError;
use super::portmap::PortBinding;
use super::{Reply, Request, plan_error};
use crate::engine::EngineState;
use crate::runtime::clock::sleep_until;
use crate::runtime::journal::Journal;

pub(super) use repair::Departure;
use sandboxes::{GracePeriod, Sandbox, inode};
use schedule::{Schedule, Throttle};

pub use super::status::DataPathStatus;

/// Maximum number of requests planned per batch of kernel operations.
const REQUESTS_PER_ROUND: usize = 512;
/// The interval at which the connection tables are checked.
const MAINTENANCE_INTERVAL: Duration = Duration::from_secs(1);
/// That interval on a host without networks, which only has unused programs to drop.
const IDLE_MAINTENANCE_INTERVAL: Duration = Duration::from_secs(10);

/// An endpoint whose sandbox is gone.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Vanished {
    /// The endpoint's network.
    pub network: NetworkId,
    /// The endpoint's id.
    pub endpoint: EndpointId,
    /// The key of the sandbox that no longer exists. The receiver needs the key because the
    /// endpoint may have joined another sandbox in the meantime.
    pub sandbox_key: String,
}

/// The sandbox (network namespace) that an endpoint has joined.
#[derive(Debug)]
pub(super) struct Joined {
    network: NetworkId,
    sandbox_key: String,
    sandbox: Sandbox,
    since: Instant,
}

/// The task that owns the data path.
#[derive(Debug)]
pub struct OverlayTask {
    pub(super) planner: Planner,
    pub(super) executor: Executor,
    requests: mpsc::Receiver<Request>,
    reconcile_every: Duration,
    pub(super) unrestored: Vec<(NetworkId, EndpointId)>,
    vanished: mpsc::Sender<Vanished>,
    pub(super) sync_state: SyncState,
    pub(super) unreachable: repair::UnreachableHosts,
    /// After an agent restart, keeps the kernel state that was read at startup until all endpoints
    /// have rejoined their sandboxes. Reconciliation may run once this is `None`.
    restoring: Option<Box<Observed>>,
    pub(super) joined: SortedMap<EndpointId, Joined>,
    /// The endpoints that shared a sandbox at the gateways' last update; `None` if one is due.
    multihomed: Option<Vec<EndpointId>>,
    /// Endpoints whose sandbox is gone, waiting for room in the `vanished` channel. The queue
    /// cannot grow beyond the number of endpoints that were in a sandbox.
    unreported: VecDeque<Vanished>,
    /// When the per-peer packet counters are turned off. The initial value is in the past, so that
    /// a starting agent turns off counters that a killed agent left on.
    counts_until: Option<Instant>,
    announcements: Announcements,
    status: DataPathStatus,
    journal: Journal,
    pub(crate) engine: EngineState,
    /// The addresses and MACs that were in conflict at the last reconciliation.
    claimed: SortedSet<Subject>,
    /// When a repair of each kind was last recorded in the journal.
    repairs_noted: SortedMap<&'static str, Instant>,
    /// Whether the kernel state for exposed networks and published services must be updated,
    /// because their settings or the networks' interfaces have changed.
    pub(super) is_access_outdated: bool,
    /// Subscribed while a Docker container has a policy with `interfaces: all`.
    link_events: Option<Changes>,
    /// By the engine's id of the endpoint.
    pub(super) departures: SortedMap<String, Departure>,
    /// The networks that enforce a policy on Docker's veths.
    pub(super) guarded: SortedSet<NetworkId>,
    /// The endpoints that the engine regards as connected, each with its sandbox's key.
    pub(super) connected: SortedMap<EndpointId, (NetworkId, String)>,
    /// How thoroughly the current round compares the filters on Docker's veths.
    pub(super) engine_trigger: Trigger,
}

/// A request whose kernel operations are planned but not applied yet. `operations` is their index
/// range in the current batch, and the reply is sent once they are applied.
struct Planned {
    operations: std::ops::Range<usize>,
    then: Completion,
}

/// The work that remains for a request after its operations are applied.
pub(super) enum Completion {
    Reply(Reply<()>),
    /// Retries publishing host ports that were in use. The ports may still be reserved for a
    /// container that no longer exists.
    PublishAgain {
        network: NetworkId,
        endpoint: EndpointId,
        bindings: Vec<PortBinding>,
        answer: Reply<()>,
    },
    /// Publishes ports, and unpublishes all of them on failure.
    Publish {
        network: NetworkId,
        endpoint: EndpointId,
        answer: Reply<()>,
    },
    /// Adds a network, and removes it again on failure.
    MakeNetwork(NetworkId, Reply<()>),
    /// Inspects a network after all other requests are complete.
    Inspect(NetworkId, Reply<Kernel>),
    /// A join that is rolled back if one of its operations fails.
    Join {
        network: NetworkId,
        endpoint: EndpointId,
        record: Vec<u8>,
        undo: Undo,
        answer: Reply<Vec<u8>>,
    },
}

/// Selects when the kernel changes of a failed join are rolled back.
#[derive(Debug, Clone, Copy)]
pub(super) enum Undo {
    AtOnce,
    /// At the next reconciliation. Used when an existing interface is restored after an agent
    /// restart. An immediate rollback could tear down the network, which would disconnect other
    /// containers that are not restored yet.
    Later,
}

impl OverlayTask {
    pub(super) fn new(
        planner: Planner,
        executor: Executor,
        requests: mpsc::Receiver<Request>,
        reconcile_every: Duration,
        vanished: mpsc::Sender<Vanished>,
    ) -> Self {
        Self {
            planner,
            executor,
            requests,
            reconcile_every,
            unrestored: Vec::new(),
            vanished,
            sync_state: SyncState::Partial,
            unreachable: repair::UnreachableHosts::default(),
            restoring: Some(Box::default()),
            joined: SortedMap::new(),
            multihomed: None,
            unreported: VecDeque::new(),
            counts_until: Some(Instant::now()),
            announcements: Announcements::default(),
            status: DataPathStatus::default(),
            journal: Journal::default(),
            engine: EngineState::default(),
            claimed: SortedSet::new(),
            repairs_noted: SortedMap::new(),
            is_access_outdated: true,
            link_events: None,
            departures: SortedMap::new(),
            guarded: SortedSet::new(),
            connected: SortedMap::new(),
            engine_trigger: Trigger::Request,
        }
    }

    /// Records repairs and conflicts in `journal`.
    #[must_use]
    pub fn with_journal(self, journal: Journal) -> Self {
        Self { journal, ..self }
    }

    /// Runs until `stop` or until all handles are dropped. The data path stays in the kernel.
    pub async fn run(mut self, stop: CancellationToken) {
        let mut subscribed = self.executor.subscribe();
        if let Err(error) = &subscribed {
            tracing::warn!(%error, "cannot watch for kernel changes; retrying");
        }
        match self.executor.observe().await {
            Ok(observed) => {
                self.planner.inherit_encryption(&observed);
                self.restoring = Some(Box::new(observed));
            }
            Err(error) => {
                tracing::warn!(%error, "cannot read the kernel state of the previous run")
            }
        }
        let mut schedule = Schedule::new(self.reconcile_every, Instant::now());
        let mut refresh = Throttle::new(Instant::now());
        let mut maintained_at = Instant::now();
        let mut sync_state = self.sync_state;
        let mut is_migrated = false;
        loop {
            let announce_at = self.announcements.due();
            let restored = self.restoring.is_none();
            let is_idle = subscribed.is_ok()
                && sync_state == self.sync_state
                && self.planner.built_networks().next().is_none();
            let maintain_at = maintained_at
                + if is_idle { IDLE_MAINTENANCE_INTERVAL } else { MAINTENANCE_INTERVAL };
            tokio::select! {
                () = stop.cancelled() => return self.executor.shut_down().await,
                request = self.requests.recv() => {
                    let Some(first) = request else { return self.executor.shut_down().await };
                    self.round(first).await;
                }
                () = tokio::time::sleep_until(schedule.due().into()), if restored => {
                    self.stop_idle_counting().await;
                    let scan = self.reconcile().await;
                    schedule.scanned(scan, Instant::now());
                }
                notification = self.executor.notification(), if restored => {
                    if notification.is_foreign {
                        refresh.request(Instant::now());
                    } else if let Some(delay) = self.repair_delay(&notification) {
                        schedule.request(Instant::now() + delay);
                    }
                }
                () = repair::link_event(&mut self.link_events) => {
                    self.filter_engine_links(Trigger::LinkEvent).await;
                }
                () = sleep_until(refresh.due()) => {
                    let start = Instant::now();
                    self.executor.adapt_to_host().await;
                    self.executor.verify_conntrack_exemption().await;
                    self.executor.refresh_fast_path().await;
                    refresh.ran(start, Instant::now());
                }
                () = tokio::time::sleep_until(maintain_at.into()), if restored => {
                    if !std::mem::replace(&mut is_migrated, true)
                        && let Err(error) = self.executor.migrate().await
                    {
                        tracing::warn!(%error, "cannot remove an earlier release's kernel objects");
                    }
                    self.close_detached().await;
                    self.executor.maintain(&self.planner, Instant::now()).await;
                    if self.executor.filters().engine_links_failed() {
                        self.filter_engine_links(Trigger::Request).await;
                    }
                    maintained_at = Instant::now();
                    if subscribed.is_err() {
                        subscribed = self.executor.subscribe();
                        refresh.request(Instant::now());
                    }
                    // No backend counts as withdrawn before a scan, and a busy host scans rarely.
                    if std::mem::replace(&mut sync_state, self.sync_state) != self.sync_state {
                        schedule.request(Instant::now());
                    }
                }
                () = sleep_until(announce_at) => self.announce().await,
            }
        }
    }

    /// Computes the kernel operations for all queued requests, applies them as one batch, and then
    /// replies to each request.
    async fn round(&mut self, first: Request) {
        let mut operations = Vec::new();
        let mut planned = Vec::new();
        let mut next = Some(first);
        let mut taken = 0;
        let joined_before = self.restoring.is_none().then_some(self.joined.len());
        while let Some(request) = next.take() {
            taken += 1;
            let start = operations.len();
            let then = self.take(request).await;
            operations.extend(self.take_operations());
            if let Some(then) = then {
                planned.push(Planned { operations: start..operations.len(), then });
            }
            if taken < REQUESTS_PER_ROUND {
                next = self.requests.try_recv().ok();
            }
        }
        let may_change_backends = !operations.is_empty() || self.is_access_outdated;
        let failures = self.apply(operations).await;
        self.executor.sync_filters(&self.planner).await;
        let trigger = std::mem::replace(&mut self.engine_trigger, Trigger::Request);
        self.filter_engine_links(trigger).await;
        let endpoints_changed = joined_before != Some(self.joined.len())
            || planned.iter().any(|done| matches!(done.then, Completion::Join { .. }));
        // A network's gateway also accepts the source addresses that its containers have in other
        // networks. Do not update those firewall rules while endpoints are being restored after a
        // restart: the existing rules must stay until all endpoints are known again.
        if endpoints_changed && self.restoring.is_none() {
            self.update_multihoming().await;
        }
        if may_change_backends && self.restoring.is_none() {
            self.executor.sync_forwarded_backends(&self.planner).await;
            if std::mem::take(&mut self.is_access_outdated) {
                self.executor.sync_access(&self.planner, false).await;
            }
        }
        // Complete the requests that read the kernel's state last, after all other requests of this
        // batch.
        let looks = |then: &Completion| {
            matches!(then, Completion::PublishAgain { .. } | Completion::Inspect(..))
        };
        planned.shared_sort_by_key(|done| looks(&done.then));
        for done in planned {
            // A running container keeps its endpoint, and has traffic again once the port is free.
            let is_restore = self.restoring.is_some()
                || matches!(done.then, Completion::Join { undo: Undo::Later, .. });
            let failure = failures.iter().find(|(index, error)| {
                done.operations.contains(index)
                    && !(is_restore && matches!(error, NetlinkError::WireguardPortTaken(_)))
            });
            self.answer(done.then, failure.map(|(_, error)| error)).await;
        }
    }

    async fn answer(&mut self, then: Completion, failure: Option<&NetlinkError>) {
        let outcome = failure.map_or(Ok(()), |error| Err(OverlayError::from(error)));
        match then {
            Completion::Reply(answer) => drop(answer.send(outcome)),
            Completion::PublishAgain { network, endpoint, bindings, answer } => {
                drop(answer.send(self.publish_again(network, endpoint, &bindings).await));
            }
            Completion::Inspect(network, reply) => {
                drop(reply.send(self.inspect(network).await.map_err(Into::into)));
            }
            Completion::MakeNetwork(network, answer) => {
                if outcome.is_err() && self.planner.delete_network(network).is_ok() {
                    // As for `Undo::Later`: containers that are not restored yet need the devices.
                    let operations = self.take_operations();
                    if self.restoring.is_none() && self.unrestored.iter().all(|it| it.0 != network)
                    {
                        drop(self.apply(operations).await);
                    }
                }
                drop(answer.send(outcome));
            }
            Completion::Publish { network, endpoint, answer } => {
                if outcome.is_err() {
                    self.unpublish(network, endpoint).await;
                }
                drop(answer.send(outcome));
            }
            Completion::Join { network, endpoint, record, undo, answer } => {
                if outcome.is_err() {
                    self.joined.remove(&endpoint);
                    if self.planner.leave(network, endpoint).is_ok() {
                        let operations = self.take_operations();
                        match undo {
                            Undo::AtOnce => drop(self.apply(operations).await),
                            Undo::Later => {}
                        }
                    }
                }
                drop(answer.send(outcome.map(|()| record)));
            }
        }
    }

    /// Computes the kernel operations for one request, and returns what to do once they are
    /// applied. Returns `None` if the reply is already sent or none is needed.
    async fn take(&mut self, request: Request) -> Option<Completion> {
        match request {
            Request::Plan(plan) => plan(self),
            Request::Join { network, endpoint, sandbox_key, far, answer } => {
                if self.lacks_port(network, endpoint, &far).await {
                    let gone = NetlinkError::HandedGone(names::port(endpoint));
                    return refuse(&gone, answer);
                }
                self.join((network, endpoint), sandbox_key, far, answer)
            }
            Request::Run(run) => {
                run(self).await;
                None
            }
        }
    }

    /// Returns whether a join is meant to reuse an interface that is already in a Docker container,
    /// but the bridge port of that veth pair no longer exists. Such a join is rejected before it
    /// creates anything that would need a rollback.
    async fn lacks_port(
        &mut self,
        network: NetworkId,
        endpoint: EndpointId,
        far: &ContainerEnd,
    ) -> bool {
        if !matches!(far, ContainerEnd::Handed(HandOver::Adopted)) {
            return false;
        }
        match self.executor.has_link(&names::namespace(network), &names::port(endpoint)).await {
            Ok(is_there) => !is_there,
            Err(error) => {
                // Let the join proceed. If the bridge port is missing, the join's kernel operation
                // fails and reports the error.
                tracing::warn!(%error, "cannot check whether the endpoint's bridge port exists");
                false
            }
        }
    }

    pub(super) async fn guard_vxlan(&mut self, senders: Senders, vnis: Option<SortedSet<Vni>>) {
        let (is_needed, mut vnis) = (vnis.is_some(), vnis.unwrap_or_default());
        // A deleted network's devices stay while it has endpoints.
        let built = self.planner.built_networks().flat_map(|network| network.devices());
        let mut devices: Vec<_> = built.map(|(_, vxlan)| vxlan).collect();
        if let Some(before) = &self.restoring {
            let found = before.namespaces.values().flat_map(|there| there.vxlans.values());
            devices.extend(found.map(|device| &device.shape));
        }
        vnis.extend(devices.iter().filter(|it| it.origin == Origin::Host).map(|it| it.vni));
        let is_used = is_needed || !vnis.is_empty();
        self.executor.set_senders(senders, vnis);
        if is_used {
            self.executor.keep_bridge_guard(&self.planner).await;
        }
        if !is_needed {
            self.executor.release_bridge_guard().await;
        }
    }

    pub(super) fn end_restoring(&mut self) {
        if let Some(before) = self.restoring.take() {
            self.planner.restore_neighbours(&before);
        }
    }

    fn join(
        &mut self,
        (network, endpoint): (NetworkId, EndpointId),
        sandbox_key: String,
        far: ContainerEnd,
        answer: Reply<Vec<u8>>,
    ) -> Option<Completion> {
        let is_restore = self.unrestored.contains(&(network, endpoint))
            || matches!(far, ContainerEnd::Handed(HandOver::Adopted));
        let undo = if is_restore { Undo::Later } else { Undo::AtOnce };
        let sandbox = Sandbox::of(&far, &self.engine.snapshot());
        match self.planner.join(network, endpoint, far) {
            Ok(record) => {
                let since = Instant::now();
                self.departures.retain(|_, it| it.sandbox_key != sandbox_key);
                self.note_multihoming(endpoint, &sandbox_key);
                self.joined.insert(endpoint, Joined { network, sandbox_key, sandbox, since });
                Some(Completion::Join { network, endpoint, record, undo, answer })
            }
            Err(error) => refuse(plan_error(error), answer),
        }
    }

    /// Takes the planned kernel operations from the planner. Address announcements go to a separate
    /// queue, so that they cannot fail a request and are sent after the operations that they depend
    /// on.
    fn take_operations(&mut self) -> Vec<KernelOp> {
        let Self { planner, announcements, .. } = self;
        let now = Instant::now();
        let planned = std::iter::from_fn(|| planner.poll_output());
        planned.filter_map(|op| announcements.divert(op, now)).collect()
    }

    /// Sends the announcements that are due.
    async fn announce(&mut self) {
        let operations = self.announcements.take(Instant::now());
        let failures = self.executor.apply(operations).await;
        let Some((_, error)) = failures.last() else { return };
        tracing::warn!(%error, failed = failures.len(), "cannot announce addresses");
        self.status.failed_announcements += failures.len() as u64;
        self.status.last_announcement_failure = Some(error.to_string());
    }

    async fn apply(&mut self, operations: Vec<KernelOp>) -> Vec<(usize, NetlinkError)> {
        // The operations may remove the policy filters.
        self.close_detached().await;
        if operations.is_empty() {
            return Vec::new();
        }
        self.is_access_outdated |= operations.iter().any(changes_links);
        let failures = self.executor.apply_planned(&self.planner, operations).await;
        // A host that cannot run WireGuard has its own check, which ends with the fault.
        let refused = failures.iter().filter(|(_, error)| {
            !error.lacks_wireguard() && !matches!(error, NetlinkError::WireguardPortTaken(_))
        });
        self.status.failed_operations += refused.clone().count() as u64;
        if let Some((_, error)) = refused.clone().next_back() {
            self.status.last_failure = Some(error.to_string());
        }
        for (_, error) in refused.take(8) {
            tracing::warn!(%error, "kernel operation failed");
        }
        failures
    }

    fn note_conflicts(&mut self) {
        let conflicts = self.planner.conflicts();
        for conflict in conflicts.iter().filter(|one| !self.claimed.contains(&one.subject)) {
            let subject = match conflict.subject {
                Subject::Address(ip) => ip.to_string(),
                Subject::Mac(mac) => mac.to_string(),
            };
            let hosts = std::iter::once(&conflict.winner).chain(&conflict.losers);
            let hosts: Vec<_> = hosts.map(|claimant| claimant.vtep.to_string()).collect();
            let said = format!(
                "is claimed by several endpoints, on hosts {}; the first receives the traffic",
                hosts.join(", ")
            );
            self.journal.record((Severity::Error, Topic::Conflict), None, &subject, &said);
        }
        self.claimed = conflicts.into_iter().map(|conflict| conflict.subject).collect();
    }
}

fn changes_links(operation: &KernelOp) -> bool {
    !matches!(
        operation,
        KernelOp::ReplaceFdb { .. }
            | KernelOp::RemoveFdb { .. }
            | KernelOp::ReplaceNeighbour { .. }
            | KernelOp::RemoveNeighbour { .. }
    )
}

pub(super) fn refuse<T>(error: impl Into<OverlayError>, answer: Reply<T>) -> Option<Completion> {
    drop(answer.send(Err(error.into())));
    None
}

pub(super) fn netlink_error(error: &NetlinkError) -> Error {
    if matches!(error, NetlinkError::HandedGone(_)) {
        Error::not_found(error)
    } else if error.is_the_hosts() {
        Error::forbidden(error)
    } else {
        Error::internal(error)
    }
}
