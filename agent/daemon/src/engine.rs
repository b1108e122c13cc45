//! The daemon's only connection to the Docker Engine's API (ADR 69).

mod image_store;
mod images;
mod listener;
mod reads;
mod watchdog;

use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use futures_util::StreamExt;
use futures_util::future::BoxFuture;
use futures_util::stream::FuturesUnordered;
use tokio::sync::{Notify, watch};
use weft_agent_client::engine::{ConnectionGate, Engine, EngineError};
use weft_agent_docker::engine::{
    Containers, Failure, Follower, Gate, ImageTrust, Listener, Network, Outage, Part, Request,
    Response, Snapshot, Status,
};

use crate::runtime::clock::sleep_until;
use crate::runtime::locks::locked;
pub(crate) use images::Images;
use reads::{Events, Reader};
pub(crate) use reads::{describe, has_unallocated, swarm_id, swarm_listing};

/// The snapshot that the agent's components read. Its containers' names are already applied.
#[derive(Debug, Clone, Default)]
pub(crate) struct EngineState(pub(crate) watch::Sender<Snapshot>);

impl EngineState {
    pub(crate) fn snapshot(&self) -> Snapshot {
        self.0.borrow().clone()
    }

    pub(crate) fn containers(&self) -> Arc<Containers> {
        self.0.borrow().containers.clone()
    }

    pub(crate) fn outage(&self) -> Option<Outage> {
        self.0.borrow().outage
    }

    /// Waits until a container has received its stop signal that had not in `seen`.
    pub(crate) async fn stop_signal(&self, seen: &Containers) {
        let is_new = |it: &Snapshot| {
            let stopping = it.containers.running().filter(|(details, _)| details.is_stopping);
            stopping.flat_map(|(_, places)| places).any(|place| !seen.is_stopping(&place.endpoint))
        };
        drop(self.0.subscribe().wait_for(is_new).await);
    }
}

/// Follows the engine, and lends its connections to requests that cannot wait for a snapshot.
#[derive(Debug)]
pub(crate) struct EngineApi {
    gate: Arc<SocketGate>,
    /// A client without an API version. All clients share its connections.
    pool: Engine,
    /// The client of the current event stream's engine.
    negotiated: Mutex<Option<Engine>>,
    follower: Mutex<Follower>,
    wake: Notify,
    snapshots: watch::Sender<Snapshot>,
    trust: ImageTrust,
}

#[derive(Debug)]
struct SocketGate {
    socket: PathBuf,
    gate: Mutex<Gate>,
}

impl ConnectionGate for SocketGate {
    fn may_connect(&self) -> bool {
        let listener = listener::observe(&self.socket);
        locked(&self.gate).may_connect(listener, Instant::now())
    }

    fn note_loss(&self) {
        locked(&self.gate).handle_loss(Instant::now());
    }
}

impl EngineApi {
    pub(crate) fn new(socket: &Path, trust: ImageTrust) -> Self {
        let gate = Arc::new(SocketGate { socket: socket.to_owned(), gate: Mutex::default() });
        let (negotiated, follower, wake, snapshots) = Default::default();
        Self {
            pool: Engine::pooled(socket, gate.clone()),
            gate,
            negotiated,
            follower,
            wake,
            snapshots,
            trust,
        }
    }

    pub(crate) fn socket(&self) -> &Path {
        &self.gate.socket
    }

    /// Returns whether systemd holds the socket for an engine that is stopped or stopping.
    pub(crate) fn is_stopped(&self) -> bool {
        listener::observe(self.socket()) == Listener::Systemd && !self.gate.may_connect()
    }

    /// Returns a client. Its requests fail instead of starting a stopped engine.
    pub(crate) async fn client(&self) -> Result<Engine, EngineError> {
        let known = locked(&self.negotiated).clone();
        match known {
            Some(client) => Ok(client),
            None => self.pool.negotiate().await,
        }
    }

    /// Subscribes to the snapshots before their names are applied.
    pub(crate) fn subscribe(&self) -> watch::Receiver<Snapshot> {
        self.snapshots.subscribe()
    }

    /// Records something that only a running engine does, such as starting a container.
    pub(crate) fn note_activity(&self) {
        self.open_gate();
        self.update(Follower::handle_activity);
    }

    fn open_gate(&self) {
        // Connections that were closed earlier must not count as a later loss.
        self.pool.drop_closed_connections();
        locked(&self.gate.gate).handle_activity(|| listener::observe(self.socket()));
    }

    /// Passes an input to the follower, which keeps it even if [`Self::follow`] starts later.
    pub(crate) fn update(&self, input: impl FnOnce(&mut Follower, Instant)) {
        input(&mut locked(&self.follower), Instant::now());
        self.wake.notify_one();
    }

    /// Reads a part of the snapshot again, unless it was requested at `since` or later.
    pub(crate) fn refresh_later(&self, part: Part, since: Instant) {
        if locked(&self.follower).refresh(part, since, Instant::now()) {
            self.wake.notify_one();
        }
    }

    /// Reads parts of the snapshot again. Returns once each of them has a value or a failure.
    pub(crate) async fn refresh(&self, parts: &[Part]) -> Snapshot {
        let (mut snapshots, since) = (self.subscribe(), Instant::now());
        parts.iter().for_each(|part| self.refresh_later(*part, since));
        let is_fresh = |it: &Snapshot| parts.iter().all(|part| it.read_at(*part) >= Some(since));
        snapshots.wait_for(is_fresh).await.map(|fresh| fresh.clone()).unwrap_or_default()
    }

    /// Reads the engine's networks. Returns the last known ones if that exceeds `timeout`, and none
    /// if the engine's API is unavailable.
    pub(crate) async fn current_networks(&self, timeout: Duration) -> Vec<Network> {
        if self.is_stopped() || !self.socket().exists() {
            return Vec::new();
        }
        let fresh = tokio::time::timeout(timeout, self.refresh(&[Part::Networks])).await;
        let snapshot = fresh.unwrap_or_else(|_| self.subscribe().borrow().clone());
        snapshot.networks.get().map(|all| all.to_vec()).unwrap_or_default()
    }

    /// Sends the follower's requests, and passes it the responses and events. Never returns.
    ///
    /// `serves_dns` looks for the engine's DNS server in its containers. That shows that an idle
    /// engine runs if the agent cannot see its PID file.
    pub(crate) async fn follow<'a>(
        &self,
        images: Images,
        serves_dns: &(dyn Fn() -> BoxFuture<'a, bool> + Sync),
    ) {
        let (reader, mut requests) = (Reader::new(self.trust, images), FuturesUnordered::new());
        let mut events: Option<Events> = None;
        let mut watchdog = Box::pin(watchdog::run(self));
        loop {
            let due = {
                let (mut follower, now) = (locked(&self.follower), Instant::now());
                follower.handle_timeout(now);
                while let Some(ticket) = follower.poll_request(now) {
                    let reader = &reader;
                    requests.push(async move {
                        if ticket.request == Request::Events
                            && !self.socket().with_extension("pid").exists()
                            && !self.gate.may_connect()
                            && serves_dns().await
                        {
                            self.open_gate();
                        }
                        (reader.send(self, &ticket.request).await, ticket)
                    });
                }
                self.publish(follower.snapshot().clone());
                follower.poll_timeout()
            };
            tokio::select! {
                Some((result, ticket)) = requests.next() => {
                    let result: Result<Response, Failure> = result.map(|(response, stream)| {
                        if let Some(stream) = stream {
                            *locked(&self.negotiated) = Some(stream.client.clone());
                            events = Some(stream);
                        }
                        response
                    });
                    locked(&self.follower).handle_response(ticket, result, Instant::now());
                }
                event = Events::next(&mut events) => match event {
                    Ok((event, is_replayed)) => {
                        locked(&self.follower).handle_event(event, is_replayed, Instant::now());
                    }
                    Err(error) => {
                        tracing::info!(error, "the engine's event stream ended; keeping the known \
                             container names");
                        (events, *locked(&self.negotiated)) = (None, None);
                        requests.clear();
                        self.gate.note_loss();
                        locked(&self.follower).handle_disconnect(Instant::now());
                    }
                },
                () = self.wake.notified() => {}
                () = &mut watchdog => {}
                () = sleep_until(due) => {}
            }
        }
    }

    fn publish(&self, snapshot: Snapshot) {
        if let Status::Unreadable(error) = &snapshot.status
            && !matches!(self.snapshots.borrow().status, Status::Unreadable(_))
        {
            tracing::warn!(%error, "cannot read container names from the engine");
        }
        self.snapshots.send_replace(snapshot);
    }
}
