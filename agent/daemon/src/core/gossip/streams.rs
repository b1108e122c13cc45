//! Runs one task per stream, which connects or accepts, performs the handshake and relays frames.

use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{mpsc, watch};
use tokio::task::JoinSet;
use weft_agent_client::backoff::Backoff;
use weft_agent_client::token::InvitationId;
use weft_agent_diagnostics::other_clusters::{ForeignHost, ForeignHosts};
use weft_collections::SortedMap;
use weft_networkdb::{Fingerprint, StreamId, StreamInput};

use super::noise::{self, NoiseError, Purpose, Reader, Secrets, Writer};
use super::redemption::{Hello, invitation_id};
use super::routes::Routes;
use crate::runtime::connection_slots::ConnectionSlots;

/// Maximum number of concurrent handshakes. It is high, so that a flood of connections cannot
/// replace a member's connection before the member's first message arrives.
const HANDSHAKES_MAX: usize = 1024;

/// Maximum number of frames queued for a slow peer before its stream is closed.
///
/// `networkdb` reaches its own limit on queued bytes first. It also resyncs any data that
/// is lost when a stream closes.
const FRAMES_QUEUED_MAX: usize = 1024;
/// Timeout of a connection attempt.
const DIAL_TIMEOUT: std::time::Duration = std::time::Duration::from_secs(5);
/// How long the first message after a handshake may take, and the reply to an introduction.
pub(crate) const RESPONSE_TIMEOUT: Duration = Duration::from_secs(10);

/// All streams of the agent.
#[derive(Debug)]
pub struct Streams {
    pub(crate) routes: Routes,
    secrets: SharedSecrets,
    events: Events,
    writers: SortedMap<StreamId, mpsc::Sender<Vec<u8>>>,
    tasks: JoinSet<(Generation, StreamId)>,
}

/// Identifies the `Node` instance that owns a stream, counted from the agent's start.
///
/// The agent replaces its `Node` when it joins a cluster anew. Each instance restarts the numbering
/// of streams, and an old instance's streams may still be open, so a stream id alone is ambiguous.
pub type Generation = u64;

/// The channel that carries the events and frames of streams to one `Node` instance, identified by
/// `life`.
#[derive(Debug, Clone)]
struct Events {
    life: Generation,
    sender: mpsc::Sender<(Generation, StreamInput)>,
}

impl Events {
    /// Returns false if the receiver is gone because the agent is stopping.
    async fn send(&self, input: StreamInput) -> bool {
        self.sender.send((self.life, input)).await.is_ok()
    }
}

/// The stream credentials, which are absent until the node is in a cluster.
#[derive(Debug, Clone, Default)]
pub struct SharedSecrets(Arc<watch::Sender<Option<Secrets>>>, Arc<ForeignHosts>);

impl SharedSecrets {
    /// Sets or clears the credentials. An open stream stays open unless its key is no longer one of
    /// the cluster's keys.
    pub fn set(&self, secrets: Option<Secrets>) {
        self.0.send_replace(secrets);
        self.1.clear();
    }

    /// Returns the hosts that recently failed a handshake because they are in another cluster.
    pub(crate) fn foreign_hosts(&self) -> Vec<ForeignHost> {
        self.1.recent()
    }

    /// Returns the credentials for a stream to a peer.
    pub(crate) fn get(&self) -> Option<Secrets> {
        self.0.borrow().clone()
    }

    /// Completes when `key` is no longer one of the cluster's keys.
    async fn retired(&self, key: Fingerprint) {
        let mut changes = self.0.subscribe();
        // `self` holds a sender, so the channel cannot close.
        let _ = changes.wait_for(|secrets| is_retired(secrets.as_ref(), key)).await;
    }
}

/// Returns whether `key` was removed from the key ring. Returns `false` if there are no secrets,
/// because the node has then left the cluster and its streams close anyway.
fn is_retired(secrets: Option<&Secrets>, key: Fingerprint) -> bool {
    secrets.is_some_and(|secrets| {
        secrets.keys.to_call_with().all(|(_, known)| known.fingerprint() != key)
    })
}

/// An incoming stream that has completed its handshake.
#[derive(Debug)]
pub struct Incoming {
    /// The peer's address.
    pub from: SocketAddr,
    reader: Reader,
    writer: Writer,
}

impl Streams {
    /// Creates an empty set of streams that sends its events to `sender`.
    pub fn new(secrets: SharedSecrets, sender: mpsc::Sender<(Generation, StreamInput)>) -> Self {
        let events = Events { life: 0, sender };
        let routes = Routes::default();
        Self { routes, secrets, events, writers: SortedMap::new(), tasks: JoinSet::new() }
    }

    /// Advances the [`Generation`], because the agent has replaced its `Node`. Existing streams
    /// close after sending their queued frames.
    pub fn begin_life(&mut self) {
        self.writers.clear();
        self.events.life += 1;
    }

    /// Returns the [`Generation`] of the current `Node`. Stream inputs with another generation
    /// belong to an earlier `Node`, and must be ignored.
    pub const fn life(&self) -> Generation {
        self.events.life
    }

    /// Connects to a peer. Results in `Connected`, `KeyRefused` or `Failed`.
    pub fn open(&mut self, stream: StreamId, to: SocketAddr) {
        let (sender, frames) = mpsc::channel(FRAMES_QUEUED_MAX);
        self.writers.insert(stream, sender);
        let (shared, events) = (self.secrets.clone(), self.events.clone());
        let routes = self.routes.clone();
        self.tasks.spawn(async move {
            match dial_with(&routes, to, shared.get(), Purpose::Gossip).await {
                Ok((reader, writer)) => {
                    if events.send(StreamInput::Connected { stream }).await {
                        relay(stream, (reader, writer), frames, &events, &shared).await;
                    }
                }
                Err(NoiseError::WrongKey) => {
                    tracing::debug!(%to, "none of our keys is accepted");
                    events.send(StreamInput::KeyRefused { stream }).await;
                }
                Err(error) => {
                    if matches!(error, NoiseError::ForeignCluster) {
                        shared.1.record(to.ip(), None);
                    }
                    let reason = format!("`{to}`: {error}");
                    events.send(StreamInput::Failed { stream, reason }).await;
                }
            }
            (events.life, stream)
        });
    }

    /// Adds an incoming stream.
    pub fn accept(&mut self, stream: StreamId, incoming: Incoming) {
        let (sender, frames) = mpsc::channel(FRAMES_QUEUED_MAX);
        self.writers.insert(stream, sender);
        let (shared, events) = (self.secrets.clone(), self.events.clone());
        self.tasks.spawn(async move {
            let ends = (incoming.reader, incoming.writer);
            relay(stream, ends, frames, &events, &shared).await;
            (events.life, stream)
        });
    }

    /// Queues a frame. If the queue is full, the peer is not reading and the stream is closed.
    pub fn send(&mut self, stream: StreamId, frame: Vec<u8>) {
        if let Some(writer) = self.writers.get(&stream)
            && writer.try_send(frame).is_err()
        {
            self.writers.remove(&stream);
        }
    }

    /// Closes a stream after sending its queued frames.
    pub fn close(&mut self, stream: StreamId) {
        self.writers.remove(&stream);
    }

    /// Cleans up finished streams.
    pub fn reap(&mut self) {
        while let Some(ended) = self.tasks.try_join_next() {
            if let Ok((life, stream)) = ended
                && life == self.events.life
            {
                self.writers.remove(&stream);
            }
        }
    }

    /// Closes all streams, and waits up to `limit` for their queued frames to be sent.
    pub async fn shutdown(mut self, limit: std::time::Duration) {
        self.writers.clear();
        let all = async { while self.tasks.join_next().await.is_some() {} };
        // Ignore a timeout. After the next start, the periodic sync with peers (anti-entropy)
        // delivers any data that was not sent.
        let _ = tokio::time::timeout(limit, all).await;
    }
}

/// Accepts connections until the channel closes.
pub async fn listen(
    listener: TcpListener,
    secrets: SharedSecrets,
    accepted: mpsc::Sender<Incoming>,
) {
    Listener { secrets, accepted, issuer: None, introductions: None }.run(listener).await;
}

/// Serves the connections of hosts that have an invitation instead of the cluster key.
#[async_trait]
pub(crate) trait Issuer: Send + Sync {
    async fn serve(&self, tcp: TcpStream, id: InvitationId, hello: Hello)
    -> Result<(), NoiseError>;
}

/// Serves the streams that carry an introduction.
#[async_trait]
pub(crate) trait Introductions: Send + Sync {
    async fn serve(&self, reader: Reader, writer: Writer) -> Result<(), NoiseError>;
}

/// The receivers of a gossip port's connections.
#[derive(Clone)]
pub(crate) struct Listener {
    pub(crate) secrets: SharedSecrets,
    pub(crate) accepted: mpsc::Sender<Incoming>,
    pub(crate) issuer: Option<Arc<dyn Issuer>>,
    pub(crate) introductions: Option<Arc<dyn Introductions>>,
}

impl Listener {
    /// Like [`listen`]. A whole invitation or introduction counts as one handshake for the limits.
    pub(crate) async fn run(self, listener: TcpListener) {
        let slots = ConnectionSlots::new(HANDSHAKES_MAX);
        let mut handshakes = JoinSet::new();
        let mut backoff = Backoff::new(Duration::from_millis(50), Duration::from_millis(500));
        loop {
            // A replaced connection keeps its descriptor until its task has run.
            if handshakes.len() > HANDSHAKES_MAX {
                handshakes.join_next().await;
            }
            let (tcp, from) = tokio::select! {
                caller = listener.accept() => match caller {
                    Ok(caller) => caller,
                    Err(error) => {
                        // Out of file descriptors, or the client disconnected. The next accept may
                        // succeed.
                        tracing::warn!(%error, "accept failed");
                        backoff.wait().await;
                        continue;
                    }
                },
                () = self.accepted.closed() => return,
            };
            backoff.reset();
            while handshakes.try_join_next().is_some() {}
            let this = self.clone();
            handshakes.spawn(slots.admit(from.ip(), async move {
                if let Err(error) = this.serve(tcp, from).await {
                    tracing::debug!(%from, %error, "incoming handshake failed");
                }
            }));
        }
    }

    async fn serve(self, mut tcp: TcpStream, from: SocketAddr) -> Result<(), NoiseError> {
        let handshake = async {
            let hello = noise::read_hello(&mut tcp).await?;
            if let Some((issuer, id)) = self.issuer.as_ref().zip(invitation_id(&hello)) {
                return issuer.serve(tcp, id, hello).await.map(|()| None);
            }
            let Some(secrets) = self.secrets.get() else { return Ok(None) };
            let purpose =
                self.introductions.as_ref().map_or(Purpose::Gossip, |_| Purpose::of(&hello));
            let on_foreign = |cluster| self.secrets.1.record(from.ip(), Some(cluster));
            Ok(Some((purpose, noise::respond(tcp, &hello, &secrets, purpose, on_foreign).await?)))
        };
        let Some((purpose, (mut reader, writer))) =
            noise::within(noise::HANDSHAKE_TIMEOUT, handshake).await?
        else {
            return Ok(());
        };
        if let Some(server) = self.introductions.filter(|_| purpose == Purpose::Introduction) {
            return noise::within(RESPONSE_TIMEOUT, server.serve(reader, writer)).await;
        }
        // Replayed hellos must not fill the node's table of streams, which refuses when it is full.
        if noise::within(RESPONSE_TIMEOUT, reader.read_message()).await? {
            // The receiver is gone only if the agent is stopping.
            let _ = self.accepted.send(Incoming { from, reader, writer }).await;
        }
        Ok(())
    }
}

/// Opens a gossip stream from the host's namespace.
pub(crate) async fn dial(
    source: Option<IpAddr>,
    to: SocketAddr,
    secrets: Option<Secrets>,
) -> Result<(Reader, Writer), NoiseError> {
    dial_with(&Routes::of_host(source), to, secrets, Purpose::Gossip).await
}

pub(crate) async fn dial_with(
    routes: &Routes,
    to: SocketAddr,
    secrets: Option<Secrets>,
    purpose: Purpose,
) -> Result<(Reader, Writer), NoiseError> {
    let secrets = secrets.ok_or(NoiseError::WrongKey)?;
    // Try each key in turn. If keys were rotated while either node was unreachable, the two nodes
    // may share only an older key.
    for key in secrets.keys.to_call_with() {
        let tcp = tokio::time::timeout(DIAL_TIMEOUT, routes.connect(to))
            .await
            .map_err(|_| NoiseError::Timeout(DIAL_TIMEOUT))??;
        let handshake = noise::initiate(tcp, &secrets, key, purpose);
        match noise::within(noise::HANDSHAKE_TIMEOUT, handshake).await {
            Err(NoiseError::WrongKey) => {}
            made => return made,
        }
    }
    Err(NoiseError::WrongKey)
}

/// Relays frames until either side closes or fails, or until the cluster key that encrypts the
/// stream is retired. Then sends one event to report that the stream is closed.
async fn relay(
    stream: StreamId,
    (mut reader, mut writer): (Reader, Writer),
    mut frames: mpsc::Receiver<Vec<u8>>,
    events: &Events,
    secrets: &SharedSecrets,
) {
    let key = writer.key();
    let receive = async {
        loop {
            match reader.read_frame().await {
                Ok(Some(bytes)) => {
                    if !events.send(StreamInput::Frame { stream, bytes }).await {
                        return;
                    }
                }
                Ok(None) => return,
                Err(error) => {
                    tracing::debug!(%stream, %error, "stream failed");
                    return;
                }
            }
        }
    };
    let send = async {
        while let Some(frame) = frames.recv().await {
            // Stop if this stream's key was retired. A frame queued since then may contain the new
            // cluster key, which must not be sent under the retired key.
            if is_retired(secrets.0.borrow().as_ref(), key) {
                return;
            }
            if let Err(error) = writer.write_frame(&frame).await {
                tracing::debug!(%stream, %error, "stream failed");
                return;
            }
        }
    };
    tokio::select! {
        // A stream that was accepted just before its key was retired must deliver no frame.
        biased;
        () = secrets.retired(key) => tracing::debug!(%stream, %key, "closing stream: key retired"),
        () = send => {}
        () = receive => {}
    }
    events.send(StreamInput::Closed { stream }).await;
}
