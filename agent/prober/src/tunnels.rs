//! Probes the tunnels between hosts. A probe uses the same port and uplink as a container's packet.
//! The peer's kernel replies to the small, regular probes, and its agent to all others.
//!
//! Requests and replies are sent from an ordinary UDP socket, which can forbid fragmentation. They
//! arrive at a kernel VXLAN device ([`weft_datapath::kernel::probe`]), so anything that blocks
//! container traffic blocks them too. A node replies only to cluster members, at their advertised
//! address.

pub use weft_node::tunnel_ends as ends;
mod frame;
mod path;
mod schedule;
pub(crate) mod socket;

use std::net::IpAddr;
use std::path::PathBuf;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use tokio::net::UdpSocket;
use tokio::sync::{oneshot, watch};
use weft_api::NodeId;
use weft_collections::SortedMap;
use weft_datapath::kernel::probe;
use weft_datapath::programs::probe_reply::Responder;
use weft_node::peers::Verdicts;
use weft_node::reachability::{Reachability, Targets};
use weft_planner::op::FdbEntry;

use frame::{Frame, Kind};
use socket::Sender;

pub use path::{Fault, Path, Peer};

/// Interval between checks that the probe device is up.
const CHECK_INTERVAL: Duration = Duration::from_secs(5);
/// Retry interval for creating the VXLAN device that receives probes. Creation can fail at first,
/// because the kernel deletes the previous agent's device asynchronously.
const RETRY_INTERVAL: Duration = Duration::from_millis(250);
/// Maximum size of a received frame, in bytes.
const FRAME_MAX: usize = 65_536;

/// Sends and answers this host's tunnel probes.
#[derive(Debug)]
pub struct Tunnels {
    local: IpAddr,
    port: u16,
    /// A UDP port that the prober's permanent sockets must leave free.
    reserved_port: Option<u16>,
    pending: Mutex<SortedMap<u64, oneshot::Sender<Instant>>>,
    /// Why probes cannot be received. `None` while the device is up.
    broken: watch::Sender<Option<String>>,
    /// The directory of the networks' namespaces.
    pins: Option<PathBuf>,
    targets: watch::Sender<Targets>,
    reachability: Mutex<Reachability>,
    verdicts: watch::Sender<Verdicts>,
}

impl Tunnels {
    /// Creates the prober for this address and UDP port, without opening anything.
    pub fn new(local: IpAddr, port: u16) -> Self {
        let broken = watch::Sender::new(Some("the agent is starting".to_owned()));
        let seed = getrandom::u64().unwrap_or_default();
        let reachability = Mutex::new(Reachability::new(seed, Instant::now()));
        let (reserved_port, pending, pins, targets, verdicts) = Default::default();
        Self { local, port, reserved_port, pending, broken, pins, targets, reachability, verdicts }
    }

    /// Leaves a UDP port free, even if it is in the kernel's range of ephemeral ports.
    #[must_use]
    pub fn with_reserved_port(self, port: u16) -> Self {
        Self { reserved_port: Some(port), ..self }
    }

    /// Lets the kernel answer probes, while this directory has a network's namespace.
    #[must_use]
    pub fn with_pins(self, pins: PathBuf) -> Self {
        Self { pins: Some(pins), ..self }
    }

    /// Sets the peers to probe and to answer.
    pub fn set_targets(&self, targets: Targets) {
        self.targets.send_replace(targets);
    }

    /// Subscribes to the verdicts.
    pub fn verdicts(&self) -> watch::Receiver<Verdicts> {
        self.verdicts.subscribe()
    }

    /// See [`Reachability::handle_gossip_probe`].
    pub fn note_gossip_probe(&self, node: NodeId, is_silent: bool) -> bool {
        let is_lost = self.reachability().handle_gossip_probe(node, is_silent);
        self.publish();
        is_lost
    }

    fn reachability(&self) -> MutexGuard<'_, Reachability> {
        self.reachability.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn publish(&self) {
        self.verdicts.send_if_modified(|last| {
            let new = self.reachability().verdicts(Instant::now());
            std::mem::replace(last, new) != *last
        });
    }

    /// Returns the UDP port of the tunnels.
    pub const fn port(&self) -> u16 {
        self.port
    }

    /// Returns the reason if this host cannot receive probes.
    pub fn broken(&self) -> Option<String> {
        self.broken.borrow().clone()
    }

    /// Waits until this host can receive probes.
    pub async fn ready(&self) {
        let mut broken = self.broken.subscribe();
        drop(broken.wait_for(Option::is_none).await);
    }

    /// Sends and answers probes until cancelled. Call [`Self::set_targets`] first.
    pub async fn serve(&self) {
        // Each transport opens independently, so that a fault of one leaves the other probed.
        let senders = watch::Sender::new(None);
        tokio::select! {
            // Replies that have arrived must be read before a tunnel is judged.
            biased;
            () = self.serve_vxlan(&senders) => {}
            () = self.probe_regularly(senders.subscribe()) => {}
        }
    }

    /// Keeps the probe device open, and reads its frames. `opened` gets the sockets for requests,
    /// or `None` while no reply could arrive.
    async fn serve_vxlan(&self, opened: &watch::Sender<Option<Arc<[Sender]>>>) {
        let mut logged = false;
        loop {
            let (responder, frames, senders) = match self.open().await {
                Ok(parts) => parts,
                Err(error) => {
                    if !std::mem::replace(&mut logged, true) {
                        tracing::debug!(%error, "cannot receive tunnel probes yet");
                    }
                    self.broken.send_replace(Some(format!("{error:#}")));
                    opened.send_replace(None);
                    tokio::time::sleep(RETRY_INTERVAL).await;
                    continue;
                }
            };
            self.broken.send_replace(None);
            opened.send_replace(Some(senders));
            logged = false;
            tokio::select! {
                () = self.receive(&frames) => {}
                () = self.maintain(responder) => tracing::warn!(
                    "the probe device is gone; recreating it"
                ),
            }
        }
    }

    async fn open(&self) -> anyhow::Result<(Responder, UdpSocket, Arc<[Sender]>)> {
        let responder = Responder::open(self.pins.clone(), (self.local, self.port)).await?;
        let frames = socket::frames(responder.namespace(), frame::ETHERTYPE)?;
        let open = |_| Sender::open_avoiding(self.local, self.reserved_port);
        Ok((responder, frames, (0..schedule::SOURCE_PORTS).map(open).collect::<Result<_, _>>()?))
    }

    /// Keeps the kernel's replies limited to members. Returns when the device is gone or down.
    async fn maintain(&self, mut responder: Responder) {
        let (mut updates, mut last_error) = (self.targets.subscribe(), None);
        let mut checks = tokio::time::interval(CHECK_INTERVAL);
        checks.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
        loop {
            tokio::select! {
                Ok(()) = updates.changed() => {}
                _ = checks.tick() => match probe::exists(responder.namespace()).await {
                    Ok(true) => {}
                    Ok(false) => return,
                    Err(error) => tracing::debug!(%error, "cannot check the probe device"),
                },
            }
            let entries = {
                let Targets { members, host_boot, .. } = &*updates.borrow_and_update();
                let all = members.iter().filter(|(_, it)| it.0.is_ipv4() == self.local.is_ipv4());
                let entry = |id, vtep| FdbEntry { mac: Targets::reply_mac(id, *host_boot), vtep };
                all.map(|(id, (address, _))| entry(*id, *address)).collect()
            };
            let error = responder.update(entries).await.err().map(|error| error.to_string());
            if let Some(error) = error.as_ref().filter(|_| error != last_error) {
                tracing::warn!(error, "the kernel cannot answer tunnel probes; will retry");
            }
            last_error = error;
        }
    }

    /// Reads probes until cancelled.
    async fn receive(&self, frames: &UdpSocket) {
        let mut buffer = vec![0; FRAME_MAX];
        loop {
            let length = match frames.recv(&mut buffer).await {
                Ok(length) => length,
                // A read error means that the probe device was down, so retry. `maintain` detects
                // a device that stays down or was deleted.
                Err(error) => {
                    tracing::debug!(%error, "cannot read probes");
                    tokio::time::sleep(RETRY_INTERVAL).await;
                    continue;
                }
            };
            let Some(frame) = Frame::decode(&buffer[..length]) else { continue };
            let (is_kernel, now) = (frame.reply_mac.is_some(), Instant::now());
            match frame.kind {
                Kind::Request => self.answer(&frame),
                Kind::Reply => {
                    self.reachability().handle_reply(frame.number, is_kernel, now);
                    if let Some(pending) = self.pending().remove(&frame.number) {
                        // The send fails if the probe's task has stopped waiting, which is
                        // harmless.
                        let _ = pending.send(now);
                    }
                }
            }
        }
    }

    fn answer(&self, request: &Frame) {
        let Some((to, _)) = self.targets.borrow().members.get(&request.asker).copied() else {
            return;
        };
        let reply = Frame { kind: Kind::Reply, reply_mac: None, ..*request };
        if let Err(error) = Sender::send_in_flow(self.local, &reply, (to, self.port).into()) {
            tracing::debug!(%to, %error, "cannot reply to a probe");
        }
    }

    fn pending(&self) -> MutexGuard<'_, SortedMap<u64, oneshot::Sender<Instant>>> {
        self.pending.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Registers a probe as waiting for its reply, until the returned guard is dropped.
    fn expect(&self, number: u64) -> (oneshot::Receiver<Instant>, PendingGuard<'_>) {
        let (sender, receiver) = oneshot::channel();
        self.pending().insert(number, sender);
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
        self.tunnels.pending().remove(&self.number);
    }
}
