//! Endpoint records in the shape of version 0.1.0. The agent itself uses `node::endpoints`.

#![expect(deprecated, reason = "this module defines the deprecated types")]

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use ipnetwork::IpNetwork;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use weft_api::control::{AttachmentKey, EndpointResource, StaticRoute};
use weft_api::{EndpointId, Mac, NetworkId, Stamp, Write};
use weft_node::endpoints;
pub use weft_node::endpoints::{
    AllocatedBy, AttachedFor, Booking as Claim, Choice, EngineEndpoint, Hold, PlacedBy, Standing,
    WayOutBy,
};

/// Converts a deprecated record to the type that replaces it, through the stored JSON format, which
/// every release can read.
fn convert<T: DeserializeOwned>(record: &impl Serialize) -> T {
    serde_json::to_value(record).and_then(serde_json::from_value).expect("stored records decode")
}

/// The container an endpoint was made for.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[deprecated(note = "use `weft_node::endpoints::Container`")]
pub struct Container {
    /// The runtime's key for the attachment.
    pub key: AttachmentKey,
    /// The CNI configuration that the endpoint was created with.
    #[serde(default)]
    pub configuration: String,
    /// The addresses that were requested explicitly.
    #[serde(default)]
    pub named: Vec<IpAddr>,
}

impl Container {
    /// Returns a human-readable name. Another container's endpoint may already have the same name.
    pub fn name(&self) -> String {
        convert::<endpoints::Container>(self).name()
    }
}

/// The agent's stored record of one of this node's endpoints.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[deprecated(note = "use `weft_node::endpoints::Endpoint`")]
pub struct Endpoint {
    /// Its id.
    pub id: EndpointId,
    /// Its network.
    pub network: NetworkId,
    /// The network's name, for display.
    pub network_name: String,
    /// Unique in its network.
    pub name: String,
    /// IPv4 address with the prefix length of its pool.
    pub address: Option<IpNetwork>,
    /// IPv6 address with the prefix length of its pool.
    pub address_ipv6: Option<IpNetwork>,
    /// MAC address.
    pub mac: Option<Mac>,
    /// When (in logical Lamport time) and by which node the address was allocated.
    pub stamp: Stamp,
    /// Driver options.
    pub options: BTreeMap<String, String>,
    /// The sandbox (network namespace) that the endpoint is joined to.
    pub sandbox: Option<Sandbox>,
    /// The endpoint's sandbox (network namespace) no longer exists.
    pub stale: bool,
    /// Set if a container engine created the endpoint. The engine moves the interface itself.
    #[serde(default)]
    pub engine: Option<EngineEndpoint>,
    /// Set if the endpoint was created for a CNI container.
    #[serde(default)]
    pub container: Option<Container>,
}

/// One endpoint's attachment to a sandbox (a container's network namespace).
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[deprecated(note = "use `weft_node::endpoints::Sandbox`")]
pub struct Sandbox {
    /// The sandbox's id, shared by all endpoints in one namespace.
    pub id: String,
    /// Path of the namespace.
    pub key: String,
    /// Name of the interface.
    pub ifname: String,
    /// Whether the sandbox's default routes use this interface.
    pub default_route: bool,
    /// IPv4 gateway.
    pub gateway: Option<std::net::IpAddr>,
    /// IPv6 gateway.
    pub gateway_ipv6: Option<std::net::IpAddr>,
    /// MTU of the interface.
    pub mtu: Option<u32>,
    /// Routes other than the default routes.
    pub routes: Vec<StaticRoute>,
    /// The entries that the endpoint has in the network's replicated tables while it is joined.
    pub entries: Vec<(String, String)>,
    /// The host kernel's boot id when the endpoint joined; `None` if it could not be read.
    #[serde(default)]
    pub boot: Option<String>,
    /// The component that moves the interface into the namespace.
    #[serde(default)]
    pub placed_by: PlacedBy,
}

impl Endpoint {
    /// Returns the database write that stores this endpoint.
    pub fn to_write(&self) -> Write {
        convert::<endpoints::Endpoint>(self).to_write()
    }

    /// Returns the database write that deletes the endpoint's record.
    pub fn removal(id: EndpointId) -> Write {
        endpoints::Endpoint::removal(id)
    }

    /// Returns whether a container engine or CNI runtime created the endpoint, and so refers to it
    /// by its own identifier.
    pub fn is_known_outside(&self) -> bool {
        self.engine.is_some() || self.container.is_some()
    }

    /// Returns the addresses that were requested explicitly.
    pub fn named(&self) -> &[IpAddr] {
        match (&self.engine, &self.container) {
            (Some(engine), _) => &engine.named,
            (None, Some(container)) => &container.named,
            (None, None) => &[],
        }
    }

    /// Returns the endpoint as the control API represents it.
    pub fn resource(&self) -> EndpointResource {
        convert::<endpoints::Endpoint>(self).resource()
    }
}

/// An in-memory collection of endpoint records.
#[derive(Debug, Default)]
#[deprecated(note = "use `weft_node::endpoints::Endpoints`")]
pub struct Inventory {
    endpoints: BTreeMap<EndpointId, Endpoint>,
    /// Names reserved for endpoints that are being created.
    reserved: BTreeSet<(NetworkId, String)>,
    /// The networks that have been created in their network driver on this node.
    created: BTreeSet<NetworkId>,
    /// The networks that a container engine uses, keyed by the engine's network id.
    holds: BTreeMap<String, Hold>,
    /// Addresses reserved for endpoints that have not been created yet.
    claims: BTreeMap<(NetworkId, IpAddr), Claim>,
}

/// The endpoint name is already in use in the network.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("endpoint `{0}` exists already in this network")]
#[deprecated(note = "use `weft_node::endpoints::Refusal`")]
pub struct NameTaken(pub String);

impl Inventory {
    /// Restores stored records.
    ///
    /// # Errors
    /// A record cannot be decoded.
    pub fn restore(&mut self, records: &[(Vec<u8>, Vec<u8>)]) -> Result<(), serde_json::Error> {
        for (key, value) in records {
            if endpoints::Endpoint::is_key(key) {
                let endpoint: Endpoint = serde_json::from_slice(value)?;
                self.endpoints.insert(endpoint.id, endpoint);
            } else if key.starts_with(b"hold/") {
                self.put_hold(serde_json::from_slice(value)?);
            } else if Claim::is_key(key) {
                let claim: Claim = serde_json::from_slice(value)?;
                let now_s = std::time::UNIX_EPOCH.elapsed().unwrap_or_default().as_secs();
                self.put_claim(Claim { since_s: claim.since_s.min(now_s), ..claim });
            }
        }
        Ok(())
    }

    /// Reserves a name for an endpoint that is being created.
    ///
    /// # Errors
    /// [`NameTaken`].
    pub fn reserve(&mut self, network: NetworkId, name: &str) -> Result<(), NameTaken> {
        let taken = self.endpoints.values().any(|e| e.network == network && e.name == name)
            || !self.reserved.insert((network, name.to_owned()));
        if taken { Err(NameTaken(name.to_owned())) } else { Ok(()) }
    }

    /// Releases a reserved name.
    pub fn unreserve(&mut self, network: NetworkId, name: &str) {
        self.reserved.remove(&(network, name.to_owned()));
    }

    /// Adds or replaces an endpoint.
    pub fn put(&mut self, endpoint: Endpoint) {
        self.unreserve(endpoint.network, &endpoint.name.clone());
        self.endpoints.insert(endpoint.id, endpoint);
    }

    /// Removes an endpoint.
    pub fn remove(&mut self, id: EndpointId) -> Option<Endpoint> {
        self.endpoints.remove(&id)
    }

    /// Returns an endpoint.
    pub fn get(&self, id: EndpointId) -> Option<&Endpoint> {
        self.endpoints.get(&id)
    }

    /// Returns all endpoints.
    pub fn endpoints(&self) -> impl Iterator<Item = &Endpoint> {
        self.endpoints.values()
    }

    /// Returns the endpoints of a network.
    pub fn of(&self, network: NetworkId) -> impl Iterator<Item = &Endpoint> {
        self.endpoints.values().filter(move |endpoint| endpoint.network == network)
    }

    /// Returns the endpoints made for CNI containers, each with its CNI attachment.
    pub fn of_containers(&self) -> impl Iterator<Item = (&Endpoint, &Container)> {
        self.endpoints
            .values()
            .filter_map(|endpoint| Some((endpoint, endpoint.container.as_ref()?)))
    }

    /// Returns whether the network has an endpoint, existing or being created, or a container
    /// engine keeps this node attached to the network.
    pub fn in_use(&self, network: NetworkId) -> bool {
        self.of(network).next().is_some()
            || self.reserved.iter().any(|(id, _)| *id == network)
            || self.is_held(network)
    }

    /// Returns whether a container engine's use of the network keeps this node attached to it.
    pub fn is_held(&self, network: NetworkId) -> bool {
        let keeps = |hold: &Hold| match hold.attached_for {
            AttachedFor::TheNetwork => hold.network == network,
            AttachedFor::Endpoints => false,
        };
        self.holds.values().any(keeps)
    }

    /// Adds or replaces a hold: the record that a container engine uses a network.
    pub fn put_hold(&mut self, hold: Hold) {
        self.holds.insert(hold.engine_network.clone(), hold);
    }

    /// Removes the record that a container engine uses a network.
    pub fn remove_hold(&mut self, engine_network: &str) -> Option<Hold> {
        self.holds.remove(engine_network)
    }

    /// Returns the record that a container engine uses a network, given the engine's network id.
    pub fn hold(&self, engine_network: &str) -> Option<&Hold> {
        self.holds.get(engine_network)
    }

    /// Returns the records of all networks that container engines use.
    pub fn holds(&self) -> impl Iterator<Item = &Hold> {
        self.holds.values()
    }

    /// Returns the endpoint an engine knows by this id.
    pub fn of_engine(&self, engine_endpoint: &str) -> Option<&Endpoint> {
        self.endpoints.values().find(|endpoint| {
            endpoint.engine.as_ref().is_some_and(|of| of.engine_endpoint == engine_endpoint)
        })
    }

    /// Adds or replaces a claim: an address reservation for a future endpoint.
    pub fn put_claim(&mut self, claim: Claim) {
        self.claims.insert((claim.network, claim.address.ip()), claim);
    }

    /// Removes the reservation of an address for a future endpoint.
    pub fn remove_claim(&mut self, network: NetworkId, address: IpAddr) -> Option<Claim> {
        self.claims.remove(&(network, address))
    }

    /// Returns the reservation of an address for a future endpoint.
    pub fn claim(&self, network: NetworkId, address: IpAddr) -> Option<&Claim> {
        self.claims.get(&(network, address))
    }

    /// Returns all address reservations for future endpoints.
    pub fn claims(&self) -> impl Iterator<Item = &Claim> {
        self.claims.values()
    }

    /// Returns the endpoints joined to a sandbox.
    pub fn in_sandbox<'a>(
        &'a self,
        key: &'a str,
    ) -> impl Iterator<Item = (&'a Endpoint, &'a Sandbox)> {
        self.endpoints
            .values()
            .filter_map(|endpoint| Some((endpoint, endpoint.sandbox.as_ref()?)))
            .filter(move |(_, sandbox)| sandbox.key == key)
    }

    /// Records that the network was created in its driver. Returns `false` if already recorded.
    pub fn mark_created(&mut self, network: NetworkId) -> bool {
        self.created.insert(network)
    }

    /// Records that the network was deleted from its driver. Returns `false` if it was not recorded
    /// as created.
    pub fn mark_deleted(&mut self, network: NetworkId) -> bool {
        self.created.remove(&network)
    }

    /// Returns whether the network has been created in its driver.
    pub fn is_created(&self, network: NetworkId) -> bool {
        self.created.contains(&network)
    }

    /// Removes all records, and returns the endpoints. Used when the node leaves its cluster.
    pub fn clear(&mut self) -> Vec<Endpoint> {
        self.created.clear();
        self.holds.clear();
        self.claims.clear();
        std::mem::take(&mut self.endpoints).into_values().collect()
    }
}
