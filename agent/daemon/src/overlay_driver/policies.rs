//! The overlay driver's calls for the policy filter.

use std::collections::BTreeMap;
use std::sync::Arc;

use tokio::sync::oneshot;
use weft_api::NetworkId;
use weft_api::control::ControlError;
use weft_overlay::netlink::executor::{FlowRecord, PolicyStatus};
use weft_policy::Table;

use super::{OverlayDriver, Request};

impl OverlayDriver {
    /// Sets the compiled policies, and returns once the kernel has them.
    pub(crate) async fn set_policies(&self, tables: BTreeMap<NetworkId, Arc<Table>>) {
        let planned = self.plan(move |task| {
            task.executor.set_policies(tables);
            Ok(())
        });
        // This fails only if the agent is stopping.
        drop(planned.await);
    }

    /// Checks that this host can load the policy filter, unless it has no eBPF at all.
    pub(crate) async fn check_policies(&self) -> Result<PolicyStatus, ControlError> {
        let checked = self.ask(|answer| Request::CheckPolicies { answer }).await;
        checked.map_err(crate::errors::driver_error)?.map_err(|error| {
            ControlError::internal(error.to_string()).with_hint("policies need Linux 5.10 or later")
        })
    }

    /// Returns the status, which is empty if the agent is stopping.
    pub(crate) async fn policy_status(&self) -> PolicyStatus {
        let (answer, result) = oneshot::channel();
        self.submit(move |task| drop(answer.send(task.executor.policy_status()))).await;
        result.await.unwrap_or_default()
    }

    /// Returns the flows that were opened or denied since the last call.
    pub(crate) async fn take_flow_records(&self) -> Vec<FlowRecord> {
        let (answer, result) = oneshot::channel();
        self.submit(move |task| drop(answer.send(task.executor.take_flow_records()))).await;
        result.await.unwrap_or_default()
    }
}
