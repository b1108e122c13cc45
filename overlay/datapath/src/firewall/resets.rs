//! Resets the connections to a virtual IP whose last backend is gone (ADR 48).
//!
//! A segment without a conntrack entry passes the NAT rules, and the backend that they select
//! responds with a reset. If no backend is left, the segment reaches this table instead.
//!
//! ```text
//! table ip weft-resets {                  # the same in a table ip6
//!   set virtual-ips { type ipv4_addr; }
//!   chain output { type nat; ip daddr @virtual-ips tcp flags ack reject with tcp reset }
//!   chain forwarded { the same, at the hook prerouting }
//! }
//! ```
//! The table exists only once a connection has lost its backend. It is separate from the NAT rules,
//! so that they also work on a kernel without `reject`.

use std::collections::BTreeSet;
use std::net::IpAddr;

use super::expression::{Expressions, Is, Side};
use super::message::{Attributes, Family};
use super::reconcile::reconcile;
use super::set::{self, DataType, Set};
use super::table::{Hook, Table};
use super::{Firewall, NetlinkError, OUTPUT_HOOK, PREROUTING_HOOK, installed};

const TABLE: &str = "weft-resets";
const VIRTUAL_IPS: &str = "virtual-ips";
/// The set starts anew once it has this many addresses. An idle client can send at any time, so
/// nothing else removes one.
const VIRTUAL_IPS_MAX: usize = 4096;
/// A chain priority directly after the NAT rules of services.
const AFTER_SERVICES: i32 = -108;
/// `NFT_REJECT_TCP_RST`.
const TCP_RESET: u32 = 1;
const FAMILIES: [Family; 2] = [Family::Ip, Family::Ip6];

/// Adds virtual IPs to the table. A refusal by the kernel is only logged.
pub(super) async fn add(
    firewall: &mut Firewall,
    virtual_ips: &BTreeSet<IpAddr>,
) -> Result<(), NetlinkError> {
    for family in FAMILIES {
        let new = virtual_ips.iter().copied().filter(|ip| Family::of(*ip) == family);
        let mut keys: Vec<_> = new.map(set::octets).collect();
        if keys.is_empty() {
            continue;
        }
        let mut table = Table::new(family, TABLE);
        let installed = installed::read(firewall, &table.id).await?;
        let old = installed.sets.get(VIRTUAL_IPS).filter(|it| it.elements.len() < VIRTUAL_IPS_MAX);
        keys.extend(old.into_iter().flat_map(|it| it.elements.keys()).map(|(key, _)| key.clone()));
        table.set(VIRTUAL_IPS, Set::of(DataType::address(family), keys));
        for (chain, number) in [("output", OUTPUT_HOOK), ("forwarded", PREROUTING_HOOK)] {
            table.base_chain(chain, Hook::nat(number, AFTER_SERVICES));
            let to = Expressions::default().load_address(Side::Destination, family);
            let segment = to.among(VIRTUAL_IPS).tcp_ack_flag(Is::Equal);
            let reset = segment.push("reject", Attributes::default().number(1, TCP_RESET));
            table.rule(chain, "weft reset", reset);
        }
        match reconcile(firewall, &table).await {
            Err(error @ NetlinkError::Refused { .. }) => {
                tracing::warn!(%error, "cannot reset connections to services without backends");
            }
            outcome => _ = outcome?,
        }
    }
    Ok(())
}

/// Removes the table, if it exists.
pub(super) async fn remove(firewall: &mut Firewall) -> Result<(), NetlinkError> {
    for family in FAMILIES {
        reconcile(firewall, &Table::new(family, TABLE)).await?;
    }
    Ok(())
}
