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

use nix::errno::Errno;
use weft_collections::SortedMap;
use weft_planner::mtu;

use super::expression::{Expressions, Field, Side};
use super::message::{Attributes, Family, NftMessage, Verb, each, find};
use super::rule::{self, ChainId, Firewall, Hook, Place};
use super::{INPUT_HOOK, OUTPUT_HOOK, maps};
use crate::kernel::error::NetlinkError;
use crate::kernel::probe;
use crate::kernel::traffic::{ETHERNET_HEADER_BYTES, Flow, Traffic};

pub(super) const TABLE: &str = "weft-peers";
const UDP: u8 = 17;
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

fn chain(name: &str) -> ChainId {
    ChainId { family: Family::Inet, table: TABLE.to_owned(), chain: name.to_owned() }
}

impl Firewall {
    /// Restarts counting from zero for exactly these hosts, which must be of one address family.
    pub(crate) async fn count_peers(
        &mut self,
        hosts: &BTreeSet<IpAddr>,
        port: u16,
    ) -> Result<(), NetlinkError> {
        let Some(first) = hosts.first() else { return self.count_no_peers().await };
        let family = if first.is_ipv4() { Family::Ip } else { Family::Ip6 };
        let keys: Vec<_> = hosts.iter().copied().map(maps::octets).collect();
        let add = rule::add_table(Family::Inet, TABLE);
        let mut changes = vec![add.clone(), rule::delete_table(Family::Inet, TABLE), add];
        let mut sets = 0;
        for Direction { hook, peer, names } in [IN, OUT] {
            for (name, priority) in names.into_iter().zip(PRIORITIES) {
                sets += 1;
                let (set, chain) = ((Family::Inet, TABLE, name), chain(name));
                let hook = Hook { kind: "filter", number: hook, priority };
                let ours = Expressions::default().destination_port(UDP, port).version(family);
                let ours = ours.other_field(VNI, &probe::VNI.to_be_bytes()[1..]);
                let counted = ours.load_address(peer, family).among(name);
                changes.push(maps::add_counting_set(family, TABLE, name, sets));
                changes.extend(maps::members(set, Verb::NewElement, keys.clone()));
                changes.push(rule::add_chain(&chain, hook));
                changes.push(rule::add_rule(&chain, Place::Tail, "weft peers", counted));
            }
        }
        self.transact(|| "add per-peer traffic counters".to_owned(), changes).await
    }

    /// `nft delete table inet weft-peers`, if the table exists.
    pub(crate) async fn count_no_peers(&mut self) -> Result<(), NetlinkError> {
        // Check that the table exists first, because a failed deletion takes far longer.
        if self.chains().await?.iter().all(|chain| chain.id.table != TABLE) {
            return Ok(());
        }
        let changes = vec![rule::delete_table(Family::Inet, TABLE)];
        self.transact(|| "remove per-peer traffic counters".to_owned(), changes).await
    }

    /// Reads the counters. While packets flow, drops may be undercounted.
    pub(crate) async fn counted_peers(
        &mut self,
    ) -> Result<BTreeMap<IpAddr, Traffic>, NetlinkError> {
        let (received, sent) = (self.passed(&IN).await?, self.passed(&OUT).await?);
        let both = |(host, received)| Some((host, Traffic { received, sent: *sent.get(&host)? }));
        Ok(received.into_iter().filter_map(both).collect())
    }

    async fn passed(&mut self, of: &Direction) -> Result<SortedMap<IpAddr, Flow>, NetlinkError> {
        // Drops are the packets counted before the firewall minus those counted after it. Read the
        // counters in that order, so that a packet that passes between the two reads is not counted
        // as dropped.
        let before = self.counters(of.names[0]).await?;
        let mut behind = self.counters(of.names[1]).await?;
        for (host, flow) in &mut behind {
            let all = before.get(host).map_or(0, |flow| flow.packets);
            flow.dropped = all.saturating_sub(flow.packets);
        }
        Ok(behind)
    }

    /// Reads the counter of each host in a set: `nft list set inet weft-peers NAME`. A missing set
    /// gives an empty result.
    async fn counters(&mut self, set: &str) -> Result<SortedMap<IpAddr, Flow>, NetlinkError> {
        const ELEMENTS: u16 = 3;
        let named = Attributes::default().text(1, TABLE).text(2, set);
        let request = NftMessage::new(Verb::GetElement, Family::Inet, named);
        let found = match self.0.dump(|| "read per-peer traffic counters".to_owned(), request).await
        {
            Err(error) if error.is(Errno::ENOENT) => Vec::new(),
            found => found?,
        };
        let elements = found.iter().filter_map(|one| one.attribute(ELEMENTS)).flat_map(each);
        Ok(elements.filter_map(|(_, element)| decode(element)).collect())
    }
}

/// Decodes a set element into a host's address and its counters (`enum nft_set_elem_attributes`,
/// `enum nft_counter_attributes`).
fn decode(element: &[u8]) -> Option<(IpAddr, Flow)> {
    const KEY: u16 = 1;
    const EXPRESSION: u16 = 7;
    let key = find(find(element, KEY)?, 1)?;
    let v4 = <[u8; 4]>::try_from(key).map(IpAddr::from);
    let host = v4.or_else(|_| <[u8; 16]>::try_from(key).map(IpAddr::from)).ok()?;
    let counter = find(find(element, EXPRESSION)?, 2)?;
    let number = |kind| Some(u64::from_be_bytes(find(counter, kind)?.try_into().ok()?));
    let (bytes, packets) = (number(1)?, number(2)?);
    // The tunnel overhead includes the inner Ethernet header, which counts as container traffic.
    let overhead = u64::from(mtu::overhead(host, false)) - ETHERNET_HEADER_BYTES;
    let overhead_bytes = packets.saturating_mul(overhead);
    Some((host, Flow { packets, bytes: bytes.saturating_sub(overhead_bytes), dropped: 0 }))
}
