//! Runs a scenario on one engine with bridge networks, or on two engines with Weft.
//!
//! Each engine gets one command at a time: the endpoint counter of older engines loses concurrent
//! updates.

use std::net::IpAddr;
use std::path::PathBuf;

use weft_tests::testbed::{Docker, Engine, Host};

use super::check::{Client, REPLICA_ALIAS};
use super::probe::{self, Control, ECHO_PORT, HostProbe};
use super::scenario::{ALIASES, Action, NetworkKind, REPLICA_NETWORK, Resolver, Scenario, Step};
use super::upstream;

/// The number of replicas that share one name. Their addresses do not fit into a DNS response of
/// 512 bytes.
pub(super) const REPLICAS: usize = 32;
/// An empty image, so that creating a container copies no files. The programs are bind-mounted.
const IMAGE: &str = "weft-empty:1";

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Driver {
    Bridge,
    Weft,
}

pub(super) struct Deployment {
    driver: Driver,
    /// The directory with the probe programs and their control sockets.
    directory: PathBuf,
    has_replicas: bool,
    pub(super) lan_address: IpAddr,
    _probes: [HostProbe; 2],
    docker: Docker,
}

/// Runs `docker` with arguments that hold no spaces.
fn run(engine: &Engine, arguments: &str) {
    engine.docker(&arguments.split_whitespace().collect::<Vec<_>>()).done();
}

impl Deployment {
    pub(super) async fn new(driver: Driver) -> Self {
        let mut docker = match driver {
            Driver::Weft => Docker::cluster(2).await,
            Driver::Bridge => {
                let mut docker = Docker::hosts(1).await;
                docker.start(&[]).await;
                docker
            }
        };
        let directory = docker.testbed.path("probes");
        probe::build(&directory);
        let layer = docker.testbed.path("empty.tar");
        std::fs::write(&layer, [0; 1024]).expect("a file");
        let lan = docker.testbed.add_host().await;
        let (hosts, lan) = (&docker.testbed.hosts, &docker.testbed.hosts[lan]);
        for engine in &docker.engines {
            run(engine, &format!("import {} {IMAGE}", layer.display()));
        }
        // Route the containers' subnets from the LAN machine to the first host, as any machine on a
        // LAN could. The host has to drop that traffic.
        lan.run("ip", &["route", "add", "10.0.0.0/8", "via", &hosts[0].address().to_string()]);
        let lan_address = lan.address();
        let IpAddr::V4(address) = lan_address else { panic!("the underlay is IPv4") };
        upstream::start(&lan.namespace, address);
        let _probes = [(Client::Host, &hosts[0]), (Client::Lan, lan)].map(|(client, host)| {
            HostProbe::start(&directory, &client.to_string(), &host.namespace)
        });
        Self { driver, directory, has_replicas: false, lan_address, _probes, docker }
    }

    fn engine(&self, index: usize) -> &Engine {
        &self.docker.engines[index % self.docker.engines.len()]
    }

    pub(super) fn host(&self, engine: usize) -> &Host {
        &self.docker.testbed.hosts[engine % self.docker.engines.len()]
    }

    pub(super) fn control(&self, client: Client) -> Control {
        Control::open(&self.directory.join(client.to_string()))
    }

    fn engines_with(&self, kind: NetworkKind) -> &[Engine] {
        let engines = &self.docker.engines;
        if kind == NetworkKind::LocalBridge { &engines[..1] } else { engines }
    }

    pub(super) fn set_up(&mut self, scenario: &Scenario) {
        if scenario.has_replicas() && !std::mem::replace(&mut self.has_replicas, true) {
            self.create_network(scenario, REPLICA_NETWORK);
            let options = self.options(scenario, REPLICA_NETWORK, REPLICA_ALIAS);
            for index in 0..REPLICAS {
                run(
                    self.engine(index),
                    &format!("run -d {options} {IMAGE} /bin/busybox sleep inf"),
                );
            }
        }
        (0..REPLICA_NETWORK).for_each(|network| self.create_network(scenario, network));
        (0..scenario.containers.len()).for_each(|index| self.create_container(scenario, index));
    }

    fn create_network(&self, scenario: &Scenario, network: usize) {
        let (name, kind) = (scenario.network_name(network), scenario.networks[network]);
        let mut options = format!("--subnet {}", scenario.subnet(network));
        if self.driver == Driver::Weft && kind != NetworkKind::LocalBridge {
            let gateway = if kind == NetworkKind::WeftGateway { "weft" } else { "engine" };
            options += " -d weft --ipam-driver weft";
            options += &format!(" --ipam-opt network={name} -o gateway={gateway}");
            if scenario.is_encrypted && network != REPLICA_NETWORK {
                options += " -o encrypted=true";
            }
        }
        if kind == NetworkKind::Internal {
            options += " --internal";
        }
        for engine in self.engines_with(kind) {
            run(engine, &format!("network create {options} {name}"));
        }
    }

    fn options(&self, scenario: &Scenario, network: usize, alias: &str) -> String {
        format!(
            "--init=false --volume {}:/bin --network {} --network-alias {alias} \
             --dns {} --dns-search . --dns-option timeout:1 --dns-option attempts:1",
            self.directory.display(),
            scenario.network_name(network),
            self.lan_address,
        )
    }

    fn create_container(&self, scenario: &Scenario, index: usize) {
        let (name, container) = (Client::Container(index), &scenario.containers[index]);
        let (engine, primary) = (self.engine(container.engine), container.primary_network);
        let mut options = self.options(scenario, primary, container.networks[&primary]);
        if let Some(port) = container.published_port {
            options += &format!(" -p {port}:{ECHO_PORT}/tcp -p {port}:{ECHO_PORT}/udp");
        }
        let libc = if container.resolver == Resolver::Musl { "musl" } else { "glibc" };
        let program = format!("/bin/{libc} {name} /bin/{name} {}", ALIASES[0]);
        run(engine, &format!("create --name {name} {options} {IMAGE} {program}"));
        for (&network, &alias) in container.networks.iter().filter(|(one, _)| **one != primary) {
            self.apply(
                scenario,
                Step { container: index, action: Action::Connect(network, alias) },
            );
        }
        run(engine, &format!("start {name}"));
    }

    pub(super) fn apply(&self, scenario: &Scenario, step: Step) {
        let command = match step.action {
            Action::Restart => "restart -t 0".to_owned(),
            Action::Replace => "rm --force".to_owned(),
            Action::Pause => "pause".to_owned(),
            Action::Unpause => "unpause".to_owned(),
            Action::Connect(network, alias) => {
                format!("network connect --alias {alias} {}", scenario.network_name(network))
            }
            Action::Disconnect(network) => {
                format!("network disconnect {}", scenario.network_name(network))
            }
        };
        let engine = self.engine(scenario.containers[step.container].engine);
        run(engine, &format!("{command} {}", Client::Container(step.container)));
        if step.action == Action::Replace {
            self.create_container(scenario, step.container);
        }
    }

    pub(super) fn tear_down(&self, scenario: &Scenario) {
        for (index, container) in scenario.containers.iter().enumerate() {
            run(self.engine(container.engine), &format!("rm --force {}", Client::Container(index)));
        }
        for network in 0..REPLICA_NETWORK {
            for engine in self.engines_with(scenario.networks[network]) {
                engine.remove_network(&scenario.network_name(network));
            }
        }
    }
}
