//! Load balancing in a sandbox: each new connection to a service's virtual IP goes to a random
//! backend.
//!
//! ```text
//! table ip weft-services {
//!   map services { type ipv4_addr : verdict; elements = { VIRTUAL : goto to-VIRTUAL }; }
//!   chain to-VIRTUAL { dnat to numgen random mod 2 map { 0 : A, 1 : B } }
//!   chain output { ip daddr vmap @services }    # at the hook output, see `nat_table`
//!   chain forwarded { the same, at the hook prerouting }
//!   chain conntrack { ct status dnat }     # never evaluated
//! }                                        # the same in a table ip6
//! ```
//! The rules need no running process, so the table stays when the resolver exits. The next resolver
//! replaces it and does not depend on its contents.

mod timeouts;

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::time::Duration;

use super::connections::Connections;
use super::expression::{Expressions, Side};
use super::message::Family;
use super::nat_table::{self, NatTable};
use super::rule::{self, ChainId, Change, Place};
use super::{Firewall, Namespace, NetlinkError, OUTPUT_HOOK, PREROUTING_HOOK, maps};
#[cfg(not(weft_program_only))]
pub use crate::compat::services::*;

/// The table's name in each family.
const TABLE: &str = "weft-services";
/// The map from virtual addresses to their chains.
const SERVICES: &str = "services";
/// The chain for the sandbox's own connections.
const OUTPUT: &str = "output";
/// The chain for connections that the sandbox forwards, for example as a VPN gateway.
const FORWARDED: &str = "forwarded";
/// The chain with a rule that is never evaluated, but whose presence keeps conntrack enabled.
const CONNTRACK: &str = "conntrack";
/// A chain priority that runs before the engines' rules for their embedded DNS server.
const BEFORE_ENGINES: i32 = -110;
/// The maximum number of backends per virtual address. Further backends get no connections.
pub const BEHIND_MAX: usize = 4096;

/// The backends of each virtual address.
pub type ServiceBackends = BTreeMap<IpAddr, BTreeSet<IpAddr>>;

/// The nftables rules that load-balance one container's connections to virtual IPs.
#[derive(Debug)]
pub struct Services {
    firewall: Firewall,
    namespace: Namespace,
    written: Option<ServiceBackends>,
    /// Virtual addresses whose conntrack entries may point to a missing backend.
    moved: Vec<(Family, BTreeSet<IpAddr>)>,
}

impl Services {
    /// Opens an nftables socket in a sandbox, without changing any rules.
    ///
    /// # Errors
    /// The namespace cannot be entered.
    pub async fn open(namespace: &Namespace) -> Result<Self, NetlinkError> {
        Ok(Self {
            firewall: Firewall::open(namespace).await?,
            namespace: namespace.try_clone()?,
            written: None,
            moved: Vec::new(),
        })
    }

    /// Whether the sandbox has load balancing rules, from this or an earlier process.
    ///
    /// # Errors
    /// The kernel refuses.
    pub async fn is_installed(&mut self) -> Result<bool, NetlinkError> {
        let mut stands = false;
        for family in [Family::Ip, Family::Ip6] {
            stands |= !self.firewall.rules(&chain(family, OUTPUT)).await?.is_empty();
        }
        Ok(stands)
    }

    /// Whether another program has deleted the load balancing rules that this value installed.
    ///
    /// # Errors
    /// The kernel refuses.
    pub async fn are_gone(&mut self) -> Result<bool, NetlinkError> {
        let any_written = self.written.as_ref().is_some_and(|written| !written.is_empty());
        Ok(any_written && !self.is_installed().await?)
    }

    /// Removes all load balancing tables, which also breaks open load-balanced connections.
    ///
    /// # Errors
    /// The kernel refuses.
    pub async fn remove(&mut self) -> Result<(), NetlinkError> {
        let remove = |family| [rule::add_table(family, TABLE), rule::delete_table(family, TABLE)];
        let changes = [Family::Ip, Family::Ip6].into_iter().flat_map(remove).collect();
        self.written = None;
        self.firewall.transact(|| "remove virtual addresses".to_owned(), changes).await
    }

    /// Installs exactly these virtual addresses. Existing flows keep their backends until
    /// [`Self::end_waiting`].
    ///
    /// # Errors
    /// The kernel refuses. Reopen the sandbox before retrying.
    pub async fn serve(&mut self, behind: &ServiceBackends) -> Result<(), NetlinkError> {
        if self.written.as_ref() == Some(behind) {
            return Ok(());
        }
        if self.written.is_none() {
            // Ignore a failure, because services also work with the default conntrack timeouts.
            // `renew_connections` tries again and reports the error.
            let _ = timeouts::configure(&self.namespace);
        }
        for family in [Family::Ip, Family::Ip6] {
            let of = of_family(behind, family);
            let before = self.written.as_ref().map(|written| of_family(written, family));
            if before.as_ref() == Some(&of) {
                continue;
            }
            let existed = match &before {
                Some(before) => !before.is_empty(),
                None => !self.firewall.rules(&chain(family, OUTPUT)).await?.is_empty(),
            };
            if of.is_empty() && !existed {
                continue;
            }
            let doing = || "set virtual addresses".to_owned();
            let is_updated = match backend_changes(family, before.as_ref(), &of) {
                // This fails if a process in the container has deleted the table.
                Some(changes) => self.firewall.transact(doing, changes).await.is_ok(),
                None => false,
            };
            if !is_updated {
                let table = NatTable { family, table: TABLE };
                table.replace(&mut self.firewall, contents(family, &of)).await?;
            }
            // If the rules were written before the agent restarted, their backends are unknown, so
            // every virtual address counts as changed.
            let before = before.unwrap_or_default();
            let addresses: BTreeSet<IpAddr> = before.keys().chain(of.keys()).copied().collect();
            let is_moved = |address: &IpAddr| match (before.get(address), of.get(address)) {
                (Some(before), Some(now)) => !before.is_subset(now),
                _ => true,
            };
            let moved: BTreeSet<IpAddr> = addresses.into_iter().filter(is_moved).collect();
            if !moved.is_empty() {
                self.moved.push((family, moved));
            }
        }
        self.written = Some(behind.clone());
        Ok(())
    }

    /// Keeps conntrack from expiring TCP connections that are still open. Call it after
    /// [`Self::serve`], and again after the returned time.
    ///
    /// # Errors
    /// The kernel refuses.
    pub async fn renew_connections(&mut self) -> Result<Duration, NetlinkError> {
        let idle_seconds = timeouts::configure(&self.namespace)?;
        let backends = self.written.clone().unwrap_or_default();
        timeouts::renew(&mut self.firewall, &self.namespace, &backends, idle_seconds).await
    }

    /// Whether some flows may be stuck without a valid backend: their backend was removed, or the
    /// service had no backend when they started.
    pub fn any_waits(&self) -> bool {
        !self.moved.is_empty()
    }

    /// Deletes the conntrack entries of UDP flows and unanswered flows that have no valid backend,
    /// so that their next packet selects a new backend. This is slower than changing the rules, so
    /// do urgent work first.
    ///
    /// # Errors
    /// The kernel refuses.
    pub async fn end_waiting(&mut self) -> Result<(), NetlinkError> {
        let written = self.written.clone().unwrap_or_default();
        while let Some((family, moved)) = self.moved.pop() {
            let of = of_family(&written, family);
            Connections::of(&mut self.firewall).end_waiting(family, &moved, &of).await?;
        }
        Ok(())
    }
}

fn of_family(behind: &ServiceBackends, family: Family) -> ServiceBackends {
    let is_of = |address: &IpAddr| address.is_ipv6() == (family == Family::Ip6);
    let services = behind.iter().filter(|(address, _)| is_of(address));
    let services = services.map(|(address, all)| {
        let all = all.iter().copied().filter(is_of).take(BEHIND_MAX);
        (*address, all.collect::<BTreeSet<IpAddr>>())
    });
    services.filter(|(_, all)| !all.is_empty()).collect()
}

fn chain(family: Family, chain: &str) -> ChainId {
    ChainId { family, table: TABLE.to_owned(), chain: chain.to_owned() }
}

/// The changes that rewrite the chains with different backends, if the virtual addresses are
/// unchanged.
fn backend_changes(
    family: Family,
    before: Option<&ServiceBackends>,
    now: &ServiceBackends,
) -> Option<Vec<Change>> {
    let before = before.filter(|before| !now.is_empty() && before.keys().eq(now.keys()))?;
    let others = now.iter().filter(|(address, all)| before.get(address) != Some(all));
    let changes = (maps::TO_CHAINS + 1..).zip(others).flat_map(|(number, (address, all))| {
        let emptied = rule::flush_chain(&chain(family, &name(*address)));
        [emptied].into_iter().chain(dnat_rule(family, number, *address, all))
    });
    Some(changes.collect())
}

/// The changes that fill the empty table. The table stays even without backends, because open
/// connections need it: the kernel applies NAT only while a NAT chain exists, and tracks
/// connections only while some rule uses conntrack.
fn contents(family: Family, behind: &ServiceBackends) -> Vec<Change> {
    let output = chain(family, OUTPUT);
    let conntrack = chain(family, CONNTRACK);
    let uses_conntrack = Expressions::default().redirected();
    let mut changes = nat_table::add_chain(&output, OUTPUT_HOOK, BEFORE_ENGINES);
    changes.extend([
        rule::add_called_chain(&conntrack),
        rule::add_rule(&conntrack, Place::Tail, "weft keeps conntrack enabled", uses_conntrack),
    ]);
    if behind.is_empty() {
        return changes;
    }
    changes.push(maps::add_map_to_chains(family, TABLE, SERVICES));
    for (number, (address, all)) in (maps::TO_CHAINS + 1..).zip(behind) {
        changes.push(rule::add_called_chain(&chain(family, &name(*address))));
        changes.extend(dnat_rule(family, number, *address, all));
    }
    let names: Vec<(IpAddr, String)> =
        behind.keys().map(|address| (*address, name(*address))).collect();
    let names = names.iter().map(|(address, name)| (*address, name.as_str()));
    changes.extend(maps::add_goto_elements(family, TABLE, SERVICES, names));
    let forwarded = chain(family, FORWARDED);
    changes.extend(nat_table::add_chain(&forwarded, PREROUTING_HOOK, BEFORE_ENGINES));
    for chain in [output, forwarded] {
        let expressions =
            Expressions::default().load_address(Side::Destination, family).vmap(SERVICES);
        changes.push(rule::add_rule(&chain, Place::Tail, "weft services", expressions));
    }
    changes
}

/// The changes that add a virtual address's DNAT rule and its map.
fn dnat_rule(family: Family, number: u32, address: IpAddr, all: &BTreeSet<IpAddr>) -> Vec<Change> {
    let count = u32::try_from(all.len()).unwrap_or(u32::MAX);
    let mut changes = maps::map_to_addresses(family, TABLE, number, all.iter().copied());
    let dnat = Expressions::default().random(count);
    let dnat = dnat.dnat_by_map(family, (maps::ANONYMOUS_NAME, number), None);
    let chain = chain(family, &name(address));
    changes.push(rule::add_rule(&chain, Place::Tail, "weft service", dnat));
    changes
}

/// The name of a virtual address's chain, in a form that `nft` can parse.
fn name(address: IpAddr) -> String {
    format!("to-{}", address.to_string().replace(':', "_"))
}
