//! Three nodes, a dual-stack network with a server on the second, and a machine outside the
//! cluster. The first node has no container.

use std::net::{IpAddr, SocketAddr};
use std::process::Command;

use serde_json::json;
use weft_agent_client::views::ServiceView;
use weft_datapath::kernel::namespace::{Namespace, run_in};
use weft_tests::testbed::reporter::{self, ATTEMPT, Reporter};
use weft_tests::testbed::{
    Host, Ran, Runtime, Sandbox, Testbed, addresses, eventually, knows, pod,
};

pub(super) const PORT: u16 = 80;
pub(super) const PUBLISHED: u16 = 8080;
pub(super) const NODES: usize = 3;

pub(super) struct Backend {
    pub(super) server: Option<Reporter>,
    pub(super) addresses: Vec<IpAddr>,
    pub(super) sandbox: Sandbox,
}

pub(super) struct Fixture {
    pub(super) web: Backend,
    pub(super) testbed: Testbed,
}

impl Fixture {
    pub(super) async fn new() -> Self {
        Self::on(Testbed::cluster(NODES).await).await
    }

    pub(super) async fn on(testbed: Testbed) -> Self {
        Self::with_network_options(testbed, "").await
    }

    pub(super) async fn with_network_options(mut testbed: Testbed, options: &str) -> Self {
        testbed.add_host().await;
        let create = "network create blue --subnet 10.91.0.0/24 --subnet fd91::/64";
        weft(&testbed.hosts[0], &format!("{create} {options}")).done();
        for host in &testbed.hosts[..NODES] {
            knows(&host.client, "blue").await;
            sh(&host.namespace, "sysctl -qw net.ipv4.conf.all.rp_filter=1");
        }
        let (sandbox, endpoint) = testbed.attach(1, "blue", "web").await;
        let server = Some(Reporter::start(sandbox.namespace(), "web", PORT));
        Self { web: Backend { server, addresses: addresses(&endpoint), sandbox }, testbed }
    }

    /// Adds another container named `web` through CNI. Its server reports `name`.
    pub(super) fn add_backend(&self, host: usize, name: &str) -> Backend {
        let sandbox = self.testbed.sandbox(name);
        let runtime = Runtime::on(&self.testbed, host);
        let mut pod = pod(name, &sandbox);
        pod.args.push(("K8S_POD_NAME".to_owned(), "web".to_owned()));
        let result = runtime.added(&runtime.list("blue", "1.0.0", json!({}), &[]), &pod);
        let addresses = result.ips.iter().map(|ip| ip.address.ip()).collect();
        let server = Some(Reporter::start(sandbox.namespace(), name, PORT));
        Backend { server, addresses, sandbox }
    }

    pub(super) fn nodes(&self) -> &[Host] {
        &self.testbed.hosts[..NODES]
    }

    pub(super) fn outside(&self) -> &Host {
        &self.testbed.hosts[NODES]
    }

    /// The published port on both addresses of every node.
    pub(super) fn entrances(&self) -> Vec<SocketAddr> {
        self.nodes().iter().flat_map(Host::addresses).map(|ip| (ip, PUBLISHED).into()).collect()
    }

    pub(super) fn create_service(&self, options: &str) -> ServiceView {
        let create = format!("service create web --network blue --port 80 --json {options}");
        weft(&self.nodes()[2], &create).json()
    }

    /// Publishes the service for TCP and UDP, and waits until every node forwards to it.
    pub(super) async fn publish(&self, options: &str) -> ServiceView {
        let service = self.create_service(&format!("-p 8080:80 -p 8080:80/udp {options}"));
        for entrance in self.entrances() {
            reporter::reaches(&self.outside().namespace, entrance).await;
        }
        service
    }
}

pub(super) fn weft(host: &Host, command: &str) -> Ran {
    host.weft(&command.split_whitespace().collect::<Vec<_>>())
}

/// The host's address in the family of `other`.
pub(super) fn address_like(host: &Host, other: IpAddr) -> IpAddr {
    let mut addresses = host.addresses().into_iter();
    addresses.find(|ip| ip.is_ipv4() == other.is_ipv4()).expect("both families")
}

/// Runs a shell script that has to succeed, and returns its output.
#[track_caller]
pub(crate) fn sh(namespace: &Namespace, script: &str) -> String {
    let run = || Command::new("sh").args(["-ec", script]).output();
    let ran = run_in(namespace, run).expect("the namespace").expect("sh starts");
    assert!(ran.status.success(), "{script}: {ran:?}");
    String::from_utf8_lossy(&ran.stdout).into_owned()
}

pub(super) async fn stops_reaching(from: &Namespace, to: SocketAddr) {
    eventually(&format!("{to} is closed"), async || reporter::tcp(from, to, ATTEMPT).err()).await;
}
