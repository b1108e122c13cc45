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
use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher};
use std::net::IpAddr;

use netlink_packet_core::NLM_F_CREATE;
use weft_api::Vni;
use weft_collections::SortedSet;
use weft_planner::publish::Protocol;

use super::expression::{Expressions, REGISTER, Side, Verdict};
use super::guard::{INPUT, TABLE, chain_id};
use super::message::{Attributes, Family, NftMessage, Verb};
use super::peers::VNI;
use super::{Firewall, maps, rule};
use crate::kernel::error::NetlinkError;

const CHAIN: &str = "removed";

/// The senders to block, and the segments to protect.
#[derive(Debug, Default)]
pub(crate) struct RemovedHosts {
    pub(crate) hosts: BTreeSet<IpAddr>,
    pub(crate) vnis: SortedSet<Vni>,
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
        if !jumps.is_empty() {
            self.drop_segments(&removed.vnis).await?;
        }
        Ok(jumps)
    }

    async fn drop_segments(&mut self, vnis: &SortedSet<Vni>) -> Result<(), NetlinkError> {
        let keys: Vec<_> = vnis.iter().map(|vni| vni.get().to_be_bytes()[1..].to_vec()).collect();
        let hash = BuildHasherDefault::<DefaultHasher>::default().hash_one(&keys);
        let (chain, comment) = (chain_id(CHAIN), format!("weft vnis {hash:x}"));
        if self.comments(&chain).await?.iter().eq([&comment]) {
            return Ok(());
        }
        // The set is anonymous, because `nft` cannot load a saved, named set of integers.
        let (set, id) = maps::ANONYMOUS_SET;
        let definition = maps::key_byte_order(maps::INTEGER)
            .text(1, TABLE)
            .text(2, set)
            .number(3, maps::ANONYMOUS | maps::CONSTANT)
            .number(4, maps::INTEGER)
            .number(5, 3)
            .number(10, id);
        let mut changes = vec![
            rule::add_called_chain(&chain),
            rule::flush_chain(&chain),
            (NftMessage::new(Verb::NewSet, Family::Inet, definition), NLM_F_CREATE),
        ];
        changes.extend(maps::members((Family::Inet, TABLE, set), Verb::NewElement, keys));
        let lookup = Attributes::default().text(1, set).number(2, REGISTER).number(4, id);
        let segment = Expressions::default().together(&[VNI]).push("lookup", lookup);
        let drop = segment.verdict(Verdict::Drop);
        changes.push(rule::add_rule(&chain, rule::Place::Tail, &comment, drop));
        self.transact(|| format!("set the rules of chain `{chain}`"), changes).await
    }
}
