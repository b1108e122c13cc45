//! The released names of the overlay driver's renamed methods.

use weft_agent_diagnostics::trace::side::Kernel;
use weft_api::driver::DriverError;
use weft_api::{EndpointId, NetworkId};
use weft_planner::ContainerEnd;

use super::{OverlayDriver, OverlayTask};
use crate::runtime::journal::Journal;

impl OverlayDriver {
    /// The former name of [`Self::retain_network`].
    pub async fn keep(&self, network: NetworkId) {
        self.retain_network(network).await;
    }

    /// The former name of [`Self::release_network`].
    pub async fn let_go(&self, network: NetworkId) {
        self.release_network(network).await;
    }

    /// The former name of [`Self::inspect`].
    ///
    /// # Errors
    /// The same as that method's.
    pub async fn look(&self, network: NetworkId) -> Result<Kernel, DriverError> {
        self.inspect(network).await
    }

    /// The former name of [`Self::join_sandbox`].
    ///
    /// # Errors
    /// The same as that method's.
    pub async fn enter(
        &self,
        network: NetworkId,
        endpoint: EndpointId,
        sandbox_key: String,
        far: ContainerEnd,
    ) -> Result<Vec<u8>, DriverError> {
        self.join_sandbox(network, endpoint, sandbox_key, far).await
    }

    /// The former name of [`Self::leave_sandbox`].
    ///
    /// # Errors
    /// The same as that method's.
    pub async fn exit(&self, network: NetworkId, endpoint: EndpointId) -> Result<(), DriverError> {
        self.leave_sandbox(network, endpoint).await
    }
}

impl OverlayTask {
    /// The former name of [`Self::with_journal`].
    #[must_use]
    pub fn telling(self, journal: Journal) -> Self {
        self.with_journal(journal)
    }
}
