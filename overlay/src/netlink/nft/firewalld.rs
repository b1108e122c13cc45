//! Detects whether firewalld blocks egress. Before version 1.0, firewalld rejects new connections
//! from links that are in no zone. Its forward chain has an accept policy and ends in a reject
//! rule, so checking chain policies does not detect the block.

use super::{FORWARD_HOOK, Firewall};
use crate::netlink::error::NetlinkError;
use crate::netlink::namespace::Namespace;

const TABLE: &str = "firewalld";
/// The name prefix of the per-zone inbound chains that firewalld creates before version 1.0. Later
/// versions use one chain for both directions.
const INTO_ZONE: &str = "filter_FWDI_";
/// A chain that exists only while firewalld's `trusted` zone, which accepts everything, has a
/// source or an interface.
const TRUSTED: &str = "filter_FWDI_trusted";

/// Whether firewalld is active and rejects the networks' egress traffic.
///
/// # Errors
/// When the kernel has no nftables.
pub async fn rejects(host: &Namespace) -> Result<bool, NetlinkError> {
    let chains = Firewall::open(host).await?.chains().await?;
    let mut own = chains.iter().filter(|chain| chain.id.table == TABLE);
    let forwards = own.clone().any(|chain| chain.hook == Some(FORWARD_HOOK));
    let is_old = own.clone().any(|chain| chain.id.chain.starts_with(INTO_ZONE));
    Ok(forwards && is_old && !own.any(|chain| chain.id.chain == TRUSTED))
}
