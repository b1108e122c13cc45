//! One program's life on this host: its loading, its networks and its errors.

use std::any::Any;
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant};

use weft_collections::{SortedMap, SortedSet};
use weft_planner::Planner;

use super::attachments::{LinkRole, Placement, Target};
use super::desired::{Desired, Devices};
use super::object::{self, Entry, Loaded};
use super::program::{Change, Context, Hook, Need, Program, Spec, next_number};
use crate::kernel::error::NetlinkError;
use crate::kernel::tc::Attached;

/// The pause after a failed load, as a multiple of its duration. The kernel's verifier is slow.
const RETRY_FACTOR: u32 = 20;
const RETRY_PAUSE_MAX: Duration = Duration::from_secs(30);
/// An unused program is dropped after this time, which frees its connection tables. Until then, a
/// use that follows a check does not wait for the verifier again.
const UNUSED_MAX: Duration = Duration::from_secs(60);
/// Stands for the host where errors are stored by namespace.
pub(crate) const HOST: &str = "";

/// The state of an eBPF program on this host.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Health {
    /// No network needs the program.
    Unused,
    /// The program runs wherever it is needed.
    Ready,
    /// Loading, updating or attaching the program has failed with this error, and is retried.
    Retrying(String),
    /// The host has no eBPF, for this reason.
    Unsupported(String),
}

/// A network's namespace, its devices, and the desired state.
pub(crate) type Scope<'a> = (&'a str, &'a Devices, &'a Arc<Desired>);

#[derive(Debug)]
pub(crate) struct Lifecycle {
    pub(crate) spec: &'static Spec,
    unsupported: Option<String>,
    /// An unused path for a temporary mount.
    scratch: PathBuf,
    loaded: Option<Loaded>,
    /// The last load's error, and the time of the next attempt.
    failure: Option<(String, Instant)>,
    /// The kernel's ids of the previous agent's programs.
    previous: SortedSet<u32>,
    /// The networks that use the program or still have its filters, by namespace.
    networks: SortedMap<String, Usage>,
    last_number: u16,
    last_used: Instant,
    /// By namespace.
    errors: BTreeMap<String, String>,
    /// The networks with an error that may now be written again in full.
    retries: BTreeSet<String>,
    /// When the first of the loads that have failed in a row started.
    failing_since: Option<Instant>,
    /// The last logged error, so that retries do not repeat it.
    logged: Option<String>,
    /// The number of filters that scans have restored.
    pub(crate) repairs: u64,
}

#[derive(Debug, Default)]
struct Usage {
    number: u16,
    /// The id of the newest program that the previous agent left here.
    inherited: Option<u32>,
    /// The maps hold the network's entries, so its links can get this agent's filters.
    is_written: bool,
    has_filters: bool,
}

impl Lifecycle {
    pub(crate) fn new(spec: &'static Spec, unsupported: Option<String>, scratch: PathBuf) -> Self {
        Self {
            spec,
            unsupported,
            scratch,
            loaded: None,
            failure: None,
            previous: SortedSet::new(),
            networks: SortedMap::new(),
            last_number: 0,
            last_used: Instant::now(),
            errors: BTreeMap::new(),
            retries: BTreeSet::new(),
            failing_since: None,
            logged: None,
            repairs: 0,
        }
    }

    /// Records a filter of the previous agent.
    pub(crate) fn inherit(&mut self, namespace: &str, hook: &Hook, filter: Attached) {
        let number = filter.class.saturating_sub(hook.first_class);
        let is_taken = |(name, it): (&String, &Usage)| it.number == number && name != namespace;
        let is_valid = (1..=self.spec.number_max).contains(&number) && filter.id != 0;
        if self.spec.reused.is_empty() || !is_valid || self.networks.iter().any(is_taken) {
            return;
        }
        self.previous.insert(filter.id);
        self.last_number = self.last_number.max(number);
        let usage = self.networks.entry(namespace.to_owned()).or_default();
        if usage.inherited < Some(filter.id) {
            (usage.number, usage.inherited, usage.has_filters) = (number, Some(filter.id), true);
        }
    }

    fn need(&self, (namespace, devices, desired): Scope<'_>) -> Need {
        let need = (self.spec.need)(desired, namespace, devices);
        if self.unsupported.is_some() {
            // Nothing can update the previous agent's maps.
            let protects = need != Need::No && (self.spec.fails_closed)(desired, namespace);
            return if protects { Need::Unknown } else { Need::No };
        }
        match (self.networks.get(namespace), &self.loaded) {
            _ if need != Need::Unknown || !self.spec.resumes => need,
            (Some(usage), Some(loaded)) if loaded.program.is_idle(usage.number) => Need::No,
            (Some(_), _) => Need::Yes,
            (None, _) => Need::Unknown,
        }
    }

    pub(crate) fn is_needed(&self, scope: Scope<'_>) -> bool {
        self.need(scope) == Need::Yes
    }

    /// Whether the program must start in a network, or be written again after an error.
    pub(crate) fn must_start(&self, scope: Scope<'_>) -> bool {
        let is_due = if self.has_error(scope.0) {
            self.retries.contains(scope.0)
        } else {
            self.written(scope.0).is_none()
        };
        is_due && self.is_needed(scope)
    }

    /// Lets the next comparison repeat what has failed in a network.
    pub(crate) fn retry(&mut self, namespace: &str) {
        self.retries.extend(self.has_error(namespace).then(|| namespace.to_owned()));
    }

    pub(crate) fn retry_all(&mut self) {
        self.retries = self.errors.keys().cloned().collect();
    }

    /// Ends the pause after a failed load, because a user is waiting.
    pub(crate) fn end_pause(&mut self) {
        self.failure = None;
    }

    /// Whether a new link must stay down unless it is known to have the program's filters.
    pub(crate) fn is_required(&self, scope @ (namespace, _, desired): Scope<'_>) -> bool {
        self.unsupported.is_none()
            && self.need(scope) != Need::No
            && (self.spec.fails_closed)(desired, namespace)
    }

    pub(crate) fn must_stop(&self, scope: Scope<'_>) -> bool {
        let is_known = self.networks.contains_key(scope.0) || self.errors.contains_key(scope.0);
        match self.need(scope) {
            Need::No => is_known,
            Need::Unknown => is_known && !self.networks.contains_key(scope.0),
            Need::Yes => false,
        }
    }

    fn written(&self, namespace: &str) -> Option<(&Loaded, u16)> {
        let usage = self.networks.get(namespace).filter(|usage| usage.is_written)?;
        Some((self.loaded.as_ref()?, usage.number))
    }

    /// Loads the program. An attempt soon after a failure fails at once.
    pub(crate) async fn load(&mut self, desired: &Arc<Desired>) -> Result<(), NetlinkError> {
        let start = Instant::now();
        self.last_used = start;
        if self.loaded.is_some() {
            return Ok(());
        }
        let recent = self.failure.as_ref().filter(|(_, retry)| start < *retry);
        if let Some(cause) = self.unsupported.as_ref().or(recent.map(|(cause, _)| cause)) {
            return Err(self.load_error(cause));
        }
        let (spec, desired, numbers) = (self.spec, desired.clone(), self.numbers());
        let (previous, scratch) = (self.previous.clone(), self.scratch.clone());
        let load = move || object::load(spec, (&previous, &scratch), &desired, &numbers);
        match blocking(load).await.flatten() {
            Ok(loaded) => {
                (self.loaded, self.failure) = (Some(loaded), None);
                self.previous.clear();
                self.failing_since = None;
                self.retry_all();
                Ok(())
            }
            Err(error) => {
                self.failing_since.get_or_insert(start);
                let pause = RETRY_PAUSE_MAX.min(start.elapsed() * RETRY_FACTOR);
                self.failure = Some((error.to_string(), Instant::now() + pause));
                Err(self.load_error(&error.to_string()))
            }
        }
    }

    fn load_error(&self, cause: &str) -> NetlinkError {
        NetlinkError::io(format!("load eBPF program `{}`", self.spec.name), io::Error::other(cause))
    }

    fn numbers(&self) -> BTreeSet<u16> {
        self.networks.values().map(|usage| usage.number).collect()
    }

    /// Loads the program, numbers a network, and writes its large tables. Returns whether the
    /// network's devices can follow.
    pub(crate) async fn start(&mut self, scope: Scope<'_>) -> bool {
        let (namespace, _, desired) = scope;
        self.clear_error(namespace);
        let numbered = async {
            self.load(desired).await?;
            if !self.networks.contains_key(namespace) {
                let number = next_number(self.last_number, self.spec.number_max, &self.numbers())?;
                self.networks.insert(namespace.to_owned(), Usage { number, ..Usage::default() });
                self.last_number = number;
            }
            Ok(())
        };
        let numbered: Result<(), NetlinkError> = numbered.await;
        self.report(namespace, numbered);
        self.configure(namespace, desired).await;
        let Some(usage) = self.networks.get_mut(namespace) else { return false };
        usage.is_written |= !self.errors.contains_key(namespace);
        usage.is_written
    }

    /// Writes a network's large tables if they have changed.
    pub(crate) async fn configure(&mut self, namespace: &str, desired: &Arc<Desired>) {
        let Some((loaded, number)) = self.loaded.as_ref().zip(self.number(namespace)) else {
            return;
        };
        if loaded.program.is_outdated(desired, (namespace, number)) {
            let (name, desired) = (namespace.to_owned(), desired.clone());
            let written =
                self.run_blocking(move |it| it.configure(&desired, (&name, number))).await;
            self.report(namespace, written);
        }
    }

    pub(crate) fn apply(&mut self, (namespace, devices, desired): Scope<'_>, change: Change<'_>) {
        let number = self.written(namespace).map(|(_, number)| number);
        if let Some((loaded, number)) = self.loaded.as_mut().zip(number) {
            let applied = loaded.program.apply(Context { number, devices, desired }, change);
            self.report(namespace, applied);
        }
    }

    /// Forgets a network that has no filters any more.
    pub(crate) async fn stop(&mut self, namespace: &str) {
        self.clear_error(namespace);
        if let Some(Usage { number, .. }) = self.networks.remove(namespace)
            && let Err(error) = self.run_blocking(move |program| program.remove(number)).await
        {
            tracing::warn!(%error, program = self.spec.name, "cannot delete eBPF map entries");
        }
    }

    /// Drops the program, whose filters the caller removes.
    pub(crate) fn reset(&mut self) {
        *self = Self::new(self.spec, self.unsupported.take(), self.scratch.clone());
    }

    pub(crate) fn placement(&self, scope: Scope<'_>, link: &Target) -> Placement<u16> {
        let (namespace, devices, desired) = scope;
        match (self.need(scope), self.written(namespace)) {
            (Need::No, _) => Placement::Remove,
            (Need::Yes, Some((loaded, number))) => {
                loaded.program.placement(Context { number, devices, desired }, link)
            }
            (Need::Yes | Need::Unknown, _) => Placement::Keep,
        }
    }

    pub(crate) fn hooks(&self, role: LinkRole) -> impl Iterator<Item = &'static Hook> + use<> {
        self.spec.hooks.iter().filter(move |hook| hook.role == role)
    }

    pub(crate) fn entry(&self, hook: &Hook) -> Option<&Entry> {
        self.loaded.as_ref()?.entries.get(hook.entry)
    }

    /// Why a new link must stay down. A transit veth needs all its filters, because the bridge path
    /// can carry its packets instead.
    pub(crate) fn refusal(&self, scope: Scope<'_>, role: LinkRole) -> Option<&String> {
        let (namespace, _, desired) = scope;
        let is_required = (self.spec.fails_closed)(desired, namespace)
            || (role == LinkRole::Transit && self.networks.contains_key(namespace));
        let is_needed = self.hooks(role).next().is_some() && self.is_needed(scope);
        self.errors.get(namespace).filter(|_| is_required && is_needed)
    }

    pub(crate) fn maintain(&mut self, planner: &Planner, now: Instant) {
        if self.spec.is_resident || !self.networks.is_empty() {
            self.last_used = now;
        } else if now.saturating_duration_since(self.last_used) >= UNUSED_MAX {
            self.loaded = None;
        }
        let built = planner.built_networks();
        let networks = built.filter_map(|one| Some((self.number(&one.namespace)?, one))).collect();
        if let Some(loaded) = &mut self.loaded
            && let Err(error) = loaded.program.maintain(planner, &networks, now)
        {
            tracing::warn!(%error, program = self.spec.name, "cannot sweep an eBPF map");
        }
        self.logged.take_if(|_| self.errors.is_empty());
    }

    /// Calls the program on a blocking thread, if it is loaded.
    pub(crate) async fn run_blocking(
        &mut self,
        call: impl FnOnce(&mut dyn Program) -> Result<(), NetlinkError> + Send + 'static,
    ) -> Result<(), NetlinkError> {
        let Some(mut loaded) = self.loaded.take() else { return Ok(()) };
        let (outcome, loaded) = blocking(move || (call(&mut *loaded.program), loaded)).await?;
        self.loaded = Some(loaded);
        outcome
    }

    pub(crate) fn report(&mut self, namespace: &str, outcome: Result<(), impl ToString>) {
        let Err(error) = outcome.map_err(|error| error.to_string()) else { return };
        if self.errors.is_empty() && self.logged.replace(error.clone()) != self.logged {
            tracing::warn!(error, program = self.spec.name, "eBPF program failed; retrying");
        }
        self.errors.entry(namespace.to_owned()).or_insert(error);
    }

    /// Records the outcome of attaching or removing a filter.
    pub(crate) fn report_filter(&mut self, namespace: &str, outcome: Result<(), NetlinkError>) {
        if let Some(usage) = self.networks.get_mut(namespace) {
            usage.has_filters |= outcome.is_ok();
        }
        self.report(namespace, outcome);
    }

    pub(crate) fn clear_error(&mut self, namespace: &str) {
        self.errors.remove(namespace);
        self.retries.remove(namespace);
    }

    pub(crate) fn has_error(&self, namespace: &str) -> bool {
        self.errors.contains_key(namespace)
    }

    /// Whether some network has filters of this agent or of the previous one.
    pub(crate) fn has_filters(&self) -> bool {
        self.networks.values().any(|usage| usage.has_filters)
    }

    /// For how long loads have been failing.
    pub(crate) fn outage(&self) -> Duration {
        self.failing_since.map(|since| since.elapsed()).unwrap_or_default()
    }

    pub(crate) fn number(&self, namespace: &str) -> Option<u16> {
        self.networks.get(namespace).map(|usage| usage.number)
    }

    pub(crate) const fn loaded(&self) -> Option<&Loaded> {
        self.loaded.as_ref()
    }

    pub(crate) fn unsupported(&self) -> Option<&String> {
        self.unsupported.as_ref()
    }

    pub(crate) fn error(&self) -> Option<&String> {
        self.errors.values().next()
    }

    pub(crate) fn health(&self) -> Health {
        match (self.unsupported(), self.error()) {
            (Some(cause), _) => Health::Unsupported(cause.clone()),
            (None, Some(error)) => Health::Retrying(error.clone()),
            (None, None) if self.networks.is_empty() => Health::Unused,
            (None, None) => Health::Ready,
        }
    }

    pub(crate) fn program<P: Program>(&self) -> Option<&P> {
        (&*self.loaded.as_ref()?.program as &dyn Any).downcast_ref()
    }

    pub(crate) fn program_mut<P: Program>(&mut self) -> Option<&mut P> {
        (&mut *self.loaded.as_mut()?.program as &mut dyn Any).downcast_mut()
    }
}

/// The verifier and long map walks would stall the async runtime, and with it the agent's gossip.
async fn blocking<T: Send + 'static>(
    work: impl FnOnce() -> T + Send + 'static,
) -> Result<T, NetlinkError> {
    let aborted = |error| NetlinkError::io("run a blocking thread", io::Error::other(error));
    tokio::task::spawn_blocking(work).await.map_err(aborted)
}
