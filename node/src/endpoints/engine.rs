//! The cluster resources that a local container engine, such as Docker, holds.
//!
//! These are networks for which the engine created its own network objects, and addresses that the
//! engine reserved before creating their endpoints.

use std::net::IpAddr;

use ipnetwork::IpNetwork;
use serde::{Deserialize, Serialize};
use serde_json::Value;
use weft_api::{EndpointId, Mac, NetworkId, Space, Write};

/// Which component connects a network's endpoints to destinations outside the network.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum EgressProvider {
    /// The container engine, through its own gateway bridge such as `docker_gwbridge`.
    #[default]
    Engine,
    /// Weft, through the network's gateway.
    Weft,
}

/// How long this node stays attached to a network that a container engine uses.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum AttachedFor {
    /// For as long as the container engine has the network. The network cannot be deleted during
    /// that time.
    #[default]
    TheNetwork,
    /// Only while the network has local endpoints. This is for Swarm networks: Swarm deletes a
    /// network for all its nodes, but does not notify nodes that have no task in the network.
    Endpoints,
}

/// The record that a container engine, such as Docker, has created its own network object for a
/// cluster network.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Hold {
    /// The container engine's id of the network.
    pub engine_network: String,
    /// The cluster's network.
    pub network: NetworkId,
    /// The provider of egress.
    pub way_out: EgressProvider,
    /// How long this node stays attached to the network on the container engine's behalf.
    #[serde(default)]
    pub attached_for: AttachedFor,
    /// The options with which the container engine created the network. They show whether a later
    /// create call is a retry or a different request.
    pub options: Value,
}

/// The allocator of an address.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum AllocatedBy {
    /// This node allocated the address for a local endpoint, and releases it with the endpoint.
    ThisNode,
    /// A Docker Swarm's leader allocated the address for a task on this host. Only the leader
    /// releases the address.
    SwarmLeader,
}

impl AllocatedBy {
    /// Returns the allocator's name for the log.
    pub const fn name(self) -> &'static str {
        match self {
            Self::ThisNode => "this node",
            Self::SwarmLeader => "the Swarm's leader",
        }
    }
}

/// The state of a reservation.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum ReservationState {
    /// The endpoint has not been created yet.
    #[default]
    Waiting,
    /// The container engine released the address without creating an endpoint. If a Swarm's leader
    /// allocated the address, it stays reserved briefly, because another caller may have requested
    /// it in the meantime and may still create an endpoint with it.
    Lingering,
}

/// Whether a container engine requested a specific address.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Choice {
    /// The container engine requested any address.
    #[default]
    Any,
    /// The container engine requested this address.
    Named,
}

/// An address that a container engine reserved before creating its endpoint.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Reservation {
    /// The id of the future endpoint. Its IPv4 and IPv6 reservations have the same id.
    pub endpoint: EndpointId,
    /// The endpoint's network.
    pub network: NetworkId,
    /// The address, with the pool's prefix length.
    pub address: IpNetwork,
    /// The interface's MAC, which identifies a repeated request.
    pub mac: Option<Mac>,
    /// The allocator of the address.
    pub by: AllocatedBy,
    /// The time of the reservation, in seconds since 1970.
    pub since_s: u64,
    /// Whether the address was requested explicitly.
    #[serde(default)]
    pub choice: Choice,
    /// Whether the reservation still waits for its endpoint, or was released and expires soon.
    #[serde(default)]
    pub standing: ReservationState,
}

/// The additional data of an endpoint that a container engine created.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct EngineEndpoint {
    /// The container engine's id of the network.
    pub engine_network: String,
    /// The container engine's id of the endpoint.
    pub engine_endpoint: String,
    /// Addresses that a Swarm's leader allocated.
    pub borrowed: Vec<IpAddr>,
    /// The addresses from this node's allocator that the container engine requested explicitly.
    #[serde(default)]
    pub named: Vec<IpAddr>,
    /// The ports published on this host, as resolved by the driver.
    pub published: Option<Value>,
}

impl Hold {
    /// Returns the state file write that stores this record of a container engine's network.
    pub fn to_write(&self) -> Write {
        put(hold_key(&self.engine_network), self)
    }

    /// Returns the state file write that deletes the record of a container engine's network.
    pub fn removal(engine_network: &str) -> Write {
        Write { space: Space::Controller, key: hold_key(engine_network), value: None }
    }
}

impl Reservation {
    /// Returns the write that stores the reservation.
    pub fn to_write(&self) -> Write {
        put(self.key(), self)
    }

    /// Whether a key in the node's state file is the key of an address reservation.
    pub fn is_key(key: &[u8]) -> bool {
        key.starts_with(RESERVATION)
    }

    /// Returns the write that removes the reservation.
    pub fn removal(&self) -> Write {
        Write { space: Space::Controller, key: self.key(), value: None }
    }

    fn key(&self) -> Vec<u8> {
        let address = self.address.ip().to_string();
        [RESERVATION, &self.network.as_bytes()[..], address.as_bytes()].concat()
    }
}

/// The key prefix of holds.
pub(super) const HOLD: &[u8] = b"hold/";
/// The key prefix of reservations.
const RESERVATION: &[u8] = b"claim/";

fn hold_key(engine_network: &str) -> Vec<u8> {
    [HOLD, engine_network.as_bytes()].concat()
}

fn put(key: Vec<u8>, record: &impl Serialize) -> Write {
    let value = serde_json::to_vec(record).expect("a record with text keys only");
    Write { space: Space::Controller, key, value: Some(value) }
}
