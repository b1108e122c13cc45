//! The host's NAT rules for exposed networks and published services.
//!
//! ```text
//! table ip weft-access {                  # the same in a table ip6
//!   chain prerouting { jump published }
//!   chain output { jump published; ip daddr vmap @services }
//!   chain published { th dport vmap @published }
//!   chain published-8080 { tcp dport 8080 ip saddr FROM fib daddr type local jump to-8080-tcp }
//!   chain to-8080-tcp { MARK dnat to numgen random mod 2 map { 0 : A, 1 : B } : 80 }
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
//! containers that connect to a published port, get the host's address. [`retries`] shows the
//! remaining chains.

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};

use ipnetwork::IpNetwork;
use weft_api::access::PortMapping;
use weft_collections::{SortedMap, SortedSet};
use weft_planner::access::{HOST_V4, NetworkAccess, PublishedService};
use weft_planner::publish::Protocol;

use super::balancing::{self, Selection};
use super::expression::{Expressions, Is, Meta, Side, TCP, UDP, Verdict};
use super::matches::refused_connection;
use super::message::Family;
use super::reconcile::reconcile;
use super::retries::{self, RETRY};
use super::stale_flows::StaleFlows;
use super::table::{Hook, Key, Table, TableId};
use super::{
    Firewall, INPUT_HOOK, OUTPUT_HOOK, POSTROUTING_HOOK, PREROUTING_HOOK, fragments, installed,
    resets,
};
use crate::kernel::error::NetlinkError;
use crate::kernel::identifiers::{CONNECTION_MARK, EGRESS_GROUP, MARK, SERVICE_PORT_MARK};

pub(super) const TABLE: &str = "weft-access";
const PUBLISHED: &str = "published";
const REFUSED: &str = "refused";
const REFUSED_SERVICE: &str = "refused-service";
const BRIDGES: &str = "bridges";
const CONTAINERS: &str = "containers";
const HAIRPIN: &str = "hairpin";
const LEAVING: &str = "leaving";
/// The TCP ports whose clients wait for a backend's replacement.
const WAITING: &str = "waiting";
/// The TCP ports that drop the segments that match no connection.
const UNMATCHED: &str = "unmatched";
/// The name prefix of Docker's user-defined bridges. Uplinks such as `br-lan` have it too.
const BRIDGE_PREFIX: &str = "br-";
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
    /// On a mesh node, the address that replaces `host`, which another site may use too.
    pub(crate) mesh_address: Option<IpAddr>,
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
        let is_in_family = |address| Family::of(address) == family;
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

impl AccessRules {
    /// Applies the rules, and adds the changed destinations to `stale`. Open connections keep their
    /// backends. Returns whether the kernel accepts the table of [`fragments`].
    pub(crate) async fn apply(
        &self,
        firewall: &mut Firewall,
        stale: &mut StaleFlows,
    ) -> Result<bool, NetlinkError> {
        for family in FAMILIES {
            if !stale.has_table(family) {
                // A port without backends can have connections, but no `PUBLISHED` rule.
                let ports = port_mappings(firewall, family, "").await?;
                stale.add_unknown(family, ports.into_iter().map(Destination::Port));
            }
            let outcome = reconcile(firewall, &Builder::build(family, self)).await;
            match &outcome {
                Ok(_) => _ = stale.replace(family, self.destinations(family)),
                // The table has either the old or the new rules.
                Err(error) if error.lost_responses() => {
                    let before = stale.replace(family, self.destinations(family));
                    stale.add_unknown(family, before.into_iter());
                }
                Err(_) => {}
            }
            outcome?;
        }
        if !self.networks.values().any(|(_, access)| access.is_exposed) {
            resets::remove(firewall).await?;
        }
        match reconcile(firewall, &fragments::table(self)).await {
            // Published ports also work on a kernel that lacks the hook or forbids the rewrite.
            Err(error @ NetlinkError::Refused { .. }) => {
                tracing::debug!(%error, "cannot fragment datagrams to published ports");
                Ok(false)
            }
            outcome => outcome.map(|_| true),
        }
    }

    /// Repairs the applied rules. Returns whether the NAT rules differed.
    pub(crate) async fn repair(
        &self,
        firewall: &mut Firewall,
        has_fragments: bool,
    ) -> Result<bool, NetlinkError> {
        let mut differed = false;
        for family in FAMILIES {
            differed |= reconcile(firewall, &Builder::build(family, self)).await?;
        }
        if has_fragments {
            reconcile(firewall, &fragments::table(self)).await?;
        }
        Ok(differed)
    }
}

impl Firewall {
    /// Reads the published ports of the services that have backends.
    pub(crate) async fn service_ports(
        &mut self,
    ) -> Result<SortedSet<(SocketAddr, Protocol)>, NetlinkError> {
        let mut found = SortedSet::new();
        let unspecified: [IpAddr; 2] = [Ipv4Addr::UNSPECIFIED.into(), Ipv6Addr::UNSPECIFIED.into()];
        for (family, any) in FAMILIES.into_iter().zip(unspecified) {
            found.extend(port_mappings(self, family, PUBLISHED).await?.into_iter().map(|port| {
                let protocol = if port.is_udp { Protocol::Udp } else { Protocol::Tcp };
                (SocketAddr::new(port.address.unwrap_or(any), port.port), protocol)
            }));
        }
        Ok(found)
    }
}

/// Reads the published ports from the rule comments of the chains whose names start with `prefix`.
async fn port_mappings(
    firewall: &mut Firewall,
    family: Family,
    prefix: &str,
) -> Result<Vec<PortMapping>, NetlinkError> {
    let installed = installed::read(firewall, &TableId::new(family, TABLE)).await?;
    let chains = installed.chains.keys().filter(|name| name.starts_with(prefix));
    let comments = chains.flat_map(|chain| installed.comments(chain));
    Ok(comments.filter_map(|text| text.strip_prefix("weft port ")?.parse().ok()).collect())
}

fn ipv4_loopback() -> IpNetwork {
    IpNetwork::new(Ipv4Addr::LOCALHOST.into(), 8).expect("a valid length")
}

fn marked(matching: Expressions, more_bits: u32) -> Expressions {
    matching.mark_connection(CONNECTION_MARK | more_bits).mark_packet(MARK)
}

/// Builds the table of one address family.
struct Builder {
    family: Family,
    /// The source of the host's connections, as containers see it.
    host: IpAddr,
    /// The host's address on the underlay, if `host` replaces it.
    replaced: Option<IpAddr>,
    table: Table,
}

impl Builder {
    fn build(family: Family, rules: &AccessRules) -> Table {
        let mesh_address = rules.mesh_address.filter(|address| Family::of(*address) == family);
        let replaced = mesh_address.map(|_| rules.host).filter(|it| Family::of(*it) == family);
        let host = mesh_address.unwrap_or(rules.host);
        let mut builder = Self { family, host, replaced, table: Table::new(family, TABLE) };
        let networks = rules
            .networks
            .iter()
            .filter(|(_, (pools, _))| pools.iter().any(|pool| Family::of(pool.ip()) == family));
        let networks: Vec<_> = networks.map(|(link, (_, access))| (link, access)).collect();
        if networks.is_empty() {
            return builder.table;
        }
        builder.add_base_chains();
        retries::add(&mut builder.table);
        builder.add_container_chains(&rules.bridges);
        for (link, access) in networks {
            builder.add_network(link, access);
        }
        builder.add_lookups();
        builder.table
    }

    fn has(&self, address: IpAddr) -> bool {
        Family::of(address) == self.family
    }

    /// Adds the rules that look up the verdict maps. Filter chains cost every packet of the host
    /// some time, so they exist only while they are needed.
    fn add_lookups(&mut self) {
        let used: SortedSet<_> = self.table.sets.keys().cloned().collect();
        if used.contains(WAITING) || used.contains(UNMATCHED) {
            self.table.base_chain("input", Hook::filter(INPUT_HOOK, 0));
        }
        if used.contains(REFUSED) || used.contains(REFUSED_SERVICE) {
            self.table.base_chain("replies", Hook::filter(PREROUTING_HOOK, 0));
            let refused = refused_connection().redirected();
            let from_backend = refused.group(Meta::InGroup, Is::Equal, EGRESS_GROUP);
            self.table.rule("replies", "weft refused", from_backend.jump(REFUSED));
        }
        let new = Expressions::default;
        for (chain, map, key) in [
            (PUBLISHED, PUBLISHED, new().load_destination_port()),
            ("input", WAITING, new().transport(TCP).load_destination_port()),
            ("input", UNMATCHED, new().invalid_connection().transport(TCP).load_destination_port()),
            (REFUSED, REFUSED, new().transport(TCP).load_original_port(Side::Destination)),
            (REFUSED, REFUSED_SERVICE, new().load_original_destination(self.family)),
            ("postrouting", LEAVING, new().load_meta(Meta::OutName)),
            (CONTAINERS, BRIDGES, new().load_meta(Meta::InName)),
            (HAIRPIN, HAIRPIN, new().transport(TCP).load_original_port(Side::Destination)),
            (HAIRPIN, HAIRPIN, new().transport(UDP).load_original_port(Side::Destination)),
        ] {
            if used.contains(map) {
                self.table.rule(chain, &format!("weft {map}"), key.vmap(map));
            }
        }
    }

    fn add_base_chains(&mut self) {
        for (name, number, priority) in [
            ("prerouting", PREROUTING_HOOK, DNAT_PRIORITY),
            ("output", OUTPUT_HOOK, DNAT_PRIORITY),
            ("postrouting", POSTROUTING_HOOK, SNAT_PRIORITY),
        ] {
            self.table.nat_chain(name, number, priority);
        }
        self.table.chain(PUBLISHED);
        let new = Expressions::default;
        if self.family == Family::Ip6 {
            // Skip DNAT for connections to `::1`. Their source is `::1` too, and the kernel cannot
            // route packets from that address to a container.
            let loopback = IpAddr::from(Ipv6Addr::LOCALHOST).into();
            let to_loopback = new().own_address(Side::Destination, Is::Equal, loopback);
            self.table.rule("output", "weft v6 loopback", to_loopback.verdict(Verdict::Accept));
        } else {
            // Skip DNAT for packets to 127.0.0.0/8. Another machine on the link can send them to
            // this host, and the kernel's own check would run only after DNAT has changed the
            // address.
            let to_loopback = new().own_address(Side::Destination, Is::Equal, ipv4_loopback());
            self.table.rule("prerouting", "weft loopback", to_loopback.verdict(Verdict::Accept));
        }
        for chain in ["prerouting", "output"] {
            self.table.rule(chain, "weft ports", new().jump(PUBLISHED));
        }
        balancing::add_lookup(&mut self.table, "output");
    }

    /// Selects the connections that local containers make to a published port, which need SNAT. A
    /// backend would otherwise reply directly to a Weft container, so the reply would not be
    /// translated back. The addresses on Docker's bridges are not unique across hosts.
    fn add_container_chains(&mut self, bridges: &BTreeSet<String>) {
        self.table.chain(HAIRPIN);
        let new = Expressions::default;
        let from_weft = new().group(Meta::InGroup, Is::Equal, EGRESS_GROUP);
        for from in [from_weft, new().link_prefix(Meta::InName, "docker")] {
            self.table.rule(CONTAINERS, "weft container", from.jump(HAIRPIN));
        }
        for bridge in bridges {
            self.table.keyed_rule(BRIDGES, Key::Link(bridge), "weft bridge", new().jump(HAIRPIN));
        }
    }

    fn add_network(&mut self, link: &str, access: &NetworkAccess) {
        for (address, backends) in &access.virtual_ips {
            let backends: Vec<_> = backends.iter().copied().filter(|ip| self.has(*ip)).collect();
            if self.has(*address) && !backends.is_empty() {
                let dnat = marked(Expressions::default(), 0).balance(
                    self.family,
                    (Selection::Random, &backends),
                    None,
                );
                balancing::add_virtual_ip(&mut self.table, *address, dnat);
                if backends.len() > 1 {
                    let retry = Expressions::default().jump(RETRY);
                    self.table.keyed_rule(
                        REFUSED_SERVICE,
                        Key::Address(*address),
                        "weft service",
                        retry,
                    );
                }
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
        let (new, key) = (Expressions::default, || Key::Link(link));
        if self.family == Family::Ip {
            let transit = IpAddr::from(HOST_V4).into();
            for source in
                [transit, ipv4_loopback()].into_iter().chain(self.replaced.map(IpNetwork::from))
            {
                let from = new().own_address(Side::Source, Is::Equal, source);
                let from = if access.is_exposed { from } else { from.redirected() };
                self.table.keyed_rule(LEAVING, key(), "weft from this host", self.snat(from));
            }
        }
        if access.is_kubernetes {
            let requested = new().mark_bits(MASQUERADE_MARKS, Is::Other, 0);
            self.table.keyed_rule(LEAVING, key(), "weft kube-proxy", self.snat(requested));
        }
        self.table.keyed_rule(
            LEAVING,
            key(),
            "weft published",
            new().redirected().jump(CONTAINERS),
        );
    }

    fn add_port(
        &mut self,
        link: &str,
        service: &PublishedService,
        port: PortMapping,
        slots: &[IpAddr],
    ) {
        let protocol = if port.is_udp { UDP } else { TCP };
        let comment = format!("weft port {port}");
        let key = || Key::Port(port.port);
        let mut matching = Expressions::default().destination_port(protocol, port.port);
        if let Some(address) = port.address.filter(|address| !address.is_unspecified()) {
            matching = matching.own_address(Side::Destination, Is::Equal, address.into());
        }
        if !port.is_udp {
            // `UNMATCHED` drops TCP segments that conntrack considers invalid. They skip DNAT, so
            // the host would answer with a reset that ends the client's connection.
            let unmatched = matching.clone().verdict(Verdict::Drop);
            self.table.keyed_rule(UNMATCHED, key(), &comment, unmatched);
            if service.awaits_replacement && service.backends.is_empty() {
                // Only a SYN waits. The host resets the connections of a backend that is gone.
                let syn = matching.clone().tcp_ack_flag(Is::Other);
                self.table.keyed_rule(WAITING, key(), &comment, syn.verdict(Verdict::Drop));
            }
        }
        if slots.is_empty() {
            return;
        }
        let has_several = service.backends.keys().filter(|ip| self.has(**ip)).count() > 1;
        if !port.is_udp && (has_several || service.awaits_replacement) {
            self.table.keyed_rule(REFUSED, key(), &comment, Expressions::default().jump(RETRY));
        }
        // An old rule can jump to a new chain during a commit, so the name must identify the port.
        let chain = format!("to-{}-{}", port.port, if port.is_udp { "udp" } else { "tcp" });
        let chain = port.address.map_or(chain.clone(), |ip| Key::Address(ip).chain(&chain));
        let selection =
            if service.publication.sticky { Selection::BySource } else { Selection::Random };
        // Without a match on the protocol, `nft` cannot load a saved ruleset that has this rule.
        let dnat = marked(Expressions::default().transport(protocol), SERVICE_PORT_MARK);
        let dnat = dnat.balance(self.family, (selection, slots), Some(port.target));
        self.table.rule(&chain, "weft service", dnat);
        let forward = |rule: Expressions| rule.local_destination().jump(&chain);
        if service.publication.from.is_empty() {
            self.table.keyed_rule(PUBLISHED, key(), &comment, forward(matching.clone()));
        }
        for source in &service.publication.from {
            if self.has(source.ip()) {
                let from = matching.clone().own_address(Side::Source, Is::Equal, *source);
                self.table.keyed_rule(PUBLISHED, key(), &comment, forward(from));
            }
        }
        let to_backend = Expressions::default().link(Meta::OutName, link).transport(protocol);
        self.table.keyed_rule(HAIRPIN, key(), &comment, self.snat(to_backend));
    }

    /// Adds SNAT to the host's underlay address. If that address is not in this table's family, the
    /// rule masquerades, and the kernel selects the source address.
    fn snat(&self, matching: Expressions) -> Expressions {
        if self.has(self.host) { matching.snat(self.host) } else { matching.masquerade() }
    }
}
