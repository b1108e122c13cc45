//! Runs one task per sandbox (a container's network namespace) that serves DNS and load balancing
//! there.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use tokio::sync::mpsc;
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;
use weft_names::{Sandbox, Update};

use super::sandbox_server::{self, SandboxConfig, SandboxEvent};
use super::{Report, Shared, host, namespaces, resolv_conf, services};

/// Capacity of the queue of events from the sandbox tasks to the main task. Senders wait when the
/// queue is full.
const EVENTS_QUEUED_MAX: usize = 256;

/// The served sandboxes. Their tasks are aborted on drop.
pub(super) struct Sandboxes {
    shared: Arc<Shared>,
    socket: PathBuf,
    /// The settings and the task of each sandbox, keyed by namespace path.
    all: BTreeMap<String, (SandboxConfig, JoinSet<()>)>,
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
            all: BTreeMap::new(),
            event_sender,
            events,
            settled: BTreeSet::new(),
            listener: None,
            cleanups: JoinSet::new(),
            ends: CancellationToken::new(),
        }
    }

    /// Starts a task for each sandbox that the agent has listed, and stops the tasks of sandboxes
    /// that are no longer listed.
    pub(super) fn follow(&mut self) {
        let shared = self.shared.clone();
        let directory = shared.read();
        let listen = directory.host().listen;
        if self.listener.as_ref().map(|(at, _)| *at) != listen {
            self.listener = listen.map(|at| {
                let mut task = JoinSet::new();
                task.spawn(host::listen(at, self.shared.clone(), self.event_sender.clone()));
                (at, task)
            });
        }
        let wanted: BTreeMap<&str, &Sandbox> =
            directory.sandboxes().map(|sandbox| (sandbox.path.as_str(), sandbox)).collect();
        while self.cleanups.try_join_next().is_some() {}
        self.all.retain(|path, (place, _)| {
            let sandbox = wanted.get(path.as_str());
            if sandbox.is_none() {
                self.cleanups.spawn(services::clear(self.shared.clone(), path.clone()));
            }
            sandbox.is_some_and(|sandbox| place.is_for(sandbox))
        });
        self.settled.retain(|path| self.all.contains_key(path));
        for sandbox in wanted.into_values() {
            if self.all.contains_key(&sandbox.path) {
                continue;
            }
            let place = SandboxConfig::new(sandbox, &self.socket);
            let (shared, ends) = (self.shared.clone(), self.ends.clone());
            let mut task = JoinSet::new();
            task.spawn(sandbox_server::run(place.clone(), shared, self.event_sender.clone(), ends));
            self.all.insert(place.path.clone(), (place, task));
        }
    }

    /// Removes the `resolv.conf` files that earlier resolvers wrote for namespaces that are no
    /// longer served.
    pub(super) fn sweep(&self) {
        let served = self.all.values().filter_map(|(place, _)| place.netns.as_deref()).collect();
        resolv_conf::sweep(&self.socket, &served);
    }

    /// Waits for the next status report from a sandbox's task.
    pub(super) async fn report(&mut self) -> Report {
        loop {
            // `self` holds a sender, so the channel never closes.
            match self.events.recv().await.expect("`self` holds a sender") {
                SandboxEvent::Settled(report) => {
                    self.settled.insert(report.sandbox.clone());
                    return report;
                }
                SandboxEvent::Gone(path) => {
                    self.shared.apply_update(Update::SandboxRemoved(path));
                    self.follow();
                }
            }
        }
    }

    /// Returns whether every sandbox is served or has reported an error.
    pub(super) fn is_settled(&self) -> bool {
        self.all.keys().all(|path| self.settled.contains(path))
    }

    /// Returns whether any sandbox's namespace still exists.
    pub(super) fn is_any_there(&self) -> bool {
        self.all.keys().any(|path| namespaces::open(path).is_some())
    }

    /// Stops accepting queries. Outstanding ones are still answered.
    pub(super) fn end_queries(&mut self) {
        self.listener = None;
        self.ends.cancel();
    }
}
