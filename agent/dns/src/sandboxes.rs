//! Runs one task per sandbox (a container's network namespace) that serves DNS and load balancing
//! there.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use tokio::sync::mpsc;
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;
use weft_collections::SortedMap;
use weft_names::Update;

use super::sandbox_server::{self, SandboxConfig, SandboxEvent};
use super::{Report, Shared, host, open_namespace, resolv_conf, services};

/// Capacity of the queue of events from the sandbox tasks to the main task. Senders wait when the
/// queue is full.
const EVENTS_QUEUED_MAX: usize = 256;

/// The served sandboxes. Their tasks are aborted on drop.
pub(super) struct Sandboxes {
    shared: Arc<Shared>,
    socket: PathBuf,
    /// The settings and the task of each sandbox, keyed by namespace path.
    all: SortedMap<String, (SandboxConfig, JoinSet<()>)>,
    event_sender: mpsc::Sender<SandboxEvent>,
    events: mpsc::Receiver<SandboxEvent>,
    /// The paths of the sandboxes whose first setup attempt has finished, successfully or not.
    settled: BTreeSet<String>,
    /// The listener for the host's own programs.
    listener: Option<(SocketAddr, JoinSet<()>)>,
    /// Tasks that remove the load balancing rules of sandboxes that are no longer served.
    cleanups: JoinSet<()>,
    /// Cancelled when a new resolver process takes over.
    ends: CancellationToken,
}

impl Sandboxes {
    pub(super) fn new(shared: Arc<Shared>, socket: &Path) -> Self {
        let (event_sender, events) = mpsc::channel(EVENTS_QUEUED_MAX);
        Self {
            shared,
            socket: socket.to_owned(),
            all: SortedMap::new(),
            event_sender,
            events,
            settled: BTreeSet::new(),
            listener: None,
            cleanups: JoinSet::new(),
            ends: CancellationToken::new(),
        }
    }

    /// Applies an update from the agent, and starts or stops the tasks that it affects.
    pub(super) fn apply(&mut self, update: Update) {
        let ends_sync = update == Update::SyncEnd;
        let only = if let Update::View(sandbox, _) = &update {
            Some(sandbox.path.clone())
        } else if let Update::SandboxRemoved(path) = &update {
            Some(path.clone())
        } else {
            None
        };
        if self.shared.apply_update(update) {
            match only {
                Some(path) => self.follow_sandbox(&path),
                None => self.follow(),
            }
        }
        if ends_sync {
            self.sweep();
        }
    }

    /// Starts a task for each sandbox that the agent has listed, and stops the tasks of sandboxes
    /// that are no longer listed.
    pub(super) fn follow(&mut self) {
        let listen = self.shared.read().host().listen;
        if self.listener.as_ref().map(|(at, _)| *at) != listen {
            self.listener = listen.map(|at| {
                let mut task = JoinSet::new();
                task.spawn(host::listen(at, self.shared.clone(), self.event_sender.clone()));
                (at, task)
            });
        }
        let mut paths: BTreeSet<String> = self.all.keys().cloned().collect();
        paths.extend(self.shared.read().sandboxes().map(|sandbox| sandbox.path.clone()));
        for path in &paths {
            self.follow_sandbox(path);
        }
    }

    /// Starts, replaces or stops the task of the sandbox at `path`.
    fn follow_sandbox(&mut self, path: &str) {
        let wanted =
            self.shared.read().sandbox(path).map(|it| SandboxConfig::new(it, &self.socket));
        if self.all.get(path).map(|(config, _)| config) == wanted.as_ref() {
            return;
        }
        self.all.remove(path);
        self.settled.remove(path);
        let shared = self.shared.clone();
        let Some(config) = wanted else {
            while self.cleanups.try_join_next().is_some() {}
            self.cleanups.spawn(services::clear(shared, path.to_owned()));
            return;
        };
        let (events, ends) = (self.event_sender.clone(), self.ends.clone());
        let mut task = JoinSet::new();
        task.spawn(sandbox_server::run(config.clone(), shared, events, ends));
        self.all.insert(path.to_owned(), (config, task));
    }

    /// Removes the `resolv.conf` files that earlier resolvers wrote for namespaces that are no
    /// longer served.
    fn sweep(&self) {
        let served = self.all.values().filter_map(|(place, _)| place.netns.as_deref()).collect();
        resolv_conf::sweep(&self.socket, &served);
    }

    /// Waits for the next status report from a sandbox's task.
    pub(super) async fn report(&mut self) -> Report {
        loop {
            // `self` holds a sender, so the channel never closes.
            match self.events.recv().await.expect("`self` holds a sender") {
                SandboxEvent::Settled(report) => {
                    // The sandbox may have been removed while the report was queued.
                    if self.all.contains_key(&report.sandbox) {
                        self.settled.insert(report.sandbox.clone());
                    }
                    return report;
                }
                SandboxEvent::Gone(path) => self.apply(Update::SandboxRemoved(path)),
            }
        }
    }

    /// Returns whether every sandbox is served or has reported an error.
    pub(super) fn is_settled(&self) -> bool {
        self.all.keys().all(|path| self.settled.contains(path))
    }

    pub(super) fn settled_count(&self) -> usize {
        self.settled.len()
    }

    /// Returns whether any sandbox's namespace may still exist.
    pub(super) fn is_any_there(&self) -> bool {
        self.all.keys().any(|path| !matches!(open_namespace(path), Ok(None)))
    }

    /// Stops accepting queries. Outstanding ones are still answered.
    pub(super) fn end_queries(&mut self) {
        self.listener = None;
        self.ends.cancel();
    }
}
