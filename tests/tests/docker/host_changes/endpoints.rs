//! The networks, and their endpoints from all three frontends.

use std::net::IpAddr;

use serde::{Deserialize, Serialize};
use serde_json::json;
use weft_tests::testbed::{Runtime, Sandbox, addresses, knows, pod};

use super::cluster::{Cluster, ENGINE_HOST, HOSTS, ip};
use super::traffic::{POLICY, Party};

pub(super) const NETWORKS: [&str; 3] = ["blue", "red", "internal"];
/// The index of the network whose Docker containers use Weft's NAT gateway.
pub(super) const BLUE: usize = 0;
/// The index of the network whose Docker containers use `docker_gwbridge`.
pub(super) const RED: usize = 1;
pub(super) const INTERNAL: usize = 2;

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(super) enum Frontend {
    Docker,
    Cni,
    Attach,
}

const LAYOUT: [&[(usize, Frontend)]; HOSTS] = {
    use Frontend::{Attach, Cni, Docker};
    [
        &[(BLUE, Docker), (BLUE, Cni), (RED, Docker), (INTERNAL, Attach)],
        &[(BLUE, Cni), (RED, Attach)],
        &[(BLUE, Attach), (RED, Cni), (INTERNAL, Cni)],
    ]
};

pub(super) struct Endpoint {
    pub(super) party: Party,
    pub(super) sandbox: Sandbox,
    pub(super) network: usize,
    pub(super) addresses: [IpAddr; 2],
}

impl Cluster {
    pub(super) fn create_networks(&self) {
        for (network, name) in NETWORKS.into_iter().enumerate() {
            let (v4, v6) = (format!("10.80.{network}.0/24"), format!("fd80:{network}::/64"));
            let mut options = vec!["--ipv6", "--subnet", &v4, "--subnet", &v6];
            if network == BLUE {
                options.extend(["-o", "gateway=weft"]);
            }
            if network == INTERNAL {
                options.splice(..0, ["network", "create", name, "--internal"]);
                self.host(ENGINE_HOST).weft(&options).done();
            } else {
                self.docker.engines[ENGINE_HOST].create_network(name, &options);
            }
            self.host(ENGINE_HOST).enforce(&format!("network: {name}\n{POLICY}"));
        }
    }

    pub(super) async fn add_endpoints(&mut self, host: usize) {
        for &(network, frontend) in LAYOUT[host] {
            self.add_endpoint(host, network, frontend).await;
        }
    }

    pub(super) async fn add_endpoint(&mut self, host: usize, network: usize, frontend: Frontend) {
        let id = usize::from(self.unique_number());
        let (sandbox, addresses) =
            self.attach(host, NETWORKS[network], frontend, &format!("e{id}")).await;
        let addresses: [IpAddr; 2] = addresses.try_into().expect("an address of each family");
        let party = Party::Endpoint { id, host, network, frontend };
        self.traffic.add(party, sandbox.namespace(), addresses);
        if let Some(peer) = self.endpoints.iter().rfind(|peer| peer.network == network) {
            sandbox.reaches(&peer.addresses[..1]).await;
            let server = (peer.party, peer.sandbox.namespace());
            self.traffic.connect((party, sandbox.namespace()), server);
        }
        self.endpoints.push(Endpoint { party, sandbox, network, addresses });
        self.route_lan_to_endpoints(host);
    }

    async fn attach(
        &self,
        host: usize,
        network: &str,
        frontend: Frontend,
        name: &str,
    ) -> (Sandbox, Vec<IpAddr>) {
        knows(&self.host(host).client, network).await;
        let (testbed, machine) = (&self.docker.testbed, self.nodes[host].machine);
        // Pin the sandbox under the host's `/run`. The engine's host has its own mount namespace,
        // and shares only that directory with the test.
        let new_sandbox = || Sandbox::make(self.host(host).run_dir().with_file_name(name));
        match frontend {
            Frontend::Docker => {
                let container = self.docker.engines[host].run(&["--network", network]);
                (container.sandbox(), container.addresses(network))
            }
            Frontend::Cni => {
                let (runtime, sandbox) = (Runtime::on(testbed, machine), new_sandbox());
                let list = runtime.list(network, "1.0.0", json!({}), &[]);
                let result = runtime.added(&list, &pod(name, &sandbox));
                (sandbox, result.ips.iter().map(|config| config.address.ip()).collect())
            }
            Frontend::Attach => {
                let sandbox = new_sandbox();
                let endpoint = self.host(host).attach(network, name, &sandbox).await;
                (sandbox, addresses(&endpoint))
            }
        }
    }

    /// Routes a host's endpoint addresses from the LAN machine to that host. Test datagrams from
    /// the LAN then reach the host, so the test can check that the host drops them.
    pub(super) fn route_lan_to_endpoints(&self, host: usize) {
        let gateways = [self.nodes[host].local, self.host(host).addresses()[1]];
        let local = self.endpoints.iter().filter(|endpoint| endpoint.party.host() == Some(host));
        let routes = local.flat_map(|endpoint| endpoint.addresses.into_iter().zip(gateways));
        let routes = routes.map(|(to, via)| format!("route replace {to} via {via}"));
        ip(self.lan(), &routes.collect::<Vec<_>>());
    }
}
