//! Sends the regular probes that `Reachability` schedules, and publishes its verdicts.

use std::io;
use std::net::{IpAddr, SocketAddr};
use std::path::Path;
use std::time::Instant;

use tokio::net::UdpSocket;
use weft_datapath::kernel::namespace::Namespace;
use weft_node::reachability::{Peers, Probe};
use weft_planner::wireguard;

use super::Tunnels;
use super::frame::{Fragmentation, Frame, Kind, SIZE_MIN};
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
    fn update(known: Option<Self>, pins: Option<&Path>, peers: &Peers) -> Option<Self> {
        let (_, target) = peers.tunnels.iter().find(|(tunnel, _)| tunnel.is_encrypted)?;
        let namespace = Namespace::open(pins?.join(wireguard::NAMESPACE)).ok()?;
        let inode = namespace.inode();
        known.filter(|known| known.inode == inode).or_else(|| {
            let opened = socket::pings(&namespace, target.address);
            let log = |error: &_| tracing::debug!(%error, "cannot probe the encrypted tunnels");
            Some(Self { inode, socket: opened.inspect_err(log).ok()? })
        })
    }

    fn send(&self, to: IpAddr, id: u64) -> io::Result<()> {
        let mut request = [0; ECHO_BYTES];
        request[0] = if to.is_ipv4() { 8 } else { 128 };
        request[8..].copy_from_slice(&id.to_be_bytes());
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
    /// Sends probes until cancelled.
    pub(super) async fn probe_regularly(&self, senders: &[Sender]) {
        let (mut updates, mut senders) = (self.peers.subscribe(), senders.iter().cycle());
        let (mut encrypted, mut asker) = (None, updates.borrow().own);
        updates.mark_changed();
        loop {
            let deadline = self.reachability().poll_timeout();
            let timer = tokio::time::sleep_until(deadline.unwrap_or_else(Instant::now).into());
            let reply = async { EncryptedProber::reply(encrypted.as_ref()?).await };
            tokio::select! {
                biased;
                Some(id) = reply => {
                    self.reachability().handle_reply(id, true, Instant::now());
                    continue;
                }
                Ok(()) = updates.changed() => {
                    let mut peers = updates.borrow_and_update().clone();
                    encrypted = EncryptedProber::update(encrypted, self.pins.as_deref(), &peers);
                    peers.tunnels.retain(|tunnel, _| !tunnel.is_encrypted || encrypted.is_some());
                    asker = peers.own;
                    self.reachability().set_peers(peers, Instant::now());
                }
                () = timer, if deadline.is_some() => {}
            }
            let probes = self.reachability().handle_timeout(Instant::now());
            for (Probe { tunnel, target, id }, sender) in probes.into_iter().zip(&mut senders) {
                let (kind, fragmentation) = (Kind::Request, Fragmentation::Allowed);
                let reply_mac = Some(target.reply_mac);
                let frame =
                    Frame { kind, fragmentation, number: id, asker, size: SIZE_MIN, reply_mac };
                // A probe that cannot be sent counts as lost, as a container's packet would be.
                drop(match encrypted.as_ref().filter(|_| tunnel.is_encrypted) {
                    Some(prober) => prober.send(target.address, id),
                    None => sender.send_to(&frame.encode(), (target.address, self.port).into()),
                });
            }
            self.publish();
        }
    }
}
