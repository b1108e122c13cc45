//! Two hosts, a client on the first, and a dual-stack service.

use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr, TcpStream};
use std::process::Command;

use serde_json::json;
use weft_agent_client::views::ServiceView;
use weft_datapath::kernel::namespace::run_in;
use weft_tests::testbed::reporter::{self, ATTEMPT, Reporter};
use weft_tests::testbed::{PATIENCE, Runtime, Sandbox, Testbed, eventually, knows, pod};

pub(super) const PORT: u16 = 80;
pub(super) const DUAL_STACK: &str = "--subnet 10.83.0.0/24 --subnet fd83::/64";

/// A container with a server on [`PORT`], which reports the container's id.
pub(super) struct Container {
    pub(super) server: Option<Reporter>,
    pub(super) addresses: Vec<IpAddr>,
    pub(super) sandbox: Sandbox,
}

impl Container {
    pub(super) fn address_like(&self, other: SocketAddr) -> IpAddr {
        *self.addresses.iter().find(|ip| ip.is_ipv4() == other.is_ipv4()).expect("both families")
    }

    /// Connects, and reads the server's report.
    pub(super) fn connect(&self, port: u16, to: SocketAddr) -> TcpStream {
        let stream = reporter::open(self.sandbox.namespace(), port, to, PATIENCE).expect("open");
        reporter::report_of(&stream).expect("a report");
        stream
    }

    /// Waits until new connections to `to` reach exactly these servers.
    pub(super) async fn reaches(&self, to: SocketAddr, servers: &[&str]) {
        let wanted: BTreeSet<String> = servers.iter().map(ToString::to_string).collect();
        eventually(&format!("{to} leads to {servers:?}"), async || {
            let ask = |_| reporter::tcp(self.sandbox.namespace(), to, ATTEMPT).ok();
            let reports: Option<Vec<_>> = (0..30).map(ask).collect();
            let reached: BTreeSet<_> = reports?.into_iter().map(|one| one.server).collect();
            (reached == wanted).then_some(())
        })
        .await;
    }
}

pub(super) struct Fixture {
    pub(super) client: Container,
    pub(super) testbed: Testbed,
}

impl Fixture {
    pub(super) async fn new() -> Self {
        Self::on(Testbed::cluster(2).await, DUAL_STACK).await
    }

    pub(super) async fn on(testbed: Testbed, options: &str) -> Self {
        weft(&testbed, &format!("network create blue {options}"));
        for host in testbed.hosts.iter().filter(|host| host.runs()) {
            knows(&host.client, "blue").await;
        }
        Self { client: container(&testbed, 0, ("client", "client")), testbed }
    }

    /// Adds a container with the DNS name `web`.
    pub(super) fn backend(&self, host: usize, id: &str) -> Container {
        container(&self.testbed, host, (id, "web"))
    }

    /// Creates the service `web`, and returns its addresses.
    pub(super) fn service(&self) -> Vec<SocketAddr> {
        let created = weft(&self.testbed, "service create web --network blue --port 80 --json");
        let service: ServiceView = serde_json::from_str(&created).expect("a service");
        service.addresses.iter().map(|ip| (*ip, PORT).into()).collect()
    }
}

/// Attaches a container through CNI. Its interface has no checksum offload, so that its kernel
/// computes and verifies every checksum.
fn container(testbed: &Testbed, host: usize, (id, name): (&str, &str)) -> Container {
    let (sandbox, runtime) = (testbed.sandbox(id), Runtime::on(testbed, host));
    let mut pod = pod(id, &sandbox);
    pod.args.push(("K8S_POD_NAME".to_owned(), name.to_owned()));
    let result = runtime.added(&runtime.list("blue", "1.0.0", json!({}), &[]), &pod);
    sh(&sandbox, "ethtool -K eth0 tx off rx off");
    let addresses = result.ips.iter().map(|ip| ip.address.ip()).collect();
    Container { server: Some(Reporter::start(sandbox.namespace(), id, PORT)), addresses, sandbox }
}

/// Runs a command on the first host, and returns its output.
pub(super) fn weft(testbed: &Testbed, command: &str) -> String {
    let ran = testbed.hosts[0].weft(&command.split_whitespace().collect::<Vec<_>>());
    assert_eq!(ran.code, 0, "{command}: {ran:?}");
    ran.stdout
}

#[track_caller]
pub(super) fn sh(sandbox: &Sandbox, script: &str) -> String {
    let run = || Command::new("sh").args(["-ec", script]).output();
    let ran = run_in(sandbox.namespace(), run).expect("the namespace").expect("sh starts");
    assert!(ran.status.success(), "{script}: {ran:?}");
    String::from_utf8_lossy(&ran.stdout).into_owned()
}
