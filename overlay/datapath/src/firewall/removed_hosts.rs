//! Drops the VXLAN packets of hosts that were removed from the cluster. Their containers may still
//! run, with addresses that the cluster has assigned again.
//!
//! ```text
//! table inet weft-guard {
//!   set removed4 { type ipv4_addr; counter; elements = { HOST, … } }
//!   chain input { udp dport PORT ip saddr @removed4 jump removed; … }
//!   chain removed { @th,96,24 VNI drop; … }
//! }
//! ```
//!
//! The rules match Weft's VNIs, because Docker's overlay networks can share the port. The jump is
//! in a chain that release 0.3.0 rewrites, so a rollback leaves no host blocked. The eBPF fast path
//! needs no rule: it accepts packets only from hosts with known endpoints.

use std::collections::BTreeSet;
use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher};
use std::net::IpAddr;

use weft_api::Vni;
use weft_planner::publish::Protocol;

use super::expression::{Expressions, Side, Verdict};
use super::guard::{Chain, INPUT, TABLE, chain_id};
use super::message::{Family, Verb};
use super::peers::VNI;
use super::{Firewall, maps, rule};
use crate::kernel::error::NetlinkError;

const CHAIN: &str = "removed";

/// The senders to block, and the segments to protect.
#[derive(Debug, Default)]
pub(crate) struct RemovedHosts {
    pub(crate) hosts: BTreeSet<IpAddr>,
    pub(crate) vnis: BTreeSet<Vni>,
}

impl Firewall {
    /// Updates the sets and the chain, and returns the rules that the input chain needs.
    pub(super) async fn prepare_removed_hosts(
        &mut self,
        port: u16,
        removed: &RemovedHosts,
    ) -> Result<Vec<(String, Expressions)>, NetlinkError> {
        let mut jumps = Vec::new();
        for (family, set, is_ipv4) in
            [(Family::Ip, "removed4", true), (Family::Ip6, "removed6", false)]
        {
            let hosts = removed.hosts.iter().copied().filter(|host| host.is_ipv4() == is_ipv4);
            let keys: Vec<_> = hosts.map(maps::octets).collect();
            if keys.is_empty() || removed.vnis.is_empty() {
                continue;
            }
            // The comment identifies the set's contents, which are therefore never read.
            let hash = BuildHasherDefault::<DefaultHasher>::default().hash_one(&keys);
            let comment = format!("weft {set} {port} {hash:x}");
            let present = self.rules(&chain_id(INPUT)).await?;
            if present.iter().all(|rule| rule.comment.as_ref() != Some(&comment)) {
                let mut changes = vec![
                    rule::add_table(Family::Inet, TABLE),
                    maps::add_counting_set(family, TABLE, set, 1),
                    rule::flush_set(Family::Inet, TABLE, set),
                ];
                changes.extend(maps::members((Family::Inet, TABLE, set), Verb::NewElement, keys));
                self.transact(|| format!("fill set `{set}`"), changes).await?;
            }
            let vxlan = Expressions::default().destination_port(Protocol::Udp as u8, port);
            let from = vxlan.version(family).load_address(Side::Source, family).among(set);
            jumps.push((comment, from.jump(CHAIN)));
        }
        let rules = removed.vnis.iter().filter(|_| !jumps.is_empty()).map(|vni| {
            let segment = Expressions::default().field(VNI, &vni.get().to_be_bytes()[1..]);
            (format!("weft vni {vni}"), segment.verdict(Verdict::Drop))
        });
        let chain = Chain { name: CHAIN, hook: None, rules: rules.collect() };
        self.ensure_guard(vec![chain]).await?;
        Ok(jumps)
    }
}
