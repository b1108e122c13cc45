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

use ipnetwork::IpNetwork;

use super::access::is_docker_bridge;
use super::expression::{Expressions, Is, Meta, Side, UDP, Verdict};
use super::message::Family;
use super::reconcile::reconcile;
use super::senders::{self, SenderFilter};
use super::table::{Hook, Table, TableId};
use super::{EGRESS_GROUP, FORWARD_HOOK, Firewall, INPUT_HOOK, NetlinkError, installed};

pub(crate) const TABLE: &str = "weft-guard";
const INPUT: &str = "input";
const SOURCES: &str = "sources";
const MULTIHOMED: &str = "multihomed";
const VXLAN: &str = "vxlan";
const FROM: &str = "weft from ";
const VXLAN_PORT: &str = "weft vxlan ";
/// Name prefixes of the bridges that Docker, Podman, nerdctl and CNI's `bridge` create.
pub(crate) const ENGINE_BRIDGES: [&str; 5] = ["docker", "br-", "podman", "nerdctl", "cni"];

/// Whether an interface is exempt from the rules for container engines' bridges, although its name
/// looks like such a bridge. The uplink and the operator's own `br-` bridges are exempt, because
/// they may carry other nodes' traffic.
pub(crate) fn is_exempt(name: &str, uplink: Option<&str>) -> bool {
    let is_operators = name.starts_with("br-") && !is_docker_bridge(name);
    let matches = ENGINE_BRIDGES.iter().any(|prefix| name.starts_with(prefix));
    is_operators || matches && uplink == Some(name)
}

/// What may leave a network's namespace for the host. The rules' comments store these values,
/// because a restarted agent learns them one at a time.
#[derive(Debug)]
pub(crate) struct NetworkGuard {
    /// The sources that may leave.
    pub(crate) pools: Vec<IpNetwork>,
    /// The addresses that the network's containers have in other networks.
    pub(crate) multihomed: Vec<IpNetwork>,
    /// The destination port that is blocked.
    pub(crate) vxlan_port: Option<u16>,
}

impl NetworkGuard {
    pub(crate) async fn read(firewall: &mut Firewall) -> Result<Self, NetlinkError> {
        let installed = installed::read(firewall, &TableId::new(Family::Inet, TABLE)).await?;
        let [pools, multihomed] = [SOURCES, MULTIHOMED].map(|chain| {
            installed.comments(chain).filter_map(|it| it.strip_prefix(FROM)?.parse().ok()).collect()
        });
        let vxlan_port =
            installed.comments(VXLAN).find_map(|it| it.strip_prefix(VXLAN_PORT)?.parse().ok());
        Ok(Self { pools, multihomed, vxlan_port })
    }

    pub(crate) async fn apply(&self, firewall: &mut Firewall) -> Result<(), NetlinkError> {
        let mut table = Table::new(Family::Inet, TABLE);
        let leaving = || Expressions::default().group(Meta::OutGroup, Is::Equal, EGRESS_GROUP);
        for (chain, sources) in [(SOURCES, &self.pools), (MULTIHOMED, &self.multihomed)] {
            for source in sources {
                let from = Expressions::default().address(Side::Source, Is::Equal, *source);
                table.rule(chain, &format!("{FROM}{source}"), from.verdict(Verdict::Accept));
            }
        }
        if !self.pools.is_empty() {
            table.chain(MULTIHOMED);
            table.base_chain(SOURCES, Hook::filter(FORWARD_HOOK, 0));
            table.rule(SOURCES, "weft multihomed", leaving().jump(MULTIHOMED));
            table.rule(SOURCES, "weft forged source", leaving().counter().verdict(Verdict::Drop));
        }
        if let Some(port) = self.vxlan_port {
            let drop = leaving().destination_port(UDP, port).counter().verdict(Verdict::Drop);
            table.base_chain(VXLAN, Hook::filter(FORWARD_HOOK, 0));
            table.rule(VXLAN, &format!("{VXLAN_PORT}{port}"), drop);
        }
        reconcile(firewall, &table).await.map(drop)
    }
}

/// The host's table, which blocks hosts that are not members, and the packets from containers
/// on engines' bridges to the VXLAN port unless they are for another such container.
pub(crate) struct HostGuard<'a> {
    /// `None` if all networks are encrypted. The table then only protects Docker's bridges.
    pub(crate) port: Option<u16>,
    /// The names of the host's interfaces.
    pub(crate) links: &'a [&'a str],
    pub(crate) uplink: Option<&'a str>,
    pub(crate) senders: &'a SenderFilter,
}

impl HostGuard<'_> {
    pub(crate) async fn apply(&self, firewall: &mut Firewall) -> Result<(), NetlinkError> {
        reconcile(firewall, &self.table()).await.map(drop)
    }

    pub(crate) async fn exists(firewall: &mut Firewall) -> Result<bool, NetlinkError> {
        Ok(installed::read(firewall, &TableId::new(Family::Inet, TABLE)).await?.flags.is_some())
    }

    fn table(&self) -> Table {
        let mut table = Table::new(Family::Inet, TABLE);
        self.protect_bridges(&mut table);
        if let Some(port) = self.port {
            self.protect_port(&mut table, port);
        }
        table
    }

    fn exempt_links(&self) -> impl Iterator<Item = &&str> {
        self.links.iter().filter(|name| is_exempt(name, self.uplink))
    }

    /// Docker isolates its user-defined bridge networks only from each other. Their published ports
    /// stay reachable.
    fn protect_bridges(&self, table: &mut Table) {
        const TO_BRIDGES: &str = "to-bridges";
        let new = Expressions::default;
        for name in self.exempt_links() {
            let to = new().link(Meta::OutName, name).verdict(Verdict::Return);
            table.rule(TO_BRIDGES, &format!("weft to {name}"), to);
        }
        table.rule(TO_BRIDGES, "weft to br-*", new().verdict(Verdict::Drop));
        let direct = new().new_direct_connection().group(Meta::InGroup, Is::Equal, EGRESS_GROUP);
        let to_bridge = direct.link_prefix(Meta::OutName, "br-").jump(TO_BRIDGES);
        table.base_chain("forward", Hook::filter(FORWARD_HOOK, 0));
        table.rule("forward", "weft to bridges", to_bridge);
    }

    fn protect_port(&self, table: &mut Table, port: u16) {
        const BY_INPUT: &str = "by-input";
        const BY_OUTPUT: &str = "by-output";
        let new = Expressions::default;
        for name in self.exempt_links() {
            let (from, to) = (new().link(Meta::InName, name), new().link(Meta::OutName, name));
            table.rule(BY_INPUT, &format!("{FROM}{name}"), from.verdict(Verdict::Accept));
            table.rule(BY_OUTPUT, &format!("weft to {name}"), to.jump(BY_INPUT));
        }
        for prefix in ENGINE_BRIDGES {
            let from = new().link_prefix(Meta::InName, prefix).counter().verdict(Verdict::Drop);
            let to = new().link_prefix(Meta::OutName, prefix).verdict(Verdict::Accept);
            table.rule(BY_INPUT, &format!("{FROM}{prefix}*"), from);
            table.rule(BY_OUTPUT, &format!("weft to {prefix}*"), to);
        }
        table.rule(BY_OUTPUT, "weft to other hosts", new().jump(BY_INPUT));
        self.senders.add_to(table);
        table.rule(senders::CHAIN, "weft from bridges", new().jump(BY_INPUT));
        for (chain, number, comment, target) in [
            (INPUT, INPUT_HOOK, "weft senders ", senders::CHAIN),
            ("forward", FORWARD_HOOK, VXLAN_PORT, BY_OUTPUT),
        ] {
            let to_port = new().destination_port(UDP, port).jump(target);
            table.base_chain(chain, Hook::filter(number, 0));
            table.rule(chain, &format!("{comment}{port}"), to_port);
        }
    }
}
