//! The rules for published ports. They exist while at least one port is published:
//!
//! ```text
//! table inet weft {
//!   chain incoming {                      # from elsewhere
//!     type nat hook prerouting priority dstnat - 1; policy accept;
//!     ip daddr 127.0.0.0/8 accept         # a neighbour can route it here
//!     th dport vmap @ports
//!   }
//!   chain outgoing {                      # from this host
//!     type nat hook output priority dstnat - 1; policy accept;
//!     ip6 daddr ::1 accept                # the kernel cannot route packets from ::1 elsewhere
//!     th dport vmap @ports
//!   }
//!   chain ports-8080 {
//!     tcp dport 8080 fib daddr type local MARK dnat ip to 10.1.0.2:80 comment "weft port …"
//!   }
//!   chain published { … }                 # stores all ports for the next agent
//!   chain turning {
//!     type nat hook postrouting priority srcnat - 1; policy accept;
//!     iifgroup OURS oifgroup OURS ct status dnat masquerade
//!     ip saddr 127.0.0.0/8 oifgroup OURS masquerade
//!   }
//! }
//! ```
//! MARK sets our bits in the conntrack mark and the packet mark, see `gateway`.
//!
//! Connections from an endpoint to a published port (hairpin connections) are masqueraded.
//! Otherwise the server would reply directly to the client endpoint, from an address that the
//! client did not connect to. Connections from the host's loopback address are masqueraded too,
//! because endpoints cannot reply to that address.

use std::net::IpAddr;

use weft_api::EndpointId;
use weft_collections::SortedSet;
use weft_planner::publish::{Protocol, PublishedPort};

use super::expression::{Dependency, Expressions, Is, Meta, Side, Verdict};
use super::installed::InstalledTable;
use super::message::{Attributes, Family};
use super::set::{DataType, Set};
use super::table::{Hook, Key, Table};
use super::{INPUT_HOOK, OUTPUT_HOOK, POSTROUTING_HOOK, PREROUTING_HOOK};
use crate::kernel::identifiers::{CONNECTION_MARK, EGRESS_GROUP, MARK};

/// A chain priority that runs just before other programs' DNAT (priority -100). podman also
/// forwards a container's ports to its bridges, and of two equal priorities the newer chain wins.
const BEFORE_DSTNAT: i32 = -101;
/// A chain priority that runs just before egress masquerading (priority 100).
const BEFORE_SRCNAT: i32 = 99;
const PREFIX: &str = "weft port ";
/// The verdict map that selects a host port's chain.
const PORT_MAP: &str = "ports";
const LIST: &str = "published";
const TCP_PORTS: &str = "published-tcp";
const OUT_OF_WINDOW: &str = "out-of-window";

type Ports = SortedSet<(EndpointId, PublishedPort)>;

/// Whether [`add`] declares the chain or set with this name.
pub(super) fn declares(name: &str) -> bool {
    name.starts_with(PORT_MAP)
        || [LIST, TCP_PORTS, OUT_OF_WINDOW, "incoming", "outgoing", "turning"].contains(&name)
}

/// Reads the ports from the comments of their rules.
pub(super) fn decode(installed: &InstalledTable) -> Ports {
    let ports = installed.comments(LIST).filter_map(|comment| {
        let (endpoint, port) = comment.strip_prefix(PREFIX)?.split_once(' ')?;
        Some((endpoint.parse().ok()?, port.parse().ok()?))
    });
    ports.collect()
}

pub(super) fn add(table: &mut Table, ports: &Ports) {
    if ports.is_empty() {
        return;
    }
    for (endpoint, port) in ports {
        let (comment, rule) = (format!("{PREFIX}{endpoint} {port}"), redirect(port));
        table.rule(LIST, &comment, rule.clone());
        table.keyed_rule(PORT_MAP, Key::Port(port.host_port), &comment, rule);
    }
    let new = Expressions::default;
    let to_group = |rule: Expressions| rule.group(Meta::OutGroup, Is::Equal, EGRESS_GROUP);
    let address =
        |side, network: &str| new().address(side, Is::Equal, network.parse().expect("a network"));
    for (chain, number, comment, loopback) in [
        ("incoming", PREROUTING_HOOK, "weft loopback destination", "127.0.0.0/8"),
        ("outgoing", OUTPUT_HOOK, "weft v6 loopback", "::1/128"),
    ] {
        table.base_chain(chain, Hook::nat(number, BEFORE_DSTNAT));
        table.rule(chain, comment, address(Side::Destination, loopback).verdict(Verdict::Accept));
        table.rule(chain, "weft ports", new().load_destination_port().vmap(PORT_MAP));
    }
    let hairpin = to_group(new().group(Meta::InGroup, Is::Equal, EGRESS_GROUP)).redirected();
    let from_loopback = to_group(address(Side::Source, "127.0.0.0/8"));
    table.base_chain("turning", Hook::nat(POSTROUTING_HOOK, BEFORE_SRCNAT));
    table.rule("turning", "weft hairpin", hairpin.masquerade());
    table.rule("turning", "weft loopback", from_loopback.masquerade());
    drop_invalid(table, ports);
}

fn redirect(port: &PublishedPort) -> Expressions {
    let rule = match (port.host.is_unspecified(), port.host) {
        (true, IpAddr::V4(_)) => Expressions::default().version(Family::Ip),
        (true, IpAddr::V6(_)) => Expressions::default().version(Family::Ip6),
        (false, host) => Expressions::default().address(Side::Destination, Is::Equal, host.into()),
    };
    rule.destination_port(port.protocol as u8, port.host_port)
        .local_destination()
        .mark_connection(CONNECTION_MARK)
        .mark_packet(MARK)
        .dnat(port.to, port.port)
}

/// Drops invalid TCP segments for published ports.
///
/// Such segments skip DNAT and reach the host's own TCP stack, which would send a reset and end the
/// client's connection. The container itself would have ignored the segments.
fn drop_invalid(table: &mut Table, ports: &Ports) {
    let tcp = ports.iter().filter(|(_, port)| port.protocol == Protocol::Tcp);
    let keys: Vec<_> = tcp.map(|(_, port)| port.host_port.to_be_bytes().to_vec()).collect();
    if keys.is_empty() {
        return;
    }
    let invalid = Expressions::default().invalid_connection().transport(Protocol::Tcp as u8);
    let drop = invalid.load_destination_port().among(TCP_PORTS).verdict(Verdict::Drop);
    table.set(TCP_PORTS, Set::of(DataType::PORT, keys));
    table.base_chain(OUT_OF_WINDOW, Hook::filter(INPUT_HOOK, 0));
    table.rule(OUT_OF_WINDOW, "weft invalid", drop);
}

/// The lowest priority that a NAT chain can have.
const FIRST_NAT: i32 = -199;
/// NFT_OBJECT_CT_TIMEOUT.
const OBJECT_TYPE: u32 = 7;
/// `CTA_TIMEOUT_TCP_SYN_SENT`.
const SYN_SENT: u16 = 1;
/// `CTA_TIMEOUT_TCP_FIN_WAIT`.
const FIN_WAIT: u16 = 4;
/// `CTA_TIMEOUT_TCP_CLOSE_WAIT`.
const CLOSE_WAIT: u16 = 5;
/// The conntrack timeout while a FIN has not been acknowledged.
const FIN_WAIT_SECONDS: u32 = 300;
/// The conntrack timeout of a half-closed connection. The timeout exceeds TCP's default keepalive
/// time of two hours. It must be finite, because clients that vanish without a FIN leave their
/// entries in the host's conntrack table.
const CLOSE_WAIT_SECONDS: u32 = 7500;

/// Adds the timeout policies, which need `CONFIG_NF_CONNTRACK_TIMEOUT`.
///
/// By default conntrack forgets a half-closed connection, and its DNAT, after one or two idle
/// minutes. A client that has shut down its sending side would never receive a slow response.
///
/// For Weft's own DNAT, an unanswered SYN is forgotten after a second. Its retransmission then
/// selects a backend again, also while the agent is stopped (ADR 79).
pub(super) fn add_timeouts(table: &mut Table) {
    let new = Attributes::default;
    let timeouts = new().number(FIN_WAIT, FIN_WAIT_SECONDS).number(CLOSE_WAIT, CLOSE_WAIT_SECONDS);
    let all = Expressions::default().group(Meta::OutGroup, Is::Equal, EGRESS_GROUP).redirected();
    let [own, others] =
        [Is::Equal, Is::Other].map(|is| all.clone().connection_mark(is, CONNECTION_MARK));
    // A policy can be set only on a connection's first packet, and a NAT chain sees no other.
    table.base_chain("timeouts", Hook::nat(POSTROUTING_HOOK, FIRST_NAT));
    for (name, matching, timeouts) in [
        ("half-closed", others, timeouts.clone()),
        ("unanswered", own, timeouts.number(SYN_SENT, 1)),
    ] {
        // Declare the policy as IPv4, because `nft` cannot load a saved ruleset with `l3proto
        // inet`. The kernel applies the policy to both address families anyway.
        let ipv4 = new().bytes(1, &(Family::Ip as u16).to_be_bytes());
        let policy = ipv4.bytes(2, &[Protocol::Tcp as u8]).nest(3, timeouts);
        let object = new().text(2, name).number(3, OBJECT_TYPE).nest(4, policy);
        let assign = matching.push("objref", new().number(1, OBJECT_TYPE).text(2, name));
        let assign = assign.depending_on(Dependency::Object(object));
        table.rule("timeouts", &format!("weft {name}"), assign);
    }
}
