//! Decides whether the container at an address still exists (ADR 48).

use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};

use weft_collections::{SortedMap, SortedSet};

use super::Planner;
use crate::access::NetworkAccess;
use crate::network::Network;
use crate::observed::Observed;

/// The tunnel addresses of the hosts that this host cannot reach.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct FailedHosts {
    /// Hosts that have answered no probe for so long that their containers count as gone.
    pub lost: BTreeSet<IpAddr>,
}

/// The state of the container at an address.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Presence {
    /// Nothing shows that the container is gone.
    Present,
    /// Its host is lost.
    HostLost,
    /// No endpoint has the address.
    Withdrawn,
}

impl Presence {
    /// Whether connections to the container must be reset.
    pub const fn is_gone(self) -> bool {
        matches!(self, Self::HostLost | Self::Withdrawn)
    }
}

impl Planner {
    /// Sets the hosts that this host cannot reach.
    pub fn set_failed_hosts(&mut self, hosts: FailedHosts) {
        self.failed_hosts = hosts;
    }

    /// Notes that the records of all reachable hosts have arrived. The containers of an unreachable
    /// host may have no record, so they are taken from the kernel's entries.
    pub fn note_synced(&mut self, observed: &Observed, unreachable: &BTreeSet<IpAddr>) {
        let mut unrecorded = SortedMap::new();
        for network in self.networks.values().filter(|_| !unreachable.is_empty()) {
            let there = observed.namespaces.get(&network.namespace);
            for vxlan in there.iter().flat_map(|there| there.vxlans.values()) {
                let fdb = vxlan.fdb.iter().filter(|entry| unreachable.contains(&entry.vtep));
                let hosts: SortedMap<_, _> = fdb.map(|entry| (entry.mac, entry.vtep)).collect();
                let unknown = vxlan.neighbours.iter().filter(|one| network.host(one.ip).is_none());
                unrecorded.extend(
                    unknown.filter_map(|one| Some(((network.id, one.ip), *hosts.get(&one.mac)?))),
                );
            }
        }
        self.unrecorded = Some(unrecorded);
    }

    /// Whether any address can be [`Presence::HostLost`].
    pub fn has_lost_hosts(&self) -> bool {
        !self.failed_hosts.lost.is_empty()
    }

    /// Returns the state of the container that has, or had, an address.
    pub fn presence(&self, network: &Network, ip: IpAddr) -> Presence {
        let unrecorded = || self.unrecorded.as_ref()?.get(&(network.id, ip)).copied();
        match network.host(ip).or_else(unrecorded) {
            Some(host) if self.failed_hosts.lost.contains(&host) => Presence::HostLost,
            None if self.unrecorded.is_some() && network.contains(ip) => Presence::Withdrawn,
            Some(_) | None => Presence::Present,
        }
    }

    /// Whether no container can have an address, not even as a floating address. `None` stands for
    /// a network that has no devices on this host.
    pub fn is_vacant(&self, network: Option<&Network>, ip: IpAddr) -> bool {
        network.map_or(self.unrecorded.is_some(), |network| {
            network.is_vacant(ip) && self.presence(network, ip) == Presence::Withdrawn
        })
    }

    /// Returns the checked ports of all published services, or `None` before [`Self::note_synced`].
    pub fn checked_ports(&self) -> Option<SortedSet<(SocketAddr, SocketAddr)>> {
        let all = self.access.networks.values().flat_map(|it| it.published.values());
        self.unrecorded.as_ref().map(|_| all.flat_map(|it| &it.checked_ports).copied().collect())
    }

    /// Removes the backends on lost hosts, even if their service has no others.
    pub fn remove_failed_backends(&self, network: &Network, access: &mut NetworkAccess) {
        let is_kept = |ip: &IpAddr| self.presence(network, *ip) != Presence::HostLost;
        access.published.values_mut().for_each(|it| it.backends.retain(|ip, _| is_kept(ip)));
        access.virtual_ips.values_mut().for_each(|backends| backends.retain(is_kept));
    }
}

impl Network {
    /// The tunnel address of the host whose endpoint has an address.
    fn host(&self, ip: IpAddr) -> Option<IpAddr> {
        self.peers.host((self.place(ip).ok()?.0, ip))
    }
}
