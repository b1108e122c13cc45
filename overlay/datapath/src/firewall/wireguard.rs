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

use super::expression::{Expressions, Field, Side, UDP, checksum};
use super::message::Family;
use super::reconcile::reconcile;
use super::set::{self, DataType, Set};
use super::table::{Hook, Table};
use super::{Firewall, NetlinkError, OUTPUT_HOOK};

pub(crate) const TABLE: &str = "weft-wireguard";
const BEFORE_RAW: i32 = -310;

/// Rewrites the packets from `port` to these peers, which have the address family of `own`.
pub(crate) async fn set_source(
    firewall: &mut Firewall,
    (own, port): (IpAddr, u16),
    peers: &[IpAddr],
) -> Result<(), NetlinkError> {
    const UPDATES_UDP_CHECKSUM: u32 = 1;
    if peers.is_empty() {
        return firewall.remove_table(TABLE).await;
    }
    let (mut table, family) = (Table::new(Family::Inet, TABLE), Family::of(own));
    let key = DataType::address(family);
    // IPv6 has no header checksum.
    let checksums = checksum(own.is_ipv4().then_some(10)).number(8, UPDATES_UDP_CHECKSUM);
    let sent = Expressions::default().port(Side::Source, UDP, port).version(family);
    let to_peer = sent.load_address(Side::Destination, family).among("peers");
    let rewrite =
        to_peer.set_field(Field::address(Side::Source, family), &set::octets(own), &checksums);
    table.set("peers", Set::of(key, peers.iter().copied().map(set::octets).collect()));
    table.base_chain("output", Hook::filter(OUTPUT_HOOK, BEFORE_RAW));
    table.rule("output", "weft source", rewrite);
    reconcile(firewall, &table).await.map(drop)
}
