//! The host's NAT rules for exposed networks and published services.
//!
//! ```text
//! table ip weft-access {                  # the same in a table ip6
//!   chain prerouting { hook prerouting priority -110; fib daddr type local jump published }
//!   chain output {
//!     hook output priority -110; fib daddr type local jump published; ip daddr vmap @services
//!   }
//!   chain published { ip saddr FROM tcp dport 8080 jump port-0 }
//!   chain port-0 { MARK dnat to numgen random mod 2 map { 0 : A, 1 : B } : 80 }
//!   chain to-VIRTUAL { MARK dnat to numgen random mod 2 map { 0 : A, 1 : B } }
//!   chain postrouting { hook postrouting priority 90; oifname LINK … snat to HOST }
//!   chain input { hook input priority 0; ct state invalid tcp dport 8080 drop }
//! }
//! ```
//! An outside client keeps its source address. Sources that are not unique in the cluster, and
//! containers that connect to a published port, get the host's address. [`retries`] shows the
//! remaining chains.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};

use ipnetwork::IpNetwork;
use weft_api::access::PortMapping;
use weft_planner::access::{HOST_V4, NetworkAccess, PublishedService};
use weft_planner::publish::Protocol;

use super::expression::{Expressions, Is, Meta, Side, Verdict};
use super::matches::refused_connection;
use super::message::Family;
use super::rule::{self, ChainId, Change, Hook, Place};
use super::{Firewall, INPUT_HOOK, OUTPUT_HOOK, POSTROUTING_HOOK, PREROUTING_HOOK, maps, retries};
use crate::kernel::error::NetlinkError;
use crate::kernel::identifiers::{CONNECTION_MARK, EGRESS_GROUP, MARK};

pub(super) const TABLE: &str = "weft-access";
const PUBLISHED: &str = "published";
const REFUSED: &str = "refused";
const RETRY: &str = "retry";
const BRIDGES: &str = "bridges";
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
    pub(crate) networks: BTreeMap<String, (Vec<IpNetwork>, NetworkAccess)>,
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
    pub(super) fn destinations(&self) -> BTreeMap<Destination, ValidFlows> {
        let mut all = BTreeMap::new();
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
        all
    }
}

/// The backends and clients that a flow to one published port or virtual IP may have.
#[derive(Debug, Default)]
pub(super) struct ValidFlows {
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
pub(super) enum Destination {
    VirtualIp(IpAddr),
    Port(PortMapping),
}

impl Firewall {
    /// Atomically replaces the IPv4 and IPv6 tables, and returns the number of rules. Open
    /// connections keep their backends.
    pub(crate) async fn set_access(&mut self, rules: &AccessRules) -> Result<usize, NetlinkError> {
        let tables = FAMILIES.map(|family| Table::of(family, rules));
        let count: usize = tables.iter().map(|table| table.rules).sum();
        let changes = tables.into_iter().flat_map(|table| table.changes).collect();
        self.transact(|| format!("set the rules of table `{TABLE}`"), changes).await?;
        Ok(count + self.set_fragmentation(rules).await?)
    }

    /// Reads the published ports of the services that have backends.
    pub(crate) async fn service_ports(
        &mut self,
    ) -> Result<BTreeSet<(SocketAddr, Protocol)>, NetlinkError> {
        let mut found = BTreeSet::new();
        let unspecified: [IpAddr; 2] = [Ipv4Addr::UNSPECIFIED.into(), Ipv6Addr::UNSPECIFIED.into()];
        for (family, any) in FAMILIES.into_iter().zip(unspecified) {
            let chain = ChainId { family, table: TABLE.to_owned(), chain: PUBLISHED.to_owned() };
            found.extend(self.comments(&chain).await?.iter().filter_map(|comment| {
                let port: PortMapping = comment.strip_prefix("weft port ")?.parse().ok()?;
                let protocol = if port.is_udp { Protocol::Udp } else { Protocol::Tcp };
                Some((SocketAddr::new(port.address.unwrap_or(any), port.port), protocol))
            }));
        }
        Ok(found)
    }

    /// The number of rules in all `weft-access` tables together.
    pub(crate) async fn access_rule_count(&mut self) -> Result<usize, NetlinkError> {
        let ipv4 = self.count_rules(Family::Ip, TABLE).await?;
        let uplink = self.count_rules(Family::Netdev, TABLE).await?;
        Ok(ipv4 + uplink + self.count_rules(Family::Ip6, TABLE).await?)
    }
}

fn ipv4_loopback() -> IpNetwork {
    IpNetwork::new(Ipv4Addr::LOCALHOST.into(), 8).expect("a valid length")
}

/// The changes that recreate the table of one address family.
struct Table {
    family: Family,
    host: IpAddr,
    changes: Vec<Change>,
    rules: usize,
    /// The most recent id given to an nftables map in this transaction.
    last_map: u32,
}

impl Table {
    fn of(family: Family, rules: &AccessRules) -> Self {
        // Add the table first, so that the deletion cannot fail.
        let changes = vec![rule::add_table(family, TABLE), rule::delete_table(family, TABLE)];
        // Map ids must be unique in the transaction, which covers both families. So the IPv6 ids
        // start far above the IPv4 ids.
        let last_map = if family == Family::Ip { maps::TO_CHAINS } else { 1 << 24 };
        let mut table = Self { family, host: rules.host, changes, rules: 0, last_map };
        let networks = rules.networks.iter().filter(|(_, (pools, _))| {
            pools.iter().any(|pool| pool.is_ipv6() == (family == Family::Ip6))
        });
        let networks: Vec<_> = networks.map(|(link, (_, access))| (link, access)).collect();
        if networks.is_empty() {
            return table;
        }
        table.add_base_chains();
        table.add_retry_chains();
        table.add_bridges(&rules.bridges);
        for (link, access) in networks {
            table.add_network(link, access);
        }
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

    fn add_base_chains(&mut self) {
        self.changes.push(rule::add_table(self.family, TABLE));
        for (name, kind, number, priority) in [
            ("prerouting", "nat", PREROUTING_HOOK, DNAT_PRIORITY),
            ("output", "nat", OUTPUT_HOOK, DNAT_PRIORITY),
            ("postrouting", "nat", POSTROUTING_HOOK, SNAT_PRIORITY),
            ("input", "filter", INPUT_HOOK, 0),
            ("replies", "filter", PREROUTING_HOOK, 0),
        ] {
            self.changes.push(rule::add_chain(&self.chain(name), Hook { kind, number, priority }));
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
            self.add(chain, "weft local destination", new().local_destination().jump(PUBLISHED));
        }
        self.add("output", "weft services", new().destination_vmap(self.family, SERVICES));
    }

    fn add_retry_chains(&mut self) {
        self.changes.extend(retries::sets(self.family, TABLE, &mut self.last_map));
        for chain in [REFUSED, RETRY] {
            self.changes.push(rule::add_called_chain(&self.chain(chain)));
        }
        let refused = refused_connection().redirected();
        let from_backend = refused.group(Meta::InGroup, Is::Equal, EGRESS_GROUP);
        self.add("replies", "weft refused", from_backend.jump(REFUSED));
        for rule in retries::rules(self.family) {
            self.add(RETRY, "weft retry", rule);
        }
    }

    fn add_bridges(&mut self, bridges: &BTreeSet<String>) {
        self.changes.push(rule::add_called_chain(&self.chain(BRIDGES)));
        for bridge in bridges {
            let snat = self.snat(Expressions::default().link(Meta::InName, bridge));
            self.add(BRIDGES, "weft bridge", snat);
        }
    }

    fn add_network(&mut self, link: &str, access: &NetworkAccess) {
        for (address, backends) in &access.virtual_ips {
            let backends: Vec<_> = backends.iter().copied().filter(|ip| self.has(*ip)).collect();
            if self.has(*address) && !backends.is_empty() {
                let name = format!("to-{}", address.to_string().replace(':', "_"));
                self.add_balancer(&name, &backends, false, None);
                if backends.len() > 1 {
                    let to_service = Expressions::default().original_destination(*address);
                    self.add(REFUSED, "weft service", to_service.jump(RETRY));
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
        let leaving = || Expressions::default().link(Meta::OutName, link);
        if self.family == Family::Ip {
            let transit = IpAddr::from(HOST_V4).into();
            for source in [transit, ipv4_loopback()] {
                let from = leaving().own_address(Side::Source, Is::Equal, source);
                let from = if access.is_exposed { from } else { from.redirected() };
                self.add_snat("weft from this host", from);
            }
        }
        if access.is_kubernetes {
            self.add_snat("weft kube-proxy", leaving().with_mark_bit(MASQUERADE_MARKS));
        }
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
        let mut matching = Expressions::default().destination_port(protocol, port.port);
        if let Some(address) = port.address.filter(|address| !address.is_unspecified()) {
            matching = matching.own_address(Side::Destination, Is::Equal, address.into());
        }
        if !port.is_udp && service.awaits_replacement && service.backends.is_empty() {
            self.add("input", &comment, matching.clone().verdict(Verdict::Drop));
        } else if !port.is_udp {
            // Drop TCP segments that conntrack considers invalid. They skip DNAT, so the host would
            // answer with a reset that ends the client's connection.
            let invalid = matching.clone().invalid_connection().verdict(Verdict::Drop);
            self.add("input", &comment, invalid);
        }
        if slots.is_empty() {
            return;
        }
        let has_several = service.backends.keys().filter(|ip| self.has(**ip)).count() > 1;
        if !port.is_udp && (has_several || service.awaits_replacement) {
            let tcp = Expressions::default().transport(protocol);
            self.add(REFUSED, &comment, tcp.original_destination_port(port.port).jump(RETRY));
        }
        let chain = format!("port-{}", self.last_map);
        self.add_balancer(&chain, slots, service.publication.sticky, Some((protocol, port.target)));
        if service.publication.from.is_empty() {
            self.add(PUBLISHED, &comment, matching.clone().jump(&chain));
        }
        for source in &service.publication.from {
            if self.has(source.ip()) {
                let from = matching.clone().own_address(Side::Source, Is::Equal, *source);
                self.add(PUBLISHED, &comment, from.jump(&chain));
            }
        }
        // Apply SNAT to connections that local containers make to the published port. A backend
        // would otherwise reply directly to a Weft container, so the reply would not be translated
        // back. Containers on Docker's bridges need SNAT because their addresses are not unique
        // across hosts.
        let from_weft = Expressions::default().group(Meta::InGroup, Is::Equal, EGRESS_GROUP);
        let named = |prefix| Expressions::default().link_prefix(Meta::InName, prefix);
        let to_port = |from: Expressions| {
            let forwarded = from.link(Meta::OutName, link).redirected().transport(protocol);
            forwarded.original_destination_port(port.port)
        };
        for from in [from_weft, named("docker")] {
            self.add_snat(&comment, to_port(from));
        }
        self.add("postrouting", &comment, to_port(named(BRIDGE_PREFIX)).jump(BRIDGES));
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

    fn add_snat(&mut self, comment: &str, matching: Expressions) {
        self.add("postrouting", comment, self.snat(matching));
    }
}
