//! Runs the resolver process, and sends it DNS records, services and the list of sandboxes.

mod views;

use std::collections::BTreeSet;
use std::io;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt;
use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader, Lines};
use tokio::net::UnixStream;
use tokio::process::{Child, ChildStdin, ChildStdout};
use tokio::sync::watch;
use tokio::time::{Instant, Interval, MissedTickBehavior, interval, timeout};
use weft_agent_client::backoff::Backoff;
use weft_agent_client::config;
use weft_agent_client::views::{Severity, Topic};
use weft_agent_dns::{Report, STUCK_PREDECESSOR};
use weft_api::NetworkId;
use weft_api::driver::Scope;
use weft_collections::SortedMap;
use weft_names::{EgressFilter, Host, InNetwork, SwarmRecord, Update};
use weft_node::State;
use weft_node::access::{self, swarm_services};
use weft_node::catalog::Catalog;

use self::views::{Joined, Views};
use super::balancing::Progress;
use super::health_checks::{Change, EndpointChanges};
use crate::control::Answer;
use crate::core::CoreHandle;
use crate::core::catalog::CatalogHandle;
use crate::endpoints::dns_state::DnsState;
use crate::engine::EngineState;
use crate::policies::enforcer::Enforcer;
use crate::runtime::settings::Settings;

/// The interval between liveness probes. A probe is an empty line, which the resolver echoes.
const PROBE_INTERVAL: Duration = Duration::from_secs(2);
/// A resolver is killed after this many intervals without progress. Intervals are counted instead
/// of time, so that a pause of the agent or of the whole host does not count.
const SILENT_INTERVALS_MAX: u32 = 5;

/// The resolver's socket in the run directory. A new resolver process connects to the socket to
/// take over from the running one.
const SOCKET: &str = "dns.sock";
/// The domain suffix of network names for programs on the host. The host's resolver can forward
/// this domain to Weft.
const DOMAIN: &str = "weft";
/// The delays before the resolver is restarted.
const RESTART_BACKOFF: Backoff = Backoff::new(Duration::from_millis(250), RESTART_DELAY_MAX);
const RESTART_DELAY_MAX: Duration = Duration::from_secs(30);
/// How long to wait for the last reports and the exit status of a resolver that has failed.
const EXIT_TIMEOUT: Duration = Duration::from_secs(1);
/// How long new records wait for the load balancer, so that a name does not resolve to a virtual
/// IP that does not work yet.
const BALANCER_TIMEOUT: Duration = Duration::from_secs(1);

/// Starts the DNS server process, and keeps its records current.
#[derive(Debug)]
pub(crate) struct DnsSync {
    pub(crate) core: CoreHandle,
    pub(crate) settings: Arc<Settings>,
    pub(crate) dns: Arc<DnsState>,
    pub(crate) engine: EngineState,
    pub(crate) catalog: CatalogHandle,
    pub(crate) enforcer: Arc<Enforcer>,
    pub(crate) balancer: watch::Receiver<Progress>,
    /// The setting `observe_connections`.
    pub(crate) counts_lookups: bool,
}

impl DnsSync {
    /// Keeps a resolver process running. The process outlives the agent.
    pub(crate) async fn run(self: Arc<Self>) {
        let socket = self.settings.run_dir.join(SOCKET);
        let (mut backoff, mut last_event) = (RESTART_BACKOFF, String::new());
        loop {
            self.needs_resolver(&socket).await;
            let started = Instant::now();
            let error = self.run_resolver(&socket).await;
            if started.elapsed() > RESTART_DELAY_MAX {
                backoff.reset();
            }
            let again_ms = backoff.delay().as_millis();
            tracing::warn!(%error, again_ms, "restarting the resolver");
            // A resolver that keeps failing in the same way causes one event.
            let event = format!("is being restarted: {error}");
            if backoff == RESTART_BACKOFF || event != last_event {
                let class = (Severity::Warning, Topic::Agent);
                self.settings.journal.record(class, None, "the DNS resolver", &event);
                last_event = event;
            }
            self.dns.resolver_failed(&error);
            backoff.wait().await;
        }
    }

    /// Starts a resolver and sends it updates until it exits. Returns the exit reason.
    async fn run_resolver(&self, socket: &Path) -> io::Error {
        let mut resolver = match Resolver::start(socket, self.counts_lookups) {
            Ok(resolver) => resolver,
            Err(error) => return error,
        };
        self.dns.resolver_started();
        let Err(lost) = self.sync_all(&mut resolver).await;
        // Read the resolver's last reports, which may explain the exit.
        let last_reports = async {
            loop {
                match resolver.report().await {
                    Ok(report) => self.note(report),
                    Err(ended) => return ended,
                }
            }
        };
        let exit = timeout(EXIT_TIMEOUT, last_reports).await.ok();
        exit.filter(|_| lost.kind() != io::ErrorKind::TimedOut).unwrap_or(lost)
    }

    fn note(&self, report: Report) {
        if let Some((flow, count)) = report.queries {
            self.enforcer.resolver.count(flow, count);
        } else if report == STUCK_PREDECESSOR {
            let event = "was replaced: the previous process did not respond";
            let class = (Severity::Warning, Topic::Agent);
            self.settings.journal.record(class, None, "the DNS resolver", event);
            self.dns.note_stuck();
        } else {
            self.dns.note(report);
        }
    }

    /// Waits until a resolver process is needed. That is the case once a sandbox exists, or at once
    /// if the previous run's resolver is still running and needs updates about its sandboxes.
    async fn needs_resolver(&self, socket: &Path) {
        // Start the resolver in advance for a Docker Engine, whose first container sends DNS
        // queries as soon as it starts, and if the resolver listens on the host.
        let settings = &self.settings;
        let is_asked = settings.docker.as_ref().is_some_and(|docker| docker.scope == Scope::Local)
            || settings.names.listen.is_some();
        if is_asked || UnixStream::connect(socket).await.is_ok() {
            return;
        }
        // No earlier resolver is running. Remove the files that one may have left, as after a
        // reboot.
        weft_agent_dns::sweep(socket);
        let mut endpoints = EndpointChanges::default();
        while self.endpoint_changes(&mut endpoints).await.iter().all(|(_, joined)| joined.is_none())
        {
            self.dns.changed.notified().await;
        }
    }

    /// Sends the resolver the full state, and then each change.
    ///
    /// # Errors
    /// The resolver exited, or stopped responding.
    async fn sync_all(&self, resolver: &mut Resolver) -> io::Result<!> {
        let (mut catalog, mut balancer) = (self.catalog.clone(), self.balancer.clone());
        let (mut served, mut is_synced) = (Served::default(), false);
        let mut tables = self.enforcer.resolver.subscribe();
        resolver.send(&[Update::SyncStart]).await?;
        let mut local = self.local_changes(&mut served).await;
        loop {
            let snapshot = catalog.borrow_and_update().clone();
            let is_balanced = |progress: &Progress| progress.revision >= snapshot.revision;
            drop(timeout(BALANCER_TIMEOUT, balancer.wait_for(is_balanced)).await);
            let progress = *balancer.borrow_and_update();
            let is_complete = progress.is_complete && snapshot.catalog.is_complete();
            // The records precede the sandboxes. Once the resolver has a sandbox's DNS view, it
            // answers the waiting queries, which may ask for the container's own name.
            let mut updates = served.update_records(snapshot.catalog, progress);
            // A new sandbox's filter must precede its first query too.
            let revision = *tables.borrow_and_update();
            if served.tables.replace(revision) != Some(revision) {
                let filters = self.enforcer.egress_filters(self.settings.advertise.ip());
                let filters = unless_stopping(filters).await;
                if served.filters.as_ref() != Some(&filters) {
                    updates.push(Update::EgressFilters(served.filters.insert(filters).clone()));
                }
            }
            updates.append(&mut local);
            if is_complete && !std::mem::replace(&mut is_synced, true) {
                updates.push(Update::SyncEnd);
            }
            resolver.send(&updates).await?;
            self.enforcer.resolver.note_sent(revision);
            loop {
                tokio::select! {
                    biased;
                    report = resolver.report() => self.note(report?),
                    () = self.dns.changed.notified() => {
                        local = self.local_changes(&mut served).await;
                        break;
                    }
                    Ok(()) = catalog.changed() => break,
                    Ok(()) = tables.changed() => break,
                    Ok(()) = balancer.changed() => break,
                }
            }
        }
    }

    /// Returns the changes to sandboxes, Swarm services and host settings since the last update.
    async fn local_changes(&self, served: &mut Served) -> Vec<Update> {
        let joined = self.endpoint_changes(&mut served.endpoints).await;
        served.tables.take_if(|_| !joined.is_empty());
        let (host, mut changes) = (self.host_names().await, Vec::new());
        if served.host.as_ref() != Some(&host) {
            changes.push(Update::Host(served.host.insert(host).clone()));
        }
        let seen = served.swarm.as_ref().map(|(revision, _)| revision.clone());
        let read = self.core.read_snapshot(move |snapshot| {
            let revision = snapshot.state().map(|it| (access::revision(it), it.own_attachments()));
            (seen.as_ref() != Some(&revision))
                .then(|| (revision, snapshot.state().map(swarm_records)))
        });
        if let Some((revision, swarm)) = unless_stopping(read).await {
            let swarm = swarm.unwrap_or_default();
            if served.swarm.as_ref().is_none_or(|(_, sent)| *sent != swarm) {
                changes.push(Update::SwarmServices(swarm.clone()));
            }
            served.swarm = Some((revision, swarm));
        }
        let containers = self.engine.containers();
        let (views, removed) = served.sandboxes.update(joined, &containers);
        let sets = served.sandboxes.engine_sets().into_iter();
        let others: SortedMap<_, _> =
            sets.map(|set| (set.clone(), containers.names(set))).collect();
        for (set, names) in &others {
            if served.others.get(set) != Some(names) {
                changes.push(Update::EngineNames { set: set.clone(), names: names.clone() });
            }
        }
        served.others = others;
        changes.extend(views);
        for path in removed {
            self.dns.forget(&path);
            changes.push(Update::SandboxRemoved(path));
        }
        changes
    }

    /// Returns the DNS settings for programs on this host.
    async fn host_names(&self) -> Host {
        let config::Names { listen, servers } = self.settings.names.clone();
        let networks = self.core.read_snapshot(|snapshot| {
            let Some(state) = snapshot.state() else { return Vec::new() };
            let attached = state.own_attachments().into_iter();
            let of = |network| {
                let name = &state.definition(network)?.name;
                // Reverse lookups return the first name.
                let names = [format!("{name}.{DOMAIN}"), name.clone()];
                Some(names.map(|name| InNetwork { network, name }))
            };
            attached.filter_map(of).flatten().collect::<Vec<InNetwork>>()
        });
        let networks = if listen.is_some() { unless_stopping(networks).await } else { Vec::new() };
        Host { listen, networks, servers }
    }

    /// Returns the endpoints that have changed, each with its sandbox if it has one.
    async fn endpoint_changes(&self, endpoints: &mut EndpointChanges) -> Vec<Change<Joined>> {
        let mut known = std::mem::take(endpoints);
        let read = self
            .core
            .read_snapshot(move |snapshot| (known.read(snapshot.state(), Joined::of), known));
        let changes;
        (changes, *endpoints) = unless_stopping(read).await;
        changes
    }
}

/// Lists the Swarm services of the networks that this node is attached to.
fn swarm_records(state: &State) -> Vec<SwarmRecord> {
    let all = swarm_services::all(state).into_iter();
    let attached = all.filter(|((network, _), _)| state.is_attached(*network));
    let records = attached.map(|((network, name), service)| SwarmRecord {
        network,
        name,
        aliases: service.aliases,
        addresses: (!service.is_dnsrr).then_some(service.addresses),
    });
    records.collect()
}

/// Waits for the core's response, and forever if the agent is stopping. An empty result would clear
/// the resolver's records, which it must keep serving.
async fn unless_stopping<T>(answer: impl Future<Output = Answer<T>>) -> T {
    match answer.await {
        Ok(answer) => answer,
        Err(_) => std::future::pending().await,
    }
}

/// The records and the attachments from which the Swarm services are read.
type SwarmRevision = Option<(access::Revision, Vec<NetworkId>)>;

/// The state last sent to the resolver.
#[derive(Debug, Default)]
struct Served {
    /// The DNS settings for programs on the host. `None` means that they were not sent yet. Even
    /// empty settings must be sent once, because the resolver may have inherited older ones.
    host: Option<Host>,
    catalog: Catalog,
    /// The resolver has received `catalog`, and not only the state of its predecessor.
    has_catalog: bool,
    swarm: Option<(SwarmRevision, Vec<SwarmRecord>)>,
    /// The revision of the policy tables for which `filters` are current.
    tables: Option<u64>,
    filters: Option<Vec<EgressFilter>>,
    balanced_at_port: Option<BTreeSet<NetworkId>>,
    endpoints: EndpointChanges,
    sandboxes: Views,
    others: SortedMap<String, BTreeSet<String>>,
}

impl Served {
    /// Returns the changes to containers, services and load balancing since the last update.
    fn update_records(&mut self, catalog: Catalog, balancer: Progress) -> Vec<Update> {
        let mut updates = Vec::new();
        let mut at_port = self.sandboxes.built_in_networks();
        if balancer.is_unavailable {
            at_port.clear();
        }
        if self.balanced_at_port.as_ref() != Some(&at_port) {
            updates.push(Update::BalancedAtPort(self.balanced_at_port.insert(at_port).clone()));
        }
        let earlier = std::mem::replace(&mut self.has_catalog, true).then_some(&self.catalog);
        // A project must have a name before another project's container with that name appears.
        updates.extend(catalog.project_updates(earlier));
        updates.extend(catalog.withheld_update(earlier));
        updates.extend(catalog.dns_updates(&self.catalog));
        updates.extend(catalog.service_updates(earlier));
        self.catalog = catalog;
        updates
    }
}

/// A resolver process that this agent started. It keeps running when this is dropped.
#[derive(Debug)]
pub(crate) struct Resolver {
    process: Child,
    input: ChildStdin,
    reports: Lines<BufReader<ChildStdout>>,
    probes: Interval,
    silent_intervals: u32,
}

impl Resolver {
    /// Starts a resolver, which takes over from any resolver that listens on `socket`.
    pub(crate) fn start(socket: &Path, counts_lookups: bool) -> io::Result<Self> {
        let mut process = weft_agent_dns::command(socket, counts_lookups).spawn()?;
        let lost = || io::Error::other("the resolver has no stdin or stdout pipe");
        let input = process.stdin.take().ok_or_else(lost)?;
        let reports = BufReader::new(process.stdout.take().ok_or_else(lost)?).lines();
        let mut probes = interval(PROBE_INTERVAL);
        probes.set_missed_tick_behavior(MissedTickBehavior::Delay);
        Ok(Self { process, input, reports, probes, silent_intervals: 0 })
    }

    /// Sends a batch of updates.
    pub(crate) async fn send(&mut self, updates: &[Update]) -> io::Result<()> {
        let mut text = Vec::new();
        for one in updates {
            serde_json::to_writer(&mut text, one)?;
            text.push(b'\n');
        }
        let (mut rest, mut was_full) = (&text[..], false);
        while !rest.is_empty() {
            tokio::select! {
                biased;
                written = self.input.write(rest) => {
                    rest = &rest[written?..];
                    // Only a write to a pipe that was full shows that the resolver has read.
                    if std::mem::replace(&mut was_full, true) {
                        self.silent_intervals = 0;
                    }
                }
                _ = self.probes.tick() => self.count_silence()?,
            }
        }
        Ok(())
    }

    /// Waits for the resolver's next report, and probes it meanwhile. This is cancel safe.
    pub(crate) async fn report(&mut self) -> io::Result<Report> {
        loop {
            let line = tokio::select! {
                biased;
                line = self.reports.next_line() => line?,
                _ = self.probes.tick() => {
                    self.count_silence()?;
                    // If the pipe is full, the next interval tries again.
                    drop(self.input.write(b"\n").now_or_never());
                    continue;
                }
            };
            let Some(line) = line else {
                let ended = self.process.wait().await?;
                return Err(io::Error::other(format!("the process exited: {ended}")));
            };
            self.silent_intervals = 0;
            if let Ok(report) = serde_json::from_str(&line) {
                return Ok(report);
            }
        }
    }

    /// Kills a resolver that is stuck, which could not hand over its sockets, and then fails with
    /// [`io::ErrorKind::TimedOut`].
    fn count_silence(&mut self) -> io::Result<()> {
        self.silent_intervals += 1;
        if self.silent_intervals <= SILENT_INTERVALS_MAX {
            return Ok(());
        }
        self.process.start_kill()?;
        let seconds = (PROBE_INTERVAL * SILENT_INTERVALS_MAX).as_secs();
        let error = format!("the process did not respond for {seconds} s");
        Err(io::Error::new(io::ErrorKind::TimedOut, error))
    }
}
