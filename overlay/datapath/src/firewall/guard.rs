//! Rules that keep containers from forging source addresses and VXLAN packets.
//!
//! These rules are in a network's namespace, so a reload of the host's firewall does not affect
//! them:
//!
//! ```text
//! table inet weft-guard {
//!   chain sources { hook forward; ip saddr POOL accept; jump multihomed; oifgroup OURS drop }
//!   chain multihomed { ip saddr ADDRESS accept }
//!   chain vxlan { hook forward; oifgroup OURS udp dport PORT drop }
//! }
//! ```
//! On the host, a table of the same name drops packets from container engines' bridges to the VXLAN
//! port, because masquerading would give such packets a cluster member's address. The host's table
//! also keeps Weft's containers out of Docker's user-defined bridge networks.

use std::collections::BTreeSet;
use std::net::IpAddr;

use ipnetwork::IpNetwork;
use nix::errno::Errno;
use weft_planner::publish::Protocol;

use super::expression::{Expressions, Is, Meta, Side, Verdict};
use super::message::Family;
use super::removed_hosts::RemovedHosts;
use super::rule::{self, ChainId, Hook, Place};
use super::{EGRESS_GROUP, FORWARD_HOOK, Firewall, INPUT_HOOK};
use crate::kernel::error::{NetlinkError, Tolerate};

pub(super) const TABLE: &str = "weft-guard";
pub(super) const INPUT: &str = "input";
const TO_BRIDGES: &str = "to-bridges";
const MULTIHOMED: &str = "multihomed";
/// Name prefixes of the bridges that Docker, Podman, nerdctl and CNI's `bridge` create.
const ENGINE_BRIDGES: [&str; 5] = ["docker", "br-", "podman", "nerdctl", "cni"];

/// A chain whose rules are identified by their comments.
struct Chain {
    name: &'static str,
    hook: Option<u32>,
    rules: Vec<(String, Expressions)>,
}

/// Whether an interface is exempt from the rules for container engines' bridges, although its name
/// looks like such a bridge. The uplink and the operator's own `br-` bridges are exempt, because
/// they may carry other nodes' traffic.
fn is_exempt(name: &str, uplink: Option<&str>) -> bool {
    let is_network_id = |id: &str| id.len() == 12 && id.bytes().all(|b| b.is_ascii_hexdigit());
    let is_operators = name.strip_prefix("br-").is_some_and(|id| !is_network_id(id));
    let matches = ENGINE_BRIDGES.iter().any(|prefix| name.starts_with(prefix));
    is_operators || matches && uplink == Some(name)
}

fn accept_from(source: IpNetwork) -> (String, Expressions) {
    let from = Expressions::default().address(Side::Source, Is::Equal, source);
    (format!("weft from {source}"), from.verdict(Verdict::Accept))
}

pub(super) fn chain_id(name: &str) -> ChainId {
    ChainId { family: Family::Inet, table: TABLE.into(), chain: name.into() }
}

fn leaving() -> Expressions {
    Expressions::default().group(Meta::OutGroup, Is::Equal, EGRESS_GROUP)
}

/// The chain that blocks direct connections from Weft's containers to Docker's user-defined bridge
/// networks, which Docker isolates only from each other. Published ports stay reachable.
fn user_defined_bridges(links: &[&str], uplink: Option<&str>) -> Chain {
    let new = Expressions::default;
    let exempt = links.iter().filter(|name| is_exempt(name, uplink)).map(|name| {
        (format!("weft to {name}"), new().link(Meta::OutName, name).verdict(Verdict::Return))
    });
    let rules = exempt.chain([("weft to br-*".to_owned(), new().verdict(Verdict::Drop))]);
    Chain { name: TO_BRIDGES, hook: None, rules: rules.collect() }
}

impl Firewall {
    /// In a network's namespace: only packets from these pools may leave for the host.
    pub(crate) async fn guard_sources(&mut self, pools: &[IpNetwork]) -> Result<(), NetlinkError> {
        let target = vec![
            rule::add_table(Family::Inet, TABLE),
            rule::add_called_chain(&chain_id(MULTIHOMED)),
        ];
        self.transact(|| format!("create chain `{MULTIHOMED}`"), target).await?;
        let allowed = pools.iter().copied().map(accept_from);
        let multihomed = ("weft multihomed".to_owned(), leaving().jump(MULTIHOMED));
        let forged = ("weft forged source".to_owned(), leaving().counter().verdict(Verdict::Drop));
        let rules = allowed.chain([multihomed, forged]).collect();
        self.ensure_guard(vec![Chain { name: "sources", hook: Some(FORWARD_HOOK), rules }]).await
    }

    /// In a network's namespace: lets packets from these addresses leave for the host, although
    /// they are outside the pools that [`Self::guard_sources`] allows.
    pub(crate) async fn allow_sources(
        &mut self,
        sources: &BTreeSet<IpAddr>,
    ) -> Result<(), NetlinkError> {
        let rules = sources.iter().map(|ip| accept_from((*ip).into())).collect();
        self.ensure_guard(vec![Chain { name: MULTIHOMED, hook: None, rules }]).await
    }

    /// In a network's namespace: drops packets for the VXLAN port that would leave for the host.
    pub(crate) async fn guard_vxlan_port(&mut self, port: u16) -> Result<(), NetlinkError> {
        let vxlan = leaving().destination_port(Protocol::Udp as u8, port).counter();
        let rules = vec![(format!("weft vxlan {port}"), vxlan.verdict(Verdict::Drop))];
        self.ensure_guard(vec![Chain { name: "vxlan", hook: Some(FORWARD_HOOK), rules }]).await
    }

    /// On the host: blocks packets from containers on engines' bridges to the VXLAN port, unless
    /// they are for another such container, and packets from removed hosts. `links` are the names
    /// of the host's interfaces.
    pub(crate) async fn guard_engine_bridges(
        &mut self,
        port: u16,
        links: &[&str],
        uplink: Option<&str>,
        removed: &RemovedHosts,
    ) -> Result<(), NetlinkError> {
        const BY_INPUT: &str = "by-input";
        const BY_OUTPUT: &str = "by-output";
        let new = Expressions::default;
        let (mut by_input, mut by_output) = (Vec::new(), Vec::new());
        for name in links.iter().filter(|name| is_exempt(name, uplink)) {
            let from = new().link(Meta::InName, name).verdict(Verdict::Accept);
            by_input.push((format!("weft from {name}"), from));
            let to = new().link(Meta::OutName, name).jump(BY_INPUT);
            by_output.push((format!("weft to {name}"), to));
        }
        for prefix in ENGINE_BRIDGES {
            let from = new().link_prefix(Meta::InName, prefix).counter().verdict(Verdict::Drop);
            by_input.push((format!("weft from {prefix}*"), from));
            let to = new().link_prefix(Meta::OutName, prefix).verdict(Verdict::Accept);
            by_output.push((format!("weft to {prefix}*"), to));
        }
        by_output.push(("weft to other hosts".to_owned(), new().jump(BY_INPUT)));
        let vxlan = |chain| {
            let rule = new().destination_port(Protocol::Udp as u8, port).jump(chain);
            vec![(format!("weft vxlan {port}"), rule)]
        };
        // An error must not keep the other rules from being installed.
        let mut input = Vec::new();
        let prepared = self.prepare_removed_hosts(port, removed).await.map(|jumps| input = jumps);
        input.extend(vxlan(BY_INPUT));
        let direct = new().new_direct_connection().group(Meta::InGroup, Is::Equal, EGRESS_GROUP);
        let to_bridge = direct.link_prefix(Meta::OutName, "br-").jump(TO_BRIDGES);
        let mut forward = vec![("weft to bridges".to_owned(), to_bridge)];
        forward.extend(vxlan(BY_OUTPUT));
        let chains = vec![
            user_defined_bridges(links, uplink),
            Chain { name: BY_INPUT, hook: None, rules: by_input },
            Chain { name: BY_OUTPUT, hook: None, rules: by_output },
            Chain { name: INPUT, hook: Some(INPUT_HOOK), rules: input },
            Chain { name: "forward", hook: Some(FORWARD_HOOK), rules: forward },
        ];
        self.ensure_guard(chains).await?;
        // Release 0.3.0 has a base chain in place of `TO_BRIDGES`.
        let outdated = chain_id("bridges");
        if !self.rules(&outdated).await?.is_empty() {
            let changes = vec![rule::flush_chain(&outdated), rule::delete_chain(&outdated)];
            self.transact(|| format!("remove chain `{outdated}`"), changes).await?;
        }
        prepared
    }

    /// Removes the table `weft-guard` if it exists.
    pub(crate) async fn remove_guard(&mut self) -> Result<(), NetlinkError> {
        let changes = vec![rule::delete_table(Family::Inet, TABLE)];
        let removed = self.transact(|| format!("remove table `{TABLE}`"), changes).await;
        removed.tolerate(&[Errno::ENOENT])
    }

    /// Rewrites, in one transaction, each of these chains whose installed rules differ from the
    /// desired rules.
    async fn ensure_guard(&mut self, chains: Vec<Chain>) -> Result<(), NetlinkError> {
        let mut changes = Vec::new();
        for Chain { name, hook, rules } in chains {
            let id = chain_id(name);
            let present = self.rules(&id).await?;
            let comments = present.iter().map(|rule| rule.comment.as_ref());
            if comments.eq(rules.iter().map(|(comment, _)| Some(comment))) {
                continue;
            }
            changes.push(rule::add_table(Family::Inet, TABLE));
            changes.push(match hook {
                Some(number) => rule::add_chain(&id, Hook { kind: "filter", number, priority: 0 }),
                None => rule::add_called_chain(&id),
            });
            changes.push(rule::flush_chain(&id));
            for (comment, expressions) in rules {
                changes.push(rule::add_rule(&id, Place::Tail, &comment, expressions));
            }
        }
        self.transact(|| format!("set the rules of table `{TABLE}`"), changes).await
    }
}
