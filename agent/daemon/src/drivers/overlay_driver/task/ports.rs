//! Publishes host ports for endpoints.

use weft_api::driver::DriverError;
use weft_api::error::Error;
use weft_api::{EndpointId, NetworkId};
use weft_planner::PlanError;
use weft_planner::publish::PUBLISHED_MAX;

use super::{
    Completion, GracePeriod, OverlayError, OverlayTask, PortBinding, Reply, plan_error, refuse,
};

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
            Err(error) if error.is_port_in_use() && self.restoring.is_none() => {
                Some(Completion::PublishAgain { network, endpoint, bindings, answer })
            }
            Err(error) => refuse(error, answer),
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
    ) -> Result<(), OverlayError> {
        match self.executor.observe().await {
            Ok(observed) => self.leave_vanished(&observed, GracePeriod::Short).await,
            Err(error) => tracing::warn!(%error, "cannot read kernel state"),
        }
        self.publish(network, endpoint, bindings)?;
        let operations = self.take_operations();
        let failures = self.apply(operations).await;
        let Some((_, error)) = failures.first() else { return Ok(()) };
        let error = OverlayError::from(error);
        self.unpublish(network, endpoint).await;
        Err(error)
    }

    /// Chooses host ports and plans their forwarding to an endpoint. Changes nothing on failure.
    fn publish(
        &mut self,
        network: NetworkId,
        endpoint: EndpointId,
        bindings: &[PortBinding],
    ) -> Result<(), OverlayError> {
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
        let ports = self
            .executor
            .choose_ports(endpoint, &requests)
            .map_err(|error| OverlayError::from(&error))?;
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
