//! A dual-stack service on three nodes, and each route on which the first node's clients reach it.

use std::net::{IpAddr, SocketAddr};

use serde_json::json;
use weft_agent_client::views::ServiceView;
use weft_datapath::kernel::namespace::Namespace;
use weft_tests::failover::{OUTSIDE, PORT, PUBLISHED, attach};
use weft_tests::testbed::reporter::Reporter;
use weft_tests::testbed::{Runtime, Sandbox, Testbed, knows, pod};

use crate::port_filter::launcher_without_bpf;

/// How the first host translates virtual IPs.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Balancer {
    /// The host also exposes the network, and publishes the service with these options.
    Ebpf(&'static str),
    Nftables,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Client {
    Container,
    ExposingHost,
    Outside,
}

pub(super) struct Route {
    pub(super) client: Client,
    pub(super) from: Namespace,
    pub(super) to: SocketAddr,
}

/// A container whose server reports its index.
pub(super) struct Backend {
    pub(super) server: Option<Reporter>,
    pub(super) host: usize,
    pub(super) addresses: Vec<IpAddr>,
    pub(super) sandbox: Sandbox,
}

pub(super) struct Fixture {
    pub(super) routes: Vec<Route>,
    pub(super) backends: Vec<Backend>,
    _client: Sandbox,
    pub(super) testbed: Testbed,
}

impl Fixture {
    /// Starts a backend on each of `hosts`.
    pub(super) async fn new(balancer: Balancer, hosts: &[usize]) -> Self {
        let mut testbed = Testbed::cluster(OUTSIDE).await;
        if balancer == Balancer::Nftables {
            let launcher = launcher_without_bpf(&testbed);
            testbed.hosts[0].stop();
            testbed.hosts[0].install(&launcher);
            testbed.hosts[0].start(&[]);
            testbed.settled().await;
        }
        testbed.add_host().await;
        let weft = |line: &str| testbed.hosts[0].weft(&Vec::from_iter(line.split_whitespace()));
        weft("network create blue --subnet 10.85.0.0/24 --subnet fd85::/64").done();
        for host in &testbed.hosts[..OUTSIDE] {
            knows(&host.client, "blue").await;
        }
        let backends = hosts.iter().enumerate().map(|(index, &host)| {
            let (sandbox, addresses) = attach(&testbed, host, &format!("web{index}"), "web");
            let server = Some(Reporter::start(sandbox.namespace(), &index.to_string(), PORT));
            Backend { server, host, addresses, sandbox }
        });
        let backends = backends.collect();
        let (client, _) = testbed.attach(0, "blue", "client").await;
        let mut create = format!("service create web --network blue --json --port {PORT}");
        if let Balancer::Ebpf(options) = balancer {
            weft("expose blue").done();
            create += &format!(" -p {PUBLISHED}:{PORT} -p {PUBLISHED}:{PORT}/udp {options}");
        }
        let virtual_ips = weft(&create).json::<ServiceView>().addresses;
        let mut routes = Vec::new();
        let mut add = |client, from: &Namespace, addresses: &[IpAddr], port| {
            routes.extend(addresses.iter().map(|&ip| Route {
                client,
                from: from.try_clone().expect("a namespace"),
                to: (ip, port).into(),
            }));
        };
        add(Client::Container, client.namespace(), &virtual_ips, PORT);
        if balancer != Balancer::Nftables {
            let (first, outside) = (&testbed.hosts[0], &testbed.hosts[OUTSIDE]);
            add(Client::ExposingHost, &first.namespace, &virtual_ips, PORT);
            add(Client::Outside, &outside.namespace, &first.addresses(), PUBLISHED);
        }
        Self { routes, backends, _client: client, testbed }
    }

    /// Detaches a backend, whose server cannot close its connections.
    pub(super) fn remove(&self, index: usize) {
        let Backend { host, sandbox, .. } = &self.backends[index];
        let runtime = Runtime::on(&self.testbed, *host);
        let list = runtime.list("blue", "1.0.0", json!({}), &[]);
        runtime.del(&list, &pod(&format!("web{index}"), sandbox));
    }
}
