//! A published service and an exposed network, which must recover after each step.

use std::net::{IpAddr, SocketAddr};

use weft_tests::testbed::reporter::{self, ATTEMPT, Reporter};
use weft_tests::testbed::{Host, eventually, knows};

use super::cluster::{Cluster, ENGINE_HOST, HOSTS};
use super::endpoints::{NETWORKS, RED};

pub(super) const EXPOSED_HOST: usize = 2;
const PORT: u16 = 80;
/// The port for testing access from a host that ran `weft expose`. It is not published, because
/// replies from a published UDP port match a separate routing rule, which could hide a failure.
const UNPUBLISHED_PORT: u16 = 81;
const PUBLISHED: u16 = 8080;

/// A Docker container whose default route is `docker_gwbridge`.
pub(super) struct Backend {
    address: IpAddr,
    _servers: [Reporter; 2],
}

impl Cluster {
    pub(super) fn publish(&self) -> Backend {
        let labels = ["--label=weft.service=web", "--label=weft.publish=8080:80,8080:80/udp"];
        let run = [&["--network", NETWORKS[RED], "--name=web"][..], &labels].concat();
        let container = self.docker.engines[ENGINE_HOST].run(&run);
        let listen = |port| Reporter::start(container.sandbox().namespace(), "web", port);
        let servers = [PORT, UNPUBLISHED_PORT].map(listen);
        Backend { address: container.addresses(NETWORKS[RED])[0], _servers: servers }
    }

    pub(super) async fn expose(&self) {
        knows(&self.host(EXPOSED_HOST).client, NETWORKS[RED]).await;
        self.host(EXPOSED_HOST).weft(&["expose", NETWORKS[RED]]).done();
    }

    /// Waits until the LAN reaches the backend through each host's published port, and the host
    /// that exposes the network reaches the backend directly.
    pub(super) async fn access_recovers(&self, backend: &Backend) {
        for host in 0..HOSTS {
            let to = (self.nodes[host].local, PUBLISHED).into();
            let client = reporter::udp_socket(&self.lan().namespace, to).local_addr();
            reaches(self.lan(), to, client.expect("an address").ip()).await;
        }
        let to = (backend.address, UNPUBLISHED_PORT).into();
        reaches(self.host(EXPOSED_HOST), to, self.nodes[EXPOSED_HOST].local).await;
    }
}

async fn reaches(from: &Host, to: SocketAddr, client: IpAddr) {
    let tcp = || reporter::tcp(&from.namespace, to, ATTEMPT);
    let udp = || reporter::udp(&reporter::udp_socket(&from.namespace, to), 10, ATTEMPT);
    for (protocol, request) in [("TCP", &tcp as &dyn Fn() -> _), ("UDP", &udp)] {
        let sees_client = async || request().ok().filter(|report| report.client == client);
        eventually(&format!("{to} responds to {client} over {protocol}"), sees_client).await;
    }
}
