//! Probes of the tunnels between hosts: a packet as large as a container's, to the port and over
//! the uplink that containers' packets take, answered by the agent at the other end.
//!
//! Questions and answers leave by a plain socket, which may forbid that they are cut up on the
//! way. They arrive at a VXLAN device of the kernel ([`weft_overlay::netlink::probe`]), so whatever
//! stops the packets of containers stops them. A node answers members of its cluster alone, at the
//! address that the cluster has of them.

pub use weft_node::tunnel_ends as ends;
mod frame;
mod path;
mod socket;

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::{Mutex, PoisonError};
use std::time::{Duration, Instant};

use tokio::net::UdpSocket;
use tokio::sync::oneshot;
use tokio_util::sync::CancellationToken;
use weft_api::NodeId;
use weft_overlay::netlink::{Namespace, probe};

use frame::{Cutting, Frame, Kind};
use socket::Sender;

pub use path::{Fault, Path, Peer};

/// Between two looks whether the device stands.
const LOOK_EVERY: Duration = Duration::from_secs(5);
/// How soon a device is tried again that could not be made: the one of an agent that was killed
/// stands for some milliseconds more.
const TRY_EVERY: Duration = Duration::from_millis(250);
/// How long the addresses of members are taken for right.
const KNOWN_FOR: Duration = Duration::from_secs(1);
/// Octets of the largest frame that is read.
const FRAME_MAX: usize = 65_536;

/// This host's end of all tunnels.
#[derive(Debug)]
pub struct Tunnels {
    local: IpAddr,
    port: u16,
    asked: Mutex<BTreeMap<u64, oneshot::Sender<Instant>>>,
    /// Why no probe can arrive here; `None` while the device stands.
    broken: Mutex<Option<String>>,
}

impl Tunnels {
    /// Makes the end at this address and UDP port. Nothing is opened yet.
    pub fn new(local: IpAddr, port: u16) -> Self {
        let broken = Mutex::new(Some("the agent is starting".to_owned()));
        Self { local, port, asked: Mutex::default(), broken }
    }

    /// The UDP port of tunnels.
    pub const fn port(&self) -> u16 {
        self.port
    }

    /// Why no probe can arrive here, if so.
    pub fn broken(&self) -> Option<String> {
        self.broken.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }

    /// Answers probes until `stop`, and brings answers to whoever asked. `members` are all who may
    /// ask, and where they are.
    pub async fn run<F>(&self, members: impl Fn() -> F + Sync, stop: CancellationToken)
    where
        F: Future<Output = BTreeMap<NodeId, IpAddr>> + Send,
    {
        let mut told = false;
        while !stop.is_cancelled() {
            let end = match self.open().await {
                Ok(end) => end,
                Err(error) => {
                    if !std::mem::replace(&mut told, true) {
                        tracing::debug!(%error, "probes of the tunnels cannot arrive yet");
                    }
                    self.note(Some(format!("{error:#}")));
                    tokio::select! {
                        () = stop.cancelled() => return,
                        () = tokio::time::sleep(TRY_EVERY) => continue,
                    }
                }
            };
            self.note(None);
            told = false;
            tokio::select! {
                () = stop.cancelled() => return,
                () = self.serve(&end, &members) => {}
                () = end.falls() => tracing::warn!("the device of probes is gone: it is made anew"),
            }
        }
    }

    async fn open(&self) -> anyhow::Result<End> {
        let namespace = probe::make(&Namespace::current()?, self.port, self.local).await?;
        let frames = socket::frames(&namespace, frame::ETHERTYPE)?;
        let whole = Sender::open(self.local, Cutting::Forbidden)?;
        let cut = Sender::open(self.local, Cutting::Allowed)?;
        Ok(End { namespace, frames, whole, cut })
    }

    fn note(&self, why: Option<String>) {
        *self.broken.lock().unwrap_or_else(PoisonError::into_inner) = why;
    }

    /// Reads probes for as long as it is let.
    async fn serve<F>(&self, end: &End, members: &(impl Fn() -> F + Sync))
    where
        F: Future<Output = BTreeMap<NodeId, IpAddr>> + Send,
    {
        let mut buffer = vec![0; FRAME_MAX];
        let (mut known, mut known_at) = (BTreeMap::new(), None::<Instant>);
        loop {
            let length = match end.frames.recv(&mut buffer).await {
                Ok(length) => length,
                // The device was down for a moment; whether it is gone is seen elsewhere.
                Err(error) => {
                    tracing::debug!(%error, "probes were not read");
                    tokio::time::sleep(TRY_EVERY).await;
                    continue;
                }
            };
            let Some(frame) = Frame::decode(&buffer[..length]) else { continue };
            match frame.kind {
                Kind::Answer => self.answered(frame.number, Instant::now()),
                Kind::Question => {
                    if known_at.is_none_or(|at| at.elapsed() >= KNOWN_FOR) {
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
        let asked = self.asked.lock().unwrap_or_else(PoisonError::into_inner).remove(&number);
        if let Some(asked) = asked {
            // Whoever asked may have given up.
            let _ = asked.send(at);
        }
    }

    /// Notes a question, until what is returned goes.
    fn expect(&self, number: u64) -> (oneshot::Receiver<Instant>, Expected<'_>) {
        let (sender, receiver) = oneshot::channel();
        self.asked.lock().unwrap_or_else(PoisonError::into_inner).insert(number, sender);
        (receiver, Expected { tunnels: self, number })
    }
}

/// A question that may be answered.
struct Expected<'t> {
    tunnels: &'t Tunnels,
    number: u64,
}

impl Drop for Expected<'_> {
    fn drop(&mut self) {
        let mut asked = self.tunnels.asked.lock().unwrap_or_else(PoisonError::into_inner);
        asked.remove(&self.number);
    }
}

/// What is open while the device stands.
struct End {
    namespace: Namespace,
    frames: UdpSocket,
    whole: Sender,
    cut: Sender,
}

impl End {
    fn answer(&self, question: &Frame, to: std::net::SocketAddr) {
        let sender = match question.cutting {
            Cutting::Forbidden => &self.whole,
            Cutting::Allowed => &self.cut,
        };
        let answer = Frame { kind: Kind::Answer, ..*question };
        if let Err(error) = sender.send_to(&answer.encode(), to) {
            tracing::debug!(%to, %error, "a probe was not answered");
        }
    }

    /// Waits until the device is gone or down.
    async fn falls(&self) {
        loop {
            tokio::time::sleep(LOOK_EVERY).await;
            match probe::stands(&self.namespace).await {
                Ok(true) => {}
                Ok(false) => return,
                Err(error) => tracing::debug!(%error, "the device of probes was not looked at"),
            }
        }
    }
}
