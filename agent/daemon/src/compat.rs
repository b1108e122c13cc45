//! Public items from earlier releases, kept for compatibility. The daemon no longer uses them.

use std::sync::Arc;
use std::time::Instant;

use tokio::net::UdpSocket;
use tokio::sync::{broadcast, mpsc, oneshot};
use tokio_util::sync::CancellationToken;
use weft_agent_client::config;
use weft_agent_client::views::Event;
use weft_api::control::{ControlError, EventKind, EventQuery, EventResource};
use weft_ipam::ClusterPools;
use weft_node::Node;
use weft_node::endpoints::{Answer, Call, OperationId, Outcome};

use crate::app::api::{HandlerSource, Handlers};
use crate::app::controller::Controller;
use crate::core::calls::Caller;
use crate::core::cluster::MembershipError;
use crate::core::gossip::streams::{Incoming, SharedSecrets};
use crate::core::store::Store;
use crate::core::{Channels, Core, CoreEvent, CoreHandle, Inputs, Settings, Task};
use crate::docker::Plugin;
use crate::drivers::overlay_driver::Vanished;
use crate::runtime::journal::Journal;

/// The control API of a controller that runs without an [`App`](crate::app::App).
#[derive(Debug, Clone)]
pub struct Api(pub Arc<Controller>);

impl HandlerSource for Api {
    /// Creates new handlers for each call. No state is lost: they keep state between calls only for
    /// their background tasks, which run only in an `App`.
    fn handlers(&self) -> Arc<Handlers> {
        self.0.new_handlers(None)
    }
}

impl Controller {
    /// Returns unused resources to third-party plugins, until `stop`.
    pub async fn settle_with_plugins(&self, stop: CancellationToken) {
        stop.run_until_cancelled(self.third_party.clone().release_unused()).await;
    }

    /// Processes existing and newly spooled CNI DELs, until `stop`.
    pub async fn end_detached_until(&self, stop: CancellationToken) {
        self.attachments.process_spool_until(stop).await;
    }
}

impl Plugin {
    /// Creates the plugin for one engine.
    pub fn new(controller: Arc<Controller>, config: &config::Docker) -> Arc<Self> {
        let trust = crate::runtime::image_trust::select(None, &controller.settings.data_dir);
        controller.new_plugin(config, trust)
    }

    /// Tracks the engine's containers and Swarm until `stop`.
    pub async fn follow_names(self: Arc<Self>, stop: CancellationToken) {
        let tasks = self.background.clone();
        let both =
            async { tokio::join!(tasks.reconciler.clone().run(), tasks.follow_engine(false)) };
        stop.run_until_cancelled(both).await;
    }

    /// Collects garbage until `stop`. An unresponsive member does not delay local collection.
    pub async fn run_chores(self: Arc<Self>, stop: CancellationToken) {
        let tasks = self.background.clone();
        let both = async { tokio::join!(tasks.reconciler.clone().run(), tasks.collect_garbage()) };
        stop.run_until_cancelled(both).await;
    }
}

/// Delivers events to the controller until the agent stops.
#[derive(Debug)]
pub struct Dispatcher {
    controller: Arc<Controller>,
    events: mpsc::Receiver<Vec<CoreEvent>>,
    vanished: mpsc::Receiver<Vanished>,
}

impl Dispatcher {
    /// Creates the dispatcher.
    pub const fn new(
        controller: Arc<Controller>,
        events: mpsc::Receiver<Vec<CoreEvent>>,
        vanished: mpsc::Receiver<Vanished>,
    ) -> Self {
        Self { controller, events, vanished }
    }

    /// Runs until `stop`.
    pub async fn run(self, stop: CancellationToken) {
        self.controller.events.clone().run(self.events, self.vanished, stop).await;
    }
}

/// The channels that [`Core::new`] returns.
#[derive(Debug)]
pub struct Ends {
    /// Calls the core.
    pub handle: CoreHandle,
    /// The core's events.
    pub news: mpsc::Receiver<Vec<CoreEvent>>,
    /// Driver operations, in order.
    pub works: mpsc::UnboundedReceiver<Task>,
}

impl Core {
    /// Sends the node a request about endpoints, networks or addresses. Outside a cluster, `answer`
    /// is dropped.
    pub fn ask(
        &mut self,
        ask: impl FnOnce(&mut Node, Call, Instant),
        answer: oneshot::Sender<Answer>,
        now: Instant,
    ) {
        self.submit(ask, Caller { answer, driver_error: None }, now);
    }

    /// Passes a driver operation's result to the `Node`. Discards the result if this node has left
    /// the cluster or changed its identity since it requested the operation, so that `membership`
    /// is outdated.
    pub fn worked(&mut self, membership: u64, id: OperationId, outcome: Outcome, now: Instant) {
        self.finish_operation(membership, id, outcome.map_err(Into::into), now);
    }

    /// Creates the core. A node that was in a cluster resumes its membership.
    ///
    /// # Errors
    /// The state file cannot be decoded.
    pub fn new(
        settings: Settings,
        store: Store,
        udp: UdpSocket,
        secrets: SharedSecrets,
        incoming: mpsc::Receiver<Incoming>,
        now: Instant,
    ) -> anyhow::Result<(Self, Inputs, Ends)> {
        let (core, inputs, Channels { handle, events, operations }) =
            Self::open(settings, store, udp, secrets, incoming, now)?;
        Ok((core, inputs, Ends { handle, news: events, works: operations }))
    }

    /// Creates a cluster with this node as its only member.
    ///
    /// # Errors
    /// [`MembershipError::Member`] if the node is already in a cluster.
    pub fn init(&mut self, pools: &ClusterPools, now: Instant) -> Result<(), MembershipError> {
        self.init_with(pools, false, now)
    }
}

/// The journal's methods for events without a severity.
impl Journal {
    /// Records an event with the current time. `Journal::default()` has no storage and discards the
    /// event.
    pub fn note(&self, kind: EventKind, network: Option<&str>, subject: &str, text: &str) {
        let (host, subject, text) = (String::new(), subject.to_owned(), text.to_owned());
        let event =
            Event::from(EventResource { at_ms: 0, host, kind, network: None, subject, text });
        self.record((event.severity, event.kind), network, &event.subject, &event.text);
    }

    /// Reads the stored events that match the query, in chronological order.
    pub async fn read(&self, query: EventQuery) -> Vec<EventResource> {
        self.events(query).await.into_iter().map(Into::into).collect()
    }

    /// Forwards another host's event to subscribers. Only that host stores it.
    pub fn hear(&self, event: EventResource) {
        self.forward(event.into());
    }

    /// Subscribes to this host's events as they are stored. Returns `None` for
    /// `Journal::default()`, which has no storage.
    pub fn follow_own(&self) -> Option<broadcast::Receiver<EventResource>> {
        self.subscribe_own().map(released_events)
    }

    /// Subscribes to this host's events and to those forwarded from other hosts.
    pub fn follow(&self) -> Option<broadcast::Receiver<EventResource>> {
        self.subscribe().map(released_events)
    }
}

/// Converts a stream of journal events to the public type `EventResource`.
///
/// The conversion runs on a thread, because callers may have no Tokio runtime. The thread exits
/// when the journal is dropped, or at the first event after the receiver is dropped.
fn released_events(mut events: broadcast::Receiver<Event>) -> broadcast::Receiver<EventResource> {
    let (sender, receiver) = broadcast::channel(crate::runtime::journal::LAG_MAX);
    std::thread::spawn(move || {
        while events.blocking_recv().is_ok_and(|event| sender.send(event.into()).is_ok()) {}
    });
    receiver
}

/// Selects the candidate that `wanted` refers to. `describe` returns a candidate's id and name. A
/// full id takes precedence over a name, and a name over an id prefix.
///
/// # Errors
/// Not found if no candidate matches; a conflict if several do. `subject` is the singular noun for
/// the message ("network").
pub fn resolve<T>(
    subject: &str,
    wanted: &str,
    candidates: impl IntoIterator<Item = T>,
    describe: impl Fn(&T) -> (String, String),
) -> Result<T, ControlError> {
    Ok(weft_agent_client::reference::resolve(subject, wanted, candidates, describe)?)
}
