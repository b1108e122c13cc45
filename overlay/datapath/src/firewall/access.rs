//! The host's NAT rules for exposed networks and published services.
//!
//! ```text
//! table ip weft-access {                  # the same in a table ip6
//!   chain prerouting { jump published }
//!   chain output { jump published; ip daddr vmap @services }
//!   chain published { th dport vmap @published }
//!   chain published-8080 { tcp dport 8080 ip saddr FROM fib daddr type local jump port-0 }
//!   chain port-0 { MARK dnat to numgen random mod 2 map { 0 : A, 1 : B } : 80 }
//!   chain to-VIRTUAL { MARK dnat to numgen random mod 2 map { 0 : A, 1 : B } }
//!   chain postrouting { oifname vmap @leaving }
//!   chain leaving-LINK { ip saddr 127.0.0.0/8 snat to HOST; …; ct status dnat jump containers }
//!   chain containers { iifgroup OURS jump hairpin; …; iifname vmap @bridges }
//!   chain hairpin { ct original proto-dst vmap @hairpin }
//!   chain hairpin-8080 { oifname LINK meta l4proto tcp snat to HOST }
//!   chain input { hook input priority 0; ct state invalid tcp dport vmap @unmatched }
//! }
//! ```
//! An outside client keeps its source address. Sources that are not unique in the cluster, and
//! containers that connect to a published port, get the host's address. [`nat_table`] shows how
//! the NAT chains attach to their hooks, and [`retries`] shows the remaining chains.

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};

use ipnetwork::IpNetwork;
use weft_api::access::PortMapping;
use weft_collections::{SortedMap, SortedSet};
use weft_planner::access::{HOST_V4, NetworkAccess, PublishedService};
use weft_planner::publish::Protocol;

use super::dispatch::{Dispatch, Key};
use super::expression::{Expressions, Is, Meta, Side, Verdict};
use super::matches::refused_connection;
use super::message::Family;
use super::nat_table::{self, NatTable};
use super::rule::{self, ChainId, Change, Hook, Place};
use super::stale_flows::StaleFlows;
use super::{Firewall, INPUT_HOOK, OUTPUT_HOOK, POSTROUTING_HOOK, PREROUTING_HOOK, maps, retries};
use crate::kernel::error::NetlinkError;
use crate::kernel::identifiers::{CONNECTION_MARK, EGRESS_GROUP, MARK};

pub(super) const TABLE: &str = "weft-access";
const PUBLISHED: &str = "published";
const REFUSED: &str = "refused";
const RETRY: &str = "retry";
const REFUSED_SERVICE: &str = "refused-service";
const BRIDGES: &str = "bridges";
const CONTAINERS: &str = "containers";
const HAIRPIN: &str = "hairpin";
const LEAVING: &str = "leaving";
/// The TCP ports whose clients wait for a backend's replacement.
const WAITING: &str = "waiting";
/// The TCP ports that drop the segments that match no connection.
const UNMATCHED: &str = "unmatched";
/// The verdict maps. Each exists only while it has elements.
const MAPS: [&str; 8] =
    [PUBLISHED, REFUSED, REFUSED_SERVICE, BRIDGES, HAIRPIN, LEAVING, WAITING, UNMATCHED];
/// The name prefix of Docker's user-defined bridges. Uplinks such as `br-lan` have it too.
const BRIDGE_PREFIX: &str = "br-";
const SERVICES: &str = "services";
/// A chain priority that runs before the NAT rules of Docker, CNI plugins and kube-proxy.
const DNAT_PRIORITY: i32 = -110;
const SNAT_PRIORITY: i32 = 90;
/// The mark bits with which kube-proxy and CNI's `portmap` request masquerading.
const MASQUERADE_MARKS: u32 = 0x4000 | 0x2000;
const FAMILIES: [Family; 2] = [Family::Ip, Family::Ip6];

/// The desired rules of a host.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct AccessRules {
    /// The host's address on the underlay.
    pub(crate) host: IpAddr,
    /// Each network's pools and access settings, keyed by the name of its egress link.
    pub(crate) networks: SortedMap<String, (Vec<IpNetwork>, NetworkAccess)>,
    /// The peers' tunnel addresses, if a UDP port is published.
    pub(crate) peers: BTreeSet<IpAddr>,
    /// The name of the link that has the address `host`.
    pub(crate) uplink: Option<String>,
    /// The names of Docker's user-defined bridges.
    pub(crate) bridges: BTreeSet<String>,
}

/// Whether Docker derived this link name from a network's id.
pub(crate) fn is_docker_bridge(name: &str) -> bool {
    let id = name.strip_prefix(BRIDGE_PREFIX);
    id.is_some_and(|id| id.len() == 12 && id.bytes().all(|byte| byte.is_ascii_hexdigit()))
}

impl AccessRules {
    pub(crate) fn publishes(&self) -> bool {
        self.networks.values().any(|(_, access)| !access.published.is_empty())
    }

    /// Each published port and virtual IP, with the backends and clients that are valid for it.
    fn destinations(&self, family: Family) -> SortedMap<Destination, ValidFlows> {
        let mut all = SortedMap::new();
        for (_, access) in self.networks.values() {
            for (address, backends) in &access.virtual_ips {
                let valid = ValidFlows { backends: backends.clone(), from: Vec::new() };
                all.insert(Destination::VirtualIp(*address), valid);
            }
            for service in access.published.values() {
                for port in &service.publication.ports {
                    let backends = service.backends.keys().copied().collect();
                    let from = service.publication.from.clone();
                    all.insert(Destination::Port(*port), ValidFlows { backends, from });
                }
            }
        }
        let is_in_family = |address: IpAddr| address.is_ipv6() == (family == Family::Ip6);
        all.retain(|destination, _| match destination {
            Destination::VirtualIp(address) => is_in_family(*address),
            Destination::Port(port) => port.address.is_none_or(is_in_family),
        });
        all
    }
}

/// The backends and clients that a flow to one published port or virtual IP may have.
#[derive(Debug, Default)]
pub(crate) struct ValidFlows {
    backends: BTreeSet<IpAddr>,
    /// The allowed client prefixes. An empty list allows all clients.
    from: Vec<IpNetwork>,
}

impl ValidFlows {
    pub(super) fn contains(&self, client: IpAddr, backend: IpAddr) -> bool {
        self.backends.contains(&backend)
            && (self.from.is_empty() || self.from.iter().any(|prefix| prefix.contains(client)))
    }

    /// Whether all flows that the previous rules (`before`) allowed are still valid under these
    /// rules. False if there were no backends before: flows that started then were not translated
    /// to any backend.
    pub(super) fn includes(&self, before: &Self) -> bool {
        !before.backends.is_empty()
            && before.backends.is_subset(&self.backends)
            && before.from == self.from
    }
}

/// What a client connects to.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Destination {
    VirtualIp(IpAddr),
    Port(PortMapping),
}

impl Firewall {
    /// Replaces the IPv4 and IPv6 rules, and returns [`Self::access_rule_count`]. Open connections
    /// keep their backends. Adds the changed destinations to `stale`.
    pub(crate) async fn set_access(
        &mut self,
        rules: &AccessRules,
        stale: &mut StaleFlows,
    ) -> Result<usize, NetlinkError> {
        let mut count = 0;
        for family in FAMILIES {
            if !stale.has_table(family) {
                let ports = port_mappings(self, family).await?;
                stale.add_unknown(family, ports.into_iter().map(Destination::Port));
            }
            let table = Table::of(family, rules);
            count += table.rules;
            let outcome = NatTable { family, table: TABLE }.replace(self, table.changes).await;
            match &outcome {
                Ok(()) => _ = stale.replace(family, rules.destinations(family)),
                // The table has either the old or the new rules.
                Err(error) if error.lost_responses() => {
                    let before = stale.replace(family, rules.destinations(family));
                    stale.add_unknown(family, before.into_iter());
                }
                Err(_) => {}
            }
            outcome?;
        }
        Ok(count + self.set_fragmentation(rules).await?)
    }

    /// Reads the published ports of the services that have backends.
    pub(crate) async fn service_ports(
        &mut self,
    ) -> Result<SortedSet<(SocketAddr, Protocol)>, NetlinkError> {
        let mut found = SortedSet::new();
        let unspecified: [IpAddr; 2] = [Ipv4Addr::UNSPECIFIED.into(), Ipv6Addr::UNSPECIFIED.into()];
        for (family, any) in FAMILIES.into_iter().zip(unspecified) {
            found.extend(port_mappings(self, family).await?.into_iter().map(|port| {
                let protocol = if port.is_udp { Protocol::Udp } else { Protocol::Tcp };
                (SocketAddr::new(port.address.unwrap_or(any), port.port), protocol)
            }));
        }
        Ok(found)
    }

    /// The number of rules and verdict map elements in all `weft-access` tables together. A dormant
    /// NAT table counts as one, so that it is neither absent nor intact.
    pub(crate) async fn access_rule_count(&mut self) -> Result<usize, NetlinkError> {
        let mut count = self.count_rules(Family::Netdev, TABLE).await?;
        for family in FAMILIES {
            let rules = self.count_rules(family, TABLE).await?;
            if rules > 0 && (NatTable { family, table: TABLE }).is_active(self).await? {
                count += rules;
                for map in MAPS {
                    count += self.count_elements(family, TABLE, map).await?;
                }
            } else {
                count += rules.min(1);
            }
        }
        Ok(count)
    }
}

/// Reads the published ports from the rule comments of one table.
async fn port_mappings(
    firewall: &mut Firewall,
    family: Family,
) -> Result<Vec<PortMapping>, NetlinkError> {
    let mut rules = firewall.table_rules(family, TABLE).await?;
    rules.retain(|rule| rule.chain.chain.starts_with(PUBLISHED));
    let comments = rules.into_iter().filter_map(|rule| rule.comment);
    Ok(comments.filter_map(|text| text.strip_prefix("weft port ")?.parse().ok()).collect())
}

fn ipv4_loopback() -> IpNetwork {
    IpNetwork::new(Ipv4Addr::LOCALHOST.into(), 8).expect("a valid length")
}

/// The changes that fill the empty table of one address family.
struct Table {
    family: Family,
    host: IpAddr,
    changes: Vec<Change>,
    /// The number of rules and verdict map elements.
    rules: usize,
    maps: SortedMap<&'static str, Dispatch>,
    /// The most recent id given to an nftables map in this transaction.
    last_map: u32,
}

impl Table {
    fn of(family: Family, rules: &AccessRules) -> Self {
        let (changes, maps, last_map) = (Vec::new(), SortedMap::new(), maps::TO_CHAINS);
        let mut table = Self { family, host: rules.host, changes, rules: 0, maps, last_map };
        let networks = rules.networks.iter().filter(|(_, (pools, _))| {
            pools.iter().any(|pool| pool.is_ipv6() == (family == Family::Ip6))
        });
        let networks: Vec<_> = networks.map(|(link, (_, access))| (link, access)).collect();
        if networks.is_empty() {
            return table;
        }
        table.add_base_chains();
        table.add_retry_chains();
        table.add_container_chains(&rules.bridges);
        for (link, access) in networks {
            table.add_network(link, access);
        }
        table.add_lookups();
        table
    }

    fn has(&self, address: IpAddr) -> bool {
        address.is_ipv6() == (self.family == Family::Ip6)
    }

    fn chain(&self, name: &str) -> ChainId {
        ChainId { family: self.family, table: TABLE.to_owned(), chain: name.to_owned() }
    }

    fn add(&mut self, chain: &str, comment: &str, expressions: Expressions) {
        self.rules += 1;
        self.changes.push(rule::add_rule(&self.chain(chain), Place::Tail, comment, expressions));
    }

    /// Adds a rule that only packets with this key in the verdict map traverse.
    fn add_keyed(&mut self, map: &'static str, key: Key, comment: &str, expressions: Expressions) {
        self.rules += 1;
        let map = self.maps.entry(map).or_insert_with(|| Dispatch::new(self.family, TABLE, map));
        map.add(key, comment, expressions);
    }

    /// Creates the verdict maps and the rules that look them up. Filter chains cost every packet of
    /// the host some time, so they exist only while they are needed.
    fn add_lookups(&mut self) {
        let used: SortedSet<_> = self.maps.keys().copied().collect();
        self.rules += self.maps.values().map(Dispatch::key_count).sum::<usize>();
        self.changes
            .extend(std::mem::take(&mut self.maps).into_values().flat_map(Dispatch::create));
        let filter = |number| Hook { kind: "filter", number, priority: 0 };
        if used.contains(WAITING) || used.contains(UNMATCHED) {
            self.changes.push(rule::add_chain(&self.chain("input"), filter(INPUT_HOOK)));
        }
        if used.contains(REFUSED) || used.contains(REFUSED_SERVICE) {
            self.changes.push(rule::add_chain(&self.chain("replies"), filter(PREROUTING_HOOK)));
            let refused = refused_connection().redirected();
            let from_backend = refused.group(Meta::InGroup, Is::Equal, EGRESS_GROUP);
            self.add("replies", "weft refused", from_backend.jump(REFUSED));
        }
        let new = Expressions::default;
        let (tcp, udp) = (Protocol::Tcp as u8, Protocol::Udp as u8);
        for (chain, map, key) in [
            (PUBLISHED, PUBLISHED, new().load_destination_port()),
            ("input", WAITING, new().transport(tcp).load_destination_port()),
            ("input", UNMATCHED, new().invalid_connection().transport(tcp).load_destination_port()),
            (REFUSED, REFUSED, new().transport(tcp).load_original_port(Side::Destination)),
            (REFUSED, REFUSED_SERVICE, new().load_original_destination(self.family)),
            ("postrouting", LEAVING, new().load_meta(Meta::OutName)),
            (CONTAINERS, BRIDGES, new().load_meta(Meta::InName)),
            (HAIRPIN, HAIRPIN, new().transport(tcp).load_original_port(Side::Destination)),
            (HAIRPIN, HAIRPIN, new().transport(udp).load_original_port(Side::Destination)),
        ] {
            if used.contains(map) {
                self.add(chain, &format!("weft {map}"), key.vmap(map));
            }
        }
    }

    fn add_base_chains(&mut self) {
        for (name, number, priority) in [
            ("prerouting", PREROUTING_HOOK, DNAT_PRIORITY),
            ("output", OUTPUT_HOOK, DNAT_PRIORITY),
            ("postrouting", POSTROUTING_HOOK, SNAT_PRIORITY),
        ] {
            self.changes.extend(nat_table::add_chain(&self.chain(name), number, priority));
            self.rules += nat_table::PASSES.len();
        }
        self.changes.push(rule::add_called_chain(&self.chain(PUBLISHED)));
        self.changes.push(maps::add_map_to_chains(self.family, TABLE, SERVICES));
        let new = Expressions::default;
        if self.family == Family::Ip6 {
            // Skip DNAT for connections to `::1`. Their source is `::1` too, and the kernel cannot
            // route packets from that address to a container.
            let loopback = IpAddr::from(Ipv6Addr::LOCALHOST).into();
            let to_loopback = new().own_address(Side::Destination, Is::Equal, loopback);
            self.add("output", "weft v6 loopback", to_loopback.verdict(Verdict::Accept));
        } else {
            // Skip DNAT for packets to 127.0.0.0/8. Another machine on the link can send them to
            // this host, and the kernel's own check would run only after DNAT has changed the
            // address.
            let to_loopback = new().own_address(Side::Destination, Is::Equal, ipv4_loopback());
            self.add("prerouting", "weft loopback", to_loopback.verdict(Verdict::Accept));
        }
        for chain in ["prerouting", "output"] {
            self.add(chain, "weft ports", new().jump(PUBLISHED));
        }
        self.add(
            "output",
            "weft services",
            new().load_address(Side::Destination, self.family).vmap(SERVICES),
        );
    }

    fn add_retry_chains(&mut self) {
        self.changes.extend(retries::sets(self.family, TABLE, &mut self.last_map));
        for chain in [REFUSED, RETRY] {
            self.changes.push(rule::add_called_chain(&self.chain(chain)));
        }
        for rule in retries::rules(self.family) {
            self.add(RETRY, "weft retry", rule);
        }
    }

    /// Selects the connections that local containers make to a published port, which need SNAT. A
    /// backend would otherwise reply directly to a Weft container, so the reply would not be
    /// translated back. The addresses on Docker's bridges are not unique across hosts.
    fn add_container_chains(&mut self, bridges: &BTreeSet<String>) {
        for chain in [CONTAINERS, HAIRPIN] {
            self.changes.push(rule::add_called_chain(&self.chain(chain)));
        }
        let new = Expressions::default;
        let from_weft = new().group(Meta::InGroup, Is::Equal, EGRESS_GROUP);
        for from in [from_weft, new().link_prefix(Meta::InName, "docker")] {
            self.add(CONTAINERS, "weft container", from.jump(HAIRPIN));
        }
        for bridge in bridges {
            self.add_keyed(BRIDGES, Key::Link(bridge.clone()), "weft bridge", new().jump(HAIRPIN));
        }
    }

    fn add_network(&mut self, link: &str, access: &NetworkAccess) {
        for (address, backends) in &access.virtual_ips {
            let backends: Vec<_> = backends.iter().copied().filter(|ip| self.has(*ip)).collect();
            if self.has(*address) && !backends.is_empty() {
                let name = format!("to-{}", address.to_string().replace(':', "_"));
                self.add_balancer(&name, &backends, false, None);
                if backends.len() > 1 {
                    let retry = Expressions::default().jump(RETRY);
                    self.add_keyed(REFUSED_SERVICE, Key::Address(*address), "weft service", retry);
                }
                let element = [(*address, name.as_str())].into_iter();
                self.changes.extend(maps::add_goto_elements(self.family, TABLE, SERVICES, element));
            }
        }
        for service in access.published.values() {
            let slots = service.slots(self.family == Family::Ip6);
            for port in &service.publication.ports {
                if port.address.is_none_or(|address| self.has(address)) {
                    self.add_port(link, service, *port, &slots);
                }
            }
        }
        let (new, key) = (Expressions::default, || Key::Link(link.to_owned()));
        if self.family == Family::Ip {
            let transit = IpAddr::from(HOST_V4).into();
            for source in [transit, ipv4_loopback()] {
                let from = new().own_address(Side::Source, Is::Equal, source);
                let from = if access.is_exposed { from } else { from.redirected() };
                self.add_keyed(LEAVING, key(), "weft from this host", self.snat(from));
            }
        }
        if access.is_kubernetes {
            let marked = new().mark_bits(MASQUERADE_MARKS, Is::Other, 0);
            self.add_keyed(LEAVING, key(), "weft kube-proxy", self.snat(marked));
        }
        self.add_keyed(LEAVING, key(), "weft published", new().redirected().jump(CONTAINERS));
    }

    fn add_port(
        &mut self,
        link: &str,
        service: &PublishedService,
        port: PortMapping,
        slots: &[IpAddr],
    ) {
        let protocol = if port.is_udp { Protocol::Udp } else { Protocol::Tcp } as u8;
        let comment = format!("weft port {port}");
        let key = || Key::Port(port.port);
        let mut matching = Expressions::default().destination_port(protocol, port.port);
        if let Some(address) = port.address.filter(|address| !address.is_unspecified()) {
            matching = matching.own_address(Side::Destination, Is::Equal, address.into());
        }
        if !port.is_udp && service.awaits_replacement && service.backends.is_empty() {
            self.add_keyed(WAITING, key(), &comment, matching.clone().verdict(Verdict::Drop));
        } else if !port.is_udp {
            // Drop TCP segments that conntrack considers invalid. They skip DNAT, so the host would
            // answer with a reset that ends the client's connection.
            self.add_keyed(UNMATCHED, key(), &comment, matching.clone().verdict(Verdict::Drop));
        }
        if slots.is_empty() {
            return;
        }
        let has_several = service.backends.keys().filter(|ip| self.has(**ip)).count() > 1;
        if !port.is_udp && (has_several || service.awaits_replacement) {
            self.add_keyed(REFUSED, key(), &comment, Expressions::default().jump(RETRY));
        }
        let chain = format!("port-{}", self.last_map);
        self.add_balancer(&chain, slots, service.publication.sticky, Some((protocol, port.target)));
        let forward = |rule: Expressions| rule.local_destination().jump(&chain);
        if service.publication.from.is_empty() {
            self.add_keyed(PUBLISHED, key(), &comment, forward(matching.clone()));
        }
        for source in &service.publication.from {
            if self.has(source.ip()) {
                let from = matching.clone().own_address(Side::Source, Is::Equal, *source);
                self.add_keyed(PUBLISHED, key(), &comment, forward(from));
            }
        }
        let to_backend = Expressions::default().link(Meta::OutName, link).transport(protocol);
        self.add_keyed(HAIRPIN, key(), &comment, self.snat(to_backend));
    }

    /// `target` is the protocol and the backends' port.
    fn add_balancer(
        &mut self,
        chain: &str,
        slots: &[IpAddr],
        sticky: bool,
        target: Option<(u8, u16)>,
    ) {
        self.last_map += 1;
        self.changes.push(rule::add_called_chain(&self.chain(chain)));
        let map = maps::map_to_addresses(self.family, TABLE, self.last_map, slots.iter().copied());
        self.changes.extend(map);
        let count = u32::try_from(slots.len()).unwrap_or(u32::MAX);
        // Without a match on the protocol, `nft` cannot load a saved ruleset that has this rule.
        let (protocol, port) = target.unzip();
        let matching = protocol.map(|protocol| Expressions::default().transport(protocol));
        let marked =
            matching.unwrap_or_default().mark_connection(CONNECTION_MARK).mark_packet(MARK);
        let slot =
            if sticky { marked.hash_of_source(self.family, count) } else { marked.random(count) };
        let dnat = slot.dnat_by_map(self.family, (maps::ANONYMOUS_NAME, self.last_map), port);
        self.add(chain, "weft service", dnat);
    }

    /// Adds SNAT to the host's underlay address. If that address is not in this table's family, the
    /// rule masquerades, and the kernel selects the source address.
    fn snat(&self, matching: Expressions) -> Expressions {
        if self.has(self.host) { matching.snat(self.host) } else { matching.masquerade() }
    }
}
