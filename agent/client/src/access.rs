//! Control API requests that expose networks to a host's programs, and that set how a service
//! selects its backends.

use hyper::Method;
use serde::{Deserialize, Serialize};
use weft_api::control::{NetworkCreate, NetworkResource};

use crate::client::{Called, Client, Target, segment};
use crate::views::ServiceView;

/// The body of `PUT /networks/{network}/exposure`.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct ExposeRequest {
    /// Marks the network as this Kubernetes node's pod network. If an earlier request set this,
    /// `false` does not remove the mark.
    pub kubernetes: bool,
}

/// A network that is exposed on one node, so that programs on that host can connect to it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ExposureResource {
    /// The network's name.
    pub network: String,
    /// The node's name.
    pub node: String,
    /// See [`ExposeRequest::kubernetes`].
    pub kubernetes: bool,
    /// The exposure waits for the next network of that name.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub waiting: bool,
}

/// The resource `/networks/{network}/services/{service}/locality`.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Locality {
    /// The virtual IP uses only the backends on the client's host, while one of them is healthy.
    pub prefer_local: bool,
}

impl Client {
    /// Lets the programs of the agent's host reach a network.
    pub async fn expose(&self, network: &str, request: ExposeRequest) -> Called<ExposureResource> {
        self.send(Method::PUT, exposure(network), &request).await
    }

    /// Undoes [`Self::expose`]. Succeeds if the network is not exposed.
    pub async fn unexpose(&self, network: &str) -> Called<()> {
        self.delete(exposure(network)).await
    }

    /// Creates a network, unless one with the same name and settings exists.
    pub async fn ensure_network(&self, network: &NetworkCreate) -> Called<NetworkResource> {
        self.send(Method::POST, Target::new("/attachments/network"), network).await
    }

    /// Lists the exposed networks of all nodes.
    pub async fn exposures(&self) -> Called<Vec<ExposureResource>> {
        self.get(Target::new("/exposures")).await
    }

    /// Reads how a service's virtual IP selects backends.
    pub async fn locality(&self, service: &ServiceView) -> Called<Locality> {
        self.get(locality(service)).await
    }

    /// Sets how a service's virtual IP selects backends, regardless of labels.
    pub async fn set_locality(&self, service: &ServiceView, new: Locality) -> Called<Locality> {
        self.send(Method::PUT, locality(service), &new).await
    }
}

fn locality(ServiceView { network_id, name, .. }: &ServiceView) -> Target {
    Target::new(format!("/networks/{network_id}/services/{}/locality", segment(name)))
}

fn exposure(network: &str) -> Target {
    Target::new(format!("/networks/{}/exposure", segment(network)))
}
