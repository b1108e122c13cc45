//! The task that owns the data path: requests in, kernel operations out, drift repaired.

mod inspect;
mod peer_counters;
mod ports;
mod repair;
mod schedule;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::os::unix::fs::MetadataExt;
use std::time::{Duration, Instant};

use tokio::sync::mpsc;
use tokio_util::sync::CancellationToken;
use weft_api::control::EventKind;
use weft_api::driver::{DriverError, EventType};
use weft_api::error::Error;
use weft_api::{EndpointId, NetworkId};
use weft_overlay::netlink::{Executor, NetlinkError};
use weft_overlay::observed::Observed;
use weft_overlay::op::KernelOp;
use weft_overlay::{FarEnd, HandOver, Knowledge, PEER_TABLE, PlanError, Planner, Subject, names};

use super::announcements::Announcements;
use super::portmap::PortBinding;
use super::{Answer, Request, plan_error};
use crate::journal::Journal;

pub(super) use inspect::Looker;
use schedule::{Schedule, Throttle};

pub use super::status::DataPathStatus;

/// Requests planned before the kernel is touched.
const REQUESTS_PER_ROUND: usize = 512;

/// An endpoint whose sandbox is gone.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Vanished {
    /// Its network.
    pub network: NetworkId,
    /// The endpoint.
    pub endpoint: EndpointId,
    /// The sandbox that is gone, as the join named it; the endpoint may have joined another since.
    pub sandbox_key: String,
}

/// Where an endpoint was joined.
#[derive(Debug)]
pub(super) struct Joined {
    network: NetworkId,
    sandbox_key: String,
    sandbox: Sandbox,
    since: Instant,
}

/// How long an interface that was handed over may wait for the engine to take it. An engine takes
/// some hundred milliseconds, and puts it back when its container ends while no agent runs.
const TAKEN_MAX: Duration = Duration::from_secs(60);
/// The same for one that waits already when the agent starts.
const TAKEN_AGAIN_MAX: Duration = Duration::from_secs(5);

/// What tells whether a sandbox is still there.
#[derive(Debug, Clone, Copy)]
enum Sandbox {
    /// Its namespace; the inode is 0 when it could not be read.
    Ours { inode: u64 },
    /// The endpoint's port alone: the engine keeps the namespace where it likes. It has to take
    /// the other end within this time.
    Engines { within: Duration },
}

impl Sandbox {
    fn of(far: &FarEnd) -> Self {
        match far {
            FarEnd::Placed(sandbox) => Self::Ours { inode: inode(&sandbox.path) },
            FarEnd::Handed(HandOver::First) => Self::Engines { within: TAKEN_MAX },
            FarEnd::Handed(HandOver::Adopted) => Self::Engines { within: TAKEN_AGAIN_MAX },
        }
    }
}

/// How long an interface may wait for its engine.
#[derive(Debug, Clone, Copy)]
enum Patience {
    /// As long as an engine may take.
    Usual,
    /// As long as one takes: somebody wants what its endpoint has.
    Short,
}

impl Patience {
    fn with(self, within: Duration) -> Duration {
        match self {
            Self::Usual => within,
            // What waited already when the agent started has waited long enough.
            Self::Short if within <= TAKEN_AGAIN_MAX => Duration::ZERO,
            Self::Short => within.min(TAKEN_AGAIN_MAX),
        }
    }
}

/// How far an earlier start's endpoints are taken up.
#[derive(Debug)]
enum Before {
    /// They are being joined again; this is what the kernel held.
    Restoring(Box<Observed>),
    /// They are, and the kernel may be compared with the plan.
    Restored,
}

/// The data path's owner.
#[derive(Debug)]
pub struct OverlayTask {
    pub(super) planner: Planner,
    executor: Executor,
    requests: mpsc::Receiver<Request>,
    reconcile_every: Duration,
    vanished: mpsc::Sender<Vanished>,
    pub(super) knowledge: Knowledge,
    /// What the kernel held at the start, until the endpoints of an earlier one are joined again.
    before: Before,
    pub(super) joined: BTreeMap<EndpointId, Joined>,
    /// Vanished, and no room yet to tell; at most as many as were joined.
    untold: VecDeque<Vanished>,
    /// Until when packets are counted by peer. At first it is over, for what a killed agent left.
    counts_until: Option<Instant>,
    announcements: Announcements,
    status: DataPathStatus,
    journal: Journal,
    /// What was claimed by several at the last comparison.
    claimed: BTreeSet<Subject>,
    /// When a repair of each kind was noted in the journal at last.
    repairs_noted: BTreeMap<&'static str, Instant>,
}

/// A request that was planned: its operations are `operations` of the round, and its answer waits
/// for them.
struct Planned {
    operations: std::ops::Range<usize>,
    then: Then,
}

/// What is left to do for a request once its operations are carried out.
pub(super) enum Then {
    Answer(Answer<()>),
    /// Ports that somebody has, perhaps for a container that is gone.
    PublishAgain {
        network: NetworkId,
        endpoint: EndpointId,
        bindings: Vec<PortBinding>,
        answer: Answer<()>,
    },
    /// Ports whose failure leaves none published.
    Publish {
        network: NetworkId,
        endpoint: EndpointId,
        answer: Answer<()>,
    },
    /// A look at a network, once all else is done.
    Look(NetworkId, Looker),
    /// A join that is undone when one of its operations fails.
    Join {
        network: NetworkId,
        endpoint: EndpointId,
        record: Vec<u8>,
        undo: Undo,
        answer: Answer<Vec<u8>>,
    },
}

/// How a join that failed is undone in the kernel.
#[derive(Debug, Clone, Copy)]
pub(super) enum Undo {
    AtOnce,
    /// By the next reconciliation. What an adoption found is not its own: to take its network down
    /// would cut off other containers, which are yet to be adopted.
    Later,
}

impl Undo {
    fn of(far: &FarEnd) -> Self {
        match far {
            FarEnd::Placed(_) | FarEnd::Handed(HandOver::First) => Self::AtOnce,
            FarEnd::Handed(HandOver::Adopted) => Self::Later,
        }
    }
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
            vanished,
            knowledge: Knowledge::Partial,
            before: Before::Restoring(Box::default()),
            joined: BTreeMap::new(),
            untold: VecDeque::new(),
            counts_until: Some(Instant::now()),
            announcements: Announcements::default(),
            status: DataPathStatus::default(),
            journal: Journal::default(),
            claimed: BTreeSet::new(),
            repairs_noted: BTreeMap::new(),
        }
    }

    /// Takes note of repairs and conflicts.
    #[must_use]
    pub fn telling(self, journal: Journal) -> Self {
        Self { journal, ..self }
    }

    /// Runs until `stop` or until nobody can ask any more. The kernel keeps what it holds.
    pub async fn run(mut self, stop: CancellationToken) {
        if let Err(error) = self.executor.subscribe() {
            tracing::warn!(%error, "drift is repaired only by the periodic scan");
        }
        match self.executor.observe().await {
            Ok(observed) => self.before = Before::Restoring(Box::new(observed)),
            Err(error) => tracing::warn!(%error, "what an earlier start left was not read"),
        }
        let mut schedule = Schedule::new(self.reconcile_every, Instant::now());
        let mut refresh = Throttle::new(Instant::now());
        loop {
            let announce_at = self.announcements.due();
            let restored = matches!(self.before, Before::Restored);
            tokio::select! {
                () = stop.cancelled() => return self.rest().await,
                request = self.requests.recv() => {
                    let Some(first) = request else { return self.rest().await };
                    self.round(first).await;
                }
                () = tokio::time::sleep_until(schedule.due().into()), if restored => {
                    self.stop_counting_unasked().await;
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
                () = sleep_until(refresh.due()) => {
                    let start = Instant::now();
                    self.executor.refresh_fast_path().await;
                    refresh.ran(start, Instant::now());
                }
                () = sleep_until(announce_at) => self.announce().await,
            }
        }
    }

    /// Plans all that waits, carries it out at once, then answers.
    async fn round(&mut self, first: Request) {
        let mut operations = Vec::new();
        let mut planned = Vec::new();
        let mut next = Some(first);
        let mut taken = 0;
        let joined_before = matches!(self.before, Before::Restored).then_some(self.joined.len());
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
        let failures = self.apply(operations).await;
        let endpoints_changed = joined_before != Some(self.joined.len())
            || planned.iter().any(|done| matches!(done.then, Then::Join { .. }));
        // During a restore, the exceptions of the previous run have to stay.
        if endpoints_changed && matches!(self.before, Before::Restored) {
            self.allow_multihoming().await;
        }
        // Whoever looks for what vanished is to find everything else done.
        let looks = |then: &Then| matches!(then, Then::PublishAgain { .. } | Then::Look(..));
        planned.sort_by_key(|done| looks(&done.then));
        for done in planned {
            let failure = failures.iter().find(|(index, _)| done.operations.contains(index));
            self.answer(done.then, failure.map(|(_, error)| error)).await;
        }
    }

    async fn answer(&mut self, then: Then, failure: Option<&NetlinkError>) {
        let refused = |error: &NetlinkError| DriverError::from(netlink_error(error));
        match (then, failure) {
            (Then::Answer(answer), None) => drop(answer.send(Ok(()))),
            (Then::Answer(answer), Some(error)) => drop(answer.send(Err(refused(error)))),
            (Then::PublishAgain { network, endpoint, bindings, answer }, _) => {
                let outcome = self.publish_again(network, endpoint, &bindings).await;
                drop(answer.send(outcome));
            }
            (Then::Look(network, looker), _) => drop(looker.send(self.look(network).await)),
            (Then::Publish { answer, .. }, None) => drop(answer.send(Ok(()))),
            (Then::Publish { network, endpoint, answer }, Some(error)) => {
                let error = refused(error);
                self.unpublish(network, endpoint).await;
                drop(answer.send(Err(error)));
            }
            (Then::Join { record, answer, .. }, None) => drop(answer.send(Ok(record))),
            (Then::Join { network, endpoint, undo, answer, .. }, Some(error)) => {
                let error = refused(error);
                self.joined.remove(&endpoint);
                if self.planner.leave(network, endpoint).is_ok() {
                    let operations = self.take_operations();
                    match undo {
                        Undo::AtOnce => drop(self.apply(operations).await),
                        Undo::Later => {}
                    }
                }
                drop(answer.send(Err(error)));
            }
        }
    }

    /// Plans one request; `None` when it is answered already or needs no answer.
    async fn take(&mut self, request: Request) -> Option<Then> {
        match request {
            Request::Plan(plan) => plan(self),
            Request::Join { network, endpoint, sandbox_key, far, answer } => {
                if self.lacks_port(network, endpoint, &far).await {
                    let gone = NetlinkError::HandedGone(names::port(endpoint));
                    return refuse(netlink_error(&gone).into(), answer);
                }
                self.join((network, endpoint), sandbox_key, far, answer)
            }
            Request::GuardBridges(is_needed) => {
                if is_needed {
                    self.executor.keep_bridge_guard(&self.planner).await;
                } else {
                    self.executor.release_bridge_guard().await;
                }
                None
            }
            Request::EncryptedPeers { greeted, answer } => {
                let peers = self.executor.wireguard_peers(&greeted).await;
                drop(answer.send(peers.map_err(|error| netlink_error(&error).into())));
                None
            }
            Request::TrafficByHost { hosts, answer } => {
                drop(answer.send(Ok(self.traffic_by_host(&hosts).await)));
                None
            }
            Request::TunnelTraffic { networks, answer } => {
                let traffic = self.executor.tunnel_traffic(&networks).await;
                drop(answer.send(traffic.map_err(|error| netlink_error(&error).into())));
                None
            }
        }
    }

    /// Tells whether an adoption would find its port gone. It is refused then: nothing is made that
    /// would have to be undone.
    async fn lacks_port(&mut self, network: NetworkId, endpoint: EndpointId, far: &FarEnd) -> bool {
        if !matches!(far, FarEnd::Handed(HandOver::Adopted)) {
            return false;
        }
        match self.executor.has_link(&names::namespace(network), &names::port(endpoint)).await {
            Ok(is_there) => !is_there,
            Err(error) => {
                // The operation itself will say what is wrong.
                tracing::warn!(%error, "port was not looked for");
                false
            }
        }
    }

    pub(super) fn end_restoring(&mut self) {
        match std::mem::replace(&mut self.before, Before::Restored) {
            Before::Restoring(before) => self.planner.recall(&before),
            Before::Restored => {}
        }
    }

    fn join(
        &mut self,
        (network, endpoint): (NetworkId, EndpointId),
        sandbox_key: String,
        far: FarEnd,
        answer: Answer<Vec<u8>>,
    ) -> Option<Then> {
        let (sandbox, undo) = (Sandbox::of(&far), Undo::of(&far));
        match self.planner.join(network, endpoint, far) {
            Ok(record) => {
                let since = Instant::now();
                self.joined.insert(endpoint, Joined { network, sandbox_key, sandbox, since });
                Some(Then::Join { network, endpoint, record, undo, answer })
            }
            Err(error) => refuse(plan_error(error), answer),
        }
    }

    pub(super) fn hear(&mut self, event: EventType, network: NetworkId, key: &str, value: &[u8]) {
        if let Err(refusal) = self.planner.event_notify(event, network, PEER_TABLE, key, value) {
            tracing::debug!(%refusal, %network, key, "peer record refused");
        }
    }

    /// Drains the planner. Announcements wait for their own time: no request fails with one, and
    /// what they rest on is carried out before.
    fn take_operations(&mut self) -> Vec<KernelOp> {
        let Self { planner, announcements, .. } = self;
        let now = Instant::now();
        let planned = std::iter::from_fn(|| planner.poll_output());
        planned.filter_map(|op| announcements.divert(op, now)).collect()
    }

    /// Sends the announcements whose time has come.
    async fn announce(&mut self) {
        let operations = self.announcements.take(Instant::now());
        let failures = self.executor.apply(operations).await;
        let Some((_, error)) = failures.last() else { return };
        tracing::warn!(%error, failed = failures.len(), "addresses were not announced");
        self.status.failed_announcements += failures.len() as u64;
        self.status.last_announcement_failure = Some(error.to_string());
    }

    async fn apply(&mut self, operations: Vec<KernelOp>) -> Vec<(usize, NetlinkError)> {
        if operations.is_empty() {
            return Vec::new();
        }
        self.executor.note_addresses(&self.planner, &operations);
        let failures = self.executor.apply(operations).await;
        // What the kernel does not have it does not refuse, and whoever asked is told.
        let refused = failures.iter().filter(|(_, e)| !matches!(e, NetlinkError::NoWireguard));
        self.status.failed_operations += refused.clone().count() as u64;
        if let Some((_, error)) = refused.clone().next_back() {
            self.status.last_failure = Some(error.to_string());
        }
        for (_, error) in refused.take(8) {
            tracing::warn!(%error, "kernel operation refused");
        }
        failures
    }

    async fn allow_multihoming(&mut self) {
        let sandboxes =
            self.joined.iter().map(|(id, one)| (*id, one.sandbox_key.as_str())).collect();
        self.executor.allow_multihoming(&self.planner, &sandboxes).await;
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
            let said = format!("is claimed by endpoints at {}", hosts.join(", "));
            self.journal.note(EventKind::Conflict, None, &subject, &said);
        }
        self.claimed = conflicts.into_iter().map(|conflict| conflict.subject).collect();
    }

    /// Takes endpoints out of sandboxes that are gone: their port is gone with them, and the path
    /// of a sandbox that we put it into leads nowhere or to another namespace; or the engine has
    /// not taken its interface, or has put it back while no agent ran. No request is served
    /// between the observation and this, so whoever is joined was when it was made.
    async fn leave_vanished(&mut self, observed: &Observed, patience: Patience) {
        let ports: BTreeSet<_> = observed
            .namespaces
            .values()
            .flat_map(|namespace| namespace.ports.keys().map(String::as_str))
            .collect();
        let handed: BTreeSet<_> =
            self.planner.vanished(observed).into_iter().map(|(_, endpoint)| endpoint).collect();
        let gone: Vec<_> = self
            .joined
            .iter()
            .filter(|(endpoint, joined)| match joined.sandbox {
                Sandbox::Ours { inode: before } => {
                    !ports.contains(names::port(**endpoint).as_str())
                        && (before == 0 || inode(joined.sandbox_key.as_ref()) != before)
                }
                Sandbox::Engines { within } => {
                    let waits = observed.handed.contains(&names::handed(**endpoint));
                    let within = patience.with(within);
                    handed.contains(*endpoint) || (waits && joined.since.elapsed() >= within)
                }
            })
            .map(|(endpoint, joined)| Vanished {
                network: joined.network,
                endpoint: *endpoint,
                sandbox_key: joined.sandbox_key.clone(),
            })
            .collect();
        for vanished in gone {
            tracing::info!(endpoint = %vanished.endpoint, "sandbox vanished");
            self.joined.remove(&vanished.endpoint);
            if self.planner.leave(vanished.network, vanished.endpoint).is_ok() {
                let operations = self.take_operations();
                self.apply(operations).await;
            }
            self.untold.push_back(vanished);
        }
        // Never waits for room: whoever makes it may be waiting for this task.
        while let Some(vanished) = self.untold.front() {
            if let Err(mpsc::error::TrySendError::Full(_)) =
                self.vanished.try_send(vanished.clone())
            {
                break;
            }
            self.untold.pop_front();
        }
    }

    /// Takes away what only this agent keeps up: the next one may be of another release.
    async fn rest(&mut self) {
        self.executor.rest_shortcut();
        self.executor.stop_counting().await;
    }

    pub(super) fn describe(&self) -> DataPathStatus {
        let mut status = self.status.clone();
        status.dropped_announcements = self.announcements.dropped();
        let counters = self.planner.counters();
        status.refused = [
            ("misdirected", counters.misdirected),
            ("malformed", counters.malformed),
            ("out_of_place", counters.out_of_place),
            ("overflow", counters.overflow),
        ]
        .into_iter()
        .filter(|(_, count)| *count > 0)
        .map(|(name, count)| (name.to_owned(), count))
        .collect();
        status.conflicts = self.planner.conflicts();
        status.shortcut = self.executor.shortcut();
        status.shortcut_failure = self.executor.shortcut_failure().map(ToOwned::to_owned);
        status
    }
}

/// Answers a refusal at once.
pub(super) fn settle(planned: Result<(), PlanError>, answer: Answer<()>) -> Option<Then> {
    match planned {
        Ok(()) => Some(Then::Answer(answer)),
        Err(error) => refuse(plan_error(error), answer),
    }
}

fn refuse<T>(error: DriverError, answer: Answer<T>) -> Option<Then> {
    drop(answer.send(Err(error)));
    None
}

/// Sleeps until then; for ever without a time.
async fn sleep_until(time: Option<Instant>) {
    match time {
        Some(time) => tokio::time::sleep_until(time.into()).await,
        None => std::future::pending().await,
    }
}

fn inode(path: &std::path::Path) -> u64 {
    std::fs::metadata(path).map_or(0, |metadata| metadata.ino())
}

fn netlink_error(error: &NetlinkError) -> Error {
    if matches!(error, NetlinkError::HandedGone(_)) {
        Error::not_found(error)
    } else if error.is_the_hosts() {
        Error::forbidden(error)
    } else {
        Error::internal(error)
    }
}
