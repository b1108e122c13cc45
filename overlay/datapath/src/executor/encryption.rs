//! The kernel's answers to `weft network encrypt`.

use weft_planner::op::KernelOp;

use super::Executor;
use crate::kernel::endpoint::mtu;
use crate::kernel::error::NetlinkError;
use crate::kernel::namespace;
use crate::programs::fast_path::transit;

impl Executor {
    /// Checks that an endpoint's operation can lower its container's MTU to `mtu`. Changes nothing.
    ///
    /// # Errors
    /// The container's interface is not where the agent can reach it, or a kernel query fails.
    pub async fn check_mtu_change(&mut self, op: &KernelOp, mtu: u32) -> Result<(), NetlinkError> {
        if let KernelOp::EnsureHanded { namespace, link } = op {
            let both = self.connections.both(namespace).await?;
            let (network, host) = (both.network.connection, both.host.namespace);
            mtu::check_handed(network, host, both.peers, &link.port, mtu).await
        } else if let KernelOp::EnsureEndpoint { namespace, link } = op {
            let sandbox = self.open_place(&link.sandbox);
            let network = &mut self.connections.network(namespace).await?.connection;
            mtu::check_placed(network, sandbox, link).await
        } else {
            Ok(())
        }
    }

    /// Returns whether a network has a transit veth, without which none of its packets can enter or
    /// leave on the fast path.
    ///
    /// # Errors
    /// When the kernel query fails.
    pub async fn has_transit(&mut self, namespace: &str) -> Result<bool, NetlinkError> {
        if !namespace::is_pinned(self.pin_path(namespace)) {
            return Ok(false);
        }
        let network = self.connections.network(namespace).await?;
        Ok(!transit::list(&mut network.connection).await?.is_empty())
    }
}
