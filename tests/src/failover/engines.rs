//! Three hosts with Docker Engines, services from Compose or a Swarm, and faults of single layers.
//! The benchmark and the tests share this cluster.

mod faults;
mod traffic;

use std::fs;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::process::Command;
use std::thread;
use std::time::{Duration, Instant};

use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use weft_datapath::kernel::namespace::Namespace;

use super::{PORT, PUBLISHED};
use crate::testbed::lookup::{self, SERVER};
use crate::testbed::{COMPOSE_5, Docker, Engine, Host, Role, eventually_within};
pub use faults::{Fault, Outage};
pub use traffic::{Client, Outcome, Request, Traffic};

/// The number of hosts.
pub const HOSTS: usize = 3;
/// The index of a Swarm's only manager.
pub const MANAGER: usize = 0;
/// The index of the host that the clients use. In a Swarm it is a worker.
pub const CLIENT_HOST: usize = 1;
/// The timeout for Docker's own operations on a loaded machine.
pub const ENGINE_TIMEOUT: Duration = Duration::from_secs(180);
/// The last octets of the outside machine's client addresses.
const SOURCES: std::ops::Range<u8> = 100..112;
const NETWORK: &str = "blue";
const SUBNET: &str = "--subnet=10.93.0.0/20";
const IMAGE: &str = "server:1";
const DNS_TIMEOUT: Duration = Duration::from_secs(2);

/// What runs the containers.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Mode {
    /// Standalone engines, with one Compose file for each host.
    Compose,
    /// A Swarm with the packaged agent and the plugin that relays to it.
    Swarm,
}

/// The definition of a service, whose label publishes its TCP and UDP port.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Service {
    /// The host of each replica. A Swarm places all replicas but the first itself.
    pub hosts: Vec<usize>,
    /// Whether it is a global Swarm service, which has one replica on each host.
    pub is_global: bool,
    /// Whether the published port is sticky.
    pub is_sticky: bool,
}

/// A running or paused container of a service.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Backend {
    /// The short ID, with which the container's server responds.
    pub id: String,
    /// The container's name.
    pub name: String,
    /// The index of its host.
    pub host: usize,
    /// Its address in the Weft network.
    pub address: IpAddr,
}

/// A deployed service.
#[derive(Debug)]
pub struct Deployment {
    /// The service's name, which no earlier deployment had.
    pub name: String,
    /// The initial containers. The first one runs on the first of [`Service::hosts`].
    pub backends: Vec<Backend>,
    /// The client container, which uses the virtual IP.
    pub inside: Client,
    /// The outside machine, which uses the published port, with each of its addresses.
    pub outside: Vec<Client>,
}

/// The hosts, a client container and a machine outside the cluster.
#[derive(Debug)]
pub struct Cluster {
    /// What runs the containers.
    pub mode: Mode,
    /// Whether the containers' network is encrypted.
    pub is_encrypted: bool,
    /// When all agents had started.
    pub started: Instant,
    client: Namespace,
    outside: Host,
    deployments: u16,
    /// The engines and the agents.
    pub docker: Docker,
}

impl Deployment {
    /// An alias of all containers of a Compose service, which has no virtual IP.
    pub fn alias(&self) -> String {
        alias_of(&self.name)
    }
}

impl Cluster {
    /// Starts the hosts and the client container.
    ///
    /// # Panics
    /// Without root, Docker or `musl-gcc`.
    pub async fn create(mode: Mode) -> Self {
        Self::start(mode, false).await
    }

    /// As [`Cluster::create`], with an encrypted network.
    pub async fn create_encrypted(mode: Mode) -> Self {
        Self::start(mode, true).await
    }

    async fn start(mode: Mode, is_encrypted: bool) -> Self {
        let mut docker = match mode {
            Mode::Compose => Docker::cluster(HOSTS).await,
            Mode::Swarm => swarm().await,
        };
        let started = Instant::now();
        import_image(&docker);
        let outside = docker.testbed.add_host().await;
        let outside = docker.testbed.hosts.remove(outside);
        for source in sources(&outside) {
            outside.run("ip", &["address", "add", &format!("{source}/32"), "dev", "eth0"]);
        }
        let mut options = vec![SUBNET];
        options.extend(is_encrypted.then_some("--opt=encrypted=true"));
        let client = start_client(&docker, mode, &options).await;
        Self { mode, is_encrypted, started, client, outside, deployments: 0, docker }
    }

    /// Deploys a service, and waits until its containers run and its name resolves.
    ///
    /// # Panics
    /// A command fails, or the wait times out.
    pub async fn deploy(&mut self, service: &Service) -> Deployment {
        self.deployments += 1;
        let (name, port) = (format!("web{}", self.deployments), PUBLISHED + self.deployments);
        let labels = [
            format!("service={name}"),
            format!("weft.publish={port}:{PORT},{port}:{PORT}/udp"),
            format!("weft.publish.sticky={}", service.is_sticky),
        ];
        match self.mode {
            Mode::Compose => self.compose_up(&name, service, &labels),
            Mode::Swarm => self.create_service(&name, service, &labels).await,
        }
        let mut backends = self.await_backends(&name, service.hosts.len()).await;
        let first = backends.iter().position(|backend| backend.host == service.hosts[0]);
        backends.swap(0, first.expect("a container on the first replica's host"));
        let is_virtual = |ip: &IpAddr| backends.iter().all(|backend| backend.address != *ip);
        let resolve = async || self.resolve(&name)?.into_iter().find(is_virtual);
        let virtual_ip = eventually_within(ENGINE_TIMEOUT, "a virtual IP", resolve).await;
        let published = SocketAddr::new(self.docker.testbed.hosts[CLIENT_HOST].address(), port);
        let outside = |source| Client::new(&self.outside.namespace, source, published);
        Deployment {
            inside: Client::new(&self.client, Ipv4Addr::UNSPECIFIED, (virtual_ip, PORT).into()),
            outside: sources(&self.outside).map(outside).collect(),
            name,
            backends,
        }
    }

    /// Removes a service's containers.
    ///
    /// # Panics
    /// A command fails, or the wait times out.
    pub async fn remove(&self, deployment: &Deployment) {
        if self.mode == Mode::Swarm {
            self.docker.engines[MANAGER].docker(&["service", "rm", &deployment.name]).done();
        } else {
            for (host, engine) in self.docker.engines.iter().enumerate() {
                let own = deployment.backends.iter().filter(|backend| backend.host == host);
                let mut command = vec!["rm", "--force"];
                command.extend(own.map(|backend| backend.id.as_str()));
                if command.len() > 2 {
                    engine.docker(&command).done();
                }
            }
        }
        self.await_backends(&deployment.name, 0).await;
    }

    /// Asks a host's engine for a service's containers. Returns `None` if the engine is down, or a
    /// container has no address.
    pub fn backends_on(&self, host: usize, service: &str) -> Option<Vec<Backend>> {
        let all = self.docker.engines[host].cli.list("/containers/json")?;
        let backend = |one: &Value| {
            let address = one["NetworkSettings"]["Networks"][NETWORK]["IPAddress"].as_str()?;
            Some(Backend {
                id: one["Id"].as_str()?[..12].to_owned(),
                name: one["Names"][0].as_str()?.trim_start_matches('/').to_owned(),
                host,
                address: address.parse().ok()?,
            })
        };
        all.iter().filter(|one| one["Labels"]["service"] == service).map(backend).collect()
    }

    /// Waits until the engines run this many containers of a service.
    ///
    /// # Panics
    /// The wait times out.
    pub async fn await_backends(&self, service: &str, count: usize) -> Vec<Backend> {
        eventually_within(ENGINE_TIMEOUT, &format!("{count} of `{service}` run"), async || {
            let all: Option<Vec<_>> = (0..HOSTS).map(|it| self.backends_on(it, service)).collect();
            Some(all?.concat()).filter(|all| all.len() == count)
        })
        .await
    }

    /// Resolves a name in the client container. Returns `None` if no response arrives.
    pub fn resolve(&self, name: &str) -> Option<Vec<IpAddr>> {
        let client = lookup::Client::inside(&self.client, SERVER, None).ok()?;
        Some(client.ask(name, DNS_TIMEOUT).ok()??.addresses)
    }

    /// Returns whether the Swarm's manager lists a node as down.
    pub fn is_down(&self, host: usize) -> bool {
        node(&self.docker, host).is_some_and(|node| node["Status"]["State"] == "down")
    }

    fn compose_up(&self, name: &str, service: &Service, labels: &[String]) {
        let directory = self.docker.testbed.path("");
        on_each_host(&self.docker, |host, engine| {
            let replicas = service.hosts.iter().filter(|it| **it == host).count();
            if replicas == 0 {
                return;
            }
            let entry = json!({
                "image": IMAGE,
                "init": false,
                "dns": ["127.0.0.1"],
                "labels": labels,
                "stop_grace_period": "10m",
                "deploy": {"replicas": replicas},
                "networks": {NETWORK: {"aliases": [alias_of(name)]}},
            });
            let file = format!("compose-{host}.yml");
            let text =
                json!({"services": {name: entry}, "networks": {NETWORK: {"external": true}}});
            fs::write(directory.join(&file), text.to_string()).expect("a file");
            let up = ["-p", "app", "-f", &file, "up", "--detach", "--pull=never"];
            engine.cli.compose_with(COMPOSE_5, &directory, &up).done();
        });
    }

    async fn create_service(&self, name: &str, service: &Service, labels: &[String]) {
        let manager = &self.docker.engines[MANAGER];
        let constraint = constraint(&self.docker, service.hosts[0]);
        let mut options = Vec::from_iter(labels.iter().map(|it| format!("--container-label={it}")));
        if service.is_global {
            options.push("--mode=global".to_owned());
            return create_service(manager, name, &options);
        }
        options.push(format!("--constraint={constraint}"));
        create_service(manager, name, &options);
        self.await_backends(name, 1).await;
        // The removal of a constraint replaces no task.
        let replicas = format!("--replicas={}", service.hosts.len());
        let update = ["service", "update", "--detach", "--constraint-rm", &constraint];
        manager.docker(&[&update[..], &[&replicas, name]].concat()).done();
    }
}

fn alias_of(service: &str) -> String {
    format!("{service}-pool")
}

fn sources(outside: &Host) -> impl Iterator<Item = Ipv4Addr> + use<> {
    let IpAddr::V4(own) = outside.address() else { panic!("an IPv4 underlay") };
    SOURCES.map(move |last| Ipv4Addr::from_bits(own.to_bits() & !0xff | u32::from(last)))
}

fn on_each_host(docker: &Docker, work: impl Fn(usize, &Engine) + Sync) {
    thread::scope(|scope| {
        for (host, engine) in docker.engines.iter().enumerate() {
            let work = &work;
            scope.spawn(move || work(host, engine));
        }
    });
}

async fn swarm() -> Docker {
    let mut docker = Docker::without_weft(HOSTS).await;
    // The Swarm marks a node as down after three missed heartbeats.
    let update = ["swarm", "update", "--dispatcher-heartbeat=3s", "--task-history-limit=1"];
    docker.engines[MANAGER].docker(&update).done();
    for host in 0..HOSTS {
        if host != MANAGER {
            docker.join_swarm(host, Role::Worker);
        }
        docker.start_packaged_agent(host).await;
        docker.create_relay(host);
    }
    docker.weft_swarm(MANAGER, &["setup", "--init", "--encrypted=false"]).done();
    let token = docker.testbed.path("token").display().to_string();
    docker.testbed.hosts[MANAGER].weft(&["token", "-o", &token]).done();
    on_each_host(&docker, |host, _| {
        if host != MANAGER {
            docker.weft_swarm(host, &["setup", "--token-file", &token]).done();
        }
    });
    nodes_are_ready(&docker).await;
    docker
}

fn node(docker: &Docker, host: usize) -> Option<Value> {
    docker.engines[MANAGER].cli.get(&format!("/nodes/{}", docker.engines[host].name))
}

async fn nodes_are_ready(docker: &Docker) {
    for host in 0..HOSTS {
        eventually_within(ENGINE_TIMEOUT, &format!("node {host} accepts tasks"), async || {
            let node = node(docker, host)?;
            let plugins = node["Description"]["Engine"]["Plugins"].to_string();
            (node["Status"]["State"] == "ready" && plugins.contains("weft:latest")).then_some(())
        })
        .await;
    }
}

fn constraint(docker: &Docker, host: usize) -> String {
    format!("node.hostname=={}", docker.engines[host].name)
}

fn create_service(manager: &Engine, name: &str, options: &[String]) {
    let mut create = vec!["service", "create", "--detach", "--no-resolve-image", "--name", name];
    create.extend(["--network", NETWORK, "--init=false", "--dns=127.0.0.1"]);
    create.extend(["--restart-delay=1s", "--stop-grace-period=10m"]);
    create.extend(options.iter().map(String::as_str));
    create.push(IMAGE);
    manager.docker(&create).done();
}

fn import_image(docker: &Docker) {
    fs::write(docker.testbed.path("server.c"), include_str!("engines/server.c")).expect("a file");
    let script = "musl-gcc -static server.c -o server && tar -cf server.tar server";
    let directory = docker.testbed.path("");
    let built = Command::new("sh").args(["-c", script]).current_dir(directory).status();
    assert!(built.expect("sh starts").success(), "the server does not compile");
    let layer = docker.testbed.path("server.tar").display().to_string();
    for engine in &docker.engines {
        engine.docker(&["import", "--change", r#"CMD ["/server"]"#, &layer, IMAGE]).done();
    }
}

/// Creates the network and the client container, and returns the container's namespace.
async fn start_client(docker: &Docker, mode: Mode, network_options: &[&str]) -> Namespace {
    let engine = &docker.engines[CLIENT_HOST];
    if mode == Mode::Swarm {
        let manager = &docker.engines[MANAGER];
        let create = ["network", "create", "--driver=weft:latest", NETWORK];
        manager.docker(&[&create, network_options].concat()).done();
        let options = [format!("--constraint={}", constraint(docker, CLIENT_HOST))];
        create_service(manager, "client", &options);
    } else {
        docker.engines.iter().for_each(|engine| engine.create_network(NETWORK, network_options));
        let run = ["run", "--detach", "--init=false", "--dns=127.0.0.1", "--network", NETWORK];
        engine.docker(&[&run[..], &[IMAGE]].concat()).done();
    }
    eventually_within(ENGINE_TIMEOUT, "the client runs", async || {
        engine.cli.namespace_of(engine.cli.list("/containers/json")?.first()?["Id"].as_str()?)
    })
    .await
}
