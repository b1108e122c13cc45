//! The host's table `inet weft`, which masquerades egress and isolates networks from each other.
//!
//! ```text
//! table inet weft {
//!   chain forward {                       # shared by all networks
//!     type filter hook forward priority filter; policy accept;
//!     oifgroup != OURS ct state established,related accept
//!     iifgroup != OURS ct state established,related accept
//!     iifgroup OURS ct state invalid drop # it would leave without NAT
//!     iifgroup OURS oifname "docker*" ct state new ct status & dnat == 0 drop
//!     oifgroup OURS ct status dnat accept # to a published port, or by the operator's own rule
//!     oifgroup OURS drop                  # unsolicited, or from another network
//!   }
//!   chain marking {                      # marks endpoints' connections and their inbound packets
//!     type filter hook prerouting priority mangle; policy accept;
//!     iifgroup != OURS ct mark & BIT == 0 accept
//!     iifgroup != OURS ct mark & BIT != 0 meta mark set mark | MARK accept
//!     iifgroup OURS ct mark set ct mark | BIT ct status snat ct status dnat meta mark set …
//!   }
//!   chain marking-own {                   # the same for locally generated packets
//!     type route hook output priority mangle; policy accept;
//!     ct mark & BIT != 0 meta mark set mark | MARK
//!   }
//!   chain admitting {                     # after third-party DNAT and mark changes
//!     type filter hook prerouting priority 200; policy accept;
//!     ct status snat,dnat mark & MARK == 0 jump translated
//!   }
//!   chain translated {
//!     iifgroup OURS ct status & dnat == 0 accept
//!     fib daddr oifname "weft-*" meta mark set mark | MARK
//!   }
//!   chain postrouting {                   # one rule per pool, behind `pool_index`
//!     type nat hook postrouting priority srcnat; policy accept;
//!     ip saddr POOL ip daddr != POOL oifgroup != OURS masquerade comment "weft HOSTLINK POOL"
//!   }
//! }
//! ```
//! The host forwards a packet into a network only if the packet has MARK. A marked packet goes into
//! the network even if the host's own routes cover the pool (`egress::rules`).

use std::collections::{BTreeMap, BTreeSet};

use ipnetwork::IpNetwork;
use nix::errno::Errno;
use weft_api::EndpointId;
use weft_collections::{SortedMap, SortedSet};
use weft_planner::op::Egress;
use weft_planner::publish::PublishedPort;

use super::expression::{Expressions, Is, Meta, Side, Verdict};
use super::foreign::{self, ForeignTraffic};
use super::installed::{self, InstalledTable};
use super::message::Family;
use super::reconcile::{damaged, reconcile};
use super::rule::ChainId;
use super::table::{Hook, Table, TableId};
use super::{
    FORWARD_HOOK, Firewall, LINK_PREFIX, NetlinkError, OUTPUT_HOOK, POSTROUTING_HOOK,
    PREROUTING_HOOK, TABLE, pool_index, published,
};
use crate::kernel::connection::Connection;
use crate::kernel::identifiers::{CONNECTION_MARK, EGRESS_GROUP, MARK};

pub(super) const POSTROUTING: &str = "postrouting";
/// The chain priority `mangle`, which runs after conntrack and before DNAT.
const MANGLE: i32 = -150;
/// A chain priority that runs after DNAT and after the usual filter chains.
const BEFORE_ROUTING: i32 = 200;

/// Each masqueraded pool with its egress link, which may no longer exist.
pub(crate) type Masquerades = SortedSet<(String, IpNetwork)>;

/// Everything that determines the table. The rules' comments store these values, so that an agent
/// of any release can continue with the table of its predecessor.
#[derive(Debug, Default)]
pub(crate) struct Gateway {
    pub(crate) masquerades: Masquerades,
    pub(crate) ports: SortedSet<(EndpointId, PublishedPort)>,
    foreign: ForeignTraffic,
}

/// The installed table, for the planner's comparison.
#[derive(Debug, Default)]
pub(crate) struct ObservedGateway {
    pub(crate) masquerades: Masquerades,
    /// Whether the rules that all networks share are intact.
    pub(crate) is_intact: bool,
    /// If the rules for published ports are damaged, each endpoint has no ports.
    pub(crate) published: BTreeMap<EndpointId, BTreeSet<PublishedPort>>,
}

impl Gateway {
    pub(crate) async fn read(firewall: &mut Firewall) -> Result<Self, NetlinkError> {
        Ok(Self::decode(&*installed::read(firewall, &TableId::new(Family::Inet, TABLE)).await?))
    }

    fn decode(installed: &InstalledTable) -> Self {
        Self {
            masquerades: decode_masquerades(installed.comments(POSTROUTING)),
            ports: published::decode(installed),
            foreign: ForeignTraffic::decode(installed.comments(foreign::CHAIN)),
        }
    }

    /// Reads only the masquerades, at a cost that does not depend on the published ports.
    pub(crate) async fn masquerades(firewall: &mut Firewall) -> Result<Masquerades, NetlinkError> {
        Ok(decode_masquerades(comments(firewall, POSTROUTING).await?.iter().map(String::as_str)))
    }

    pub(crate) async fn observe(firewall: &mut Firewall) -> Result<ObservedGateway, NetlinkError> {
        let installed = installed::read(firewall, &TableId::new(Family::Inet, TABLE)).await?;
        let gateway = Self::decode(&installed);
        let table = gateway.table(false);
        let (of_ports, shared): (Vec<_>, Vec<_>) =
            damaged(&table, &installed).into_iter().partition(|name| published::declares(name));
        let mut published = BTreeMap::<_, BTreeSet<_>>::new();
        for (endpoint, port) in &gateway.ports {
            let ports = published.entry(*endpoint).or_default();
            if of_ports.is_empty() {
                ports.insert(*port);
            }
        }
        let (masquerades, is_intact) = (gateway.masquerades, shared.is_empty());
        Ok(ObservedGateway { masquerades, is_intact, published })
    }

    /// Installs or repairs the table, and returns whether it differed. Without pools and ports, the
    /// table is removed.
    async fn apply(&self, firewall: &mut Firewall) -> Result<bool, NetlinkError> {
        let is_unknown = |it: &NetlinkError| it.is(Errno::ENOENT) || it.is(Errno::EOPNOTSUPP);
        match reconcile(firewall, &self.table(!firewall.lacks_timeouts)).await {
            Err(error) if is_unknown(&error) && !firewall.lacks_timeouts => {
                let differed = reconcile(firewall, &self.table(false)).await?;
                tracing::info!(%error, "published ports use the host's conntrack timeouts");
                firewall.lacks_timeouts = true;
                Ok(differed)
            }
            outcome => outcome,
        }
    }

    /// Repairs the changes that [`Self::observe`] does not report: additions to the table, and
    /// rules that another program has rewritten with their comments.
    pub(crate) async fn repair(
        firewall: &mut Firewall,
        host: &mut Connection,
    ) -> Result<(), NetlinkError> {
        let gateway = Self::read(firewall).await?;
        if !gateway.masquerades.is_empty() && gateway.apply(firewall).await? {
            tracing::warn!("rewrote table `inet weft`, which another program had changed");
            let pools: Vec<_> = gateway.masquerades.iter().map(|(_, pool)| *pool).collect();
            firewall.forget_unmasqueraded(host, &pools).await;
            firewall.redirect_flows(host, &gateway.ports.iter().map(|it| it.1).collect()).await;
        }
        Ok(())
    }

    /// Sets the rules for foreign traffic. If they are installed, other differences are left to the
    /// scan, which reports them.
    pub(crate) async fn restrict(
        firewall: &mut Firewall,
        foreign: ForeignTraffic,
    ) -> Result<(), NetlinkError> {
        let comments = comments(firewall, foreign::CHAIN).await?;
        if foreign == ForeignTraffic::decode(comments.iter().map(String::as_str)) {
            return Ok(());
        }
        Self { foreign, ..Self::read(firewall).await? }.apply(firewall).await.map(drop)
    }

    /// Adds the rules of these egress links. Returns the pools whose masquerade rule was missing.
    pub(crate) async fn add_egresses(
        firewall: &mut Firewall,
        egresses: &[&Egress],
    ) -> Result<Vec<IpNetwork>, NetlinkError> {
        let (mut gateway, mut added) = (Self::read(firewall).await?, Vec::new());
        for Egress { host_link, pools, .. } in egresses {
            let is_new = |pool: &&_| gateway.masquerades.insert((host_link.clone(), **pool));
            added.extend(pools.iter().filter(is_new));
        }
        gateway.apply(firewall).await.map(|_| added)
    }

    /// Removes the rules of an egress link. The last link takes the whole table with it.
    pub(crate) async fn remove_egress(
        firewall: &mut Firewall,
        link: &str,
    ) -> Result<(), NetlinkError> {
        let mut gateway = Self::read(firewall).await?;
        gateway.masquerades.retain(|(name, _)| name != link);
        if gateway.masquerades.is_empty() {
            gateway.ports.clear();
        }
        gateway.apply(firewall).await.map(drop)
    }

    /// Gives these endpoints exactly these published ports.
    pub(crate) async fn publish(
        firewall: &mut Firewall,
        wanted: &SortedMap<EndpointId, &BTreeSet<PublishedPort>>,
    ) -> Result<(), NetlinkError> {
        let (mut gateway, mut withdrawn) = (Self::read(firewall).await?, BTreeSet::new());
        gateway.ports.retain(|(endpoint, port)| {
            let stays = wanted.get(endpoint).is_none_or(|ports| ports.contains(port));
            if !stays {
                withdrawn.insert(*port);
            }
            stays
        });
        for (endpoint, ports) in wanted {
            gateway.ports.extend(ports.iter().map(|port| (*endpoint, *port)));
        }
        if !gateway.ports.is_empty() || !withdrawn.is_empty() {
            gateway.apply(firewall).await?;
        }
        firewall.forget_withdrawn(&withdrawn).await;
        Ok(())
    }

    fn table(&self, has_timeouts: bool) -> Table {
        let mut table = Table::new(Family::Inet, TABLE);
        if self.masquerades.is_empty() && self.ports.is_empty() {
            return table;
        }
        // This comes first, so that it also ends connections that began without it.
        self.foreign.add_to(&mut table);
        add_isolation(&mut table);
        add_marking(&mut table);
        table.base_chain(POSTROUTING, Hook::nat(POSTROUTING_HOOK, 100));
        pool_index::add(&mut table, &self.masquerades);
        for (link, pool) in &self.masquerades {
            let leaving = Expressions::default()
                .address(Side::Source, Is::Equal, *pool)
                .address(Side::Destination, Is::Other, *pool)
                .group(Meta::OutGroup, Is::Other, EGRESS_GROUP);
            table.rule(POSTROUTING, &format!("weft {link} {pool}"), leaving.masquerade());
        }
        published::add(&mut table, &self.ports);
        if has_timeouts {
            published::add_timeouts(&mut table);
        }
        table
    }
}

async fn comments(firewall: &mut Firewall, chain: &str) -> Result<Vec<String>, NetlinkError> {
    let chain = ChainId { family: Family::Inet, table: TABLE.to_owned(), chain: chain.to_owned() };
    Ok(firewall.rules(&chain).await?.into_iter().filter_map(|rule| rule.comment).collect())
}

fn decode_masquerades<'a>(comments: impl Iterator<Item = &'a str>) -> Masquerades {
    let masquerades = comments.filter_map(|comment| {
        let (link, pool) = comment.strip_prefix("weft ")?.split_once(' ')?;
        Some((link.to_owned(), pool.parse().ok()?))
    });
    masquerades.collect()
}

fn from(is: Is) -> Expressions {
    Expressions::default().group(Meta::InGroup, is, EGRESS_GROUP)
}

fn add_isolation(table: &mut Table) {
    let to = |is| Expressions::default().group(Meta::OutGroup, is, EGRESS_GROUP);
    // Block direct connections to Docker's bridges. Docker containers of other Weft networks have a
    // second interface on `docker_gwbridge`, and would be reachable through that interface.
    let to_docker = from(Is::Equal).link_prefix(Meta::OutName, "docker").new_direct_connection();
    table.base_chain("forward", Hook::filter(FORWARD_HOOK, 0));
    for (comment, matching, verdict) in [
        ("weft known outbound", to(Is::Other).known_connection(), Verdict::Accept),
        ("weft known inbound", from(Is::Other).known_connection(), Verdict::Accept),
        ("weft invalid", from(Is::Equal).invalid_connection(), Verdict::Drop),
        ("weft to engine bridges", to_docker, Verdict::Drop),
        ("weft published", to(Is::Equal).redirected(), Verdict::Accept),
        ("weft unasked", to(Is::Equal), Verdict::Drop),
    ] {
        table.rule("forward", comment, matching.verdict(verdict));
    }
}

fn add_marking(table: &mut Table) {
    let new = Expressions::default;
    let replies =
        |rule: Expressions| rule.connection_mark(Is::Equal, CONNECTION_MARK).mark_packet(MARK);
    // A packet without a conntrack entry has no mark to compare, so it passes this rule.
    let unrelated = from(Is::Other).connection_mark(Is::Other, CONNECTION_MARK);
    let from_endpoint = from(Is::Equal).mark_connection(CONNECTION_MARK);
    let unmarked = new().translated_connection().mark_bits(MARK, Is::Equal, 0);
    table.base_chain("marking", Hook::filter(PREROUTING_HOOK, MANGLE));
    table.base_chain("marking-own", Hook::new("route", OUTPUT_HOOK, MANGLE));
    table.base_chain("admitting", Hook::filter(PREROUTING_HOOK, BEFORE_ROUTING));
    for (chain, comment, expressions) in [
        ("marking", "weft unrelated", unrelated.verdict(Verdict::Accept)),
        ("marking", "weft mark replies", replies(from(Is::Other)).verdict(Verdict::Accept)),
        ("marking", "weft mark connection", from_endpoint.hairpin_connection().mark_packet(MARK)),
        ("marking-own", "weft mark replies", replies(new())),
        ("admitting", "weft translated", unmarked.jump("translated")),
        ("translated", "weft egress", from(Is::Equal).direct_connection().verdict(Verdict::Accept)),
        ("translated", "weft mark translated", new().routed_to(LINK_PREFIX).mark_packet(MARK)),
    ] {
        table.rule(chain, comment, expressions);
    }
}
