//! Limits the hosts that may send VXLAN packets into Weft's networks (ADR 70).
//!
//! ```text
//! table inet weft-guard {
//!   set members4 { type ipv4_addr; elements = { HOST, … } }
//!   set rejected4 { type ipv4_addr; flags dynamic; timeout 10s }
//!   chain input { udp dport PORT jump senders }
//!   chain senders { ip saddr != @members4 jump non-member; … }
//!   chain non-member { @th,96,24 0 update @rejected4 { ip saddr }; @th,96,24 { VNI, … } drop }
//! }
//! ```
//!
//! The rules match Weft's VNIs, because Docker's overlay networks can share the port. The eBPF fast
//! path needs no rule: it accepts packets only from hosts with known endpoints.

use std::collections::BTreeSet;
use std::net::IpAddr;

use weft_api::Vni;
use weft_collections::SortedSet;

use super::expression::{Expressions, Side, Verdict};
use super::guard::TABLE;
use super::message::Family;
use super::peers::VNI;
use super::set::{self, DataType, Set};
use super::table::{Table, TableId};
use super::{Firewall, NetlinkError, installed};
use crate::kernel::probe;

/// The chain that all packets for the VXLAN port traverse.
pub(super) const CHAIN: &str = "senders";
const NON_MEMBER: &str = "non-member";
/// The address families, with the suffixes of their sets' names.
const FAMILIES: [(Family, u8); 2] = [(Family::Ip, 4), (Family::Ip6, 6)];
/// How long the source of a rejected tunnel probe is kept. It exceeds the duration of a probe.
const REJECTED_MS: u64 = 10_000;

/// The source addresses from which VXLAN packets are accepted.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Senders {
    /// Only these addresses of members.
    Members(BTreeSet<IpAddr>),
    /// All addresses but those of removed hosts, whose containers may still run with addresses that
    /// the cluster has assigned again.
    AllExcept(BTreeSet<IpAddr>),
}

impl Default for Senders {
    fn default() -> Self {
        Self::AllExcept(BTreeSet::new())
    }
}

/// The accepted senders, and the segments to protect.
#[derive(Debug, Default)]
pub(crate) struct SenderFilter {
    pub(crate) senders: Senders,
    pub(crate) vnis: SortedSet<Vni>,
}

impl SenderFilter {
    pub(super) fn add_to(&self, table: &mut Table) {
        let (name, hosts) = match &self.senders {
            Senders::Members(hosts) => ("members", hosts),
            Senders::AllExcept(hosts) if hosts.is_empty() => return,
            Senders::AllExcept(hosts) => ("forgotten", hosts),
        };
        let encode = |vni: u32| vni.to_be_bytes()[1..].to_vec();
        for (family, suffix) in FAMILIES {
            let (name, rejected) = (format!("{name}{suffix}"), format!("rejected{suffix}"));
            let hosts = hosts.iter().copied().filter(|host| Family::of(*host) == family);
            let address = DataType::address(family);
            table.set(&name, Set::of(address, hosts.map(set::octets).collect()));
            let source =
                |rule: Expressions| rule.version(family).load_address(Side::Source, family);
            let from = match self.senders {
                Senders::Members(_) => source(Expressions::default()).not_among(&name),
                Senders::AllExcept(_) => source(Expressions::default()).among(&name),
            };
            table.rule(CHAIN, &format!("weft {name}"), from.jump(NON_MEMBER));
            if matches!(self.senders, Senders::AllExcept(_)) {
                continue;
            }
            let probe = source(Expressions::default().field(VNI, &encode(probe::VNI)));
            table.set(&rejected, Set::expiring(address, REJECTED_MS));
            table.rule(NON_MEMBER, &format!("weft {rejected}"), probe.update(&rejected));
        }
        // Probes are dropped too, so that they fail whenever containers' packets do. The set is
        // anonymous, because `nft` cannot load a saved, named set of integers.
        let keys = self.vnis.iter().map(|vni| vni.get()).chain([probe::VNI]).map(encode).collect();
        let segments = Set::constants(DataType::integer(3), keys);
        let to_segment = Expressions::default().together(&[VNI]).look_up(segments);
        table.rule(NON_MEMBER, "weft vnis", to_segment.counter().verdict(Verdict::Drop));
    }
}

/// Reads the sources of the tunnel probes that were recently rejected.
pub(crate) async fn rejected(firewall: &mut Firewall) -> Result<BTreeSet<IpAddr>, NetlinkError> {
    let (table, mut sources) = (TableId::new(Family::Inet, TABLE), BTreeSet::new());
    for (_, suffix) in FAMILIES {
        let elements = installed::elements(firewall, &table, &format!("rejected{suffix}")).await?;
        sources.extend(elements.iter().filter_map(|it| set::address(&set::decode_element(it).0.0)));
    }
    Ok(sources)
}
