//! The fixture: three hosts, and a LAN machine that is also their router.

use std::borrow::Borrow;
use std::collections::BTreeSet;
use std::net::IpAddr;
use std::time::Duration;

use weft_api::NodeId;
use weft_api::control::{ClusterState, MemberState};
use weft_tests::testbed::{Docker, Host, eventually};

use super::endpoints::Endpoint;
use super::traffic::{Party, Traffic};

pub(super) const HOSTS: usize = 3;
/// The only host that runs a Docker engine, because an engine is the most expensive part of a run.
pub(super) const ENGINE_HOST: usize = 0;
pub(super) const DEFAULT_MTU: u32 = 1500;
pub(super) const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// The host that creates the cluster. It differs from `ENGINE_HOST`, which is never reinstalled, so
/// that some runs reinstall the cluster's creator.
const FOUNDER: usize = 1;
const LAN_MACHINE: usize = HOSTS;

pub(super) struct Node {
    /// The index of the node's current machine in the testbed's hosts. It changes when a test step
    /// reinstalls the node, which moves the node to a new machine.
    pub(super) machine: usize,
    pub(super) id: Option<NodeId>,
    pub(super) local: IpAddr,
    /// The address that the agent advertises. It differs from `local` if the host is behind NAT.
    pub(super) advertised: IpAddr,
}

pub(super) struct Cluster {
    pub(super) traffic: Traffic,
    pub(super) endpoints: Vec<Endpoint>,
    pub(super) nodes: Vec<Node>,
    pub(super) mtu: u32,
    pub(super) docker: Docker,
    last_number: u8,
}

/// Runs `ip` commands in one process.
pub(super) fn ip(machine: &Host, commands: &[impl Borrow<str>]) {
    let file = tempfile::NamedTempFile::new().expect("a file");
    std::fs::write(&file, commands.join("\n") + "\n").expect("a file");
    machine.run("ip", &["-batch", file.path().to_str().expect("a path")]);
}

/// Replaces a machine's IPv4 address and default route.
pub(super) fn set_address(machine: &Host, address: IpAddr) {
    let IpAddr::V4(address) = address else { panic!("the underlay is IPv4") };
    let [a, b, c, _] = address.octets();
    machine.run("ip", &["-4", "address", "flush", "dev", "eth0"]);
    let route = format!("route replace default via {a}.{b}.{c}.254");
    ip(machine, &[format!("address add {address}/24 dev eth0"), route]);
}

impl Cluster {
    pub(super) async fn create() -> Self {
        let mut docker = Docker::hosts(1).await;
        while docker.testbed.add_host().await < LAN_MACHINE {}
        let node = |machine: usize| {
            let local = docker.testbed.hosts[machine].address();
            set_address(&docker.testbed.hosts[machine], local);
            Node { machine, id: None, local, advertised: local }
        };
        let mut cluster = Self {
            traffic: Traffic::start(),
            endpoints: Vec::new(),
            nodes: (0..HOSTS).map(node).collect(),
            mtu: DEFAULT_MTU,
            docker,
            last_number: 20,
        };
        cluster.configure_lan();
        cluster.start_agent(FOUNDER).await;
        cluster
            .host(FOUNDER)
            .client
            .init(&weft_tests::testbed::unencrypted())
            .await
            .expect("a cluster");
        let token = cluster.docker.testbed.path("token").display().to_string();
        cluster.host(FOUNDER).weft(&["token", "-o", &token]).done();
        for host in (0..HOSTS).filter(|host| *host != FOUNDER) {
            cluster.start_agent(host).await;
        }
        cluster.docker.start(&["--bridge=none"]).await;
        cluster.converges().await;
        cluster.create_networks();
        for host in 0..HOSTS {
            cluster.add_endpoints(host).await;
        }
        cluster
    }

    fn configure_lan(&self) {
        let lan = self.lan();
        let commands = [
            "address add 198.18.7.254/24 dev eth0",
            "address add 192.168.77.254/24 dev eth0",
            // The LAN machine has routes to endpoints only for sending its own test datagrams. As
            // the hosts' router, it must not forward datagrams along them, because those would
            // loop.
            "rule add iif eth0 to 10.80.0.0/16 blackhole",
        ];
        ip(lan, &commands);
        let settings = ["ip_forward=1", "conf.all.send_redirects=0", "conf.eth0.send_redirects=0"];
        for setting in settings {
            lan.run("sysctl", &["-w", &format!("net.ipv4.{setting}")]);
        }
        self.traffic.add(Party::Lan, &lan.namespace, lan.addresses());
    }

    pub(super) fn lan(&self) -> &Host {
        &self.docker.testbed.hosts[LAN_MACHINE]
    }

    pub(super) fn host(&self, host: usize) -> &Host {
        &self.docker.testbed.hosts[self.nodes[host].machine]
    }

    pub(super) fn host_mut(&mut self, host: usize) -> &mut Host {
        &mut self.docker.testbed.hosts[self.nodes[host].machine]
    }

    /// Returns a new number, for use in an endpoint name or as the last octet of an address.
    pub(super) fn unique_number(&mut self) -> u8 {
        self.last_number += 1;
        self.last_number
    }

    /// Starts an agent with the other hosts as seeds. It detects its address, except behind NAT.
    pub(super) async fn start_agent(&mut self, host: usize) {
        let Node { local, advertised, .. } = self.nodes[host];
        let mut config = Vec::new();
        if local != advertised {
            config.push(format!("advertise = '{advertised}'\nlocal_address = '{local}'"));
        }
        if host == ENGINE_HOST {
            config.push("docker_socket = '/run/docker/plugins/weft.sock'".to_owned());
        }
        let token = self.docker.testbed.path("token");
        if token.exists() {
            let seeds = self.nodes.iter().filter(|node| node.advertised != advertised);
            let seeds: Vec<_> = seeds.map(|node| node.advertised.to_string()).collect();
            config.push(format!("join = {seeds:?}\ntoken_file = {token:?}"));
        }
        let path = self.docker.testbed.path(&format!("node-{host}.toml")).display().to_string();
        std::fs::write(&path, config.join("\n")).expect("a file");
        let machine = self.host_mut(host);
        machine.detect_address();
        machine.start(&["--config", &path, "--name", &format!("node-{host}")]);
        machine.answers().await;
    }

    /// Waits until all nodes see each other at their addresses, and checks their ids.
    pub(super) async fn converges(&mut self) {
        let expected: BTreeSet<_> = self.nodes.iter().map(|node| node.advertised).collect();
        for host in 0..HOSTS {
            let client = &self.host(host).client;
            let id = eventually(&format!("host {host} has members {expected:?}"), async || {
                tokio::time::sleep(POLL_INTERVAL).await;
                let status = client.status().await.ok()?;
                let members = client.members().await.ok()?.into_iter();
                let alive = members.filter(|member| member.state == MemberState::Alive);
                let found: BTreeSet<_> = alive.map(|member| member.address.ip()).collect();
                status.node.filter(|_| status.state == ClusterState::Ready && found == expected)
            })
            .await;
            assert_eq!(*self.nodes[host].id.get_or_insert(id), id, "the id of host {host}");
        }
    }
}
