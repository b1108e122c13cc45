//! The overlay driver's calls for exposed networks and published services.

use tokio::sync::oneshot;
use weft_api::access::PortMapping;
use weft_api::control::ControlError;
use weft_api::driver::DriverError;
use weft_overlay::access::Access;
use weft_overlay::netlink::NetlinkError;
use weft_overlay::netlink::executor::AccessStatus;

use super::{OverlayDriver, Request};

impl OverlayDriver {
    /// Sets the exposed networks and published services, and returns once the kernel has the new
    /// state.
    pub(crate) async fn set_access(&self, access: Access) -> Result<(), DriverError> {
        self.plan(move |task| {
            task.planner.set_access(access);
            task.is_access_outdated = true;
            Ok(())
        })
        .await
    }

    /// Checks that this host can load the eBPF programs that route replies, and can open these
    /// ports.
    pub(crate) async fn check_access(&self, ports: Vec<PortMapping>) -> Result<(), ControlError> {
        let checked = self.ask(|answer| Request::CheckAccess { ports, answer }).await;
        checked.map_err(crate::errors::driver_error)?.map_err(|error| {
            if matches!(error, NetlinkError::PortTaken { .. }) {
                return ControlError::conflict(error.to_string())
                    .with_hint("use another port; `ss -lntup` on that node shows the program");
            }
            ControlError::forbidden(error.to_string()).with_hint(
                "exposed networks and published services need eBPF on every node, and the agent \
                 needs permission to bind the published ports",
            )
        })
    }

    /// Returns the status, or `None` if the agent is stopping.
    pub(crate) async fn access_status(&self) -> Option<AccessStatus> {
        let (answer, result) = oneshot::channel();
        self.submit(move |task| drop(answer.send(task.executor.access_status()))).await;
        result.await.ok()
    }
}
