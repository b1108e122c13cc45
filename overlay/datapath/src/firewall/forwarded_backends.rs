//! Ends the connections that this host forwards to a backend that no longer exists (ADR 48).
//!
//! Without its conntrack entry, a connection's next segment passes the NAT rules again. It reaches
//! another backend or the host itself, and either responds with a reset. For a virtual IP without
//! backends, a rule of [`resets`](super::resets) responds.

use std::net::IpAddr;

use weft_api::Mac;
use weft_collections::SortedMap;
use weft_planner::{Planner, Presence};

use super::connections::Flow;
use super::{Firewall, NetlinkError};

/// The backends for which an update reads the conntrack table.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Urgency {
    /// Only those whose address has a successor. A burst of removals then reads the table once.
    Replaced,
    /// All that have ceased to exist.
    Gone,
}

#[derive(Debug, Default)]
pub(crate) struct ForwardedBackends {
    /// The containers that forwarded connections may lead to, including draining backends.
    /// Each has the first MAC address that was seen, because a successor can reuse its address.
    known: SortedMap<IpAddr, Option<Mac>>,
    has_read_flows: bool,
}

impl ForwardedBackends {
    pub(crate) fn is_empty(&self) -> bool {
        self.known.is_empty()
    }

    /// Reads the conntrack table only at first, after a failure, and when a backend has ended.
    ///
    /// Call it after each change of the planner, before the NAT rules are written. A successor then
    /// has no connections of its own yet.
    pub(crate) async fn update(
        &mut self,
        planner: &Planner,
        firewall: &mut Firewall,
        urgency: Urgency,
    ) -> Result<(), NetlinkError> {
        let networks: Vec<_> =
            planner.accessed_networks().filter(|(_, access)| access.forwards()).collect();
        let mac_of = |ip| networks.iter().find_map(|(network, _)| network.next_hop(ip, ip));
        let is_replaced =
            |ip, then: Option<Mac>| then.zip(mac_of(ip)).is_some_and(|(then, now)| then != now);
        // `None` for the address of something other than a Weft container.
        let is_gone = |ip, then| {
            let (network, _) = networks.iter().find(|(network, _)| network.contains(ip))?;
            Some(is_replaced(ip, then) || planner.presence(network, ip).is_gone())
        };
        // A label's port closes with its last container, and the host then forwards nothing into
        // the container's network.
        let has_ended = |ip, then| {
            is_gone(ip, then).unwrap_or_else(|| {
                let mut all = planner.built_networks().filter(|network| network.contains(ip));
                all.all(|network| planner.presence(network, ip).is_gone())
            })
        };
        let is_due = |(ip, mac): (&IpAddr, &Option<Mac>)| match urgency {
            Urgency::Gone => has_ended(*ip, *mac),
            Urgency::Replaced => is_replaced(*ip, *mac),
        };
        let mut deleted = Ok(());
        if !std::mem::replace(&mut self.has_read_flows, true) || self.known.iter().any(is_due) {
            let before = std::mem::take(&mut self.known);
            let mut is_stale = |flow: &Flow| {
                let ip = flow.backend.ip();
                // Another program may forward to a floating address, which never had an endpoint.
                let is_container =
                    networks.iter().any(|(one, _)| one.is_vacant(ip)) || mac_of(ip).is_some();
                let mac = before.get(&ip).copied().flatten();
                let is_gone = if before.contains_key(&ip) {
                    Some(has_ended(ip, mac))
                } else {
                    is_gone(ip, mac).filter(|_| is_container)
                };
                if is_gone == Some(false) {
                    self.known.insert(ip, mac.or(mac_of(ip)));
                }
                is_gone == Some(true)
            };
            let is_virtual = |ip| networks.iter().any(|(it, to)| to.is_exposed && it.contains(ip));
            deleted = firewall.forget_backends(&mut is_stale, &is_virtual).await;
            self.has_read_flows =
                !deleted.as_ref().is_err_and(NetlinkError::allows_conntrack_retry);
            // A retry leaves a replaced backend alone, because its successor may have connections.
            let is_retried = |&(ip, mac): &_| !self.has_read_flows && !is_replaced(ip, mac);
            self.known.extend(before.into_iter().filter(is_retried));
        }
        for (network, access) in &networks {
            let published = access.published.values().flat_map(|service| service.backends.keys());
            for &ip in published.chain(access.virtual_ips.values().flatten()) {
                // The NAT rules omit a lost host at once, but select a withdrawn backend until its
                // service's list has changed too.
                if network.contains(ip) && planner.presence(network, ip) != Presence::HostLost {
                    let mac = self.known.entry(ip).or_default();
                    *mac = mac.or(mac_of(ip));
                }
            }
        }
        deleted
    }
}
