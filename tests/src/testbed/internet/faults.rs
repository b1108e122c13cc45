//! Faults of the simulated internet.

use super::super::fault::load;
use super::{Internet, uplink_of};

/// The IPv6 and TCP headers.
const HEADERS: u32 = 60;

/// A fault. Each drops packets silently.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Fault {
    /// A host's own link drops everything. Other hosts in its LAN are unaffected.
    Down(usize),
    /// The line of a host's site drops all UDP.
    BlockUdp(usize),
    /// The line of a host's site drops fragments, and IP packets above this many bytes. As on real
    /// lines, the MSS of TCP connections is clamped.
    Mtu(usize, u32),
    /// The internet drops all packets between the sites of two hosts.
    Between(usize, usize),
}

impl Internet {
    /// Replaces all faults. An empty list heals the network.
    pub fn set_faults(&self, faults: &[Fault]) {
        let rules: String = faults.iter().map(|fault| self.backbone_rules(*fault)).collect();
        let table = format!(
            "table inet faults {{}}
             delete table inet faults
             table inet faults {{
               chain output {{ type filter hook output priority 0
                 icmp type destination-unreachable drop; icmpv6 type destination-unreachable drop
               }}
               chain input {{ type filter hook input priority 0
                 meta l4proto {{ tcp, udp }} drop
               }}
               chain forward {{ type filter hook forward priority 0
                 {rules}
               }}
             }}\n"
        );
        load(&self.backbone, &table);
        for (index, premises) in self.sites.iter().enumerate() {
            let Some(gateway) = &premises.gateway else { continue };
            let hosts = self.hosts.iter().enumerate().filter(|(_, host)| host.site == index);
            let down = hosts.filter(|(host, _)| faults.contains(&Fault::Down(*host)));
            gateway.disconnect(&Vec::from_iter(down.map(|(_, host)| host.suffix)));
        }
    }

    fn backbone_rules(&self, fault: Fault) -> String {
        let link = |host: usize| uplink_of(self.hosts[host].site);
        let both_ways = |host: usize, rule: &str| {
            ["iifname", "oifname"].map(|way| format!("{way} {} {rule}\n", link(host))).concat()
        };
        match fault {
            Fault::Down(host) if self.sites[self.hosts[host].site].gateway.is_some() => {
                String::new()
            }
            Fault::Down(host) => both_ways(host, "drop"),
            Fault::BlockUdp(host) => both_ways(host, "meta l4proto udp drop"),
            Fault::Mtu(host, bytes) => [
                &format!("meta length > {bytes} drop"),
                "ip frag-off & 0x3fff != 0 drop",
                "exthdr frag exists drop",
                &format!("tcp flags & syn == syn tcp option maxseg size set {}", bytes - HEADERS),
            ]
            .map(|rule| both_ways(host, rule))
            .concat(),
            Fault::Between(one, other) => [(one, other), (other, one)]
                .map(|(from, to)| format!("iifname {} oifname {} drop\n", link(from), link(to)))
                .concat(),
        }
    }
}
