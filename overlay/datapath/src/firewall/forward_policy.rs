//! Checks the policy of Docker's FORWARD chain. Docker sets the policy to drop only if Docker
//! itself enabled IP forwarding. If the administrator or another program enabled forwarding first,
//! the policy stays accept.

use super::message::Family;
use super::{DOCKER_USER, FORWARD, FORWARD_HOOK, Firewall};
use crate::kernel::error::NetlinkError;
use crate::kernel::namespace::Namespace;

/// A chain of Engine 28 and later, which block unpublished ports under any policy.
const DOCKER_FORWARD: &str = "DOCKER-FORWARD";

/// Whether the FORWARD policy is accept although Docker Engine's rules rely on drop.
///
/// # Errors
/// When the kernel has no nftables.
pub async fn is_open_with_docker(host: &Namespace) -> Result<bool, NetlinkError> {
    let chains = Firewall::open(host).await?.chains().await?;
    let mut filter =
        chains.iter().filter(|chain| chain.id.family == Family::Ip && chain.id.table == "filter");
    let has = |name| filter.clone().any(|chain| chain.id.chain == name);
    let dockers = has(DOCKER_USER) && !has(DOCKER_FORWARD);
    let accepts = filter
        .any(|chain| chain.id.chain == FORWARD && chain.hook == Some(FORWARD_HOOK) && !chain.drops);
    Ok(dockers && accepts)
}
