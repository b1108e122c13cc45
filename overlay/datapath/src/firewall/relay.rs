//! Counts the packets that a relay forwards. The table is in the WireGuard namespace.
//!
//! ```text
//! table inet weft-relay {
//!   set senders { type ipv4_addr; counter; elements = { PATH_ADDRESS, … } }
//!   chain forward { type filter hook forward priority 0; ip saddr @senders }
//! }
//! ```

use std::net::{IpAddr, Ipv4Addr};

use weft_collections::SortedMap;

use super::expression::{Expressions, Side};
use super::message::Family;
use super::peers::decode_counter;
use super::reconcile::reconcile;
use super::set::{self, Set};
use super::table::{Hook, Table, TableId};
use super::{FORWARD_HOOK, Firewall, installed};
use crate::kernel::error::NetlinkError;

const TABLE: &str = "weft-relay";
const SET: &str = "senders";

/// Counts the packets from exactly these path addresses.
pub(crate) async fn count(
    firewall: &mut Firewall,
    senders: Vec<Ipv4Addr>,
) -> Result<(), NetlinkError> {
    let mut table = Table::new(Family::Inet, TABLE);
    if !senders.is_empty() {
        let keys = senders.into_iter().map(|sender| set::octets(sender.into())).collect();
        let ipv4 = Expressions::default().version(Family::Ip);
        table.set(SET, Set::counting(Family::Ip, keys));
        table.base_chain("forward", Hook::filter(FORWARD_HOOK, 0));
        table.rule("forward", "weft relay", ipv4.load_address(Side::Source, Family::Ip).among(SET));
    }
    reconcile(firewall, &table).await.map(drop)
}

/// Reads the forwarded bytes of each sender.
pub(crate) async fn read(firewall: &mut Firewall) -> Result<SortedMap<IpAddr, u64>, NetlinkError> {
    let elements = installed::elements(firewall, &TableId::new(Family::Inet, TABLE), SET).await?;
    let counters = elements.iter().filter_map(|element| decode_counter(element));
    Ok(counters.map(|(sender, flow)| (sender, flow.bytes)).collect())
}
