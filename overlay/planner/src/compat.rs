//! The names that renamed items had in earlier releases, re-exported at their original paths.

use weft_api::NetworkId;

pub use crate::ContainerEnd as FarEnd;
pub use crate::SyncState as Knowledge;
use crate::observed::Observed;
pub use crate::op::Egress as WayOut;
pub use crate::op::EngineLink as HandedLink;
use crate::{PlanError, Planner};

impl Planner {
    /// The former name of [`Self::retain_network`].
    ///
    /// # Errors
    /// The same as that method's.
    pub fn keep(&mut self, network: NetworkId) -> Result<(), PlanError> {
        self.retain_network(network)
    }

    /// The former name of [`Self::release_network`].
    ///
    /// # Errors
    /// The same as that method's.
    pub fn let_go(&mut self, network: NetworkId) -> Result<(), PlanError> {
        self.release_network(network)
    }

    /// The former name of [`Self::restore_neighbours`].
    pub fn recall(&mut self, before: &Observed) {
        self.restore_neighbours(before);
    }
}
