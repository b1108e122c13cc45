//! The overlay driver's calls for the eBPF load balancer.

use std::net::{IpAddr, SocketAddr};

use tokio::sync::oneshot;
use weft_api::NetworkId;
use weft_overlay::netlink::executor::{BalancerStatus, DesiredServices};
use weft_overlay::publish::Protocol;

use super::OverlayDriver;

impl OverlayDriver {
    /// Sets the backends of all services, and returns once the kernel has them.
    pub(crate) async fn set_services(&self, services: DesiredServices) {
        let planned = self.plan(move |task| {
            task.executor.set_services(services);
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
