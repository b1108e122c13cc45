//! The state of each network that this node is attached to, because local endpoints or container
//! engines use it.

use std::time::Instant;

use weft_api::EndpointId;

use super::{Answer, Call};

/// A network's state in its driver.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum DriverState {
    /// The driver is creating the network.
    Creating,
    Created,
    /// The driver is deleting the network, which is no longer used.
    Deleting,
}

/// An endpoint, engine or host that waits for the driver to create a network.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum User {
    Endpoint(EndpointId),
    /// A container engine that uses the network, with the engine's network id.
    Engine(String, Option<Call>),
    /// This host, which forwards traffic into the network.
    Host,
}

/// A network in use on this node.
#[derive(Debug, Clone)]
pub(crate) struct Usage {
    pub(crate) known: DriverState,
    pub(crate) waiting: Vec<User>,
    /// After the last container exits, the network is kept until this time in case another
    /// container starts.
    pub(crate) kept_until: Option<Instant>,
    /// The responses to send once the network is deleted.
    pub(crate) pending_answers: Vec<(Call, Answer)>,
}
