//! Captures a host's underlay traffic, and injects forged VXLAN packets.

use std::net::{IpAddr, Ipv4Addr, SocketAddr, UdpSocket};
use std::time::Duration;

use weft_api::Vni;
use weft_api::control::EndpointResource;
use weft_datapath::kernel::namespace::run_in;
use weft_datapath::kernel::probe;

use crate::testbed::tap::{Overheard, Tap};
use crate::testbed::{Host, Sandbox};

const VXLAN_PORT: u16 = 4789;
/// The WireGuard port of a new cluster.
pub const WIREGUARD_PORT: u16 = 7951;
/// The port of most VPNs, and of a cluster that release 0.6.0 has created.
pub const VPN_PORT: u16 = 51820;
/// Length of the VXLAN and Ethernet headers before the inner packet.
const INNER: usize = 8 + 14;
/// The payload of a forged packet.
const PAYLOAD: &[u8] = b"a stranger was here";
/// How long to wait for a forged packet to arrive.
const DELIVERY_WAIT: Duration = Duration::from_millis(500);

/// A running packet capture on a host.
#[derive(Debug)]
pub struct Capture(Tap);

/// The result of a capture.
#[derive(Debug)]
pub struct Captured {
    /// VXLAN packets other than `probes`.
    pub plain: usize,
    /// The agents probe the VXLAN port in the background while any network is unencrypted.
    pub probes: usize,
    /// Packets to the WireGuard port.
    pub encrypted: usize,
    vxlan: Vec<Overheard>,
}

impl Capture {
    /// Starts a capture.
    pub fn on(host: &Host) -> Self {
        Self(Tap::on(&host.namespace))
    }

    /// Stops the capture.
    pub fn end(self) -> Captured {
        let (vxlan, others): (Vec<_>, Vec<_>) =
            self.0.end().into_iter().partition(|packet| packet.to.port() == VXLAN_PORT);
        let encrypted =
            others.iter().filter(|it| matches!(it.to.port(), WIREGUARD_PORT | VPN_PORT)).count();
        let vni = &probe::VNI.to_be_bytes()[1..];
        let probes = vxlan.iter().filter(|packet| packet.payload.get(4..7) == Some(vni)).count();
        Captured { plain: vxlan.len() - probes, probes, encrypted, vxlan }
    }
}

impl Captured {
    /// Counts the cleartext packets to and from these addresses.
    pub fn plain_of(&self, addresses: &[IpAddr]) -> usize {
        let is_of = |packet: &&Overheard| {
            let ends = packet.payload.get(INNER + 12..INNER + 20).unwrap_or_default();
            let (from, to) = ends.split_at(ends.len() / 2);
            let is = |bytes: &[u8]| {
                let address = <[u8; 4]>::try_from(bytes).ok().map(Ipv4Addr::from);
                address.is_some_and(|address| addresses.contains(&address.into()))
            };
            is(from) || is(to)
        };
        self.vxlan.iter().filter(is_of).count()
    }
}

/// Sends an endpoint's host a forged VXLAN packet, which requires only the VNI and the endpoint's
/// MAC address. Returns whether the packet reached the container.
pub(super) fn forge(
    sender: &Host,
    victim: &Host,
    vni: Vni,
    endpoint: &EndpointResource,
    sandbox: &Sandbox,
) -> bool {
    let mac = endpoint.mac.expect("a MAC address");
    let Some(IpAddr::V4(to)) = endpoint.address.map(|address| address.ip()) else {
        panic!("an IPv4 address");
    };
    let mut packet = vec![0x08, 0, 0, 0];
    packet.extend(&u32::from(vni).to_be_bytes()[1..]);
    packet.push(0);
    packet.extend(mac.octets());
    packet.extend([2, 0, 0, 0, 0, 0x99, 0x08, 0x00]);
    let udp = 8 + PAYLOAD.len();
    let length = u16::try_from(20 + udp).expect("a short packet").to_be_bytes();
    packet.extend([0x45, 0, length[0], length[1], 0, 1, 0, 0, 64, 17, 0, 0]);
    packet.extend([10, 0, 0, 99]);
    packet.extend(to.octets());
    let length = u16::try_from(udp).expect("a short packet").to_be_bytes();
    packet.extend([0, 9, 0, 9, length[0], length[1], 0, 0]);
    packet.extend(PAYLOAD);
    let tap = Tap::on(sandbox.namespace());
    let at = SocketAddr::new(victim.address(), VXLAN_PORT);
    let sent = run_in(&sender.namespace, || {
        let socket = UdpSocket::bind("0.0.0.0:0")?;
        (0..3).try_for_each(|_| socket.send_to(&packet, at).map(drop))
    });
    sent.expect("the namespace").expect("packets are sent");
    std::thread::sleep(DELIVERY_WAIT);
    tap.end().iter().any(|packet| packet.payload == PAYLOAD)
}
