//! Weft's nftables rules. They masquerade egress, isolate networks from each other, and accept
//! Weft's traffic in third-party chains that drop forwarded packets.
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

mod accept_rules;
pub(crate) mod access;
mod balancing;
pub(crate) mod claims;
mod connections;
mod dispatch;
pub mod dns_redirect;
#[doc(hidden)]
pub mod drop_rules;
mod effect;
mod expression;
pub mod firewalld;
pub mod forward_policy;
pub(crate) mod forwarded_backends;
mod fragments;
mod guard;
mod maps;
mod matches;
mod message;
mod nat_table;
mod peers;
mod pool_index;
mod published;
pub(crate) mod removed_hosts;
mod retries;
mod rule;
pub mod services;
pub(crate) mod stale_flows;
pub(crate) mod trace;
mod untracked;

use std::collections::BTreeSet;

use expression::{Expressions, Is, Meta, Side, Verdict};
use ipnetwork::IpNetwork;
use message::Family;
pub(crate) use rule::Firewall;
use rule::{ChainId, Change, Hook, Place, Rule};
use weft_collections::SortedSet;
use weft_planner::op::Egress;

#[cfg(not(weft_program_only))]
pub use crate::compat::nft::*;
use crate::kernel::error::NetlinkError;
use crate::kernel::identifiers::{CONNECTION_MARK, EGRESS_GROUP, MARK};
use crate::kernel::namespace::Namespace;

/// Weft's table.
const TABLE: &str = "weft";
/// The iptables chain for forwarded packets.
const FORWARD: &str = "FORWARD";
/// Docker jumps to this chain first and never changes its rules.
const DOCKER_USER: &str = "DOCKER-USER";
/// The number of the netfilter hook `forward`. Hook numbers are the same in each family.
const FORWARD_HOOK: u32 = 2;
const PREROUTING_HOOK: u32 = 0;
const INPUT_HOOK: u32 = 1;
const OUTPUT_HOOK: u32 = 3;
const POSTROUTING_HOOK: u32 = 4;
/// The chain priority `mangle`, which runs after conntrack and before DNAT.
const MANGLE: i32 = -150;
/// A chain priority that runs after DNAT and after the usual filter chains.
const BEFORE_ROUTING: i32 = 200;
/// The name prefix of egress links on the host (`names::host_link`).
const LINK_PREFIX: &str = "weft-";

fn ours(chain: &str) -> ChainId {
    ChainId { family: Family::Inet, table: TABLE.to_owned(), chain: chain.to_owned() }
}

fn masquerade_comment(link: &str, pool: IpNetwork) -> String {
    format!("weft {link} {pool}")
}

/// The inverse of [`masquerade_comment`].
fn masqueraded_pool(comment: &str) -> Option<(String, IpNetwork)> {
    let (link, pool) = comment.strip_prefix("weft ")?.split_once(' ')?;
    Some((link.to_owned(), pool.parse().ok()?))
}

fn masquerade(pool: IpNetwork) -> Expressions {
    Expressions::default()
        .address(Side::Source, Is::Equal, pool)
        .address(Side::Destination, Is::Other, pool)
        .group(Meta::OutGroup, Is::Other, EGRESS_GROUP)
        .masquerade()
}

/// A chain with fixed rules, and those rules with their comments, in order.
struct Base {
    chain: ChainId,
    hook: Option<Hook>,
    rules: Vec<(&'static str, Expressions)>,
}

impl Base {
    fn is_complete(&self, present: &[Rule]) -> bool {
        let comments = present.iter().map(|rule| rule.comment.as_deref());
        comments.eq(self.rules.iter().map(|(comment, _)| Some(*comment)))
    }
}

/// The chains that all egress links share. Installed rules are compared only by their comments. So
/// when you change a rule, change its comment too, or an upgrade keeps the old rule.
fn shared() -> [Base; 5] {
    let from = |is| Expressions::default().group(Meta::InGroup, is, EGRESS_GROUP);
    let to = |rule: Expressions| rule.group(Meta::OutGroup, Is::Equal, EGRESS_GROUP);
    let new = Expressions::default;
    let answers =
        |rule: Expressions| rule.connection_mark(Is::Equal, CONNECTION_MARK).mark_packet(MARK);
    let filter = |number, priority| Some(Hook { kind: "filter", number, priority });
    // Block direct connections to Docker's bridges. Docker containers of other Weft networks have a
    // second interface on `docker_gwbridge`, and would be reachable through that interface.
    let to_docker = from(Is::Equal).link_prefix(Meta::OutName, "docker").new_direct_connection();
    let outbound = new().group(Meta::OutGroup, Is::Other, EGRESS_GROUP);
    let forward = vec![
        ("weft known outbound", outbound.known_connection().verdict(Verdict::Accept)),
        ("weft known inbound", from(Is::Other).known_connection().verdict(Verdict::Accept)),
        ("weft invalid", from(Is::Equal).invalid_connection().verdict(Verdict::Drop)),
        ("weft to engine bridges", to_docker.verdict(Verdict::Drop)),
        ("weft published", to(new()).redirected().verdict(Verdict::Accept)),
        ("weft unasked", to(new()).verdict(Verdict::Drop)),
    ];
    let unrelated = from(Is::Other).connection_mark(Is::Other, CONNECTION_MARK);
    let from_endpoint = from(Is::Equal).mark_connection(CONNECTION_MARK);
    // A packet without a conntrack entry has no mark to compare, so it passes the first rule.
    let marking = vec![
        ("weft unrelated", unrelated.verdict(Verdict::Accept)),
        ("weft mark replies", answers(from(Is::Other)).verdict(Verdict::Accept)),
        ("weft mark connection", from_endpoint.hairpin_connection().mark_packet(MARK)),
    ];
    let unmarked = new().translated_connection().mark_bits(MARK, Is::Equal, 0);
    let translated = vec![
        ("weft egress", from(Is::Equal).direct_connection().verdict(Verdict::Accept)),
        ("weft mark translated", new().routed_to(LINK_PREFIX).mark_packet(MARK)),
    ];
    let own = Some(Hook { kind: "route", number: OUTPUT_HOOK, priority: MANGLE });
    [
        Base { chain: ours("forward"), hook: filter(FORWARD_HOOK, 0), rules: forward },
        Base { chain: ours("marking"), hook: filter(PREROUTING_HOOK, MANGLE), rules: marking },
        Base { chain: ours("translated"), hook: None, rules: translated },
        Base {
            chain: ours("admitting"),
            hook: filter(PREROUTING_HOOK, BEFORE_ROUTING),
            rules: vec![("weft translated", unmarked.jump("translated"))],
        },
        Base {
            chain: ours("marking-own"),
            hook: own,
            rules: vec![("weft mark replies", answers(new()))],
        },
    ]
}

/// A third-party chain that drops forwarded packets.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct Obstacle {
    /// The chain in `nft` notation: `ip filter FORWARD`.
    pub chain: String,
    /// Whether Weft adds accept rules for this chain. Weft does so only for the iptables FORWARD
    /// chain. For any other chain, the operator must add the accept rules.
    pub handled: Handled,
}

/// Whether Weft adds accept rules for a third-party chain that drops forwarded packets.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Handled {
    /// Weft adds its own accept rules to the chain, and keeps them while any network has egress.
    ByUs,
    /// Weft does not know this chain and adds no rules.
    ByNobody,
}

impl Firewall {
    /// Adds the missing rules for these egress links. Returns the pools whose masquerade rule was
    /// missing.
    pub(crate) async fn ensure(
        &mut self,
        egresses: &[&Egress],
    ) -> Result<Vec<IpNetwork>, NetlinkError> {
        let mut changes = Vec::new();
        for base in shared() {
            changes.extend(self.completed(base).await?);
        }
        let is_new = !changes.is_empty();
        let postrouting = ours("postrouting");
        let present = self.comments(&postrouting).await?;
        if present.is_empty() {
            let hook = Hook { kind: "nat", number: POSTROUTING_HOOK, priority: 100 };
            changes.push(rule::add_chain(&postrouting, hook));
        }
        let mut added = Vec::new();
        for egress in egresses {
            for pool in &egress.pools {
                let comment = masquerade_comment(&egress.host_link, *pool);
                if !present.contains(&comment) {
                    let expressions = masquerade(*pool);
                    changes.push(rule::add_rule(&postrouting, Place::Tail, &comment, expressions));
                    added.push(*pool);
                }
            }
        }
        self.transact_all("set nftables rules for egress", changes).await?;
        if is_new {
            self.keep_half_closed().await;
        }
        Ok(added)
    }

    /// Applies changes in order, in transactions of bounded size.
    async fn transact_all(
        &mut self,
        doing: &str,
        changes: Vec<Change>,
    ) -> Result<(), NetlinkError> {
        /// The maximum number of changes per transaction. At under 700 octets each, they fit a
        /// socket's default send buffer.
        const CHANGES_MAX: usize = 128;
        let mut changes = changes.into_iter().peekable();
        while changes.peek().is_some() {
            let some = changes.by_ref().take(CHANGES_MAX).collect();
            self.transact(|| doing.to_owned(), some).await?;
        }
        Ok(())
    }

    /// The changes that repair a base chain. If its rules differ, all of them are replaced.
    async fn completed(&mut self, base: Base) -> Result<Vec<Change>, NetlinkError> {
        let mut changes = Vec::new();
        let present = self.rules(&base.chain).await?;
        if !base.is_complete(&present) {
            changes.push(rule::add_table(Family::Inet, TABLE));
            changes.push(match base.hook {
                Some(hook) => rule::add_chain(&base.chain, hook),
                None => rule::add_called_chain(&base.chain),
            });
            changes.extend(present.iter().map(rule::delete_rule));
            changes.extend(base.rules.into_iter().map(|(comment, expressions)| {
                rule::add_rule(&base.chain, Place::Tail, comment, expressions)
            }));
        }
        Ok(changes)
    }

    /// Removes an egress link's rules. For the last egress link, removes Weft's whole table.
    pub(crate) async fn remove(&mut self, link: &str) -> Result<(), NetlinkError> {
        let (forward, postrouting) = (ours("forward"), ours("postrouting"));
        let chains = self.chains().await?;
        let mut changes = Vec::new();
        if chains.iter().any(|chain| chain.id == forward || chain.id == postrouting) {
            let rules = self.rules(&postrouting).await?;
            let (gone, kept): (Vec<Rule>, Vec<Rule>) =
                rules.into_iter().partition(|rule| masquerades(rule, link));
            if kept.is_empty() {
                changes.push(rule::delete_table(Family::Inet, TABLE));
            } else {
                changes.extend(gone.iter().map(rule::delete_rule));
            }
        }
        self.transact(|| format!("remove nftables rules for `{link}`"), changes).await
    }

    /// All masqueraded pools with their links, including links that no longer exist.
    pub(crate) async fn masqueraded(
        &mut self,
    ) -> Result<SortedSet<(String, IpNetwork)>, NetlinkError> {
        let comments = self.comments(&ours("postrouting")).await?;
        Ok(comments.iter().filter_map(|comment| masqueraded_pool(comment)).collect())
    }

    /// Reads the installed egress rules.
    pub(crate) async fn installed(&mut self) -> Result<InstalledRules, NetlinkError> {
        let mut installed = InstalledRules { shared: true, ..InstalledRules::default() };
        for base in shared() {
            installed.shared &= base.is_complete(&self.rules(&base.chain).await?);
        }
        installed.masquerades = self.comments(&ours("postrouting")).await?;
        Ok(installed)
    }

    /// The third-party chains that drop forwarded packets.
    pub(crate) async fn obstacles(&mut self) -> Result<BTreeSet<Obstacle>, NetlinkError> {
        let dropping = self.chains().await?.into_iter().filter(|chain| {
            chain.drops && chain.hook == Some(FORWARD_HOOK) && chain.id.table != TABLE
        });
        let obstacles = dropping.map(|chain| {
            let is_handled = accept_rules::is_iptables_forward(&chain.id);
            let handled = if is_handled { Handled::ByUs } else { Handled::ByNobody };
            Obstacle { chain: chain.id.to_string(), handled }
        });
        Ok(obstacles.collect())
    }

    async fn comments(&mut self, chain: &ChainId) -> Result<BTreeSet<String>, NetlinkError> {
        Ok(self.rules(chain).await?.into_iter().filter_map(|rule| rule.comment).collect())
    }
}

/// Whether an nftables notification is about a table that the reconciler repairs.
pub(crate) fn affects_our_rules(body: &[u8]) -> bool {
    table_of(body).is_some_and(|table| [TABLE, guard::TABLE, access::TABLE].contains(&table))
}

/// The table that an nftables notification is about.
fn table_of(body: &[u8]) -> Option<&str> {
    message::find_text(body.get(message::HEADER_LEN..)?, 1)
}

fn masquerades(rule: &Rule, link: &str) -> bool {
    let prefix = format!("weft {link} ");
    rule.comment.as_ref().is_some_and(|comment| comment.starts_with(&prefix))
}

/// The installed egress rules.
#[derive(Debug, Default)]
pub(crate) struct InstalledRules {
    /// The shared chains are complete.
    shared: bool,
    masquerades: BTreeSet<String>,
}

impl InstalledRules {
    /// Whether all rules for an egress link with these pools are installed.
    pub(crate) fn serves(&self, link: &str, pools: &BTreeSet<IpNetwork>) -> bool {
        let masquerade =
            |pool: &IpNetwork| self.masquerades.contains(&masquerade_comment(link, *pool));
        self.shared && pools.iter().all(masquerade)
    }
}
