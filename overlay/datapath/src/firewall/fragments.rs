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

use weft_collections::SortedSet;
use weft_planner::publish::Protocol;

use super::access::{AccessRules, TABLE};
use super::expression::{Expressions, Field, REGISTER, Side};
use super::maps;
use super::message::{Attributes, Family, Verb};
use super::rule::{self, ChainId, Change, Firewall, Hook, Place};
use crate::kernel::error::NetlinkError;

const PEERS: &str = "peers";
const PORTS: &str = "ports";
const INGRESS: Hook = Hook { kind: "filter", number: 0, priority: 0 };
const IPV4: u16 = 0x0800;
const UDP: u8 = Protocol::Udp as u8;
/// The offset of the flags in the IPv4 header.
const FLAGS: u32 = 6;
const DONT_FRAGMENT: [u8; 2] = [0x40, 0];

impl Firewall {
    /// Replaces the table, and returns the number of its rules.
    pub(super) async fn set_fragmentation(
        &mut self,
        rules: &AccessRules,
    ) -> Result<usize, NetlinkError> {
        let wanted = table(rules).unwrap_or_default();
        if wanted.is_empty() && self.count_rules(Family::Netdev, TABLE).await? == 0 {
            return Ok(0);
        }
        let reset = [rule::add_table, rule::delete_table].map(|it| it(Family::Netdev, TABLE));
        let changes = reset.into_iter().chain(wanted).collect();
        match self.transact(|| format!("set the rules of table `netdev {TABLE}`"), changes).await {
            // Published ports also work on a kernel that lacks the hook or forbids the rewrite.
            Err(error @ NetlinkError::Refused { .. }) => {
                tracing::debug!(%error, "cannot fragment datagrams to published ports");
            }
            outcome => outcome?,
        }
        self.count_rules(Family::Netdev, TABLE).await
    }
}

fn table(rules: &AccessRules) -> Option<Vec<Change>> {
    let keys: Vec<_> =
        rules.peers.iter().copied().filter(IpAddr::is_ipv4).map(maps::octets).collect();
    let (family, uplink) = (Family::Netdev, rules.uplink.as_ref().filter(|_| !keys.is_empty())?);
    let ingress = ChainId { family, table: TABLE.to_owned(), chain: "ingress".to_owned() };
    let services = rules.networks.values().flat_map(|(_, access)| access.published.values());
    let ports = services.flat_map(|service| &service.publication.ports).filter(|port| port.is_udp);
    let ports: SortedSet<_> = ports.map(|port| port.port.to_be_bytes().to_vec()).collect();
    let to_port = Expressions::default().transport(UDP).load_destination_port().among(PORTS);
    let whole = to_port.ether_type(IPV4).field(Field::network(FLAGS, 2), &DONT_FRAGMENT);
    let from_peer = whole.load_address(Side::Source, Family::Ip).among(PEERS);
    let mut changes = vec![
        rule::add_table(family, TABLE),
        maps::SetDefinition { set: PEERS, kind: maps::IPV4_ADDRESS, length: 4 }
            .add(family, TABLE, 1),
        maps::SetDefinition { set: PORTS, kind: maps::PORT, length: 2 }.add(family, TABLE, 2),
        rule::add_link_chain(&ingress, INGRESS, uplink),
        rule::add_rule(&ingress, Place::Tail, "weft peers", clear_flags(from_peer)),
    ];
    changes.extend(maps::members((family, TABLE, PEERS), Verb::NewElement, keys));
    changes.extend(maps::members((family, TABLE, PORTS), Verb::NewElement, Vec::from_iter(ports)));
    Some(changes)
}

/// `ip frag-off set 0`.
fn clear_flags(matching: Expressions) -> Expressions {
    const NETWORK_HEADER: u32 = 1;
    const INTERNET_CHECKSUM: u32 = 1;
    const CHECKSUM_OFFSET: u32 = 10;
    let field = Attributes::default().number(2, NETWORK_HEADER).number(3, FLAGS).number(4, 2);
    let write = field.number(5, REGISTER).number(6, INTERNET_CHECKSUM).number(7, CHECKSUM_OFFSET);
    matching.load(REGISTER, &[0, 0]).push("payload", write)
}
