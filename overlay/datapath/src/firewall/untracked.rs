//! Exempts tunnel packets from conntrack, which costs CPU time. With VXLAN, each container
//! connection would also get its own entry, and fill the host's conntrack table.
//!
//! ```text
//! table inet weft-tunnels {
//!   chain incoming {
//!     type filter hook prerouting priority raw
//!     udp sport WIREGUARD udp dport WIREGUARD ip daddr OWN ip saddr @peers notrack accept
//!     udp dport VXLAN fib daddr type local notrack
//!   }
//!   chain outgoing {
//!     type filter hook output priority raw
//!     udp sport WIREGUARD udp dport WIREGUARD ip saddr OWN ip daddr @peers notrack accept
//!     udp dport VXLAN notrack
//!   }
//! }
//! ```
//! A stateful firewall might drop untracked packets. So tracking stays on if the host has such a
//! firewall, has rules that may apply NAT to a tunnel's packets, or has rules that cannot be read.

use std::fs;
use std::io::{self, ErrorKind};
use std::net::IpAddr;

use super::expression::{Expressions, Field, Is, Side, UDP, Verdict};
use super::message::{Attributes, Family};
use super::reconcile::reconcile;
use super::rule::{Chain, ChainId, Rule};
use super::set::{self, DataType, Set};
use super::table::{Hook, Table};
use super::{Firewall, INPUT_HOOK, OUTPUT_HOOK, POSTROUTING_HOOK, PREROUTING_HOOK};
use crate::kernel::error::NetlinkError;
use crate::kernel::namespace::{Namespace, visit};

pub(crate) const TABLE: &str = "weft-tunnels";
const INCOMING: &str = "incoming";
const OUTGOING: &str = "outgoing";
const PEERS: &str = "peers";
/// The size of the set of WireGuard peers, which is the largest cluster's.
const PEERS_MAX: u32 = 4096;
/// The table that Docker's nftables backend creates on every Swarm node. Its rules mention the
/// VXLAN port, but match only the VNIs of Docker's own encrypted networks.
const DOCKER_OVERLAY_TABLE: &str = "docker-overlay";
/// The chain priority `raw`, which runs before conntrack.
const RAW: i32 = -300;
/// Kernel names of the expressions and matches that use conntrack state.
const STATES: [&[u8]; 3] = [b"ct\0", b"conntrack\0", b"state\0"];
/// Byte patterns in an encoded rule that indicate an expression that may apply DNAT.
const TRANSLATIONS: [&[u8]; 2] = [b"\0nat\0", b"\0DNAT\0"];
/// The same for SNAT to a fixed address, which excludes masquerading.
const SOURCE_TRANSLATIONS: [&[u8]; 2] = [b"\0nat\0", b"\0SNAT\0"];
/// Byte patterns in an encoded rule that indicate that it may drop a packet: the verdict `drop` as
/// a nested attribute, rejections, and map lookups, which can yield a verdict.
const DROPS: [&[u8]; 4] =
    [&[12, 0, 2, 0, 8, 0, 1, 0, 0, 0, 0, 0], b"reject\0", b"REJECT\0", b"lookup\0"];

/// The tunnels to exempt.
#[derive(Debug, Default)]
pub(crate) struct Tunnels {
    pub(crate) vxlan_port: Option<u16>,
    pub(crate) wireguard: Option<WireguardFlows>,
}

/// The flows between this host's WireGuard port and the same port of its peers.
///
/// Other packets for that port stay tracked. They can be replies to a masqueraded container, or
/// come from a peer behind NAT.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct WireguardFlows {
    own: IpAddr,
    port: u16,
    peers: Vec<IpAddr>,
}

impl WireguardFlows {
    /// The peers have the address family of `own`. Returns `None` without peers.
    pub(crate) fn new((own, port): (IpAddr, u16), mut peers: Vec<IpAddr>) -> Option<Self> {
        peers.truncate(PEERS_MAX as usize);
        (!peers.is_empty()).then_some(Self { own, port, peers })
    }

    fn add_to(&self, table: &mut Table) {
        const BOTH_PORTS: Field = Field::transport(0, 4);
        let family = Family::of(self.own);
        let peers = self.peers.iter().copied().map(set::octets).collect();
        table.set(PEERS, Set::bounded(DataType::address(family), peers, PEERS_MAX));
        let ports = self.port.to_be_bytes().repeat(2);
        for (chain, own, peer) in [
            (INCOMING, Side::Destination, Side::Source),
            (OUTGOING, Side::Source, Side::Destination),
        ] {
            let flow = Expressions::default().transport(UDP).field(BOTH_PORTS, &ports);
            let flow = flow.address(own, Is::Equal, self.own.into());
            let exempt = notrack(flow.load_address(peer, family).among(PEERS));
            table.rule(chain, "weft wireguard", exempt.verdict(Verdict::Accept));
        }
    }
}

impl Tunnels {
    const fn is_empty(&self) -> bool {
        self.vxlan_port.is_none() && self.wireguard.is_none()
    }

    /// Both tunnels share the chains, because a base chain costs more than these rules.
    fn table(&self) -> Table {
        let mut table = Table::new(Family::Inet, TABLE);
        if self.is_empty() {
            return table;
        }
        table.base_chain(INCOMING, Hook::filter(PREROUTING_HOOK, RAW));
        table.base_chain(OUTGOING, Hook::filter(OUTPUT_HOOK, RAW));
        if let Some(flows) = &self.wireguard {
            flows.add_to(&mut table);
        }
        if let Some(port) = self.vxlan_port {
            let all = || Expressions::default().destination_port(UDP, port);
            // On input, exempt only packets for this host, because forwarded packets may need NAT.
            for (chain, own) in [(INCOMING, all().local_destination()), (OUTGOING, all())] {
                table.rule(chain, &format!("weft tunnel port {port}"), notrack(own));
            }
        }
        table
    }
}

fn notrack(matching: Expressions) -> Expressions {
    matching.push("notrack", Attributes::default())
}

impl Firewall {
    /// Removes from `tunnels` those that need conntrack, and exempts exactly the rest.
    pub(crate) async fn ensure_notrack(
        &mut self,
        host: &Namespace,
        tunnels: &mut Tunnels,
    ) -> Result<(), NetlinkError> {
        if !tunnels.is_empty() && (has_legacy_rules(host)? || self.is_stateful().await?) {
            *tunnels = Tunnels::default();
        }
        if let Some(port) = tunnels.vxlan_port
            && self.watches_tunnels(port).await?
        {
            tunnels.vxlan_port = None;
        }
        if let Some(flows) = &tunnels.wireguard
            && self.tracks_wireguard(flows.port).await?
        {
            tunnels.wireguard = None;
        }
        reconcile(self, &tunnels.table()).await.map(drop)
    }

    /// Whether the host's firewall has a rule for outgoing packets to this port.
    pub(crate) async fn watches_tunnels(&mut self, port: u16) -> Result<bool, NetlinkError> {
        // A rule matches if it mentions the port, or if it may redirect tunnel packets with DNAT.
        // Only DNAT rules directly in an output base chain count. This excludes the DNAT rules of
        // container engines, which are in regular chains.
        let predicate = |chain: &Chain, rule: &[u8]| {
            mentions_port(rule, port)
                || chain.hook == Some(OUTPUT_HOOK) && TRANSLATIONS.iter().any(|one| has(rule, one))
        };
        Ok(self.find_rule(&[OUTPUT_HOOK, POSTROUTING_HOOK], predicate).await?.is_some())
    }

    /// Whether the host's firewall may drop any packet that the host sends.
    pub(crate) async fn filters_output(&mut self, host: &Namespace) -> Result<bool, NetlinkError> {
        let hooks = [OUTPUT_HOOK, POSTROUTING_HOOK];
        Ok(has_legacy_rules(host)? || self.dropping_chain(&hooks).await?.is_some())
    }

    /// Finds a third-party chain whose rules or policy may drop packets at these hooks.
    pub(super) async fn dropping_chain(
        &mut self,
        hooks: &[u32],
    ) -> Result<Option<ChainId>, NetlinkError> {
        if let Some(chain) = self.find_rule(hooks, may_drop).await? {
            return Ok(Some(chain));
        }
        let by_policy = |it: &Chain| it.drops && it.hook.is_some_and(|hook| hooks.contains(&hook));
        Ok(self.chains().await?.into_iter().find(by_policy).map(|chain| chain.id))
    }

    /// Lists the third-party base chains at these hooks that may drop packets, by their policy or
    /// by a rule that they lead to. The chains are in the order of `hooks`.
    pub(super) async fn dropping_base_chains(
        &mut self,
        hooks: &[u32],
    ) -> Result<Vec<Chain>, NetlinkError> {
        let (all, mut found) = (self.third_party_chains().await?, Vec::new());
        for hook in hooks {
            for base in all.iter().filter(|chain| chain.hook == Some(*hook)) {
                if base.drops || self.search(vec![base.clone()], &all, may_drop).await?.is_some() {
                    found.push(base.clone());
                }
            }
        }
        Ok(found)
    }

    /// Whether the host's input or output rules use conntrack state.
    async fn is_stateful(&mut self) -> Result<bool, NetlinkError> {
        Ok(self.find_rule(&[INPUT_HOOK, OUTPUT_HOOK], uses_state).await?.is_some())
    }

    /// Whether rules other than the input and output rules may need conntrack for WireGuard.
    /// Masquerading does not, because the exempt packets already have their route's source address.
    async fn tracks_wireguard(&mut self, port: u16) -> Result<bool, NetlinkError> {
        let translates =
            |_: &Chain, rule: &[u8]| SOURCE_TRANSLATIONS.iter().any(|one| has(rule, one));
        Ok(self.watches_tunnels(port).await?
            || self.find_rule(&[PREROUTING_HOOK, POSTROUTING_HOOK], uses_state).await?.is_some()
            || self.find_rule(&[POSTROUTING_HOOK], translates).await?.is_some())
    }

    /// Finds the chain of a third-party IP rule that is reachable from these hooks, and matches
    /// `predicate`. The predicate receives the rule's chain and its encoded expressions.
    async fn find_rule(
        &mut self,
        hooks: &[u32],
        predicate: impl Fn(&Chain, &[u8]) -> bool,
    ) -> Result<Option<ChainId>, NetlinkError> {
        let all = self.third_party_chains().await?;
        let is_begun = |chain: &&Chain| chain.hook.is_some_and(|hook| hooks.contains(&hook));
        let bases = all.iter().filter(is_begun).cloned().collect();
        self.search(bases, &all, predicate).await
    }

    async fn third_party_chains(&mut self) -> Result<Vec<Chain>, NetlinkError> {
        let of_ip = [Family::Ip, Family::Ip6, Family::Inet];
        let mut others = self.chains().await?;
        let is_ignored = |table: &str| is_ours(table) || table == DOCKER_OVERLAY_TABLE;
        others.retain(|chain| of_ip.contains(&chain.id.family) && !is_ignored(&chain.id.table));
        Ok(others)
    }

    /// Searches the chains `met`, and those among `all` that they lead to, for a matching rule.
    async fn search(
        &mut self,
        mut met: Vec<Chain>,
        all: &[Chain],
        predicate: impl Fn(&Chain, &[u8]) -> bool,
    ) -> Result<Option<ChainId>, NetlinkError> {
        let mut called = Vec::from_iter(all.iter().filter(|chain| chain.hook.is_none()).cloned());
        while let Some(chain) = met.pop() {
            for Rule { expressions: rule, .. } in self.rules(&chain.id).await? {
                if predicate(&chain, &rule) {
                    return Ok(Some(chain.id));
                }
                let (table, family) = (&chain.id.table, chain.id.family);
                let is_jump_target = |other: &Chain| {
                    let name = format!("{}\0", other.id.chain);
                    (&other.id.table, other.id.family) == (table, family)
                        && has(&rule, name.as_bytes())
                };
                let (next, rest) = called.into_iter().partition(is_jump_target);
                called = rest;
                met.extend::<Vec<Chain>>(next);
            }
        }
        Ok(None)
    }
}

pub(super) fn is_ours(table: &str) -> bool {
    table == super::TABLE || table.starts_with("weft-")
}

fn uses_state(_: &Chain, rule: &[u8]) -> bool {
    STATES.iter().any(|state| has(rule, state))
}

fn may_drop(_: &Chain, rule: &[u8]) -> bool {
    DROPS.iter().any(|drop| has(rule, drop))
}

fn has(expressions: &[u8], octets: &[u8]) -> bool {
    expressions.windows(octets.len()).any(|window| window == octets)
}

/// Whether the expressions mention a port. This is a byte search, so false positives occur.
fn mentions_port(expressions: &[u8], port: u16) -> bool {
    has(expressions, &port.to_be_bytes()) || has(expressions, &port.to_le_bytes())
}

/// Whether the host has `iptables-legacy` rules, which nftables cannot read.
pub(super) fn has_legacy_rules(host: &Namespace) -> Result<bool, NetlinkError> {
    Ok(!legacy_tables(host)?.is_empty())
}

/// Lists the `iptables-legacy` tables, which exist only once a program has used them.
pub(super) fn legacy_tables(namespace: &Namespace) -> Result<Vec<String>, NetlinkError> {
    legacy_tables_of(namespace, ["ip", "ip6"])
}

/// Lists the [`legacy_tables`] of some families.
pub(super) fn legacy_tables_of<const N: usize>(
    namespace: &Namespace,
    families: [&str; N],
) -> Result<Vec<String>, NetlinkError> {
    let read = |family| fs::read_to_string(format!("/proc/thread-self/net/{family}_tables_names"));
    table_names(visit(namespace, || families.map(read))?)
}

fn table_names<const N: usize>(
    lists: [io::Result<String>; N],
) -> Result<Vec<String>, NetlinkError> {
    let mut names = Vec::new();
    for list in lists {
        match list {
            Ok(list) => names.extend(list.lines().map(str::to_owned)),
            // The file exists only with the kernel module. Some user namespaces can never read it.
            Err(e) if matches!(e.kind(), ErrorKind::NotFound | ErrorKind::PermissionDenied) => {}
            Err(error) => return Err(NetlinkError::io("list the iptables-legacy tables", error)),
        }
    }
    Ok(names)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_shortage_of_descriptors_does_not_hide_legacy_tables() {
        let missing = || Err(io::Error::from(ErrorKind::NotFound));
        assert_eq!(table_names([Ok("filter\n".to_owned()), missing()]).unwrap(), ["filter"]);
        assert!(table_names([Err(nix::errno::Errno::EMFILE.into()), missing()]).is_err());
    }

    #[test]
    fn rule_with_port_is_detected() {
        let rule = b"\0\x0cct\0\0\0cmp\0\x12\xb5";
        assert!(mentions_port(rule, 4789) && !mentions_port(rule, 8472));
        assert!(STATES.iter().any(|state| has(rule, state)));
    }
}
