//! Reports whether a container could be attached now (CNI STATUS). Uses only in-memory state,
//! because runtimes poll every few seconds.

use weft_agent_client::quorum::PAUSED;
use weft_api::Definition;
use weft_api::control::{AttachmentStatus, ClusterState};
use weft_ipam::{Holding, Space};

use super::Attachments;
use crate::cluster::state_of;
use crate::control::Answer;
use crate::core::Core;
use crate::core::cluster::is_isolated;

impl Attachments {
    pub(crate) async fn status(&self, network: Option<String>) -> Answer<AttachmentStatus> {
        let found = self.core.with_core(move |core, _| match state_of(core) {
            _ if core.node().is_some_and(|node| node.endpoints().is_closed()) => {
                Err(unready("this node is leaving its cluster"))
            }
            ClusterState::None => Err(unready("this node is not in a cluster")),
            ClusterState::Joining => Err(unready("this node is joining its cluster")),
            ClusterState::Leaving => Err(unready("this node is leaving its cluster")),
            ClusterState::Syncing => {
                let limited_connectivity = core.node().is_some_and(is_isolated);
                let syncing = unready("this node is still syncing with its cluster");
                Err(AttachmentStatus { limited_connectivity, ..syncing })
            }
            ClusterState::Ready if core.node().is_some_and(crate::core::quorum::is_paused) => {
                Err(AttachmentStatus { limited_connectivity: true, ..unready(PAUSED) })
            }
            ClusterState::Ready => of_network(core, network.as_deref()),
        });
        let lack = match found.await? {
            Err(status) => return Ok(status),
            Ok(true) => self.wireguard.support_error().await,
            Ok(false) => None,
        };
        let ready =
            AttachmentStatus { ready: true, limited_connectivity: false, reason: String::new() };
        Ok(lack.map_or(ready, unready))
    }
}

fn unready(reason: impl Into<String>) -> AttachmentStatus {
    AttachmentStatus { ready: false, limited_connectivity: false, reason: reason.into() }
}

/// Returns whether the network is encrypted, or the reason why containers cannot attach to it. A
/// missing network is fine, because its first container creates it.
fn of_network(core: &Core, network: Option<&str>) -> Result<bool, AttachmentStatus> {
    let node = core.node().ok_or_else(|| unready("this node is not in a cluster"))?;
    let named = network.and_then(|network| weft_node::conflicts::named(node, network));
    let Some(definition) = named else { return Ok(false) };
    let name = &definition.name;
    if !weft_node::conflicts::accepts_endpoints(node, definition.id) {
        return Err(unready(format!(
            "network `{name}` is frozen on this host: it conflicts with another network"
        )));
    }
    if is_full(definition, &node.ipam().holdings()) {
        return Err(unready(format!("network `{name}` has no address left")));
    }
    Ok(definition.is_encrypted())
}

/// Returns whether all subnets of one address family are exhausted.
///
/// A subnet counts as exhausted only if this node owns all its address ranges, because a range that
/// a peer owns may have free addresses.
pub(super) fn is_full(definition: &Definition, holdings: &[Holding]) -> bool {
    let is_exhausted = |pool| {
        let space = Space::Subnet { network: definition.id, pool };
        let mut owned = holdings.iter().filter(|holding| holding.space == space);
        match (owned.next(), owned.next()) {
            (Some(sole), None) => sole.local.is_some_and(|local| local.free == 0),
            (Some(_), Some(_)) | (None, _) => false,
        }
    };
    let families = [true, false].map(|v4| {
        definition.subnets.iter().map(|subnet| subnet.pool).filter(move |pool| pool.is_ipv4() == v4)
    });
    families.into_iter().any(|pools| {
        let mut pools = pools.peekable();
        pools.peek().is_some() && pools.all(is_exhausted)
    })
}
