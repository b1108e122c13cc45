//! Counts each peer's VXLAN packets that bypass the eBPF fast path, before and after the host's
//! firewall. The difference is the number of packets that the firewall dropped. Tunnel probes are
//! not counted.
//!
//! ```text
//! table inet weft-peers {
//!   set arriving { type ipv4_addr; counter; elements = { HOST, … } }
//!   chain arriving { type filter hook input priority -99; udp dport PORT ip saddr @arriving }
//!   # The same: `arrived` at priority 99; `leaving` and `left` at the hook output, by `ip daddr`.
//! }
//! ```

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use weft_collections::SortedMap;
use weft_planner::mtu;

use super::expression::{Expressions, Field, Side, UDP};
use super::message::{Family, find};
use super::reconcile::{is_current, recreate};
use super::set::{self, Set};
use super::table::{Hook, Table, TableId};
use super::{Firewall, INPUT_HOOK, OUTPUT_HOOK, installed};
use crate::kernel::error::NetlinkError;
use crate::kernel::probe;
use crate::kernel::traffic::{ETHERNET_HEADER_BYTES, Flow, Traffic};

pub(crate) const TABLE: &str = "weft-peers";
/// The VNI, after the UDP header and the VXLAN flags.
pub(super) const VNI: Field = Field::transport(12, 3);
/// The priorities of the two counting chains: one runs before the filter chains and one after them.
/// Both run after DNAT and before SNAT.
const PRIORITIES: [i32; 2] = [-99, 99];

/// One traffic direction (sent or received), with the names of the nftables sets and chains that
/// count its packets before and after the host's firewall.
struct Direction {
    hook: u32,
    peer: Side,
    names: [&'static str; 2],
}

const IN: Direction =
    Direction { hook: INPUT_HOOK, peer: Side::Source, names: ["arriving", "arrived"] };
const OUT: Direction =
    Direction { hook: OUTPUT_HOOK, peer: Side::Destination, names: ["leaving", "left"] };

/// The table for these hosts, which must be of one address family.
fn table(hosts: &BTreeSet<IpAddr>, port: u16) -> Table {
    let mut table = Table::new(Family::Inet, TABLE);
    let Some(family) = hosts.first().map(|host| Family::of(*host)) else { return table };
    for Direction { hook, peer, names } in [IN, OUT] {
        for (name, priority) in names.into_iter().zip(PRIORITIES) {
            let ours = Expressions::default().destination_port(UDP, port).version(family);
            let ours = ours.other_field(VNI, &probe::VNI.to_be_bytes()[1..]);
            let keys = hosts.iter().copied().map(set::octets).collect();
            table.set(name, Set::counting(family, keys));
            table.base_chain(name, Hook::filter(hook, priority));
            table.rule(name, "weft peers", ours.load_address(peer, family).among(name));
        }
    }
    table
}

/// Counts the packets of exactly these hosts. The counters restart from zero if the table differs,
/// or with `restart`. Returns whether they did.
pub(crate) async fn count(
    firewall: &mut Firewall,
    (hosts, port): (&BTreeSet<IpAddr>, u16),
    restart: bool,
) -> Result<bool, NetlinkError> {
    let table = table(hosts, port);
    if !restart && is_current(&table, &*installed::read(firewall, &table.id).await?) {
        return Ok(false);
    }
    recreate(firewall, &table).await.map(|_| true)
}

/// Reads the counters. While packets flow, drops may be undercounted.
pub(crate) async fn read(
    firewall: &mut Firewall,
) -> Result<BTreeMap<IpAddr, Traffic>, NetlinkError> {
    let (received, sent) = (passed(firewall, &IN).await?, passed(firewall, &OUT).await?);
    let both = |(host, received)| Some((host, Traffic { received, sent: *sent.get(&host)? }));
    Ok(received.into_iter().filter_map(both).collect())
}

async fn passed(
    firewall: &mut Firewall,
    of: &Direction,
) -> Result<SortedMap<IpAddr, Flow>, NetlinkError> {
    // Drops are the packets counted before the firewall minus those counted after it. Read the
    // counters in that order, so that a packet that passes between the two reads is not counted as
    // dropped.
    let before = counters(firewall, of.names[0]).await?;
    let mut behind = counters(firewall, of.names[1]).await?;
    for (host, flow) in &mut behind {
        let all = before.get(host).map_or(0, |flow| flow.packets);
        flow.dropped = all.saturating_sub(flow.packets);
    }
    Ok(behind)
}

async fn counters(
    firewall: &mut Firewall,
    set: &str,
) -> Result<SortedMap<IpAddr, Flow>, NetlinkError> {
    let elements = installed::elements(firewall, &TableId::new(Family::Inet, TABLE), set).await?;
    Ok(elements.iter().filter_map(|element| decode(element)).collect())
}

/// Decodes a set element into a host's address and its counters (`enum nft_set_elem_attributes`,
/// `enum nft_counter_attributes`).
pub(super) fn decode_counter(element: &[u8]) -> Option<(IpAddr, Flow)> {
    const KEY: u16 = 1;
    const EXPRESSION: u16 = 7;
    let host = set::address(find(find(element, KEY)?, 1)?)?;
    let counter = find(find(element, EXPRESSION)?, 2)?;
    let number = |kind| Some(u64::from_be_bytes(find(counter, kind)?.try_into().ok()?));
    Some((host, Flow { bytes: number(1)?, packets: number(2)?, dropped: 0 }))
}

/// Like [`decode_counter`], without the bytes of the tunnel's headers.
fn decode(element: &[u8]) -> Option<(IpAddr, Flow)> {
    let (host, Flow { bytes, packets, .. }) = decode_counter(element)?;
    // The tunnel overhead includes the inner Ethernet header, which counts as container traffic.
    let overhead = u64::from(mtu::overhead(host, false)) - ETHERNET_HEADER_BYTES;
    let overhead_bytes = packets.saturating_mul(overhead);
    Some((host, Flow { packets, bytes: bytes.saturating_sub(overhead_bytes), dropped: 0 }))
}
