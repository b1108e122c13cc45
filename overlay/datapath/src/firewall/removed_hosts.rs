//! Drops the VXLAN packets of hosts that were removed from the cluster. Their containers may still
//! run, with addresses that the cluster has assigned again.
//!
//! ```text
//! table inet weft-guard {
//!   set removed4 { type ipv4_addr; counter; elements = { HOST, … } }
//!   chain input { udp dport PORT ip saddr @removed4 jump removed; … }
//!   chain removed { @th,96,24 { VNI, … } drop }
//! }
//! ```
//!
//! The rules match Weft's VNIs, because Docker's overlay networks can share the port. The jump is
//! in a chain that release 0.3.0 rewrites, so a rollback leaves no host blocked. The eBPF fast path
//! needs no rule: it accepts packets only from hosts with known endpoints.

use std::collections::BTreeSet;
use std::net::IpAddr;

use weft_api::Vni;
use weft_collections::SortedSet;

use super::expression::{Expressions, Side, UDP, Verdict};
use super::guard::INPUT;
use super::message::Family;
use super::peers::VNI;
use super::set::{self, DataType, Set};
use super::table::Table;

pub(super) const CHAIN: &str = "removed";

/// The senders to block, and the segments to protect.
#[derive(Debug, Default)]
pub(crate) struct RemovedHosts {
    pub(crate) hosts: BTreeSet<IpAddr>,
    pub(crate) vnis: SortedSet<Vni>,
}

impl RemovedHosts {
    pub(super) fn add_to(&self, table: &mut Table, port: u16) {
        if self.hosts.is_empty() || self.vnis.is_empty() {
            return;
        }
        for (family, name) in [(Family::Ip, "removed4"), (Family::Ip6, "removed6")] {
            let hosts = self.hosts.iter().copied().filter(|host| Family::of(*host) == family);
            let keys: Vec<_> = hosts.map(set::octets).collect();
            if !keys.is_empty() {
                let vxlan = Expressions::default().destination_port(UDP, port);
                let from = vxlan.version(family).load_address(Side::Source, family).among(name);
                table.set(name, Set::counting(family, keys));
                table.rule(INPUT, &format!("weft {name} {port}"), from.jump(CHAIN));
            }
        }
        // The set is anonymous, because `nft` cannot load a saved, named set of integers.
        let keys = self.vnis.iter().map(|vni| vni.get().to_be_bytes()[1..].to_vec()).collect();
        let segments = Set::constants(DataType::integer(3), keys);
        let to_segment = Expressions::default().together(&[VNI]).look_up(segments);
        table.rule(CHAIN, "weft vnis", to_segment.verdict(Verdict::Drop));
    }
}
