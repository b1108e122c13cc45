//! Support for many hosts on one machine.

use std::net::IpAddr;

use weft_datapath::kernel::connection::Connection;
use weft_datapath::kernel::{link, neigh};
use weft_planner::op::Neighbour;

use super::Testbed;
use super::ground::UPLINK;

impl Testbed {
    /// Adds permanent neighbour entries for all other hosts to each host. Dynamic entries share one
    /// limit across all namespaces (`gc_thresh3` in arp(7)), which a full mesh of about thirty
    /// hosts reaches, causing packet loss.
    ///
    /// # Panics
    /// A netlink request fails.
    pub async fn acquaint(&self) {
        let mut doors = Vec::new();
        let mut all = Vec::new();
        for host in &self.hosts {
            let mut connection = Connection::open(&host.namespace).await.expect("netlink");
            let uplink = link::get(&mut connection, UPLINK).await.expect("an uplink");
            let mac = uplink.mac.expect("a MAC");
            all.extend(host.addresses().map(|ip| Neighbour { ip, mac }));
            doors.push((connection, uplink.index, host.address()));
        }
        for (connection, index, own) in &mut doors {
            let same = |ip: &IpAddr| ip.is_ipv4() == own.is_ipv4() && ip != own;
            for other in all.iter().filter(|other| same(&other.ip)) {
                neigh::replace(connection, *index, other).await.expect("a neighbour");
            }
        }
    }
}
