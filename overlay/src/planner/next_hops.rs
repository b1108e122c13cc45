//! The MAC addresses through which the load balancer reaches a network's endpoints.

#![cfg(feature = "netlink")]

use std::net::IpAddr;

use weft_api::Mac;

use super::Planner;
use crate::network::Network;

impl Planner {
    /// The networks that have their devices on this host.
    pub(crate) fn built_networks(&self) -> impl Iterator<Item = &Network> {
        self.networks.values().filter(|network| network.is_built())
    }
}

impl Network {
    /// Whether an address is in the network's pools, and no container can have it.
    pub(crate) fn is_vacant(&self, ip: IpAddr) -> bool {
        self.place(ip).is_ok_and(|(segment, _)| {
            !self.segments[segment].vxlan.is_flooding()
                && self.peers.holder((segment, ip)).is_none()
        })
    }

    /// The MAC to which a client in the subnet of `from` sends packets for the endpoint at `to`.
    /// `None` if no known endpoint has that address.
    pub(crate) fn next_hop(&self, from: IpAddr, to: IpAddr) -> Option<Mac> {
        let (segment, _) = self.place(to).ok()?;
        let mac = self.peers.holder((segment, to))?;
        let is_routed = self.place(from).is_ok_and(|(other, _)| other != segment);
        Some(if is_routed { self.mac } else { mac })
    }
}
