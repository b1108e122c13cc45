//! Load balancing in a sandbox: each new connection to a service's virtual IP goes to a random
//! backend.
//!
//! ```text
//! table ip weft-services {
//!   map services { type ipv4_addr : verdict; elements = { VIRTUAL : goto to-VIRTUAL }; }
//!   chain to-VIRTUAL { dnat to numgen random mod 2 map { 0 : A, 1 : B } }
//!   chain output { ip daddr vmap @services }    # at the hook output, see `Table::nat_chain`
//!   chain forwarded { the same, at the hook prerouting }
//!   chain conntrack { ct status dnat }     # never evaluated
//! }                                        # the same in a table ip6
//! ```
//! The rules need no running process, so the table stays when the resolver exits. The next resolver
//! replaces it and does not depend on its contents.

mod timeouts;

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use super::balancing::{self, Selection};
use super::connections::Flow;
use super::expression::Expressions;
use super::installed::{self, InstalledTable};
use super::message::Family;
use super::reconcile::{is_current, reconcile};
use super::table::{Table, TableId};
use super::{Firewall, Namespace, NetlinkError, OUTPUT_HOOK, PREROUTING_HOOK, resets};

/// The table's name in each family.
const TABLE: &str = "weft-services";
const FAMILIES: [Family; 2] = [Family::Ip, Family::Ip6];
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

/// The backends that belong to a service but receive no new connections, each with whether it
/// keeps its existing UDP flows.
pub type DemotedBackends = BTreeMap<IpAddr, bool>;

/// The nftables rules that load-balance one container's connections to virtual IPs.
#[derive(Debug)]
pub struct Services {
    firewall: Firewall,
    namespace: Namespace,
    written: Option<ServiceBackends>,
    /// The last listing of each family's table that had the written rules.
    verified: [Arc<InstalledTable>; 2],
    /// Virtual addresses whose conntrack entries may point to a missing backend.
    moved: Vec<(Family, BTreeSet<IpAddr>)>,
    /// Virtual addresses with UDP flows that stay with a demoted backend for now.
    deferred: Vec<(Family, BTreeSet<IpAddr>)>,
    demoted: DemotedBackends,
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
            verified: Default::default(),
            moved: Vec::new(),
            deferred: Vec::new(),
            demoted: DemotedBackends::new(),
        })
    }

    /// Whether the sandbox has load balancing rules, from this or an earlier process.
    ///
    /// # Errors
    /// The kernel refuses.
    pub async fn is_installed(&mut self) -> Result<bool, NetlinkError> {
        let mut is_installed = false;
        for family in FAMILIES {
            is_installed |= self.read(family).await?.comments(OUTPUT).next().is_some();
        }
        Ok(is_installed)
    }

    async fn read(&mut self, family: Family) -> Result<Arc<InstalledTable>, NetlinkError> {
        installed::read(&mut self.firewall, &TableId::new(family, TABLE)).await
    }

    /// Whether another program has deleted or changed the rules that this value installed.
    ///
    /// # Errors
    /// The kernel refuses.
    pub async fn are_gone(&mut self) -> Result<bool, NetlinkError> {
        for (index, family) in FAMILIES.into_iter().enumerate() {
            let installed = self.read(family).await?;
            if let Some(written) = &self.written
                && !Arc::ptr_eq(&installed, &self.verified[index])
            {
                let backends = of_family(written, family);
                if !backends.is_empty() && !is_current(&table(family, &backends), &installed) {
                    return Ok(true);
                }
                self.verified[index] = installed;
            }
        }
        Ok(false)
    }

    /// Removes all load balancing tables, which also breaks open load-balanced connections.
    ///
    /// # Errors
    /// The kernel refuses.
    pub async fn remove(&mut self) -> Result<(), NetlinkError> {
        self.written = None;
        for family in FAMILIES {
            reconcile(&mut self.firewall, &Table::new(family, TABLE)).await?;
        }
        resets::remove(&mut self.firewall).await
    }

    /// Sets the demoted backends. Call it together with [`Self::serve`].
    pub fn set_demoted(&mut self, demoted: DemotedBackends) {
        if self.demoted != demoted {
            self.demoted = demoted;
            self.moved.append(&mut self.deferred);
        }
    }

    /// Ends the flows for whose virtual IP and backend `is_gone` returns true, so that a TCP client
    /// gets a reset. Call it after [`Self::serve`] has removed those backends.
    ///
    /// # Errors
    /// The kernel refuses.
    pub async fn end_connections(
        &mut self,
        is_gone: &mut (dyn FnMut(IpAddr, IpAddr) -> bool + Send),
    ) -> Result<(), NetlinkError> {
        let mut is_gone = |flow: &Flow| is_gone(flow.to.ip(), flow.backend.ip());
        self.firewall.forget_backends(&mut is_gone, &|_| true).await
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
        for family in FAMILIES {
            let of = of_family(behind, family);
            let before = self.written.as_ref().map(|written| of_family(written, family));
            if before.as_ref() == Some(&of) {
                continue;
            }
            if of.is_empty() && self.read(family).await?.flags.is_none() {
                continue;
            }
            reconcile(&mut self.firewall, &table(family, &of)).await?;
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
        let mut backends = self.written.clone().unwrap_or_default();
        // A demoted backend has not left its service, so its connections keep their timeouts.
        backends.values_mut().for_each(|all| all.extend(self.demoted.keys()));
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
            let keeps_udp_flows = |ip| self.demoted.get(&ip) == Some(&true);
            let deferred = self.firewall.end_waiting(family, &moved, &of, keeps_udp_flows).await?;
            self.deferred.extend((!deferred.is_empty()).then_some((family, deferred)));
        }
        Ok(())
    }
}

fn of_family(behind: &ServiceBackends, family: Family) -> ServiceBackends {
    let is_of = |address: &IpAddr| Family::of(*address) == family;
    let services = behind.iter().filter(|(address, _)| is_of(address));
    let services = services.map(|(address, all)| {
        let all = all.iter().copied().filter(is_of).take(BEHIND_MAX);
        (*address, all.collect::<BTreeSet<IpAddr>>())
    });
    services.filter(|(_, all)| !all.is_empty()).collect()
}

/// The table stays even without backends, because open connections need it: the kernel applies NAT
/// only while a NAT chain exists, and tracks connections only while some rule uses conntrack.
fn table(family: Family, services: &ServiceBackends) -> Table {
    let (mut table, new) = (Table::new(family, TABLE), Expressions::default);
    table.rule(CONNTRACK, "weft keeps conntrack enabled", new().redirected());
    for (chain, number) in [(OUTPUT, OUTPUT_HOOK), (FORWARDED, PREROUTING_HOOK)] {
        table.nat_chain(chain, number, BEFORE_ENGINES);
        if !services.is_empty() {
            balancing::add_lookup(&mut table, chain);
        }
    }
    for (address, backends) in services {
        let backends: Vec<_> = backends.iter().copied().collect();
        let dnat = new().balance(family, (Selection::Random, &backends), None);
        balancing::add_virtual_ip(&mut table, *address, dnat);
    }
    table
}
