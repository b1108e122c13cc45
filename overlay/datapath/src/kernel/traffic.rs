//! The kernel's traffic counters of links.

use std::ops::AddAssign;

use netlink_packet_route::RouteNetlinkMessage;
use netlink_packet_route::link::{LinkAttribute, Stats64};
use nix::errno::Errno;
use rtnetlink::{LinkMessageBuilder, LinkUnspec};

use super::connection::Connection;
use super::error::NetlinkError;

pub(crate) const ETHERNET_HEADER_BYTES: u64 = 14;

/// A link's traffic since its creation. A TCP GSO or GRO packet counts as one packet.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Traffic {
    /// Received traffic.
    pub received: Flow,
    /// Sent traffic.
    pub sent: Flow,
}

/// A network's tunnel traffic. VXLAN devices and the fast path are counted separately, because
/// their counters reset at different times: a device's when its network is rebuilt on this host,
/// and the fast path's also when the agent restarts.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct TunnelTraffic {
    /// Traffic through the VXLAN devices.
    pub device: Traffic,
    /// Traffic through the fast path, if it is in use.
    pub shortcut: Option<Traffic>,
}

/// The traffic counters of one direction.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Flow {
    /// Packets.
    pub packets: u64,
    /// The bytes of those packets, including the headers that a container's interface sees.
    pub bytes: u64,
    /// Dropped packets. They are not included in `packets`.
    pub dropped: u64,
}

impl AddAssign for Flow {
    fn add_assign(&mut self, other: Self) {
        self.packets += other.packets;
        self.bytes += other.bytes;
        self.dropped += other.dropped;
    }
}

impl AddAssign for Traffic {
    fn add_assign(&mut self, other: Self) {
        self.received += other.received;
        self.sent += other.sent;
    }
}

impl From<Stats64> for Traffic {
    fn from(counted: Stats64) -> Self {
        Self {
            received: Flow {
                packets: counted.rx_packets,
                bytes: counted.rx_bytes,
                dropped: counted.rx_dropped + counted.rx_errors,
            },
            sent: Flow {
                packets: counted.tx_packets,
                bytes: counted.tx_bytes,
                dropped: counted.tx_dropped + counted.tx_errors,
            },
        }
    }
}

/// Reads a link's counters: `ip -s link show NAME`. They are zero for a missing link.
///
/// # Errors
/// When the query fails for a reason other than a missing link.
pub async fn of(connection: &mut Connection, name: &str) -> Result<Traffic, NetlinkError> {
    let message = LinkMessageBuilder::<LinkUnspec>::new().name(name).build();
    let request = (RouteNetlinkMessage::GetLink(message), 0);
    let found = match connection.request(|| format!("read counters of `{name}`"), request).await {
        Err(error) if error.is(Errno::ENODEV) => return Ok(Traffic::default()),
        found => found?,
    };
    let links = found.into_iter().filter_map(|answer| match answer {
        RouteNetlinkMessage::NewLink(link) => Some(link.attributes),
        _ => None,
    });
    let counted = links.flatten().find_map(|attribute| match attribute {
        LinkAttribute::Stats64(counted) => Some(counted),
        _ => None,
    });
    Ok(counted.unwrap_or_default().into())
}
