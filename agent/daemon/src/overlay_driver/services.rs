//! The overlay driver's calls for the eBPF load balancer.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};

use tokio::sync::oneshot;
use weft_api::NetworkId;
use weft_overlay::netlink::executor::BalancerStatus;
use weft_overlay::netlink::nft::services::ServiceBackends;
use weft_overlay::publish::Protocol;

use super::OverlayDriver;

impl OverlayDriver {
    /// Sets the backends of all services, and returns once the kernel has them. Unless
    /// `is_complete`, the backends that the previous agent wrote are kept too.
    pub(crate) async fn set_services(
        &self,
        all: BTreeMap<NetworkId, ServiceBackends>,
        is_complete: bool,
    ) {
        let planned = self.plan(move |task| {
            task.executor.set_services(all, is_complete);
            Ok(())
        });
        // This fails only if the agent is stopping.
        drop(planned.await);
    }

    /// Returns the status, or `None` if the agent is stopping.
    pub(crate) async fn balancer_status(&self) -> Option<BalancerStatus> {
        let (answer, result) = oneshot::channel();
        self.submit(move |task| drop(answer.send(task.executor.balancer_status()))).await;
        result.await.ok()
    }

    /// Returns the backend of the flow between a local client and a virtual IP.
    pub(crate) async fn service_backend(
        &self,
        network: NetworkId,
        protocol: Protocol,
        ends: (SocketAddr, SocketAddr),
    ) -> Option<IpAddr> {
        let (answer, result) = oneshot::channel();
        let backend = move |task: &mut super::OverlayTask| {
            let _ = answer.send(task.executor.service_backend(network, protocol, ends));
        };
        self.submit(backend).await;
        result.await.ok()?
    }
}
