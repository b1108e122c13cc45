//! Three hosts with one backend each, and clients that use the first host while the third fails.
//! The benchmark and the tests share this scenario.

pub mod engines;
mod load;

use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use serde_json::{Value, json};
use weft_agent_client::views::ServiceView;

use crate::testbed::reporter::Reporter;
use crate::testbed::{Cut, Runtime, Sandbox, Testbed, eventually, knows, pod};
use load::SourcePorts;
pub use load::{Load, Route, Sample};

/// The backends' port.
pub const PORT: u16 = 80;
/// The service's published port.
pub const PUBLISHED: u16 = 8080;
/// The index of the host that fails.
pub const VICTIM: usize = 2;
/// The index of the machine outside the cluster.
pub const OUTSIDE: usize = 3;
/// Each of three backends gets a request of each route in this time, except once in 10^7 runs.
const WINDOW: Duration = Duration::from_secs(2);

/// A way in which the first host loses the third.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Fault {
    /// The agent dies, and the link goes down.
    PowerLoss,
    /// All of the host's packets vanish.
    BlackHole,
    /// Only the path between the two hosts fails.
    Cut,
    /// The host receives packets, but its own are lost.
    OneWayCut,
    /// Gossip passes, and VXLAN does not.
    BlockedPort,
}

impl Fault {
    /// All faults.
    pub const ALL: [Self; 5] =
        [Self::PowerLoss, Self::BlackHole, Self::Cut, Self::OneWayCut, Self::BlockedPort];
}

/// A container with a server that reports the index of its host.
#[derive(Debug)]
pub struct Backend {
    /// The server.
    pub server: Option<Reporter>,
    /// The container's addresses.
    pub addresses: Vec<IpAddr>,
    /// The container's namespace.
    pub sandbox: Sandbox,
}

/// The cluster, its dual-stack service `web`, and a client container on the first host.
#[derive(Debug)]
pub struct Scenario {
    /// The backends, by host.
    pub backends: Vec<Backend>,
    /// The client container.
    pub client: Sandbox,
    /// The service's virtual IPs.
    pub virtual_ips: Vec<IpAddr>,
    /// Three nodes and the outside machine.
    pub testbed: Testbed,
    source_ports: SourcePorts,
}

/// Attaches a container with this DNS name to the network `blue`, through CNI.
pub fn attach(testbed: &Testbed, host: usize, id: &str, name: &str) -> (Sandbox, Vec<IpAddr>) {
    let (sandbox, runtime) = (testbed.sandbox(id), Runtime::on(testbed, host));
    let mut pod = pod(id, &sandbox);
    pod.args.push(("K8S_POD_NAME".to_owned(), name.to_owned()));
    let result = runtime.added(&runtime.list("blue", "1.0.0", json!({}), &[]), &pod);
    (sandbox, result.ips.iter().map(|ip| ip.address.ip()).collect())
}

impl Scenario {
    /// Builds the scenario with the default options.
    pub async fn new() -> Self {
        let scenario = Self::on(Testbed::cluster(3).await, "", "").await;
        scenario.reaches(&[0, 1, 2]).await;
        scenario
    }

    /// Builds the scenario on three nodes, with more options for the network and the service.
    pub async fn on(mut testbed: Testbed, network: &str, service: &str) -> Self {
        testbed.add_host().await;
        let weft = |line: String| testbed.hosts[0].weft(&Vec::from_iter(line.split_whitespace()));
        weft(format!("network create blue --subnet 10.84.0.0/24 --subnet fd84::/64 {network}"))
            .done();
        let mut backends = Vec::new();
        for host in 0..OUTSIDE {
            knows(&testbed.hosts[host].client, "blue").await;
            let (sandbox, addresses) = attach(&testbed, host, &format!("web{host}"), "web");
            let server = Some(Reporter::start(sandbox.namespace(), &host.to_string(), PORT));
            backends.push(Backend { server, addresses, sandbox });
        }
        let (client, _) = testbed.attach(0, "blue", "client").await;
        let ports = format!("--port {PORT} -p {PUBLISHED}:{PORT} -p {PUBLISHED}:{PORT}/udp");
        let created = weft(format!("service create web --network blue --json {ports} {service}"));
        let virtual_ips = created.json::<ServiceView>().addresses;
        eventually("all backends are healthy", async || {
            let services = testbed.hosts[0].client.services(&Default::default()).await.ok()?.items;
            (services.first()?.containers.len() == OUTSIDE).then_some(())
        })
        .await;
        Self { backends, client, virtual_ips, testbed, source_ports: SourcePorts::default() }
    }

    /// Starts 20 requests per second on each [`Route`], which alternate between the IP families.
    pub fn load(&self) -> Load {
        let at = |port| move |ip| SocketAddr::new(ip, port);
        let inside = self.virtual_ips.iter().copied().map(at(PORT)).collect();
        let outside = self.testbed.hosts[0].addresses().map(at(PUBLISHED)).to_vec();
        Load::start(
            (self.client.namespace(), inside),
            (&self.testbed.hosts[OUTSIDE].namespace, outside),
            self.backends.iter().map(|backend| backend.addresses.clone()).collect(),
            &self.source_ports,
        )
    }

    /// Waits until every request succeeds, and each route leads to exactly these hosts.
    pub async fn reaches(&self, hosts: &[usize]) {
        self.reaches_and_lists(hosts, hosts).await;
    }

    /// As [`Scenario::reaches`], while `tasks.web` lists other hosts than the connections reach.
    pub async fn reaches_and_lists(&self, hosts: &[usize], listed: &[usize]) {
        eventually(&format!("connections reach {hosts:?}, and DNS lists {listed:?}"), async || {
            let load = self.load();
            tokio::time::sleep(WINDOW).await;
            let samples = load.finish(WINDOW / 2);
            let is_right = |route| {
                let expected = if route == Route::Dns { listed } else { hosts };
                let expected = BTreeSet::from_iter(expected.iter().copied());
                let own = || samples.iter().filter(move |sample| sample.route == route);
                own().all(|sample| !sample.hosts.is_empty())
                    && BTreeSet::from_iter(own().flat_map(|it| it.hosts.clone())) == expected
            };
            let wrong: Vec<_> = Route::ALL.into_iter().filter(|route| !is_right(*route)).collect();
            eprintln!("routes that do not lead to hosts {hosts:?}: {wrong:?}");
            wrong.is_empty().then_some(())
        })
        .await;
    }

    /// Starts a fault.
    pub fn inject(&mut self, fault: Fault) {
        let cut = match fault {
            Fault::PowerLoss | Fault::BlackHole => Cut::Both(VICTIM),
            Fault::Cut => Cut::Between(0, VICTIM),
            Fault::OneWayCut => Cut::From(VICTIM),
            Fault::BlockedPort => Cut::Tunnel(VICTIM),
        };
        self.testbed.cut(&[cut]);
        if fault == Fault::PowerLoss {
            self.testbed.hosts[VICTIM].kill();
        }
    }

    /// Ends a fault. After a power loss the agent starts again, and finds its container running.
    pub fn heal(&mut self) {
        if !self.testbed.hosts[VICTIM].runs() {
            self.testbed.hosts[VICTIM].start(&[]);
        }
        self.testbed.cut(&[]);
    }

    /// Stops an agent, and waits until the first host lists its backend as unchecked.
    pub async fn stop_agent_until_it_has_failed(&mut self, host: usize) {
        self.testbed.hosts[host].stop();
        let name = &self.testbed.hosts[host].name;
        eventually(&format!("the agent of {name} counts as silent"), async || {
            // Each poll starts a process, which is slow on an emulated host.
            tokio::time::sleep(Duration::from_millis(500)).await;
            let services: Value = self.testbed.hosts[0].weft(&["service", "ls", "--json"]).json();
            let backends = services[0]["backends"].as_array()?;
            backends
                .iter()
                .any(|it| it["host"] == *name && it["state"] == "agent_silent")
                .then_some(())
        })
        .await;
    }
}
