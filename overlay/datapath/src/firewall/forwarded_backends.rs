//! Ends the connections that this host forwards to a backend that no longer exists (ADR 48).
//!
//! Without its conntrack entry, a connection's next segment passes the NAT rules again. It reaches
//! another backend or the host itself, and either responds with a reset.

use std::collections::BTreeSet;
use std::net::IpAddr;

use weft_api::Mac;
use weft_collections::SortedMap;
use weft_planner::Planner;

use super::{Firewall, NetlinkError};

/// The existing containers that forwarded connections may lead to, including draining backends.
/// `None` until the conntrack table has been read. The map has their MAC addresses.
#[derive(Debug, Default)]
pub(crate) struct ForwardedBackends(Option<BTreeSet<IpAddr>>, SortedMap<IpAddr, Mac>);

impl ForwardedBackends {
    /// Reads the conntrack table only at first, and when a backend has ceased to exist.
    pub(crate) async fn maintain(
        &mut self,
        planner: &Planner,
        firewall: &mut Firewall,
    ) -> Result<(), NetlinkError> {
        let networks: Vec<_> =
            planner.accessed_networks().filter(|(_, access)| access.forwards()).collect();
        let mut current = BTreeSet::new();
        for (_, access) in &networks {
            let published = access.published.values().flat_map(|service| service.backends.keys());
            current.extend(published.chain(access.virtual_ips.values().flatten()).copied());
        }
        let mac_of = |ip| networks.iter().find_map(|(network, _)| network.next_hop(ip, ip));
        let macs = std::mem::take(&mut self.1);
        // `None` for the address of something other than a Weft container.
        let is_gone = |ip| {
            let (network, _) = networks.iter().find(|(network, _)| network.contains(ip))?;
            // A successor that is a backend has connections of its own, and resets the old ones.
            let is_replaced = !current.contains(&ip)
                && macs.get(&ip).zip(mac_of(ip)).is_some_and(|(then, now)| *then != now);
            Some(is_replaced || planner.presence(network, ip).is_gone())
        };
        if self.0.as_ref().is_none_or(|known| known.iter().any(|ip| is_gone(*ip) == Some(true))) {
            let mut in_use = BTreeSet::new();
            let is_stale = |ip| {
                // Another program may forward to a floating address, which never had an endpoint.
                let is_container = self.0.as_ref().is_some_and(|known| known.contains(&ip))
                    || networks
                        .iter()
                        .any(|(one, _)| one.is_vacant(ip) || one.next_hop(ip, ip).is_some());
                let is_gone = is_gone(ip).filter(|_| is_container);
                in_use.extend((is_gone == Some(false)).then_some(ip));
                is_gone == Some(true)
            };
            let deleted = firewall.forget_backends(is_stale).await;
            // A failure is not retried, because the kernel may lack conntrack's netlink interface.
            self.0 = Some(in_use);
            deleted?;
        }
        let known = self.0.get_or_insert_default();
        known.extend(current.iter().filter(|ip| is_gone(**ip) == Some(false)));
        self.1 = known.iter().filter_map(|ip| Some((*ip, mac_of(*ip)?))).collect();
        Ok(())
    }
}
