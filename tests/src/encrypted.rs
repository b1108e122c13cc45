//! Fixtures for encrypted networks, and the checks that run both with this machine's WireGuard and
//! with the kernel's device in a guest (`scripts/guest encryption`).

pub mod leaks;
pub mod paths;
pub mod sizes;
pub mod wire;

use std::net::IpAddr;

use weft_api::Definition;
use weft_api::control::{EndpointResource, NetworkCreate};

use crate::testbed::{Sandbox, Testbed, addresses, knows, with_subnets};

/// The name of the encrypted network.
pub const SECRET: &str = "secret";
/// The subnet of the encrypted network.
pub const SECRET_SUBNET: &str = "10.61.0.0/24";
/// The name of the unencrypted network.
pub const PLAIN: &str = "plain";

/// Two containers of one network, on the first two hosts.
#[derive(Debug)]
pub struct Pair {
    /// The container on the first host.
    pub near: (Sandbox, EndpointResource),
    /// The container on the second host.
    pub far: (Sandbox, EndpointResource),
}

impl Pair {
    /// Attaches the containers `NETWORK-near` and `NETWORK-far`.
    pub async fn attach(testbed: &Testbed, network: &str) -> Self {
        let near = testbed.attach(0, network, &format!("{network}-near")).await;
        let far = testbed.attach(1, network, &format!("{network}-far")).await;
        Self { near, far }
    }

    /// The far container's addresses.
    pub fn far(&self) -> Vec<IpAddr> {
        addresses(&self.far.1)
    }

    /// Waits until the near container reaches the far one.
    pub async fn talk(&self) {
        self.near.0.reaches(&self.far()).await;
    }

    /// Checks that the near container does not reach the far one.
    pub async fn are_silent(&self) {
        self.near.0.reaches_none_of(&self.far()).await;
    }
}

/// An encrypted network with explicit subnets.
pub fn encrypted(name: &str, subnets: &[&str]) -> NetworkCreate {
    let driver = Definition::ENCRYPTED_OVERLAY.to_owned();
    NetworkCreate { driver, ..with_subnets(name, subnets) }
}

/// Creates a cluster with the networks [`SECRET`] and [`PLAIN`].
pub async fn cluster(hosts: usize) -> Testbed {
    let testbed = Testbed::cluster(hosts).await;
    create_networks(&testbed).await;
    testbed
}

/// Creates the networks [`SECRET`] and [`PLAIN`], and waits until every host knows them.
///
/// # Panics
/// The agent refuses.
pub async fn create_networks(testbed: &Testbed) {
    for network in [encrypted(SECRET, &[SECRET_SUBNET]), with_subnets(PLAIN, &["10.62.0.0/24"])] {
        testbed.hosts[0].client.create_network(&network).await.expect("a network");
        for host in &testbed.hosts {
            knows(&host.client, &network.name).await;
        }
    }
}
