//! Publishes host ports for endpoints.

use weft_api::error::Error;
use weft_api::{EndpointId, NetworkId};
use weft_datapath::kernel::error::NetlinkError;
use weft_planner::PlanError;
use weft_planner::publish::PUBLISHED_MAX;

use super::{
    Completion, DriverError, GracePeriod, OverlayTask, PortBinding, Reply, netlink_error,
    plan_error, refuse,
};

/// Why publishing failed.
enum Refusal {
    /// One of the ports is in use.
    Taken(DriverError),
    Other(DriverError),
}

impl From<DriverError> for Refusal {
    fn from(error: DriverError) -> Self {
        Self::Other(error)
    }
}

impl OverlayTask {
    /// Plans an endpoint's port forwarding. If a port is in use, schedules a retry.
    pub(in super::super) fn plan_ports(
        &mut self,
        network: NetworkId,
        endpoint: EndpointId,
        bindings: Vec<PortBinding>,
        answer: Reply<()>,
    ) -> Option<Completion> {
        match self.publish(network, endpoint, &bindings) {
            Ok(()) => Some(Completion::Publish { network, endpoint, answer }),
            Err(Refusal::Taken(_)) if self.restoring.is_none() => {
                Some(Completion::PublishAgain { network, endpoint, bindings, answer })
            }
            Err(Refusal::Taken(error) | Refusal::Other(error)) => refuse(error, answer),
        }
    }

    /// Removes the endpoints whose sandbox is gone, because they may still reserve the requested
    /// host ports. Then tries again to publish the ports.
    ///
    /// If a container exits while no agent runs, the engine never reports the exit. The endpoint
    /// then keeps its ports, and its interface remains in the host's namespace.
    pub(super) async fn publish_again(
        &mut self,
        network: NetworkId,
        endpoint: EndpointId,
        bindings: &[PortBinding],
    ) -> Result<(), DriverError> {
        match self.executor.observe().await {
            Ok(observed) => self.leave_vanished(&observed, GracePeriod::Short).await,
            Err(error) => tracing::warn!(%error, "cannot read kernel state"),
        }
        match self.publish(network, endpoint, bindings) {
            Ok(()) => {}
            Err(Refusal::Taken(error) | Refusal::Other(error)) => return Err(error),
        }
        let operations = self.take_operations();
        let failures = self.apply(operations).await;
        let Some((_, error)) = failures.first() else { return Ok(()) };
        let error = netlink_error(error).into();
        self.unpublish(network, endpoint).await;
        Err(error)
    }

    /// Chooses host ports and plans their forwarding to an endpoint. Changes nothing on failure.
    fn publish(
        &mut self,
        network: NetworkId,
        endpoint: EndpointId,
        bindings: &[PortBinding],
    ) -> Result<(), Refusal> {
        if bindings.is_empty() {
            return Ok(self.planner.unpublish(network, endpoint).map_err(plan_error)?);
        }
        let own = self.planner.publishable(network, endpoint).map_err(plan_error)?;
        let requests = bindings.iter().map(|binding| binding.request(endpoint, &own));
        let requests = requests.collect::<Result<Vec<_>, Error>>().map_err(DriverError::from)?;
        let wanted = requests.iter().map(|request| request.addresses.len()).sum();
        if wanted > PUBLISHED_MAX {
            return Err(plan_error(PlanError::TooManyPorts(endpoint, wanted)).into());
        }
        let ports = self.executor.choose_ports(endpoint, &requests).map_err(|error| {
            let refused = netlink_error(&error).into();
            if matches!(error, NetlinkError::PortTaken { .. }) {
                Refusal::Taken(refused)
            } else {
                Refusal::Other(refused)
            }
        })?;
        Ok(self.planner.publish(network, endpoint, &ports).map_err(plan_error)?)
    }

    /// Removes all port forwarding of an endpoint after publishing failed.
    pub(super) async fn unpublish(&mut self, network: NetworkId, endpoint: EndpointId) {
        if self.planner.unpublish(network, endpoint).is_ok() {
            let operations = self.take_operations();
            self.apply(operations).await;
        }
    }
}
