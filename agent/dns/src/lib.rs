//! The resolver: a process beside the agent that answers DNS queries in containers, and writes
//! their load balancing rules (`services`) if the agent's eBPF load balancer does not serve them.
//!
//! The agent starts the resolver and sends it records as lines of JSON on standard input. If the
//! agent exits, the resolver keeps serving the last records. The next agent starts a new resolver,
//! which takes over (`handover`). A resolver without an agent exits once none of its sandboxes
//! (container network namespaces) exists.

mod aardvark;
mod egress;
mod engine_lookup;
mod handover;
mod host;
mod lookups;
pub mod name_servers;
mod namespaces;
mod podman_aliases;
mod queries;
mod resolv_conf;
mod sandbox_server;
mod sandboxes;
mod server;
mod services;
mod socket_pool;
mod sockets;
mod upstream;

use std::collections::VecDeque;
use std::ffi::OsStr;
use std::hash::{BuildHasher, RandomState};
use std::io::{self, Write};
use std::net::{IpAddr, SocketAddr};
use std::os::fd::{AsFd, OwnedFd};
use std::path::{Path, PathBuf};
use std::process::{ExitCode, Stdio};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, RwLock, RwLockReadGuard, RwLockWriteGuard};
use std::time::Duration;

use serde::{Deserialize, Serialize};
use tokio::io::{AsyncBufReadExt, BufReader, Lines};
use tokio::net::unix::pipe;
use tokio::process::Command;
use tokio::sync::watch;
use tokio::time::{Instant, MissedTickBehavior, interval, sleep, sleep_until};
use weft_agent_client::views::LookupCounts;
use weft_collections::{SortedMap, SortedSet};
use weft_datapath::firewall::services::{DemotedBackends, ServiceBackends};
use weft_names::{ContainerRecord, Directory, FlowBackends, QueryFlow, Transport, Update, View};

use sandboxes::Sandboxes;

/// The `argv[0]` that selects the resolver.
const NAME: &str = "weft-resolver";
/// The optional argument after the handover socket.
const COUNT_LOOKUPS: &str = "--count-lookups";
/// Worker threads. They mostly wait for the kernel to update each container's nftables.
const THREADS: usize = 4;
/// The running executable, even if its file has been replaced since.
const PROGRAM: &str = "/proc/self/exe";
/// How long a replaced resolver keeps running to finish outstanding queries.
const DRAIN_PERIOD: Duration = Duration::from_secs(10);
/// How often a resolver without an agent checks whether it is still needed.
const IDLE_CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// The minimum interval between reports of forwarded queries.
const COUNTS_INTERVAL: Duration = Duration::from_millis(50);
/// The number of lookup reports per `COUNTS_INTERVAL`, which leaves room in the pipe for others.
const LOOKUPS_BATCH: usize = 64;

/// The resolver's status in one sandbox (a container's network namespace), as sent to the agent.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Report {
    /// The path of the sandbox's namespace.
    pub sandbox: String,
    /// Why DNS is not served in the sandbox, if it is not.
    pub error: Option<String>,
    /// Why load balancing does not work in the sandbox, if it does not.
    pub services: Option<String>,
    /// A count of forwarded queries. A report with this field names no sandbox.
    pub queries: Option<(QueryFlow, u64)>,
    /// The outcomes of a container's queries for a name. A report with this field names no sandbox.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub lookups: Option<LookupCounts>,
}

/// The report of a resolver that has replaced a stuck one. It names no sandbox.
pub const STUCK_PREDECESSOR: Report =
    Report { sandbox: String::new(), error: None, services: None, queries: None, lookups: None };

/// Returns the command that starts a resolver with this handover socket.
pub fn command(socket: &Path, counts_lookups: bool) -> Command {
    let mut command = Command::new(PROGRAM);
    command.arg0(NAME).arg(socket).args(counts_lookups.then_some(COUNT_LOOKUPS));
    command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::null());
    // Signals from the agent's terminal must not reach the resolver.
    command.process_group(0);
    command
}

/// Removes the `resolv.conf` files that earlier resolvers with this handover socket wrote. Call
/// this only if none of those resolvers is still running.
pub fn sweep(socket: &Path) {
    resolv_conf::sweep(socket, &SortedSet::new());
}

pub use namespaces::open_namespace;

/// Resolves a name with Docker's embedded DNS server in a container's network namespace. An unknown
/// name gives an empty list, and is not forwarded.
pub async fn ask_engine(sandbox: &str, name: &str) -> io::Result<Vec<IpAddr>> {
    let odd = || io::Error::other(format!("cannot resolve `{name}` with the engine's DNS server"));
    let query = weft_names::ask(0, name).ok_or_else(odd)?;
    let gone = || io::Error::from(io::ErrorKind::NotFound);
    let namespace = Arc::new(open_namespace(sandbox).map_err(io::Error::other)?.ok_or_else(gone)?);
    sockets::ask(&namespace, &query).await
}

/// Returns whether Docker's embedded DNS server accepts connections in a container's network
/// namespace, which shows that the Docker Engine is running. False does not show that the engine
/// is stopped, because the check itself can fail.
pub async fn engine_listens(sandbox: String) -> bool {
    let Ok(Some(namespace)) = open_namespace(&sandbox) else { return false };
    sockets::connect(&Arc::new(namespace)).await.is_ok()
}

/// Returns whether `program` (`argv[0]`) selects the resolver.
pub fn is_called_by(program: Option<&OsStr>) -> bool {
    program == Some(OsStr::new(NAME))
}

/// The resolver's `main`.
pub fn run() -> ExitCode {
    let Some(socket) = std::env::args_os().nth(1).map(PathBuf::from) else {
        return ExitCode::from(2);
    };
    // Without this, tools such as `ps` would show the name of the `/proc/self/exe` link.
    let _ = nix::sys::prctl::set_name(c"weft-resolver");
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .worker_threads(THREADS)
        .max_blocking_threads(THREADS)
        .enable_all()
        .build();
    let Err(error) = runtime.and_then(|runtime| runtime.block_on(serve(&socket))) else {
        return ExitCode::SUCCESS;
    };
    // Send the error to the agent, which writes it to its log.
    let report = Report {
        sandbox: socket.display().to_string(),
        error: Some(error.to_string()),
        ..Report::default()
    };
    let _ = writeln!(io::stdout(), "{}", serde_json::to_string(&report).unwrap_or_default());
    ExitCode::FAILURE
}

/// The state that the tasks of all sandboxes share.
#[derive(Debug, Default)]
struct Shared {
    directory: RwLock<Directory>,
    /// For each namespace (by inode), its paths and the number of tasks that serve each path.
    ///
    /// A namespace can have several paths, because a container can be attached under a different
    /// path than Docker uses. A path can have several tasks, because a new task may start before
    /// the previous task exits.
    places: Mutex<SortedMap<u64, SortedMap<String, usize>>>,
    hasher: RandomState,
    asked: AtomicU64,
    queries: egress::QueryCounts,
    lookups: Option<lookups::LookupCounter>,
    /// Signals that the load balancing rules of some sandbox may be outdated.
    rules_outdated: watch::Sender<()>,
    /// Signals that the DNS view of some namespace may have changed.
    views_changed: watch::Sender<()>,
}

impl Shared {
    /// Locks the DNS records and sandbox list for reading. Hold the guard briefly, and never across
    /// an await.
    fn read(&self) -> RwLockReadGuard<'_, Directory> {
        self.directory.read().unwrap_or_else(PoisonError::into_inner)
    }

    /// Locks the DNS records and sandbox list for writing. Hold the guard briefly, and never across
    /// an await.
    fn write(&self) -> RwLockWriteGuard<'_, Directory> {
        self.directory.write().unwrap_or_else(PoisonError::into_inner)
    }

    /// Applies an update. Returns whether the set of sandboxes may have changed.
    fn apply_update(&self, update: impl Into<Update>) -> bool {
        let update = update.into();
        let ends_sync = update == Update::SyncEnd;
        let (concerns_views, concerns_rules) = {
            let mut directory = self.write();
            let (revision, needed_rules) = (directory.revision(), directory.needs_rules());
            let ends_connections = directory.ends_connections(&update);
            let concerns_views = directory.apply(update);
            let has_changed = concerns_views || directory.revision() != revision;
            let changes_rules = has_changed && (needed_rules || directory.needs_rules());
            (concerns_views, changes_rules || ends_connections)
        };
        // The end of a synchronisation also outdates the rules that an earlier resolver wrote.
        if concerns_rules || ends_sync {
            self.rules_outdated.send_replace(());
        }
        if concerns_views {
            self.views_changed.send_replace(());
        }
        concerns_views
    }

    /// Notifies the sandboxes' tasks that the paths of a namespace have changed.
    fn note_places_changed(&self) {
        self.views_changed.send_replace(());
        if self.read().needs_rules() {
            self.rules_outdated.send_replace(());
        }
    }

    /// Returns the backends of each service address that a namespace can reach, and adds them to
    /// `used`. The flag is false while the resolver has not received all records, so that backends
    /// may be missing.
    fn backends(
        &self,
        namespace: u64,
        used: &mut FlowBackends,
    ) -> (ServiceBackends, DemotedBackends, bool) {
        let (places, directory) = (self.places(), self.read());
        let paths = || places.get(&namespace).into_iter().flat_map(SortedMap::keys);
        let mut selected: ServiceBackends = paths().flat_map(|it| directory.backends(it)).collect();
        let mut demoted = DemotedBackends::new();
        for (network, record, status) in paths().flat_map(|it| directory.all_backends(it)) {
            let ContainerRecord { addresses, serves, .. } = record;
            used.add_virtual_ips(network, serves);
            if status.is_some_and(|status| status.is_gone) {
                // A lost host is not even the last resort, because it would send no resets.
                for virtual_ip in serves {
                    let all = selected.get_mut(virtual_ip).into_iter();
                    all.for_each(|all| all.retain(|ip| !addresses.contains(ip)));
                }
                continue;
            }
            used.add_backend(network, addresses);
            let mut services = serves.iter().filter_map(|virtual_ip| selected.get(virtual_ip));
            if services.any(|all| !addresses.iter().any(|ip| all.contains(ip))) {
                let keeps_udp_flows = status.is_some_and(|status| status.keeps_udp_flows);
                demoted.extend(addresses.iter().map(|ip| (*ip, keeps_udp_flows)));
            }
        }
        (selected, demoted, directory.is_complete())
    }

    fn places(&self) -> MutexGuard<'_, SortedMap<u64, SortedMap<String, usize>>> {
        self.places.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Calls `read` with the DNS records and the namespace's `View`, which lists the networks that
    /// its queries search. Returns `None` if the namespace is not served.
    fn view<T>(&self, namespace: u64, read: impl FnOnce(&Directory, &View) -> T) -> Option<T> {
        let (places, directory) = (self.places(), self.read());
        let view = directory.view(places.get(&namespace)?.keys().map(String::as_str))?;
        Some(read(&directory, &view))
    }

    /// Returns a new random seed for shuffling the records of one DNS answer.
    fn shuffle_seed(&self) -> u64 {
        self.hasher.hash_one(self.asked.fetch_add(1, Ordering::Relaxed))
    }

    /// Answers a query of the host's own programs.
    fn answer_host(&self, query: &[u8], transport: Transport) -> Option<Vec<u8>> {
        self.read().answer_host(query, transport, self.shuffle_seed())
    }

    /// Returns the upstream DNS servers for containers that do not have Docker's embedded DNS
    /// server.
    fn servers(&self) -> io::Result<Vec<SocketAddr>> {
        let configured = self.read().host().servers.clone();
        if configured.is_empty() {
            return name_servers::asked();
        }
        Ok(configured.into_iter().map(|server| SocketAddr::new(server, sockets::DNS)).collect())
    }
}

/// The connection to the agent, over standard input and output.
struct Agent {
    updates: Lines<BufReader<pipe::Receiver>>,
    reports: pipe::Sender,
}

impl Agent {
    fn find() -> io::Result<Self> {
        let own =
            |stream: &dyn AsFd| -> io::Result<OwnedFd> { stream.as_fd().try_clone_to_owned() };
        let updates = pipe::Receiver::from_owned_fd(own(&io::stdin())?)?;
        let reports = pipe::Sender::from_owned_fd(own(&io::stdout())?)?;
        Ok(Self { updates: BufReader::new(updates).lines(), reports })
    }

    /// Waits for the next update. Returns `None` once the agent has exited.
    async fn next(&mut self) -> Option<Update> {
        loop {
            let line = self.updates.next_line().await.ok().flatten()?;
            // An empty line is the agent's liveness probe.
            if line.is_empty() {
                let _ = self.reports.try_write(b"\n");
            }
            // Ignore an update that cannot be parsed. The agent may be from another Weft release.
            if let Ok(update) = serde_json::from_str(&line) {
                return Some(update);
            }
        }
    }

    /// Sends a report. Returns false if the pipe is full, so that queries never wait for the agent.
    fn report(&self, report: &Report) -> bool {
        serde_json::to_vec(report).is_ok_and(|mut line| {
            line.push(b'\n');
            self.reports.try_write(&line).is_ok()
        })
    }
}

/// Waits for the agent's next update, or forever if there is no agent.
async fn next_update(agent: &mut Option<Agent>) -> Option<Update> {
    match agent {
        Some(agent) => agent.next().await,
        None => std::future::pending().await,
    }
}

async fn serve(socket: &Path) -> io::Result<()> {
    let counts_lookups = std::env::args_os().nth(2).is_some_and(|flag| flag == COUNT_LOOKUPS);
    let lookups = counts_lookups.then(Default::default);
    let shared = Arc::new(Shared { lookups, ..Shared::default() });
    let agent = Agent::find()?;
    let (taking_over, handover) = handover::take_over(socket, &shared).await?;
    if taking_over.was_predecessor_stuck() {
        agent.report(&STUCK_PREDECESSOR);
    }
    let (mut agent, mut taking_over) = (Some(agent), Some(taking_over));
    let mut sandboxes = Sandboxes::new(shared.clone(), socket);
    sandboxes.follow();
    let succeeded = handover.wait_for_successor(&shared);
    tokio::pin!(succeeded);
    let mut look = interval(IDLE_CHECK_INTERVAL);
    look.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let mut counts_due = Instant::now();
    let mut lookups_due = interval(lookups::REPORT_INTERVAL);
    lookups_due.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let (mut unsent, mut batch_due) = (VecDeque::new(), Instant::now());
    loop {
        let added = &shared.queries.added;
        let has_counts = async move {
            sleep_until(counts_due).await;
            added.notified().await;
        };
        tokio::select! {
            () = has_counts => {
                counts_due = Instant::now() + COUNTS_INTERVAL;
                shared.queries.drain(|count| {
                    let report = Report { queries: Some(count), ..Report::default() };
                    agent.as_ref().is_none_or(|agent| agent.report(&report))
                });
            }
            now = lookups_due.tick() => {
                // Counts that the agent has not read by now are outdated.
                unsent = shared.lookups.iter().flat_map(|it| it.take(now.into_std())).collect();
            }
            () = sleep_until(batch_due), if !unsent.is_empty() => {
                batch_due = Instant::now() + COUNTS_INTERVAL;
                for counts in unsent.drain(..unsent.len().min(LOOKUPS_BATCH)) {
                    let report = Report { lookups: Some(counts), ..Report::default() };
                    agent.iter().for_each(|agent| _ = agent.report(&report));
                }
            }
            update = next_update(&mut agent) => match update {
                Some(update) => sandboxes.apply(update),
                None => agent = None,
            },
            report = sandboxes.report() => if let Some(agent) = &agent {
                agent.report(&report);
            },
            () = &mut succeeded => break,
            _ = look.tick() => {
                if agent.is_none() && !sandboxes.is_any_there() {
                    return Ok(());
                }
                if let Some(takeover) = &mut taking_over {
                    takeover.check_progress(sandboxes.settled_count());
                }
            }
        }
        if let Some(done) = taking_over.take_if(|one| sandboxes.is_settled() || one.is_stalled()) {
            done.finish().await?;
        }
    }
    sandboxes.end_queries();
    sleep(DRAIN_PERIOD).await;
    Ok(())
}
