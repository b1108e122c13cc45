//! Gives WireGuard's packets the node's address, if the host's routes select another source.
//! WireGuard has no setting for its source address.
//!
//! ```text
//! table inet weft-wireguard {
//!   chain output { hook output priority -310; udp sport PORT ip daddr @peers ip saddr set OWN }
//! }
//! ```
//! The rewrite precedes conntrack. SNAT would change the port if the peer has sent first.

use std::net::IpAddr;

use weft_planner::publish::Protocol;

use super::expression::{Expressions, REGISTER, Side};
use super::message::{Attributes, Family};
use super::reconcile::reconcile;
use super::set::{self, DataType, Set};
use super::table::{Hook, Table};
use super::{Firewall, NetlinkError, OUTPUT_HOOK};

pub(super) const TABLE: &str = "weft-wireguard";
const BEFORE_RAW: i32 = -310;

/// Rewrites the packets from `port` to these peers, which have the address family of `own`.
pub(crate) async fn set_source(
    firewall: &mut Firewall,
    (own, port): (IpAddr, u16),
    peers: &[IpAddr],
) -> Result<(), NetlinkError> {
    const NETWORK_HEADER: u32 = 1;
    const UPDATES_UDP_CHECKSUM: u32 = 1;
    if peers.is_empty() {
        return remove(firewall).await;
    }
    let (mut table, family) = (Table::new(Family::Inet, TABLE), Family::of(own));
    let key = DataType::address(family);
    // The source's offset, and the type and offset of the header checksum, which IPv6 lacks.
    let (offset, checksum) = if own.is_ipv4() { (12, (1, 10)) } else { (8, (0, 0)) };
    let field = Attributes::default().number(2, NETWORK_HEADER).number(3, offset);
    let write = field.number(4, key.length).number(5, REGISTER).number(6, checksum.0);
    let write = write.number(7, checksum.1).number(8, UPDATES_UDP_CHECKSUM);
    let sent = Expressions::default().port(Side::Source, Protocol::Udp as u8, port).version(family);
    let to_peer = sent.load_address(Side::Destination, family).among("peers");
    let rewrite = to_peer.load(REGISTER, &set::octets(own)).push("payload", write);
    table.set("peers", Set::of(key, peers.iter().copied().map(set::octets).collect()));
    table.base_chain("output", Hook::filter(OUTPUT_HOOK, BEFORE_RAW));
    table.rule("output", "weft source", rewrite);
    reconcile(firewall, &table).await.map(drop)
}

pub(crate) async fn remove(firewall: &mut Firewall) -> Result<(), NetlinkError> {
    reconcile(firewall, &Table::new(Family::Inet, TABLE)).await.map(drop)
}
