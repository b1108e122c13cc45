//! The rules for published ports. They exist while at least one port is published:
//!
//! ```text
//! table inet weft {
//!   chain prerouting {                    # from elsewhere
//!     type nat hook prerouting priority dstnat; policy accept;
//!     ip daddr 127.0.0.0/8 accept         # a neighbour can route it here
//!     th dport vmap @ports
//!   }
//!   chain output {                        # from this host
//!     type nat hook output priority dstnat; policy accept;
//!     ip6 daddr ::1 accept                # the kernel cannot route packets from ::1 elsewhere
//!     th dport vmap @ports
//!   }
//!   chain ports-8080 {
//!     tcp dport 8080 fib daddr type local MARK dnat ip to 10.1.0.2:80 comment "weft port …"
//!   }
//!   chain published { … }                 # lists all ports; only earlier releases jump here
//!   chain turning {
//!     type nat hook postrouting priority srcnat - 1; policy accept;
//!     iifgroup OURS oifgroup OURS ct status dnat masquerade
//!     ip saddr 127.0.0.0/8 oifgroup OURS masquerade
//!   }
//! }
//! ```
//! MARK sets our bits in the conntrack mark and the packet mark, see `nft`.
//!
//! Connections from an endpoint to a published port (hairpin connections) are masqueraded.
//! Otherwise the server would reply directly to the client endpoint, from an address that the
//! client did not connect to. Connections from the host's loopback address are masqueraded too,
//! because endpoints cannot reply to that address.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use netlink_packet_core::NLM_F_CREATE;
use weft_api::EndpointId;
use weft_collections::{SortedMap, SortedSet};
use weft_planner::publish::{Protocol, PublishedPort};

use super::dispatch::{Dispatch, Key};
use super::expression::{Expressions, Is, Meta, Side, Verdict};
use super::maps::{self, SetDefinition};
use super::message::{Attributes, Family, NftMessage, Verb};
use super::rule::{self, ChainId, Change, Hook, Place, Rule};
use super::{Base, Firewall, INPUT_HOOK, OUTPUT_HOOK, PREROUTING_HOOK, TABLE, ours};
use crate::kernel::error::NetlinkError;
use crate::kernel::identifiers::{CONNECTION_MARK, EGRESS_GROUP, MARK};

const POSTROUTING_HOOK: u32 = 4;
/// The priority that iptables uses for DNAT.
const DSTNAT: i32 = -100;
/// A chain priority that runs just before egress masquerading (priority 100).
const BEFORE_SRCNAT: i32 = 99;
const PREFIX: &str = "weft port ";
/// The verdict map that selects a host port's chain.
const PORT_MAP: &str = "ports";

fn published() -> ChainId {
    ours("published")
}

fn base() -> [Base; 3] {
    let nat = |chain, number, priority, rules| {
        let hook = Some(Hook { kind: "nat", number, priority });
        Base { chain: ours(chain), hook, rules }
    };
    let new = Expressions::default;
    let to_group = |rule: Expressions| rule.group(Meta::OutGroup, Is::Equal, EGRESS_GROUP);
    let address = |rule: Expressions, side, network: &str| {
        rule.address(side, Is::Equal, network.parse().expect("a network"))
    };
    let to_host = || ("weft ports", new().load_destination_port().vmap(PORT_MAP));
    let v6_loopback = address(new(), Side::Destination, "::1/128").verdict(Verdict::Accept);
    let loopback = address(new(), Side::Destination, "127.0.0.0/8").verdict(Verdict::Accept);
    let from_group = new().group(Meta::InGroup, Is::Equal, EGRESS_GROUP);
    let from_loopback = address(new(), Side::Source, "127.0.0.0/8");
    let turning = vec![
        ("weft hairpin", to_group(from_group).redirected().masquerade()),
        ("weft loopback", to_group(from_loopback).masquerade()),
    ];
    [
        nat(
            "prerouting",
            PREROUTING_HOOK,
            DSTNAT,
            vec![("weft loopback destination", loopback), to_host()],
        ),
        nat("output", OUTPUT_HOOK, DSTNAT, vec![("weft v6 loopback", v6_loopback), to_host()]),
        nat("turning", POSTROUTING_HOOK, BEFORE_SRCNAT, turning),
    ]
}

fn comment(endpoint: EndpointId, port: &PublishedPort) -> String {
    format!("{PREFIX}{endpoint} {port}")
}

/// Parses the endpoint and port from a rule's comment.
fn parse(rule: &Rule) -> Option<(EndpointId, PublishedPort)> {
    let (endpoint, port) = rule.comment.as_ref()?.strip_prefix(PREFIX)?.split_once(' ')?;
    Some((endpoint.parse().ok()?, port.parse().ok()?))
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

/// The chains that packets traverse, for these rules of the chain `published`.
fn port_chains(listed: &[Rule]) -> Dispatch {
    let mut chains = Dispatch::new(Family::Inet, TABLE, PORT_MAP);
    for (endpoint, port) in listed.iter().filter_map(parse) {
        chains.add(Key::Port(port.host_port), &comment(endpoint, &port), redirect(&port));
    }
    chains
}

fn add_port_map() -> Change {
    maps::add_verdict_map(Family::Inet, TABLE, PORT_MAP, (maps::PORT, 2))
}

impl Firewall {
    /// Adds the DNAT rules for these ports of an endpoint, and removes the endpoint's rules for any
    /// other ports.
    pub(crate) async fn publish(
        &mut self,
        endpoint: EndpointId,
        ports: &BTreeSet<PublishedPort>,
    ) -> Result<(), NetlinkError> {
        self.publish_all(&SortedMap::from([(endpoint, ports)])).await
    }

    /// Like `publish`, for several endpoints.
    pub(crate) async fn publish_all(
        &mut self,
        wanted: &SortedMap<EndpointId, &BTreeSet<PublishedPort>>,
    ) -> Result<(), NetlinkError> {
        let objects = vec![
            rule::add_table(Family::Inet, TABLE),
            rule::add_called_chain(&published()),
            add_port_map(),
        ];
        self.transact_all("publish ports", objects).await?;
        let mut changes = Vec::new();
        let mut missing: SortedSet<_> =
            wanted.iter().flat_map(|(id, ports)| ports.iter().map(|port| (*id, *port))).collect();
        let mut withdrawn = BTreeSet::new();
        let rules = self.rules(&published()).await?;
        for rule in &rules {
            if let Some((id, port)) = parse(rule)
                && wanted.contains_key(&id)
                && !missing.remove(&(id, port))
            {
                changes.push(rule::delete_rule(rule));
                withdrawn.insert(port);
            }
        }
        changes.extend(missing.iter().map(|(id, port)| {
            rule::add_rule(&published(), Place::Tail, &comment(*id, port), redirect(port))
        }));
        if !changes.is_empty() {
            let others = rules.iter().filter_map(parse).filter(|(id, _)| !wanted.contains_key(id));
            let all =
                others.map(|(_, port)| port).chain(wanted.values().copied().flatten().copied());
            changes.extend(drop_invalid(all));
        }
        self.transact_all("publish ports", changes).await?;
        let listed = self.rules(&published()).await?;
        let changes = self.forwarding_changes(&listed).await?;
        self.transact(|| "publish ports".to_owned(), changes).await?;
        self.forget_withdrawn(&withdrawn).await;
        Ok(())
    }

    /// The changes that put these rules of the chain `published` into effect.
    async fn forwarding_changes(&mut self, listed: &[Rule]) -> Result<Vec<Change>, NetlinkError> {
        let mut changes = self.dispatch_changes(port_chains(listed)).await?;
        for base in base() {
            changes.extend(self.completed(base).await?);
        }
        Ok(changes)
    }

    /// Removes the rules of an endpoint's ports. If no published port remains, removes the chains
    /// too.
    pub(crate) async fn unpublish(&mut self, endpoint: EndpointId) -> Result<(), NetlinkError> {
        let chains = self.chains().await?;
        let there = |id: &ChainId| chains.iter().any(|chain| chain.id == *id);
        if !there(&published()) {
            return Ok(());
        }
        let rules = self.rules(&published()).await?;
        let of_endpoint = |rule: &Rule| parse(rule).is_some_and(|(id, _)| id == endpoint);
        let (gone, kept): (Vec<Rule>, Vec<Rule>) = rules.into_iter().partition(of_endpoint);
        let mut changes = drop_invalid(kept.iter().filter_map(parse).map(|(_, port)| port));
        changes.push(add_port_map());
        changes.extend(self.dispatch_changes(port_chains(&kept)).await?);
        if kept.is_empty() {
            // Delete the base chains before the objects that they refer to.
            let base = base().map(|base| base.chain);
            for chain in base.iter().filter(|chain| there(chain)).chain([&published()]) {
                changes.push(rule::flush_chain(chain));
                changes.push(rule::delete_chain(chain));
            }
            changes.push(rule::delete_set(Family::Inet, TABLE, PORT_MAP));
        } else {
            changes.extend(gone.iter().map(rule::delete_rule));
        }
        self.transact(|| "remove published ports".to_owned(), changes).await?;
        let withdrawn = gone.iter().filter_map(parse).map(|(_, port)| port).collect();
        self.forget_withdrawn(&withdrawn).await;
        Ok(())
    }

    /// Reads the published ports of each endpoint from the nftables rules. If any other chain is
    /// incomplete, every endpoint is reported with no ports.
    pub(crate) async fn published(
        &mut self,
    ) -> Result<BTreeMap<EndpointId, BTreeSet<PublishedPort>>, NetlinkError> {
        let mut found: BTreeMap<EndpointId, BTreeSet<PublishedPort>> = BTreeMap::new();
        let listed = self.rules(&published()).await?;
        for (endpoint, port) in listed.iter().filter_map(parse) {
            found.entry(endpoint).or_default().insert(port);
        }
        if found.is_empty() {
            // If another program has flushed the list, the ports' chains still forward.
            if self.count_elements(Family::Inet, TABLE, PORT_MAP).await? > 0 {
                let rules = self.table_rules(Family::Inet, TABLE).await?;
                found.extend(rules.iter().filter_map(parse).map(|(id, _)| (id, BTreeSet::new())));
            }
            return Ok(found);
        }
        if !self.forwarding_changes(&listed).await?.is_empty() {
            found.values_mut().for_each(BTreeSet::clear);
        }
        Ok(found)
    }
}

/// The set of published TCP host ports.
const PORTS: SetDefinition = SetDefinition { set: "published-tcp", kind: maps::PORT, length: 2 };

/// Returns the changes that drop invalid TCP segments for exactly these ports. The changes are
/// valid whatever rules are installed. Without a TCP port, the chain and the set are removed.
///
/// Such segments skip DNAT and reach the host's own TCP stack, which would send a reset and end the
/// client's connection. The container itself would have ignored the segments.
fn drop_invalid(ports: impl Iterator<Item = PublishedPort>) -> Vec<Change> {
    let tcp = ports.filter(|port| port.protocol == Protocol::Tcp);
    let ports: BTreeSet<u16> = tcp.map(|port| port.host_port).collect();
    let chain = ours("out-of-window");
    let mut changes = vec![
        PORTS.add(Family::Inet, TABLE, 1),
        rule::add_chain(&chain, Hook { kind: "filter", number: INPUT_HOOK, priority: 0 }),
        rule::flush_chain(&chain),
    ];
    if ports.is_empty() {
        changes.push(rule::delete_chain(&chain));
        changes.push(rule::delete_set(Family::Inet, TABLE, PORTS.set));
        return changes;
    }
    let keys = ports.iter().map(|port| port.to_be_bytes().to_vec()).collect();
    changes.push(rule::flush_set(Family::Inet, TABLE, PORTS.set));
    changes.extend(maps::members((Family::Inet, TABLE, PORTS.set), Verb::NewElement, keys));
    let invalid = Expressions::default().invalid_connection().transport(Protocol::Tcp as u8);
    let drop = invalid.load_destination_port().among(PORTS.set).verdict(Verdict::Drop);
    changes.push(rule::add_rule(&chain, Place::Tail, "weft invalid", drop));
    changes
}

/// Name of the timeout policy, and of the chain that assigns it in releases up to 0.3.0.
const HALF_CLOSED: &str = "half-closed";
/// The lowest priority that a NAT chain can have.
const FIRST_NAT: i32 = -199;
/// NFT_OBJECT_CT_TIMEOUT.
const OBJECT_TYPE: u32 = 7;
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

impl Firewall {
    /// Installs the timeout policy. A kernel without `CONFIG_NF_CONNTRACK_TIMEOUT` keeps its
    /// defaults.
    ///
    /// By default conntrack forgets a half-closed connection, and its DNAT, after one or two idle
    /// minutes. A client that has shut down its sending side would never receive a slow response.
    pub(super) async fn keep_half_closed(&mut self) {
        let timeouts = Attributes::default()
            .number(FIN_WAIT, FIN_WAIT_SECONDS)
            .number(CLOSE_WAIT, CLOSE_WAIT_SECONDS);
        // Declare the policy as IPv4, because `nft` cannot load a saved ruleset with `l3proto
        // inet`. The kernel applies the policy to both address families anyway.
        let policy = Attributes::default()
            .bytes(1, &(Family::Ip as u16).to_be_bytes())
            .bytes(2, &[Protocol::Tcp as u8])
            .nest(3, timeouts);
        let object =
            Attributes::default().text(1, TABLE).text(2, HALF_CLOSED).number(3, OBJECT_TYPE);
        let assign = Expressions::default()
            .group(Meta::OutGroup, Is::Equal, EGRESS_GROUP)
            .redirected()
            .push("objref", Attributes::default().number(1, OBJECT_TYPE).text(2, HALF_CLOSED));
        // The policy can be set only on a connection's first packet, and a NAT chain sees no other.
        let (chain, outdated) = (ours("timeouts"), ours(HALF_CLOSED));
        let hook = Hook { kind: "nat", number: POSTROUTING_HOOK, priority: FIRST_NAT };
        let mut changes = vec![
            (NftMessage::new(Verb::NewObject, Family::Inet, object.nest(4, policy)), NLM_F_CREATE),
            rule::add_chain(&chain, hook),
            rule::flush_chain(&chain),
            rule::add_rule(&chain, Place::Tail, "weft half-closed", assign),
        ];
        if self.rules(&outdated).await.is_ok_and(|rules| !rules.is_empty()) {
            changes.extend([rule::flush_chain(&outdated), rule::delete_chain(&outdated)]);
        }
        if let Err(error) = self.transact(|| "set conntrack timeouts".to_owned(), changes).await {
            tracing::info!(%error, "cannot set conntrack timeouts; published ports use the host's \
                 timeouts");
        }
    }
}
