//! Lets the host fragment a peer's datagrams to a published port if they exceed the network's MTU.
//! An ICMP error would lower the peer's path MTU to this host, which also applies to the tunnel.
//!
//! ```text
//! table netdev weft-access {
//!   chain ingress {
//!     device UPLINK; udp dport @ports ip frag-off 0x4000 ip saddr @peers ip frag-off set 0
//!   }
//! }
//! ```
//! Recent kernels ignore a change of this header field at the IP hooks.

use std::net::IpAddr;

use super::access::{AccessRules, TABLE};
use super::expression::{Expressions, Field, Side, UDP, checksum};
use super::message::Family;
use super::set::{self, DataType, Set};
use super::table::{Hook, Table};

const PEERS: &str = "peers";
const PORTS: &str = "ports";
const INGRESS_HOOK: u32 = 0;
const IPV4: u16 = 0x0800;
/// The flags and the fragment offset in the IPv4 header.
const FLAGS: Field = Field::network(6, 2);
const CHECKSUM_OFFSET: u32 = 10;
const DONT_FRAGMENT: [u8; 2] = [0x40, 0];

pub(super) fn table(rules: &AccessRules) -> Table {
    let mut table = Table::new(Family::Netdev, TABLE);
    let peers: Vec<_> =
        rules.peers.iter().copied().filter(IpAddr::is_ipv4).map(set::octets).collect();
    if peers.is_empty() || rules.uplink.is_none() {
        return table;
    }
    let services = rules.networks.values().flat_map(|(_, access)| access.published.values());
    let ports = services.flat_map(|service| &service.publication.ports).filter(|port| port.is_udp);
    let ports = ports.map(|port| port.port.to_be_bytes().to_vec()).collect();
    let to_port = Expressions::default().transport(UDP).load_destination_port().among(PORTS);
    let whole = to_port.ether_type(IPV4).field(FLAGS, &DONT_FRAGMENT);
    let from_peer = whole.load_address(Side::Source, Family::Ip).among(PEERS);
    let clear_flags = from_peer.set_field(FLAGS, &[0, 0], &checksum(Some(CHECKSUM_OFFSET)));
    table.set(PEERS, Set::of(DataType::address(Family::Ip), peers));
    table.set(PORTS, Set::of(DataType::PORT, ports));
    let hook = Hook { device: rules.uplink.clone(), ..Hook::filter(INGRESS_HOOK, 0) };
    table.base_chain("ingress", hook);
    table.rule("ingress", "weft peers", clear_flags);
    table
}
