//! Two nodes with engines, one node without containers, an outside machine, and a drawn network.

use std::collections::BTreeSet;
use std::net::IpAddr;

use cni::libcni::{NetworkConfigList, RuntimeConf};
use rand::seq::SliceRandom;
use rand::{RngExt, SeedableRng};
use rand_chacha::ChaCha8Rng;
use serde_json::json;
use weft_agent_client::views::ServiceView;
use weft_datapath::kernel::sysctl;
use weft_tests::policy_suite::{Identity, Kind, PORTS, Party, Role, Scene, Service};
use weft_tests::testbed::policy::Labelled;
use weft_tests::testbed::{self, Docker, IMAGE, Runtime, Sandbox, eventually, knows, pod};

const ENGINES: usize = 2;
pub(super) const NODES: usize = 3;
const OUTSIDE: usize = NODES;
/// The container on the first engine's default bridge.
const BRIDGED: &str = "bridged";
const SERVICES: [(&str, u16); 2] = [("web", 9000), ("db", 9001)];
const PROTOCOLS: [&str; 2] = ["tcp", "udp"];
const PROJECTS: [&str; 2] = ["blog", "admin"];
/// The images, with their labels.
const IMAGES: [(&str, &[&str]); 3] = [
    (IMAGE, &[]),
    ("pulled", &["env=prod", "com.docker.swarm.service.name=api", "weft.publish=9000:80"]),
    ("built", &["env=test", "com.docker.compose.project=blog", "com.docker.compose.service=web"]),
];

/// Whether a topology's network is a Swarm's, with one task on the manager and one on the worker.
pub(super) const fn has_swarm(number: u64) -> bool {
    number % 4 == 3
}

fn form_swarm(docker: &Docker) {
    let manager = &docker.engines[0];
    if manager.docker(&["node", "ls"]).code == 0 {
        return;
    }
    let address = docker.testbed.hosts[0].address().to_string();
    manager.docker(&["swarm", "init", "--advertise-addr", &address]).done();
    docker.join_swarm(1, testbed::Role::Worker);
    std::thread::scope(|threads| {
        for host in 0..ENGINES {
            let mut setup = docker.swarm_command(host, &["setup"]);
            threads.spawn(move || assert!(setup.status().expect("weft starts").success()));
        }
    });
}

fn words(text: &str) -> Vec<&str> {
    text.split_whitespace().collect()
}

pub(super) async fn cluster() -> Docker {
    let mut docker = Docker::cluster(ENGINES).await;
    let testbed = &mut docker.testbed;
    while testbed.add_host().await < OUTSIDE {}
    testbed.hosts[ENGINES].start(&[]);
    testbed.hosts[ENGINES].answers().await;
    testbed.join(ENGINES).await;
    testbed.settled().await;
    for (index, host) in testbed.hosts.iter().enumerate() {
        let ip = |command: String| host.run("ip", &words(&command));
        ip(format!("address add 198.18.8.{}/24 dev eth0", index + 1));
        ip(format!("address add fd00:198:18:8::{}/64 dev eth0 nodad", index + 1));
        // The outside machine sends packets for containers' addresses to the first node.
        for router in testbed.hosts[if index == OUTSIDE { 0 } else { OUTSIDE }].addresses() {
            ip(format!("route add default via {router}"));
        }
        // Each seed waits for the next retransmission of the connections of Docker's proxies.
        let mut settings = vec![("ipv4/tcp_syn_linear_timeouts".to_owned(), "30")];
        settings.extend((index == OUTSIDE).then(|| ("ipv4/ip_forward".to_owned(), "0")));
        sysctl::write_all(&host.namespace, &settings).expect("settings");
    }
    docker.engines[0].run(&["--name", BRIDGED]);
    for (name, labels) in &IMAGES[1..] {
        (0..ENGINES).for_each(|engine| docker.import(engine, name, labels));
    }
    docker
}

struct Container {
    name: String,
    kind: Kind,
    host: usize,
    service: Option<&'static str>,
    env: Option<&'static str>,
    mapped_port: Option<u16>,
    image: (&'static str, &'static [&'static str]),
    host_name: Option<&'static str>,
    /// The Compose project of a Docker container that has a service.
    project: Option<&'static str>,
    swarm_service: Option<&'static str>,
}

impl Container {
    /// Returns the labels that Compose would set.
    fn compose_labels(&self) -> Vec<String> {
        let Some((project, service)) = self.project.zip(self.service) else { return Vec::new() };
        let labels = [("project", project), ("service", service), ("oneoff", "False")];
        labels.map(|(key, value)| format!("com.docker.compose.{key}={value}")).into()
    }

    /// Returns the label `env` if it grants access, and the other names and labels.
    fn identity(&self) -> (Option<&'static str>, Identity) {
        let mut labels = self.compose_labels();
        labels.extend(self.swarm_service.map(|it| format!("com.docker.swarm.service.name={it}")));
        // A task has `env` in its `deploy.labels`, which neither repeat nor replace the image's.
        let own_env = self.env.filter(|_| self.swarm_service.is_none());
        let own_env = own_env.map(|env| format!("env={env}"));
        let is_repeated = own_env.as_ref().is_some_and(|it| self.image.1.contains(&it.as_str()));
        let replacing =
            Vec::from_iter(labels.iter().chain(own_env.iter().filter(|_| !is_repeated)));
        let key = |label: &str| label.split('=').next().map(str::to_owned);
        let image =
            self.image.1.iter().filter(|it| replacing.iter().all(|own| key(own) != key(it)));
        let image_labels = image.map(ToString::to_string).collect();
        let Self { swarm_service, host_name, .. } = *self;
        let identity = Identity { swarm_service, host_name, labels, image_labels };
        (self.env.filter(|_| !is_repeated), identity)
    }
}

pub(super) struct Topology<'a> {
    docker: &'a Docker,
    network: String,
    subnet: u64,
    has_swarm: bool,
    is_encrypted: bool,
    /// The kind of each engine's containers.
    gateways: [Kind; ENGINES],
    exposed: Vec<usize>,
    containers: Vec<Container>,
}

impl<'a> Topology<'a> {
    pub(super) fn draw(docker: &'a Docker, number: u64) -> Self {
        let rng = &mut ChaCha8Rng::seed_from_u64(number);
        let gateways = match number % 4 {
            0 => [Kind::DockerGateway, Kind::WeftGateway],
            2 => [Kind::WeftGateway; 2],
            _ => [Kind::DockerGateway; 2],
        };
        let mut places = [0, 1, 0, 1].map(|host| (gateways[host], host)).to_vec();
        places.extend([Kind::Cni, Kind::Attach].map(|kind| (kind, rng.random_range(0..ENGINES))));
        // The container of `weft attach` is last, because it cannot have an alias.
        let mut services = [Some("web"), Some("web"), Some("db"), None, None];
        let has_swarm = has_swarm(number);
        services.shuffle(rng);
        if has_swarm {
            // The third and the fourth container are tasks.
            services = [Some("web"), Some("web"), None, None, Some("db")];
        }
        let container = |(index, (kind, host)): (u16, (Kind, usize))| {
            let env = [Some("prod"), Some("prod"), Some("test"), None][rng.random_range(0..4)];
            Container {
                name: format!("c{index}"),
                kind,
                host,
                service: services.get(usize::from(index)).copied().flatten(),
                env: env.filter(|_| kind != Kind::Cni),
                // Two hosts can use one port for different containers.
                mapped_port: (index < 2 || kind == Kind::Cni)
                    .then(|| 8000 + index + rng.random_range(0..2)),
                image: IMAGES[0],
                host_name: None,
                project: None,
                swarm_service: None,
            }
        };
        let mut containers: Vec<_> = (0..).zip(places).map(container).collect();
        let first = rng.random_range(0..NODES);
        let exposed = (0..NODES).filter(|node| *node == first || rng.random_bool(0.3)).collect();
        let mut images = [IMAGES[1], IMAGES[1], IMAGES[2], IMAGES[0]];
        images.shuffle(rng);
        let (named, mut webs) = (rng.random_range(0..images.len()), PROJECTS.into_iter());
        for (index, (container, image)) in containers.iter_mut().zip(images).enumerate() {
            (container.image, container.host_name) = (image, (index == named).then_some("api"));
            // Both projects have a service `web`.
            container.project = match container.service {
                Some("web") => webs.next(),
                other => other.map(|_| PROJECTS[rng.random_range(0..2)]),
            };
        }
        if has_swarm {
            let mut names = [Some("api"), Some("job")];
            names.shuffle(rng);
            [containers[2].swarm_service, containers[3].swarm_service] = names;
        }
        let (network, subnet) = (format!("net{number}"), number % 256);
        let is_encrypted = crate::seeds::is_encrypted(number);
        Self { docker, network, subnet, has_swarm, is_encrypted, gateways, exposed, containers }
    }

    pub(super) fn kinds(&self) -> BTreeSet<Kind> {
        self.containers.iter().map(|container| container.kind).collect()
    }

    /// Lists the engines on which the network is created and removed.
    fn owners(&self) -> impl Iterator<Item = (&'a testbed::Engine, Kind)> + use<'a> {
        self.docker.engines.iter().zip(self.gateways).take(if self.has_swarm { 1 } else { ENGINES })
    }

    pub(super) async fn create(&self) -> Scene {
        let (Self { docker, network, subnet, .. }, hosts) = (self, &self.docker.testbed.hosts);
        let mut options =
            format!("--ipv6 --subnet=10.97.{subnet}.0/24 --subnet=fd97:{subnet}::/64");
        if self.is_encrypted {
            options += " -o encrypted=true";
        }
        for (engine, kind) in self.owners() {
            let gateway = if kind == Kind::WeftGateway { "-o gateway=weft" } else { "" };
            if self.has_swarm {
                form_swarm(docker);
                let drivers = "--attachable --driver=weft:latest --ipam-driver=weft:latest";
                let create = format!("network create {drivers} {options} {network}");
                engine.docker(&words(&create)).done();
            } else {
                engine.create_network(network, &words(&format!("{options} {gateway}")));
            }
            for host in &hosts[..NODES] {
                knows(&host.client, network).await;
            }
        }
        for node in &self.exposed {
            hosts[*node].weft(&["expose", network]).done();
        }
        let mut containers = Vec::new();
        for container in &self.containers {
            containers.push(self.start(container).await);
        }
        let services = SERVICES.map(|(name, port)| {
            let publish =
                PROTOCOLS.map(|it| format!("--publish={port}:{}/{it}", PORTS[1])).join(" ");
            let create = format!("service create {name} --network={network} --json {publish}");
            let service: ServiceView = hosts[0].weft(&words(&create)).json();
            Service { name, addresses: service.addresses, published_port: port }
        });
        let gateways = [format!("10.97.{subnet}.1"), format!("fd97:{subnet}::1")];
        let gateways =
            gateways.map(|it| (it.parse::<IpAddr>().expect("an address"), Role::Gateway));
        let machines = hosts.iter().enumerate().map(|(index, host)| {
            let place = if index == OUTSIDE { (Kind::Outside, 0) } else { (Kind::Host, index) };
            let mut party = Party::new(&host.name, place, &host.namespace, &host.addresses());
            party.addresses.extend(gateways.into_iter().filter(|_| index != OUTSIDE));
            party
        });
        let bridged = docker.engines[0].container(BRIDGED).sandbox();
        let bridged = Party::new(BRIDGED, (Kind::Bridge, 0), bridged.namespace(), &[]);
        let parties = machines.chain([bridged]).chain(containers).collect();
        Scene { network: network.clone(), parties, services: services.into() }
    }

    /// Opens a namespace under the host's `/run`, which the host shares with the test.
    fn sandbox(&self, container: &Container) -> Sandbox {
        let name = format!("{}-{}", self.network, container.name);
        Sandbox::make(self.docker.testbed.hosts[container.host].run_dir().with_file_name(name))
    }

    fn cni(&self, container: &Container) -> (Runtime, NetworkConfigList, RuntimeConf) {
        let runtime = Runtime::on(&self.docker.testbed, container.host);
        let capabilities = json!({"portMappings": true, "aliases": true});
        let own = json!({"publishPorts": true, "capabilities": capabilities});
        let list = runtime.list(&self.network, "1.0.0", own, &[]);
        let mut pod = pod(&container.name, &self.sandbox(container));
        pod.args.push(("K8S_POD_NAME".to_owned(), container.name.clone()));
        let port = container.mapped_port;
        let mapping =
            |it: &str| json!({"hostPort": port, "containerPort": PORTS[0], "protocol": it});
        let aliases = json!(container.service.as_slice());
        pod.capability_args.insert("portMappings".to_owned(), json!(PROTOCOLS.map(mapping)));
        pod.capability_args.insert("aliases".to_owned(), aliases);
        (runtime, list, pod)
    }

    async fn start_docker(&self, container: &Container) -> testbed::Container {
        let Container { ref name, host, service, env, mapped_port, .. } = *container;
        let (engines, image) = (&self.docker.engines, container.image.0);
        let mut options = vec![format!("--detach --network={}", self.network)];
        options.extend(env.map(|env| format!("--label=env={env}")));
        options.extend(container.host_name.map(|name| format!("--hostname={name}")));
        if let Some(name) = container.swarm_service {
            let role = if host == 0 { "manager" } else { "worker" };
            let create = format!(
                "service create --name={name} --no-resolve-image --endpoint-mode=dnsrr \
                 --stop-signal=KILL --constraint=node.role=={role} {} {image}",
                options.join(" ")
            );
            engines[0].docker(&words(&create)).done();
            // A filter by label would also find the containers whose image has the label.
            let filter = format!("--filter=name=^{name}[.]1[.]");
            let id = eventually("the task runs", async || {
                let listed = engines[host].docker(&["ps", "--quiet", &filter]).stdout;
                listed.lines().next().map(str::to_owned)
            });
            return engines[host].container(&id.await);
        }
        options.extend(container.compose_labels().iter().map(|label| format!("--label={label}")));
        options.extend(service.map(|service| format!("--network-alias={service}")));
        for protocol in PROTOCOLS {
            options.extend(mapped_port.map(|it| format!("-p {it}:{}/{protocol}", PORTS[0])));
        }
        let run = format!("run --name={name} {} {image}", options.join(" "));
        engines[host].container(&engines[host].docker(&words(&run)).line())
    }

    async fn start(&self, container: &Container) -> Party {
        let Container { kind, host, service, env, mapped_port, .. } = *container;
        let mut name = container.name.clone();
        let mut options = vec![format!("--name={name}")];
        let (sandbox, addresses): (_, Vec<IpAddr>) = if kind == Kind::Cni {
            let (runtime, list, pod) = self.cni(container);
            let ips = runtime.added(&list, &pod).ips;
            (self.sandbox(container), ips.iter().map(|config| config.address.ip()).collect())
        } else if kind == Kind::Attach {
            options.push(self.network.clone());
            options.extend(env.map(|env| format!("-o weft.label.env={env}")));
            let host = &self.docker.testbed.hosts[host];
            let attached = Labelled::attach(host, self.sandbox(container), &options.join(" "));
            (attached.sandbox, attached.addresses)
        } else {
            let started = self.start_docker(container).await;
            name = started.inspect()["Name"].as_str().expect("a name")[1..].to_owned();
            (started.sandbox(), started.addresses(&self.network))
        };
        let mut party = Party::new(&name, (kind, host), sandbox.namespace(), &addresses);
        (party.service, party.mapped_port) = (service, mapped_port);
        (party.env, party.identity) = container.identity();
        party
    }

    pub(super) async fn remove(self) {
        let (Self { docker, network, .. }, hosts) = (&self, &self.docker.testbed.hosts);
        for (name, _) in SERVICES {
            hosts[0].weft(&["service", "rm", name, "--network", network]).done();
        }
        for node in &self.exposed {
            hosts[*node].weft(&["unexpose", network]).done();
        }
        for container in &self.containers {
            if container.kind == Kind::Cni {
                let (runtime, list, pod) = self.cni(container);
                runtime.del(&list, &pod);
            } else if container.kind == Kind::Attach {
                hosts[container.host].detach(&container.name).await;
            } else if let Some(name) = container.swarm_service {
                docker.engines[0].docker(&["service", "rm", name]).done();
            } else {
                docker.engines[container.host].container(&container.name).remove();
            }
        }
        for (engine, kind) in self.owners() {
            if self.has_swarm {
                let remove =
                    async || (engine.docker(&["network", "rm", network]).code == 0).then_some(());
                eventually("the tasks have left the network", remove).await;
                continue;
            }
            engine.remove_network(network);
            // The next topology must be the same as when it runs alone.
            if kind == Kind::DockerGateway {
                engine.remove_network("docker_gwbridge");
            }
        }
        eventually("the network is removed", async || {
            hosts[0].weft(&["network", "rm", network]);
            hosts[0].client.networks(&Default::default()).await.ok().filter(Vec::is_empty)
        })
        .await;
    }
}
