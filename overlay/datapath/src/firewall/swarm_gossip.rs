//! Keeps a Swarm worker behind NAT out of Docker's gossip (ADR 101).
//!
//! ```text
//! table inet weft-swarm {
//!   chain outgoing {
//!     type filter hook output priority filter
//!     tcp dport 7946 jump gossip
//!     udp dport 7946 jump gossip
//!   }
//!   chain gossip { ip daddr PRIVATE accept; …; reject }
//! }
//! ```

use std::net::IpAddr;

use ipnetwork::IpNetwork;

use super::expression::{Expressions, Is, Side, TCP, UDP, Verdict};
use super::message::{Attributes, Family};
use super::reconcile::reconcile;
use super::table::{Hook, Table};
use super::{Firewall, OUTPUT_HOOK};
use crate::kernel::error::NetlinkError;
use crate::kernel::namespace::Namespace;

const TABLE: &str = "weft-swarm";
const OUTGOING: &str = "outgoing";
const GOSSIP: &str = "gossip";
const GOSSIP_PORT: u16 = 7946;
/// `NFT_REJECT_ICMPX_UNREACH`, which serves both IP versions.
const UNREACHABLE: u32 = 2;
/// `NFT_REJECT_ICMPX_PORT_UNREACH`.
const CLOSED_PORT: u8 = 1;
/// The ranges that the internet does not route.
const PRIVATE: [&str; 7] = [
    "10.0.0.0/8",
    "100.64.0.0/10",
    "127.0.0.0/8",
    "172.16.0.0/12",
    "192.168.0.0/16",
    "::1/128",
    "fc00::/7",
];

fn private_ranges() -> impl Iterator<Item = IpNetwork> {
    PRIVATE.into_iter().map(|range| range.parse().expect("a valid prefix"))
}

/// Returns whether hosts on the internet cannot connect to an address.
pub fn is_private(address: IpAddr) -> bool {
    private_ranges().any(|range| range.contains(address))
}

/// Rejects the host's gossip to public addresses, or removes the rules.
///
/// # Errors
/// When the kernel refuses the rules.
pub async fn set_rejected(host: &Namespace, is_rejected: bool) -> Result<(), NetlinkError> {
    let mut table = Table::new(Family::Inet, TABLE);
    if is_rejected {
        let (all, comment) = (Expressions::default, "weft swarm gossip");
        table.chain(GOSSIP);
        for range in private_ranges() {
            let private = all().address(Side::Destination, Is::Equal, range);
            table.rule(GOSSIP, comment, private.verdict(Verdict::Accept));
        }
        let reject = Attributes::default().number(1, UNREACHABLE).bytes(2, &[CLOSED_PORT]);
        table.rule(GOSSIP, comment, all().push("reject", reject));
        table.base_chain(OUTGOING, Hook::filter(OUTPUT_HOOK, 0));
        for protocol in [TCP, UDP] {
            table.rule(
                OUTGOING,
                comment,
                all().destination_port(protocol, GOSSIP_PORT).jump(GOSSIP),
            );
        }
    }
    reconcile(&mut Firewall::open(host).await?, &table).await.map(drop)
}
