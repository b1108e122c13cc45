//! Describes a trace's probes, so that each host can tell their flow records from real traffic.

use std::collections::BTreeSet;
use std::net::IpAddr;

use serde::{Deserialize, Serialize};
use weft_collections::SortedSet;
use weft_policy::Port;

/// The flows that a trace is about to open.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ExpectedProbes {
    /// The source ports, or the ids of ICMP echo requests.
    pub source_ports: Vec<u16>,
    /// The sender's addresses.
    pub clients: BTreeSet<IpAddr>,
    /// The destinations, and the backends behind them. If there are none, any address matches.
    pub servers: BTreeSet<IpAddr>,
    /// The ports of `servers`.
    pub ports: SortedSet<Port>,
    /// The source addresses of probes that pass a host's NAT rules. Those probes can have any
    /// destination, because other programs also publish ports.
    pub hosts: BTreeSet<IpAddr>,
}

impl ExpectedProbes {
    /// Whether a flow from one of `source_ports` is a probe.
    pub fn includes(&self, from: IpAddr, to: IpAddr, port: Port) -> bool {
        if self.hosts.contains(&from) {
            return self.ports.iter().any(|own| own.protocol == port.protocol);
        }
        let is_server = self.servers.is_empty() || self.servers.contains(&to);
        self.clients.contains(&from) && is_server && self.ports.contains(&port)
    }
}
