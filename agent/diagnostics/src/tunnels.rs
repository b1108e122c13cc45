//! Probes the tunnels between hosts. A probe has the size of a container's packet, and uses the
//! same port and uplink. The peer's agent replies to it.
//!
//! Requests and replies are sent from an ordinary UDP socket, which can forbid fragmentation. They
//! arrive at a kernel VXLAN device ([`weft_datapath::kernel::probe`]), so anything that blocks
//! container traffic blocks them too. A node replies only to cluster members, at their advertised
//! address.

pub use weft_node::tunnel_ends as ends;
mod frame;
mod path;
mod socket;

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::{Mutex, PoisonError};
use std::time::{Duration, Instant};

use tokio::net::UdpSocket;
use tokio::sync::{Notify, oneshot};
use tokio_util::sync::CancellationToken;
use weft_api::NodeId;
use weft_collections::SortedMap;
use weft_datapath::kernel::namespace::Namespace;
use weft_datapath::kernel::probe;

use frame::{Fragmentation, Frame, Kind};
use socket::Sender;

pub use path::{Fault, Path, Peer};

/// Interval between checks that the probe device is up.
const CHECK_INTERVAL: Duration = Duration::from_secs(5);
/// Retry interval for creating the VXLAN device that receives probes. Creation can fail at first,
/// because the kernel deletes the previous agent's device asynchronously.
const RETRY_INTERVAL: Duration = Duration::from_millis(250);
/// How long the members' addresses are cached.
const MEMBERS_TTL: Duration = Duration::from_secs(1);
/// Maximum size of a received frame, in bytes.
const FRAME_MAX: usize = 65_536;

/// Sends and answers this host's tunnel probes.
#[derive(Debug)]
pub struct Tunnels {
    local: IpAddr,
    port: u16,
    pending: Mutex<SortedMap<u64, oneshot::Sender<Instant>>>,
    /// Why probes cannot be received. `None` while the device is up.
    broken: Mutex<Option<String>>,
    changed: Notify,
}

impl Tunnels {
    /// Creates the prober for this address and UDP port, without opening anything.
    pub fn new(local: IpAddr, port: u16) -> Self {
        let broken = Mutex::new(Some("the agent is starting".to_owned()));
        Self { local, port, pending: Mutex::default(), broken, changed: Notify::new() }
    }

    /// Returns the UDP port of the tunnels.
    pub const fn port(&self) -> u16 {
        self.port
    }

    /// Returns the reason if this host cannot receive probes.
    pub fn broken(&self) -> Option<String> {
        self.broken.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }

    /// Waits until this host can receive probes.
    #[doc(hidden)]
    pub async fn ready(&self) {
        loop {
            let changed = self.changed.notified();
            if self.broken().is_none() {
                return;
            }
            changed.await;
        }
    }

    /// Answers probes from peers, and delivers replies to this node's own probes, until `stop`.
    /// `members` returns the nodes that may send probes, with their addresses.
    pub async fn run<F>(&self, members: impl Fn() -> F + Sync, stop: CancellationToken)
    where
        F: Future<Output = BTreeMap<NodeId, IpAddr>> + Send,
    {
        let mut logged = false;
        while !stop.is_cancelled() {
            let end = match self.open().await {
                Ok(end) => end,
                Err(error) => {
                    if !std::mem::replace(&mut logged, true) {
                        tracing::debug!(%error, "cannot receive tunnel probes yet");
                    }
                    self.note(Some(format!("{error:#}")));
                    tokio::select! {
                        () = stop.cancelled() => return,
                        () = tokio::time::sleep(RETRY_INTERVAL) => continue,
                    }
                }
            };
            self.note(None);
            logged = false;
            tokio::select! {
                () = stop.cancelled() => return,
                () = self.serve(&end, &members) => {}
                () = end.wait_until_down() => tracing::warn!(
                    "the probe device is gone; recreating it"
                ),
            }
        }
    }

    async fn open(&self) -> anyhow::Result<ProbeSockets> {
        let namespace = probe::make(&Namespace::current()?, self.port, self.local).await?;
        let frames = socket::frames(&namespace, frame::ETHERTYPE)?;
        let unfragmented = Sender::open(self.local, Fragmentation::Forbidden)?;
        let fragmentable = Sender::open(self.local, Fragmentation::Allowed)?;
        Ok(ProbeSockets { namespace, frames, unfragmented, fragmentable })
    }

    fn note(&self, why: Option<String>) {
        *self.broken.lock().unwrap_or_else(PoisonError::into_inner) = why;
        self.changed.notify_waiters();
    }

    /// Reads probes until cancelled.
    async fn serve<F>(&self, end: &ProbeSockets, members: &(impl Fn() -> F + Sync))
    where
        F: Future<Output = BTreeMap<NodeId, IpAddr>> + Send,
    {
        let mut buffer = vec![0; FRAME_MAX];
        let (mut known, mut known_at) = (BTreeMap::new(), None::<Instant>);
        loop {
            let length = match end.frames.recv(&mut buffer).await {
                Ok(length) => length,
                // A read error means that the probe device was down, so retry. `wait_until_down`
                // detects a device that stays down or was deleted.
                Err(error) => {
                    tracing::debug!(%error, "cannot read probes");
                    tokio::time::sleep(RETRY_INTERVAL).await;
                    continue;
                }
            };
            let Some(frame) = Frame::decode(&buffer[..length]) else { continue };
            match frame.kind {
                Kind::Reply => self.answered(frame.number, Instant::now()),
                Kind::Request => {
                    if known_at.is_none_or(|at| at.elapsed() >= MEMBERS_TTL) {
                        known = members().await;
                        known_at = Some(Instant::now());
                    }
                    let Some(&to) = known.get(&frame.asker) else { continue };
                    end.answer(&frame, (to, self.port).into());
                }
            }
        }
    }

    fn answered(&self, number: u64, at: Instant) {
        let pending = self.pending.lock().unwrap_or_else(PoisonError::into_inner).remove(&number);
        if let Some(pending) = pending {
            // The send fails if the task that sent the probe has stopped waiting, which is
            // harmless.
            let _ = pending.send(at);
        }
    }

    /// Registers a probe as waiting for its reply, until the returned guard is dropped.
    fn expect(&self, number: u64) -> (oneshot::Receiver<Instant>, PendingGuard<'_>) {
        let (sender, receiver) = oneshot::channel();
        self.pending.lock().unwrap_or_else(PoisonError::into_inner).insert(number, sender);
        (receiver, PendingGuard { tunnels: self, number })
    }
}

/// Unregisters an outstanding request on drop.
struct PendingGuard<'t> {
    tunnels: &'t Tunnels,
    number: u64,
}

impl Drop for PendingGuard<'_> {
    fn drop(&mut self) {
        let mut pending = self.tunnels.pending.lock().unwrap_or_else(PoisonError::into_inner);
        pending.remove(&self.number);
    }
}

/// The network namespace of the VXLAN device that receives probes, and the sockets that receive
/// probes and send replies.
struct ProbeSockets {
    namespace: Namespace,
    frames: UdpSocket,
    unfragmented: Sender,
    fragmentable: Sender,
}

impl ProbeSockets {
    fn answer(&self, request: &Frame, to: std::net::SocketAddr) {
        let sender = match request.fragmentation {
            Fragmentation::Forbidden => &self.unfragmented,
            Fragmentation::Allowed => &self.fragmentable,
        };
        let answer = Frame { kind: Kind::Reply, ..*request };
        if let Err(error) = sender.send_to(&answer.encode(), to) {
            tracing::debug!(%to, %error, "cannot reply to a probe");
        }
    }

    /// Waits until the device is gone or down.
    async fn wait_until_down(&self) {
        loop {
            tokio::time::sleep(CHECK_INTERVAL).await;
            match probe::exists(&self.namespace).await {
                Ok(true) => {}
                Ok(false) => return,
                Err(error) => tracing::debug!(%error, "cannot check the probe device"),
            }
        }
    }
}
