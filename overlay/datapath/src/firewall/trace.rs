//! Follows probe packets through the host's nftables chains: `nft monitor trace`.
//!
//! A temporary table enables tracing for the probes. It drops them, and any rejections that they
//! cause, before they reach a socket or leave the host.

use std::net::IpAddr;
use std::time::Duration;

use netlink_packet_core::NLM_F_CREATE;
use netlink_proto::sys::{AsyncSocketExt, TokioSocket};
use nix::errno::Errno;
use nix::libc::NETLINK_NETFILTER;
use tokio::time::{Instant, timeout_at};
use weft_planner::publish::Protocol;

use super::expression::{Expressions, Field, Is, Meta, Side, TCP, UDP, Verdict};
use super::message::{
    Attributes, Family, HEADER_LEN, NftMessage, Tracked, find, find_number, find_text,
};
use super::reconcile::reconcile;
use super::rule::{self, ChainId};
use super::table::{Hook, Table};
use super::untracked::{has_legacy_rules, is_ours};
use super::{FORWARD_HOOK, Firewall, INPUT_HOOK, POSTROUTING_HOOK, PREROUTING_HOOK, set};
use crate::kernel::error::{NetlinkError, Tolerate};
use crate::kernel::identifiers::{CONNECTION_MARK, GATEWAY_BRIDGE};
use crate::kernel::message::{messages, subscribe};
use crate::kernel::namespace::Namespace;

const TABLE: &str = "weft-probe";
/// The temporary veth pair from which probes are redirected to the ingress of other links.
pub(crate) const LINK: &str = "weft-probe";
/// The source port of all probes. It is above Linux's range of ephemeral ports.
pub(crate) const SOURCE_PORT: u16 = 65_432;
/// NFNLGRP_NFTRACE, as a bit.
const TRACE_GROUP: u32 = 1 << 8;
/// A chain priority that runs before all usual chains.
const FIRST: i32 = -500;
/// A chain priority that runs after the filter chains, while the source address is unchanged.
const BEFORE_SNAT: i32 = 80;
const AFTER_SNAT: i32 = 110;
/// How long to wait for the next event. The kernel usually queues all of them during the send.
const EVENT_TIMEOUT: Duration = Duration::from_millis(250);
/// The maximum time for one probe, even if another program traces other packets.
const PROBE_TIMEOUT: Duration = Duration::from_secs(1);

/// What the host's firewall did with a probe.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Outcome {
    /// The host forwarded the probe.
    Forwarded,
    /// The host forwarded a probe from Docker's gateway bridge, but kept its source address.
    NotMasqueraded,
    /// A chain dropped or rejected the probe.
    Dropped {
        /// The chain in `nft` notation: `ip filter FORWARD`.
        chain: String,
        /// The rule's handle, or `None` for the chain's policy.
        handle: Option<u64>,
    },
    /// The probe was routed and then dropped outside nftables, on a host with `iptables-legacy`.
    DroppedByLegacyRules,
    /// The probe was not routed, or was for a program on the host.
    Unknown,
}

/// One step of a traced packet.
struct Event {
    packet: u32,
    chain: ChainId,
    handle: Option<u64>,
    /// The verdict's type, without the queue number or drop reason.
    verdict: u32,
}

impl Event {
    /// Decodes `enum nft_trace_attributes`.
    fn decode(body: &[u8]) -> Option<Self> {
        let attributes = body.get(HEADER_LEN..)?;
        let text = |kind| find_text(attributes, kind).map(str::to_owned);
        let family = Family::from_octet(*body.first()?)?;
        let of_rule = find(attributes, 5).and_then(|verdict| find_number(verdict, 1));
        Some(Self {
            packet: find_number(attributes, 6)?,
            chain: ChainId { family, table: text(1)?, chain: text(2)? },
            handle: of_rule.and(find(attributes, 3)).and_then(rule::handle),
            verdict: of_rule.or(find_number(attributes, 16))? & 0xff,
        })
    }
}

/// Appends an address as an attribute of the IPv4 type or the IPv6 type.
fn with_address(attributes: Attributes, [v4, v6]: [u16; 2], ip: IpAddr) -> Attributes {
    attributes.bytes(if ip.is_ipv4() { v4 } else { v6 }, &set::octets(ip))
}

/// The conntrack tuple of a UDP flow with [`SOURCE_PORT`] at both ends (enum ctattr_tuple).
fn tuple(from: IpAddr, to: IpAddr) -> Attributes {
    let (new, port) = (Attributes::default, SOURCE_PORT.to_be_bytes());
    let ports = new().bytes(1, &[Protocol::Udp as u8]).bytes(2, &port).bytes(3, &port);
    new().nest(1, with_address(with_address(new(), [1, 3], from), [2, 4], to)).nest(2, ports)
}

/// The temporary table, and the subscription to its events.
pub(crate) struct Tracer {
    firewall: Firewall,
    events: TokioSocket,
    has_legacy_rules: bool,
}

impl Tracer {
    /// Traces the packets from [`SOURCE_PORT`] that have one of these addresses. Returns `None` if
    /// the host has no firewall, unless `always` is set.
    pub(crate) async fn start(
        host: &Namespace,
        addresses: &[IpAddr],
        always: bool,
    ) -> Result<Option<Self>, NetlinkError> {
        let (mut firewall, has_legacy_rules) =
            (Firewall::open(host).await?, has_legacy_rules(host)?);
        let has_only_ours = firewall.chains().await?.iter().all(|one| is_ours(&one.id.table));
        if has_only_ours && !has_legacy_rules && !always {
            return Ok(None);
        }
        let events = subscribe(host, NETLINK_NETFILTER, TRACE_GROUP)?;
        let mut table = Table::new(Family::Inet, TABLE);
        for (name, number, priority) in [
            ("prerouting", PREROUTING_HOOK, FIRST),
            ("input", INPUT_HOOK, FIRST),
            ("forward", FORWARD_HOOK, FIRST),
            ("postrouting", POSTROUTING_HOOK, BEFORE_SNAT),
            ("masqueraded", POSTROUTING_HOOK, AFTER_SNAT),
            ("unmasqueraded", POSTROUTING_HOOK, AFTER_SNAT + 1),
        ] {
            table.base_chain(name, Hook::filter(number, priority));
        }
        let ends = addresses.iter().flat_map(|ip| [(Side::Source, *ip), (Side::Destination, *ip)]);
        for (side, address) in ends {
            let has_address = || Expressions::default().address(side, Is::Equal, address.into());
            let probe = || has_address().field(Field::transport(0, 2), &SOURCE_PORT.to_be_bytes());
            let tracked = |protocol| has_address().original_source_port(protocol, SOURCE_PORT);
            // Only requests from Docker's gateway bridge continue through source NAT.
            let request = || probe().address(Side::Destination, Is::Equal, address.into());
            let from_docker = request().link(Meta::InName, GATEWAY_BRIDGE);
            for (name, expressions) in [
                ("prerouting", probe().trace()),
                ("input", probe().verdict(Verdict::Drop)),
                ("postrouting", from_docker.verdict(Verdict::Accept)),
                ("postrouting", probe().verdict(Verdict::Drop)),
                ("postrouting", tracked(TCP).verdict(Verdict::Drop)),
                ("postrouting", tracked(UDP).verdict(Verdict::Drop)),
                ("masqueraded", tracked(TCP).translated_connection().verdict(Verdict::Drop)),
                ("masqueraded", tracked(UDP).translated_connection().verdict(Verdict::Drop)),
                ("unmasqueraded", request().verdict(Verdict::Drop)),
            ] {
                table.rule(name, "weft probe", expressions);
            }
        }
        table.is_owned = true;
        // Before Linux 5.12 a table has no owner, so a killed agent leaves it to the next probe.
        if reconcile(&mut firewall, &table).await.is_err() {
            reconcile(&mut firewall, &Table { is_owned: false, ..table }).await?;
        }
        Ok(Some(Self { firewall, events, has_legacy_rules }))
    }

    /// Reads the events of the probe that was just sent. `None` if the probe has not arrived yet,
    /// in which case its events would be mistaken for those of the next probe.
    pub(crate) async fn outcome(&mut self) -> Option<Outcome> {
        const STOLEN: u32 = 2;
        const QUEUE: u32 = 3;
        let (mut probe, mut outcome) = (None, None);
        let end = Instant::now() + PROBE_TIMEOUT;
        while Instant::now() < end {
            let deadline = probe.map_or(end, |_| Instant::now() + EVENT_TIMEOUT);
            let Ok(received) = timeout_at(deadline, self.events.recv_from_full()).await else {
                break;
            };
            let (datagram, _) = received.ok()?;
            for event in messages(&datagram).filter_map(|(.., body)| Event::decode(body)) {
                let own = (event.chain.table == TABLE).then_some(event.chain.chain.as_str());
                let is_drop = event.verdict == Verdict::Drop as u32;
                match own {
                    Some("prerouting") if event.handle.is_some() => {
                        (probe, outcome) = (Some(event.packet), Some(Outcome::Unknown));
                    }
                    _ if probe != Some(event.packet) => {}
                    Some("forward") if self.has_legacy_rules => {
                        outcome = Some(Outcome::DroppedByLegacyRules);
                    }
                    Some("postrouting") if event.handle.is_some() && !is_drop => {}
                    Some("postrouting") => return Some(Outcome::Forwarded),
                    Some("masqueraded") if is_drop => return Some(Outcome::Forwarded),
                    Some("unmasqueraded") => return Some(Outcome::NotMasqueraded),
                    Some("input") => return Some(Outcome::Unknown),
                    None if is_drop => {
                        let chain = event.chain.to_string();
                        return Some(Outcome::Dropped { chain, handle: event.handle });
                    }
                    None if matches!(event.verdict, STOLEN | QUEUE) => {
                        outcome = Some(Outcome::Unknown)
                    }
                    _ => {}
                }
            }
        }
        outcome
    }

    /// Adds the conntrack entry of a masqueraded UDP flow, so that a probe can be its reply.
    pub(crate) async fn add_flow(
        &mut self,
        container: IpAddr,
        outside: IpAddr,
        host: IpAddr,
    ) -> Result<(), NetlinkError> {
        const LIFETIME_SECONDS: u32 = 5;
        // Both tuples, the source NAT, the timeout and the mark (enum ctattr_type).
        let entry = Attributes::default()
            .nest(1, tuple(container, outside))
            .nest(2, tuple(outside, container))
            .nest(6, with_address(Attributes::default(), [1, 4], host))
            .number(7, LIFETIME_SECONDS)
            .number(8, CONNECTION_MARK);
        self.remove_flow(outside, host).await?;
        let request =
            (NftMessage::of_connections(Tracked::New, Family::of(host), entry), NLM_F_CREATE);
        self.firewall.socket.change(|| "add a probe's conntrack entry".to_owned(), request).await
    }

    /// Removes the entry of [`Self::add_flow`], if it exists.
    pub(crate) async fn remove_flow(
        &mut self,
        outside: IpAddr,
        host: IpAddr,
    ) -> Result<(), NetlinkError> {
        let reply = Attributes::default().nest(2, tuple(outside, host));
        let request = (NftMessage::of_connections(Tracked::Delete, Family::of(host), reply), 0);
        let doing = || "remove a probe's conntrack entry".to_owned();
        self.firewall.socket.change(doing, request).await.tolerate(&[Errno::ENOENT])
    }

    /// Removes the table.
    pub(crate) async fn stop(&mut self) -> Result<(), NetlinkError> {
        self.firewall.remove_table(TABLE).await
    }
}
