//! The resolver: a process beside the agent that answers DNS queries in containers, and writes
//! their load balancing rules (`services`).
//!
//! The agent starts it and sends it records as lines of JSON on standard input. It outlives the
//! agent and keeps serving the last records. The next agent starts a new resolver, which takes over
//! (`handover`). Without sandboxes it exits.
//!
//! This crate is internal. `weft-agent` re-exports the items that are released.

mod handover;
mod host;
pub mod name_servers;
mod namespaces;
mod queries;
mod resolv_conf;
mod sandbox_server;
mod sandboxes;
mod server;
mod services;
mod sockets;
mod upstream;

use std::collections::{BTreeMap, BTreeSet};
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

use nix::sys::resource::{Resource, getrlimit, setrlimit};
use serde::{Deserialize, Serialize};
use tokio::io::{AsyncBufReadExt, BufReader, Lines};
use tokio::net::unix::pipe;
use tokio::process::Command;
use tokio::sync::watch;
use tokio::time::{MissedTickBehavior, interval, sleep};
use weft_names::{Directory, Transport, Update, View};
use weft_overlay::netlink::Namespace;
use weft_overlay::netlink::nft::services::Behind;

use sandboxes::Sandboxes;

/// The name that the program has as a resolver.
const NAME: &str = "weft-resolver";
/// Threads: the kernel takes its time with the tables of each container, and does not compute.
const THREADS: usize = 4;
/// The program that runs, also where another one was installed in its place since.
const PROGRAM: &str = "/proc/self/exe";
/// How long a resolver that another one follows goes on with the queries it has.
const LAST_ANSWERS: Duration = Duration::from_secs(10);
/// How often one without an agent looks whether it is still needed.
const LOOK_EVERY: Duration = Duration::from_secs(1);

/// What became of one sandbox.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Report {
    /// The path of its namespace.
    pub sandbox: String,
    /// Why its lookups are not answered; nothing where they are.
    pub error: Option<String>,
    /// Why its connections to virtual addresses lead nowhere; nothing where they do not.
    #[serde(default)]
    pub services: Option<String>,
}

/// The command that runs a resolver, which others find at a socket.
pub fn command(socket: &Path) -> Command {
    let mut command = Command::new(PROGRAM);
    command.arg0(NAME).arg(socket);
    command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::null());
    // A signal to the agent's terminal is not for it.
    command.process_group(0);
    command
}

/// Removes what resolvers of a socket left on this host, where none of them runs.
pub fn sweep(socket: &Path) {
    resolv_conf::sweep(socket, &BTreeSet::new());
}

/// Opens the namespace of a sandbox, which an agent in a container may find elsewhere.
pub fn namespace(sandbox: &str) -> Option<Namespace> {
    namespaces::open(sandbox)
}

/// Asks the engine's server in a sandbox for the addresses of a name; none where it is nobody's.
pub async fn ask_engine(sandbox: &str, name: &str) -> io::Result<Vec<IpAddr>> {
    let odd = || io::Error::other(format!("the engine does not tell who `{name}` is"));
    let query = weft_names::ask(0, name).ok_or_else(odd)?;
    let gone = || io::Error::from(io::ErrorKind::NotFound);
    let namespace = Arc::new(namespaces::open(sandbox).ok_or_else(gone)?);
    weft_names::addresses(&sockets::ask(&namespace, &query).await?).ok_or_else(odd)
}

/// Whether the engine's DNS server in a sandbox accepts connections, and so the engine runs.
pub async fn engine_listens(sandbox: String) -> bool {
    let Some(namespace) = namespaces::open(&sandbox) else { return false };
    sockets::connect(&Arc::new(namespace)).await.is_ok()
}

/// Whether a program that was started by this name is the resolver.
pub fn is_called_by(program: Option<&OsStr>) -> bool {
    program == Some(OsStr::new(NAME))
}

/// The resolver's `main`.
#[must_use]
pub fn run() -> ExitCode {
    let Some(socket) = std::env::args_os().nth(1).map(PathBuf::from) else {
        return ExitCode::from(2);
    };
    // What tools list; otherwise it is called as the link that it was started by.
    let _ = nix::sys::prctl::set_name(c"weft-resolver");
    raise_files_max();
    let runtime =
        tokio::runtime::Builder::new_multi_thread().worker_threads(THREADS).enable_all().build();
    let Err(error) = runtime.and_then(|runtime| runtime.block_on(serve(&socket))) else {
        return ExitCode::SUCCESS;
    };
    // The agent has the log.
    let report = Report {
        sandbox: socket.display().to_string(),
        error: Some(error.to_string()),
        services: None,
    };
    let _ = writeln!(io::stdout(), "{}", serde_json::to_string(&report).unwrap_or_default());
    ExitCode::FAILURE
}

/// Lets this process open as many files as it may: each container needs some.
fn raise_files_max() {
    if let Ok((_, hard)) = getrlimit(Resource::RLIMIT_NOFILE) {
        let _ = setrlimit(Resource::RLIMIT_NOFILE, hard, hard);
    }
}

/// What this resolver was told, for all its sandboxes.
#[derive(Debug, Default)]
struct Known {
    directory: RwLock<Directory>,
    /// The sandboxes that stand in one namespace, by its inode: a container can be attached under
    /// another path than its engine has for it. Each is counted, as who serves it next may come
    /// before the last one is gone.
    places: Mutex<BTreeMap<u64, BTreeMap<String, usize>>>,
    hasher: RandomState,
    asked: AtomicU64,
    /// A sandbox, its view, or the backends of a virtual address changed.
    shifted: watch::Sender<()>,
}

impl Known {
    /// Reads it for a few instructions; never across an await.
    fn read(&self) -> RwLockReadGuard<'_, Directory> {
        self.directory.read().unwrap_or_else(PoisonError::into_inner)
    }

    /// The same, to change it.
    fn write(&self) -> RwLockWriteGuard<'_, Directory> {
        self.directory.write().unwrap_or_else(PoisonError::into_inner)
    }

    /// Hears one thing. Returns whether the sandboxes to serve may be others now.
    fn hear(&self, update: impl Into<Update>) -> bool {
        let (moved, is_shift) = {
            let mut directory = self.write();
            let shifts = directory.shifts();
            let moved = directory.apply(update.into());
            (moved, moved || directory.shifts() != shifts)
        };
        if is_shift {
            self.shifted.send_replace(());
        }
        moved
    }

    /// Who gets the connections of each virtual address in a namespace, and whether that is all.
    fn behind(&self, namespace: u64) -> (Behind, bool) {
        let (places, directory) = (self.places(), self.read());
        let paths = places.get(&namespace).into_iter().flat_map(BTreeMap::keys);
        (paths.flat_map(|path| directory.behind(path)).collect(), directory.is_whole())
    }

    fn places(&self) -> MutexGuard<'_, BTreeMap<u64, BTreeMap<String, usize>>> {
        self.places.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Reads the view of a namespace. `None` if the namespace is not served.
    fn view<T>(&self, namespace: u64, read: impl FnOnce(&Directory, &View) -> T) -> Option<T> {
        let (places, directory) = (self.places(), self.read());
        let view = directory.view(places.get(&namespace)?.keys().map(String::as_str))?;
        Some(read(&directory, &view))
    }

    /// A seed for the order of one answer's records.
    fn chance(&self) -> u64 {
        self.hasher.hash_one(self.asked.fetch_add(1, Ordering::Relaxed))
    }

    /// Answers a query of the host's own programs.
    fn answer_host(&self, query: &[u8], transport: Transport) -> Option<Vec<u8>> {
        self.read().answer_host(query, transport, self.chance())
    }

    /// The upstream servers for sandboxes without an engine.
    fn servers(&self) -> Vec<SocketAddr> {
        let configured = self.read().host().servers.clone();
        if configured.is_empty() {
            return name_servers::asked();
        }
        configured.into_iter().map(|server| SocketAddr::new(server, sockets::DNS)).collect()
    }
}

/// The agent, at the other ends of this process' standard streams.
struct Agent {
    told: Lines<BufReader<pipe::Receiver>>,
    reports: pipe::Sender,
}

impl Agent {
    fn find() -> io::Result<Self> {
        let own =
            |stream: &dyn AsFd| -> io::Result<OwnedFd> { stream.as_fd().try_clone_to_owned() };
        let told = pipe::Receiver::from_owned_fd(own(&io::stdin())?)?;
        let reports = pipe::Sender::from_owned_fd(own(&io::stdout())?)?;
        Ok(Self { told: BufReader::new(told).lines(), reports })
    }

    /// Waits for the next thing that it tells; none when it is gone.
    async fn next(&mut self) -> Option<Update> {
        loop {
            let line = self.told.next_line().await.ok().flatten()?;
            // An agent of another release may tell more.
            if let Ok(told) = serde_json::from_str(&line) {
                return Some(told);
            }
        }
    }

    /// Reports, unless it does not listen: lookups do not wait for that.
    fn report(&self, report: &Report) {
        if let Ok(mut line) = serde_json::to_vec(report) {
            line.push(b'\n');
            let _ = self.reports.try_write(&line);
        }
    }
}

/// Waits for what the agent tells; for ever where there is none.
async fn told_by(agent: &mut Option<Agent>) -> Option<Update> {
    match agent {
        Some(agent) => agent.next().await,
        None => std::future::pending().await,
    }
}

async fn serve(socket: &Path) -> io::Result<()> {
    let known = Arc::new(Known::default());
    let mut agent = Some(Agent::find()?);
    let (taking_over, handover) = handover::take_over(socket, &known).await?;
    let mut taking_over = Some(taking_over);
    let mut sandboxes = Sandboxes::new(known.clone(), socket);
    sandboxes.follow();
    let succeeded = handover.comes(&known);
    tokio::pin!(succeeded);
    let mut look = interval(LOOK_EVERY);
    look.set_missed_tick_behavior(MissedTickBehavior::Delay);
    loop {
        tokio::select! {
            told = told_by(&mut agent) => match told {
                Some(told) => {
                    let is_whole = told == Update::SyncEnd;
                    if known.hear(told) {
                        sandboxes.follow();
                    }
                    if is_whole {
                        sandboxes.sweep();
                    }
                }
                None => agent = None,
            },
            report = sandboxes.report() => if let Some(agent) = &agent {
                agent.report(&report);
            },
            () = &mut succeeded => break,
            _ = look.tick() => if agent.is_none() && !sandboxes.is_any_there() {
                return Ok(());
            },
        }
        if let Some(done) = taking_over.take_if(|one| sandboxes.is_settled() || one.has_waited()) {
            done.finish().await?;
        }
    }
    sandboxes.end_queries();
    sleep(LAST_ANSWERS).await;
    Ok(())
}
