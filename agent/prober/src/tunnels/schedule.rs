//! Sends the regular probes that `Reachability` schedules, and publishes its verdicts.

use std::io;
use std::net::{IpAddr, SocketAddr};
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::Context;
use tokio::net::UdpSocket;
use tokio::sync::watch;
use weft_datapath::kernel::namespace::Namespace;
use weft_node::peers::Transport;
use weft_node::reachability::{Probe, Targets};
use weft_planner::wireguard;

use super::Tunnels;
use super::frame::{Fragmentation, Frame, Kind, SIZE_MIN};
use super::path::REPLY_TIMEOUT;
use super::socket::{self, Sender};

/// The number of source ports. Like containers' flows, the probes thus use several ECMP paths.
pub(super) const SOURCE_PORTS: usize = 8;
/// The length of an ICMP echo message: its header, and the probe's id.
const ECHO_BYTES: usize = 16;

/// Pings peers inside the WireGuard namespace, where the kernel of every release answers.
struct EncryptedProber {
    inode: u64,
    socket: UdpSocket,
}

impl EncryptedProber {
    /// Keeps the socket in the current WireGuard namespace, as long as a tunnel needs it.
    fn update(known: Option<Self>, pins: Option<&Path>, targets: &Targets) -> Option<Self> {
        let mut tunnels = targets.tunnels.iter();
        let (_, target) = tunnels.find(|(tunnel, _)| tunnel.transport == Transport::WireGuard)?;
        let namespace = Namespace::open(pins?.join(wireguard::NAMESPACE)).ok()?;
        let inode = namespace.inode();
        known.filter(|known| known.inode == inode).or_else(|| {
            let opened = socket::pings(&namespace, target.address);
            let log = |error: &_| tracing::debug!(%error, "cannot probe the encrypted tunnels");
            Some(Self { inode, socket: opened.inspect_err(log).ok()? })
        })
    }

    fn send(&self, to: IpAddr, id: u64, length: usize) -> io::Result<()> {
        let mut request = vec![0; length.max(ECHO_BYTES)];
        request[0] = socket::echo_request_type(to);
        request[8..ECHO_BYTES].copy_from_slice(&id.to_be_bytes());
        let to = SocketAddr::new(to, 0).into();
        socket2::SockRef::from(&self.socket).send_to(&request, &to).map(drop)
    }

    /// Returns the id of the next reply.
    async fn reply(&self) -> Option<u64> {
        let mut reply = [0; ECHO_BYTES];
        self.socket.recv(&mut reply).await.ok()?;
        reply.last_chunk().copied().map(u64::from_be_bytes)
    }
}

impl Tunnels {
    /// Pings a peer through WireGuard, with a packet as large as a container's of `size` bytes is
    /// there. Returns the round-trip time, or `None` without a reply.
    ///
    /// # Errors
    /// The WireGuard namespace is missing, or has no room for a socket.
    pub async fn ping_encrypted(&self, to: IpAddr, size: u32) -> anyhow::Result<Option<Duration>> {
        /// The UDP, VXLAN and Ethernet headers.
        const ENCAPSULATION_BYTES: usize = 8 + 8 + 14;
        let pins = self.pins.as_ref().context("the agent has no run directory")?;
        let namespace = Namespace::open(pins.join(wireguard::NAMESPACE))?;
        let (inode, socket) = (namespace.inode(), socket::pings(&namespace, to)?);
        let (prober, sent) = (EncryptedProber { inode, socket }, Instant::now());
        if prober.send(to, 0, size as usize + ENCAPSULATION_BYTES).is_err() {
            return Ok(None);
        }
        let reply = tokio::time::timeout(REPLY_TIMEOUT, prober.reply()).await;
        Ok(reply.ok().flatten().map(|_| sent.elapsed()))
    }

    /// Sends probes until cancelled. `opened` has the VXLAN sockets while replies can arrive.
    pub(super) async fn probe_regularly(&self, mut opened: watch::Receiver<Option<Arc<[Sender]>>>) {
        // Until the first attempt to open the device, the previous agent's verdicts stay.
        drop(opened.changed().await);
        let (mut updates, mut ports) = (self.targets.subscribe(), (0..SOURCE_PORTS).cycle());
        let (mut senders, mut encrypted, mut asker) = (None, None, updates.borrow().own);
        updates.mark_changed();
        loop {
            let deadline = self.reachability().poll_timeout();
            let timer = tokio::time::sleep_until(deadline.unwrap_or_else(Instant::now).into());
            let reply = async { EncryptedProber::reply(encrypted.as_ref()?).await };
            let is_changed = tokio::select! {
                biased;
                Some(id) = reply => {
                    self.reachability().handle_reply(id, true, Instant::now());
                    continue;
                }
                Ok(()) = updates.changed() => true,
                Ok(()) = opened.changed() => true,
                () = timer, if deadline.is_some() => false,
            };
            if is_changed {
                let mut targets = updates.borrow_and_update().clone();
                senders.clone_from(&opened.borrow_and_update());
                encrypted = EncryptedProber::update(encrypted, self.pins.as_deref(), &targets);
                // Without replies, only gossip can judge a transport's peers.
                targets.tunnels.retain(|tunnel, _| match tunnel.transport {
                    Transport::Vxlan => senders.is_some(),
                    Transport::WireGuard => encrypted.is_some(),
                });
                asker = targets.own;
                self.reachability().set_targets(targets);
            }
            let probes = self.reachability().handle_timeout(Instant::now());
            for (Probe { tunnel, target, id }, port) in probes.into_iter().zip(&mut ports) {
                // A probe that cannot be sent counts as lost, as a container's packet would be.
                drop(match tunnel.transport {
                    Transport::Vxlan => senders.as_ref().map(|senders| {
                        let frame = Frame {
                            kind: Kind::Request,
                            fragmentation: Fragmentation::Allowed,
                            number: id,
                            asker,
                            size: SIZE_MIN,
                            reply_mac: Some(target.reply_mac),
                        };
                        senders[port].send_to(&frame.encode(), (target.address, self.port).into())
                    }),
                    Transport::WireGuard => {
                        encrypted.as_ref().map(|it| it.send(target.address, id, ECHO_BYTES))
                    }
                });
            }
            self.publish();
        }
    }
}
