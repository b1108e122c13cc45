//! A model Swarm: its services, its orchestrator, and the engines' DNS servers.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use ipnetwork::IpNetwork;
use serde_json::{Value, json};
use weft_agent_client::docker_networks::SWARM_OPTION;
use weft_agent_docker::plan::Query;
use weft_networkdb::SWARM_NETWORK_OPTION;
use weft_node::swarm::SWARM_IPAM_OPTION;

use crate::containers::{Id, SIGTERM};
use crate::engine::{Container, Event, Network, Phase, State};
use crate::world::World;

pub(crate) const SWARM_ID: &str = "swarm1";

#[derive(Debug)]
pub(crate) struct Swarm {
    /// The first hosts are the managers.
    pub(crate) managers: usize,
    /// `None` during an election.
    pub(crate) leader: Option<usize>,
    /// The hosts whose nodes are down.
    pub(crate) down: BTreeSet<usize>,
    /// The services' network.
    pub(crate) mesh: Network,
    /// A network without services, and whether the Swarm still has it.
    pub(crate) spare: (Network, bool),
    pub(crate) services: BTreeMap<&'static str, Service>,
    used_names: BTreeSet<&'static str>,
    addresses: u32,
}

#[derive(Debug, Clone)]
pub(crate) struct Service {
    pub(crate) id: String,
    pub(crate) name: &'static str,
    pub(crate) vip: IpNetwork,
    pub(crate) aliases: Vec<String>,
    pub(crate) replicas: u64,
    /// The value of `weft.publish` in `deploy.labels`.
    pub(crate) ports: Option<String>,
    pub(crate) has_health_check: bool,
    /// No earlier service had this name.
    pub(crate) is_first: bool,
    /// The hosts that have had the service's record.
    pub(crate) known_on: BTreeSet<usize>,
}

#[derive(Debug)]
pub(crate) struct Task {
    /// The service when the task was created.
    pub(crate) service: Service,
    /// The engine's DNS server lists the task.
    is_listed: bool,
    /// The engine never lists the task.
    is_unregistered: bool,
    pub(crate) is_shut_down: bool,
    pub(crate) was_healthy: bool,
    pub(crate) has_served: bool,
}

impl Swarm {
    fn allocate(&mut self) -> IpNetwork {
        self.addresses += 1;
        let IpNetwork::V4(pool) = self.mesh.pool else { unreachable!("the model has only IPv4") };
        let address = pool.nth(self.addresses).expect("a run has few tasks");
        IpNetwork::new(address.into(), pool.prefix()).expect("the pool's prefix")
    }

    /// The item of `GET /services`.
    pub(crate) fn service_json(&self, service: &Service) -> Value {
        let labels = service.ports.iter().map(|ports| ("weft.publish", ports));
        json!({
            "ID": service.id,
            "Spec": {
                "Name": service.name, "Labels": labels.collect::<BTreeMap<_, _>>(),
                "TaskTemplate": {
                    "Networks": [{"Target": self.mesh.id, "Aliases": service.aliases}],
                },
                "Mode": {"Replicated": {"Replicas": service.replicas}},
                "EndpointSpec": {"Mode": "vip"},
            },
            "Endpoint": {
                "VirtualIPs": [{"NetworkID": self.mesh.id, "Addr": service.vip.to_string()}],
            },
        })
    }

    /// The field `Swarm` of `GET /info`.
    pub(crate) fn membership(&self, host: usize) -> Value {
        let managers = (0..self.managers).map(|manager| {
            json!({"NodeID": format!("node{manager}"), "Addr": format!("192.0.2.{manager}:2377")})
        });
        let mut membership = json!({
            "NodeID": format!("node{host}"), "NodeAddr": format!("192.0.2.{host}"),
            "ControlAvailable": host < self.managers, "RemoteManagers": managers.collect::<Value>(),
        });
        if host < self.managers && self.leader.is_some() {
            membership["Cluster"] = json!({"ID": SWARM_ID});
        }
        membership
    }

    /// The networks in the Swarm's store.
    pub(crate) fn networks(&self) -> impl Iterator<Item = &Network> {
        [&self.mesh].into_iter().chain(self.spare.1.then_some(&self.spare.0))
    }
}

impl World {
    pub(crate) fn create_swarm(&mut self, managers: usize) {
        let [mesh, spare] = ["mesh", "spare"].map(|name| {
            let id = format!("{name}0network");
            let options = [
                (SWARM_NETWORK_OPTION, &*id),
                (SWARM_IPAM_OPTION, "true"),
                (SWARM_OPTION, SWARM_ID),
            ];
            let network = self.define_network(name, &options);
            Network { id, is_swarms: true, ..network }
        });
        self.swarm = Some(Swarm {
            down: BTreeSet::new(),
            managers,
            leader: Some(0),
            mesh,
            spare: (spare, true),
            services: BTreeMap::new(),
            used_names: BTreeSet::new(),
            addresses: 1,
        });
        self.orchestrate();
    }

    pub(crate) fn swarm(&mut self) -> &mut Swarm {
        self.swarm.as_mut().expect("the hosts form a Swarm")
    }

    pub(crate) fn create_service(&mut self, name: &'static str, ports: Option<String>) {
        let (id, has_health_check) = (format!("{name}{}", self.serial()), self.chance(0.5));
        let swarm = self.swarm();
        let service = Service {
            id: id.clone(),
            name,
            vip: swarm.allocate(),
            aliases: vec![format!("{name}-alias")],
            replicas: 1,
            ports,
            has_health_check,
            is_first: swarm.used_names.insert(name),
            known_on: BTreeSet::new(),
        };
        swarm.services.insert(name, service);
        self.swarm_event("service", "create", &id);
        self.swarm_event("service", "update", &id);
    }

    pub(crate) fn update_service(&mut self, name: &str, change: impl FnOnce(&mut Service)) {
        let service = self.swarm().services.get_mut(name).expect("the service exists");
        change(service);
        let id = service.id.clone();
        self.swarm_event("service", "update", &id);
    }

    pub(crate) fn remove_service(&mut self, name: &str) {
        let service = self.swarm().services.remove(name).expect("the service exists");
        self.swarm_event("service", "remove", &service.id);
    }

    /// Removes the spare network. The leader's `FreeNetwork` call is lost.
    pub(crate) fn remove_spare_network(&mut self) {
        self.swarm().spare.1 = false;
        let id = self.swarm().spare.0.id.clone();
        self.swarm_event("network", "remove", &id);
    }

    pub(crate) fn change_leader(&mut self) {
        self.note(0, "the Swarm loses its leader");
        self.swarm().leader = None;
        let all = self.engines.iter_mut().flat_map(|engine| engine.containers.values_mut());
        for task in all.filter_map(|container| container.task.as_mut()) {
            task.is_unregistered |= !task.was_healthy;
        }
        self.after(500..5000, |world| {
            let managers = (0..world.swarm().managers).collect();
            let leader = world.choose(managers).expect("a Swarm has a manager");
            world.swarm().leader = Some(leader);
            world.swarm_event("node", "update", &format!("node{leader}"));
            if world.engines[leader].phase == Phase::Running {
                world.request_capabilities(leader);
            }
        });
    }

    pub(crate) fn swarm_event(&mut self, kind: &str, action: &str, id: &str) {
        for host in 0..self.swarm().managers {
            self.emit(host, Event::new(kind, action, id, &json!({})));
        }
    }

    /// Lists the tasks that have not exited.
    pub(crate) fn tasks(&self) -> impl Iterator<Item = (Id, &Container, &Task)> {
        self.engines.iter().enumerate().flat_map(|(host, engine)| {
            let all = engine.containers.values().filter(|it| it.state != State::Exited);
            all.filter_map(move |it| Some(((host, it.key), it, it.task.as_ref()?)))
        })
    }

    fn task(&mut self, id: Id) -> &mut Task {
        self.container(id).task.as_mut().expect("the container is a task")
    }

    /// Starts and stops tasks, once a second. A change of aliases replaces the tasks.
    fn orchestrate(&mut self) {
        self.after(500..1500, Self::orchestrate);
        if self.swarm().leader.is_none() {
            return;
        }
        let mut missing: Vec<_> = self.swarm().services.values().cloned().collect();
        let mut surplus = Vec::new();
        for (id, container, task) in self.tasks().filter(|(.., task)| !task.is_shut_down) {
            let is_for = |it: &&mut Service| {
                (&it.id, &it.aliases) == (&task.service.id, &task.service.aliases)
                    && it.replicas > 0
            };
            match missing.iter_mut().find(is_for) {
                Some(service) => service.replicas -= 1,
                None => surplus.extend((container.state == State::Running).then_some(id)),
            }
        }
        surplus.into_iter().for_each(|id| self.shut_down(id));
        missing.into_iter().filter(|it| it.replicas > 0).for_each(|it| self.start_task(it));
    }

    fn start_task(&mut self, service: Service) {
        let is_usable = |host: &usize| {
            self.engines[*host].phase == Phase::Running && self.node(*host).is_some()
        };
        let hosts = (0..self.engines.len()).filter(is_usable).collect();
        let (Some(host), mesh) = (self.choose(hosts), self.swarm().mesh.clone()) else { return };
        if self.nodes.node(host).endpoints().hold(&mesh.id).is_none() && !self.hold(host, &mesh) {
            return;
        }
        let labels = [
            ("com.docker.swarm.service.name".to_owned(), service.name.to_owned()),
            ("com.docker.swarm.service.id".to_owned(), service.id.clone()),
        ];
        let container = Container {
            name: format!("{}.1.t", service.name),
            labels: labels.into(),
            health: service.has_health_check.then_some("starting"),
            task: Some(Task {
                service,
                is_listed: false,
                is_unregistered: self.chance(self.faults.unregistered),
                is_shut_down: false,
                was_healthy: false,
                has_served: false,
            }),
            ..Container::default()
        };
        let (id, address) = (self.create_container(host, container), self.swarm().allocate());
        self.start(id, mesh, Some(address));
    }

    /// Runs the health check of a container that has started, if it is a task.
    pub(crate) fn task_started(&mut self, id: Id) {
        if self.container(id).task.is_none() {
            return;
        }
        if self.container(id).health.is_none() {
            return self.register(id);
        }
        self.during_run(id, 200..8000, move |world| {
            if world.chance(0.2) {
                world.set_health(id, "unhealthy");
                world.during_run(id, 100..8000, move |world| world.shut_down(id));
            } else {
                world.set_health(id, "healthy");
                world.register(id);
            }
        });
    }

    fn register(&mut self, id: Id) {
        self.task(id).was_healthy = true;
        self.during_run(id, 0..200, move |world| {
            let task = world.task(id);
            task.is_listed = !task.is_unregistered && !task.is_shut_down;
            let is_listed = task.is_listed;
            world.note(id.0, format!("task {:x} is listed: {is_listed}", id.1));
        });
    }

    fn shut_down(&mut self, id: Id) {
        self.note(id.0, format!("task {:x} is shut down", id.1));
        let task = self.task(id);
        (task.is_listed, task.is_shut_down) = (false, true);
        self.during_run(id, 2000..2001, move |world| world.signal(id, SIGTERM));
    }

    /// Answers a query to a host's embedded DNS server. `None` is a failure.
    pub(crate) fn resolve(&mut self, host: usize, query: &Query) -> Option<Vec<IpAddr>> {
        let engine = &self.engines[host];
        let is_served = engine.attachments().any(|it| it.sandbox() == query.sandbox);
        if !is_served || engine.phase == Phase::Stopped || self.chance(self.faults.failed_query) {
            return None;
        }
        let name = query.name.strip_suffix(".mesh")?;
        let of_tasks = name.strip_prefix("tasks.");
        let name = of_tasks.unwrap_or(name);
        let listed = self.tasks().filter(|(.., Task { service, is_listed, .. })| {
            *is_listed && (service.name == name || service.aliases.iter().any(|it| it == name))
        });
        let addresses = listed.filter_map(|(_, container, task)| match of_tasks {
            Some(_) => container.attachments.first()?.address,
            None => Some(task.service.vip),
        });
        Some(Vec::from_iter(addresses.map(|it| it.ip()).collect::<BTreeSet<_>>()))
    }
}
