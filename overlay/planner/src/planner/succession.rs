//! Hands a subnet's host routes from a removed Swarm network to its successor (ADR 49).

use weft_api::cidr::overlap;

use super::Planner;
use crate::network::Network;
use crate::op::{Egress, KernelOp};

impl Planner {
    /// Removes the egress of the Swarm networks whose subnets the Swarm has given to `new`, because
    /// the host can route a subnet to only one network. Their last tasks still reach each other.
    pub(super) fn take_over_egress(&mut self, new: &Network) {
        let Some(wanted) = new.egress.as_ref().filter(|_| new.is_swarms) else { return };
        let conflicts = |old: &mut Egress| {
            old.pools.iter().any(|pool| wanted.pools.iter().any(|other| overlap(*pool, *other)))
        };
        for old in self.networks.values_mut().filter(|old| old.is_swarms) {
            let Some(way) = old.egress.take_if(conflicts) else { continue };
            // Their published ports would lead to the new network's containers.
            for (id, endpoint) in &mut old.endpoints {
                if !std::mem::take(&mut endpoint.published).is_empty() {
                    self.ops.push_back(KernelOp::RemovePublished { endpoint: *id });
                }
            }
            if old.is_built() {
                self.ops
                    .push_back(KernelOp::RemoveWayOut { namespace: old.namespace.clone(), way });
            }
        }
    }
}
