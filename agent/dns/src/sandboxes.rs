//! The sandboxes of a resolver, each served by a task of its own.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use tokio::sync::mpsc;
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;
use weft_names::Update;

use super::sandbox_server::{self, Place, SandboxEvent};
use super::{Known, Report, host, namespaces, resolv_conf, services};

/// Events that may wait for the main task. Their senders wait when the queue is full.
const EVENTS_QUEUED_MAX: usize = 256;

/// Those that are served. They end with this.
pub(super) struct Sandboxes {
    known: Arc<Known>,
    socket: PathBuf,
    /// By the paths of their namespaces.
    all: BTreeMap<String, (Place, JoinSet<()>)>,
    tell: mpsc::Sender<SandboxEvent>,
    events: mpsc::Receiver<SandboxEvent>,
    /// Those whose first report came.
    settled: BTreeSet<String>,
    /// Where the host's own programs ask.
    listener: Option<(SocketAddr, JoinSet<()>)>,
    /// Tasks that remove the load balancing rules of sandboxes that left.
    cleanups: JoinSet<()>,
    /// Another resolver takes the queries.
    ends: CancellationToken,
}

impl Sandboxes {
    pub(super) fn new(known: Arc<Known>, socket: &Path) -> Self {
        let (tell, events) = mpsc::channel(EVENTS_QUEUED_MAX);
        Self {
            known,
            socket: socket.to_owned(),
            all: BTreeMap::new(),
            tell,
            events,
            settled: BTreeSet::new(),
            listener: None,
            cleanups: JoinSet::new(),
            ends: CancellationToken::new(),
        }
    }

    /// Serves the sandboxes that are known, and no others.
    pub(super) fn follow(&mut self) {
        let known = self.known.clone();
        let directory = known.read();
        let listen = directory.host().listen;
        if self.listener.as_ref().map(|(at, _)| *at) != listen {
            self.listener = listen.map(|at| {
                let mut task = JoinSet::new();
                task.spawn(host::listen(at, self.known.clone(), self.tell.clone()));
                (at, task)
            });
        }
        let places = directory.sandboxes().map(|sandbox| Place {
            path: sandbox.path.clone(),
            id: sandbox.id.clone(),
            behind: sandbox.behind,
            netns: sandbox.netns.clone(),
            socket: self.socket.clone(),
        });
        let wanted: BTreeMap<String, Place> =
            places.map(|place| (place.path.clone(), place)).collect();
        while self.cleanups.try_join_next().is_some() {}
        for path in self.all.keys().filter(|path| !wanted.contains_key(*path)) {
            self.cleanups.spawn(services::clear(self.known.clone(), path.clone()));
        }
        self.all.retain(|path, (place, _)| wanted.get(path) == Some(place));
        self.settled.retain(|path| self.all.contains_key(path));
        for (path, place) in wanted {
            self.all.entry(path).or_insert_with(|| {
                let (known, ends) = (self.known.clone(), self.ends.clone());
                let mut task = JoinSet::new();
                task.spawn(sandbox_server::run(place.clone(), known, self.tell.clone(), ends));
                (place, task)
            });
        }
    }

    /// Removes what earlier resolvers left on this host.
    pub(super) fn sweep(&self) {
        let served = self.all.values().filter_map(|(place, _)| place.netns.as_deref()).collect();
        resolv_conf::sweep(&self.socket, &served);
    }

    /// Waits for the next report.
    pub(super) async fn report(&mut self) -> Report {
        loop {
            // One end is here, so it is never closed.
            match self.events.recv().await.expect("a sender is there") {
                SandboxEvent::Settled(report) => {
                    self.settled.insert(report.sandbox.clone());
                    return report;
                }
                SandboxEvent::Gone(path) => {
                    self.known.hear(Update::SandboxRemoved(path));
                    self.follow();
                }
            }
        }
    }

    /// Each is served, or cannot be.
    pub(super) fn is_settled(&self) -> bool {
        self.all.keys().all(|path| self.settled.contains(path))
    }

    /// Whether the namespace of any is there.
    pub(super) fn is_any_there(&self) -> bool {
        self.all.keys().any(|path| namespaces::open(path).is_some())
    }

    /// Takes no further queries; those that came are answered.
    pub(super) fn end_queries(&mut self) {
        self.listener = None;
        self.ends.cancel();
    }
}
