//! Redirects a sandbox's queries for further name servers to Weft's resolver.
//!
//! ```text
//! table inet weft-aliases-PORT {           # deleted when its socket closes
//!   flags owner
//!   chain forwarded {
//!     type filter hook output priority -300
//!     meta mark MARK meta l4proto udp ct original zone set ZONE
//!   }
//!   chain output { type nat hook output priority -120; meta mark != MARK jump queries }
//!   chain queries { ip daddr SERVER udp dport 53 dnat to 127.0.0.11:PORT }   # the same for tcp
//! }
//! ```

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use ipnetwork::IpNetwork;

use super::dns_redirect::{DNAT_QUERIES, DNS, MARK, recreate_with_dnat};
use super::expression::{Expressions, Is, Meta, Side, TCP, UDP};
use super::message::Family;
use super::table::{Hook, Table};
use super::{Firewall, Namespace, NetlinkError, OUTPUT_HOOK};

const QUERIES: &str = "queries";

/// Where the resolver listens in one address family.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Listener {
    /// A loopback address.
    pub address: IpAddr,
    /// The UDP port.
    pub udp: u16,
    /// The TCP port.
    pub tcp: u16,
}

/// Redirects queries until this value is dropped. Needs Linux 5.12.
#[derive(Debug)]
pub struct DnsAliases {
    firewall: Firewall,
    name: String,
    servers: Vec<IpNetwork>,
}

impl DnsAliases {
    /// Redirects nothing yet. `port` distinguishes the table from an earlier resolver's.
    ///
    /// # Errors
    /// The namespace cannot be entered.
    pub async fn open(namespace: &Namespace, port: u16) -> Result<Self, NetlinkError> {
        let firewall = Firewall::open(namespace).await?;
        Ok(Self { firewall, name: format!("weft-aliases-{port}"), servers: Vec::new() })
    }

    /// Redirects the queries for each of `servers` to the listener of its address family.
    ///
    /// # Errors
    /// The kernel refuses.
    pub async fn set(
        &mut self,
        servers: Vec<IpNetwork>,
        listeners: &[Listener],
    ) -> Result<(), NetlinkError> {
        let mut table = Table::new(Family::Inet, &self.name);
        table.is_owned = true;
        // The chain stays without servers, because outstanding responses need its NAT hook.
        table.base_chain("output", Hook::nat(OUTPUT_HOOK, DNAT_QUERIES));
        table.chain(QUERIES);
        let mark = Expressions::default().load_meta(Meta::Mark);
        table.rule("output", QUERIES, mark.compare(Is::Other, &MARK.to_ne_bytes()).jump(QUERIES));
        for server in &servers {
            for to in listeners.iter().filter(|to| to.address.is_ipv4() == server.is_ipv4()) {
                for (protocol, port) in [(UDP, to.udp), (TCP, to.tcp)] {
                    let query =
                        Expressions::default().address(Side::Destination, Is::Equal, *server);
                    let rule = query.destination_port(protocol, DNS).dnat(to.address, port);
                    table.rule(QUERIES, &format!("weft {server} {protocol}"), rule);
                }
            }
        }
        recreate_with_dnat(&mut self.firewall, table).await?;
        // A client that reuses its source port would otherwise keep reaching its previous server.
        for added in servers.iter().filter(|server| !self.servers.contains(server)) {
            let (family, to) = (Family::of(added.ip()), BTreeSet::from_iter(added.iter()));
            self.firewall.end_waiting(family, &to, &BTreeMap::new(), |_| false).await?;
        }
        self.servers = servers;
        Ok(())
    }
}
