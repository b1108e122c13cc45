//! Control API requests about single services (ADR 94).

use hyper::Method;
use serde::{Deserialize, Serialize};

use crate::client::{Called, Client, Target};

/// The host that a single service belongs to.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Owner {
    /// The host's name. `None` until a host has run the service.
    pub host: Option<String>,
    /// The state of the host's node.
    pub state: OwnerState,
}

/// What the responding node knows about a single service's owner.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum OwnerState {
    /// No host has run the service.
    Undecided,
    /// The node's agent responds.
    Alive,
    /// The node has failed, or is behind a partition.
    Unreachable,
    /// The node has left the cluster, or was removed.
    Removed,
}

impl Owner {
    /// Describes the owner for `weft service inspect`.
    pub fn describe(&self) -> String {
        let host = self.host.as_deref().unwrap_or_default();
        match self.state {
            OwnerState::Undecided => "the first host that runs it".to_owned(),
            OwnerState::Alive => host.to_owned(),
            OwnerState::Unreachable => format!("{host} (unreachable)"),
            OwnerState::Removed => format!("{host} (removed)"),
        }
    }
}

/// The body of `POST /services/move`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct MoveRequest {
    /// The service's short or unique name.
    pub name: String,
    /// Without a network, a project's service moves in all of its networks.
    pub network: Option<String>,
    /// The new owner's name, id or address.
    pub to: String,
}

/// The result of a move in one network.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Moved {
    /// The service's short name.
    pub name: String,
    /// The network's name.
    pub network: String,
    /// The previous owner, unless the service stays where it was.
    pub from: Option<Owner>,
    /// The new owner.
    pub to: Owner,
}

impl Client {
    /// Gives a single service to another host.
    pub async fn move_service(&self, request: &MoveRequest) -> Called<Vec<Moved>> {
        self.send(Method::POST, Target::new("/services/move"), request).await
    }
}
