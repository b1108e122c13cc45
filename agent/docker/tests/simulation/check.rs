//! The invariants. The expected state comes only from the model.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Debug;

use weft_agent_docker::swarm::is_abandoned;
use weft_api::NetworkId;
use weft_api::access::PortMapping;
use weft_node::Node;
use weft_node::access::{self, swarm_services};
use weft_node::backend_reports::Fault;
use weft_node::policies::TopologySource;
use weft_node::records::EngineRole;
use weft_policy::Labels;

use crate::engine::{Attachment, Container, Phase, State};
use crate::world::{Faults, World};

/// Covers a periodic list after a backoff, and the longest grace period of published ports.
const SETTLE_MAX_S: u32 = 130;
/// Covers the time that an engine gets to delete its endpoints, and a retry.
const ORPHANS_MAX_S: u32 = 160;

type Check = Result<(), String>;

fn same<T: PartialEq + Debug>(what: &str, found: &T, expected: &T) -> Check {
    if found == expected { Ok(()) } else { Err(format!("{what} {found:?}, not {expected:?}")) }
}

impl World {
    /// Checks an agent's containers after each input.
    pub(crate) fn check_snapshot(&mut self, host: usize) {
        let agent = self.agent(host);
        let containers = &agent.follower.snapshot().containers;
        if containers.all().any(|place| agent.exited.contains(&place.endpoint)) {
            self.violate(&format!("an exited container reappears on host {host}"));
        }
    }

    /// Checks the backends and records after each change of a `Node`.
    pub(crate) fn check_node(&mut self, host: usize) {
        let (node, mut violation) = (self.nodes.node(host), None);
        for container in self.engines[host].containers.values_mut() {
            let endpoint = container.attachments.first().map(|it| it.endpoint);
            let (Some(task), Some(endpoint)) = (&mut container.task, endpoint) else { continue };
            let sandbox = node.endpoints().get(endpoint).and_then(|it| it.sandbox.as_ref());
            let Some(serves) = sandbox.map(|sandbox| !sandbox.serves.is_empty()) else { continue };
            if serves && !task.was_healthy {
                violation = Some(format!("task {:x} serves, but was never healthy", container.key));
            }
            if task.has_served && !serves && !task.is_shut_down && !container.is_stopping {
                violation = Some(format!("the healthy task {:x} is withdrawn", container.key));
            }
            task.has_served |= serves;
        }
        // The model creates a Swarm's networks at once, before a running agent knows the Swarm.
        if node.declaration_of(node.id()).engine.role != Some(EngineRole::Standalone)
            && self.engines.iter().all(|engine| engine.absence.is_none())
            && node.definitions().any(|network| is_abandoned(node, network))
        {
            violation = Some("the Swarm counts as lost".to_owned());
        }
        // A manager that lags may still remove the record of an earlier service of the same name.
        for service in self.swarm.iter_mut().flat_map(|swarm| swarm.services.values_mut()) {
            if swarm_services::all(node).values().any(|record| record.id == service.id) {
                service.known_on.insert(host);
            } else if service.is_first && service.known_on.contains(&host) {
                violation = Some(format!("the record of {} is withdrawn", service.id));
            }
        }
        violation.into_iter().for_each(|what| self.violate(&format!("{what} on host {host}")));
    }

    /// Ends the faults, and waits until all nodes match the model.
    pub(crate) fn settle(&mut self) {
        self.note(0, "the faults end");
        self.faults = Faults::default();
        self.await_match(SETTLE_MAX_S, Self::matches_model);
        self.await_match(ORPHANS_MAX_S, Self::has_no_orphans);
    }

    fn await_match(&mut self, limit_s: u32, check: fn(&Self, usize, &Node) -> Check) {
        let mut matches = 0;
        for elapsed_s in (0..).step_by(2) {
            self.run(2000);
            // An agent deletes an orphan only after a call has shown that the engine is active.
            (0..self.engines.len()).for_each(|host| _ = self.plugin_call(host, "EndpointOperInfo"));
            let result = (0..self.engines.len()).try_for_each(|host| {
                let node = self.node(host).ok_or(format!("host {host} has not joined"))?;
                check(self, host, node).map_err(|what| format!("host {host} has {what}"))
            });
            matches = if result.is_ok() { matches + 1 } else { 0 };
            if let (Err(what), true) = (result, elapsed_s >= limit_s) {
                self.violate(&what);
            }
            if matches == 2 || self.violation.is_some() {
                return;
            }
        }
    }

    fn has_no_orphans(&self, host: usize, node: &Node) -> Check {
        let found: BTreeSet<_> = node.endpoints().all().map(|it| it.id).collect();
        same("endpoints", &found, &self.engines[host].attachments().map(|it| it.endpoint).collect())
    }

    fn matches_model(&self, host: usize, node: &Node) -> Check {
        self.check_records(node)?;
        self.is_at_rest(host)?;
        let is_manager = self.swarm.as_ref().is_some_and(|swarm| host < swarm.managers);
        let role = node.declaration_of(node.id()).engine.role;
        same("the manager role", &(role == Some(EngineRole::Manager)), &is_manager)?;
        self.check_networks(host, node)?;
        let own = self.engines[host].attachments().map(|it| it.network.target);
        for network in own.chain(node.own_attachments()).collect::<BTreeSet<_>>() {
            self.check_containers(node, network)?;
        }
        let known = &self.agents[host].as_ref().expect("a member's agent").snapshot.containers;
        for container in self.engines[host].running() {
            for endpoint in container.joined().map(|it| it.endpoint.to_string()) {
                let is_unhealthy =
                    matches!(known.fault(&endpoint), Some(Fault::Paused | Fault::DockerUnhealthy));
                let state = (is_unhealthy, known.is_stopping(&endpoint));
                same("the health and stop flags", &state, &(container.is_unhealthy(), false))?;
            }
        }
        self.check_ports(node)
    }

    fn is_at_rest(&self, host: usize) -> Check {
        let engine = &self.engines[host];
        let is_busy = |it: &Container| it.state == State::Starting || it.is_stopping;
        let is_busy = engine.phase != Phase::Running || engine.containers.values().any(is_busy);
        same("a busy engine:", &is_busy, &false)?;
        let tasks = self.tasks().map(|(.., task)| {
            (&task.service.id, &task.service.aliases, task.was_healthy && !task.is_shut_down)
        });
        let services = self.swarm.iter().flat_map(|swarm| swarm.services.values());
        let wanted = services.flat_map(|it| (0..it.replicas).map(|_| (&it.id, &it.aliases, true)));
        let mut tasks: Vec<_> = tasks.collect();
        tasks.sort();
        same("the Swarm's tasks", &tasks, &wanted.collect())
    }

    fn check_records(&self, node: &Node) -> Check {
        let found = swarm_services::all(node).into_values().map(|record| {
            let ports = record.labels.get("weft.publish").cloned();
            (record.id, record.addresses, record.aliases, record.replicas, ports)
        });
        let services = self.swarm.iter().flat_map(|swarm| swarm.services.values()).cloned();
        let expected =
            services.map(|it| (it.id, vec![it.vip.ip()], it.aliases, it.replicas, it.ports));
        same("the service records", &found.collect::<Vec<_>>(), &expected.collect())
    }

    fn check_networks(&self, host: usize, node: &Node) -> Check {
        let local = &self.engines[host].networks;
        let stored = self.swarm.iter().flat_map(|swarm| swarm.networks());
        let found: BTreeSet<_> =
            local.iter().chain(stored).map(|it| (&it.name, it.target)).collect();
        let expected = node.definitions().map(|it| (&it.name, it.id)).collect();
        same("the engine networks", &found, &expected)?;
        let holds = node.endpoints().holds().map(|hold| &hold.engine_network);
        let holds: BTreeSet<_> = holds.filter(|id| !id.starts_with("mesh")).collect();
        same("the holds", &holds, &local.iter().map(|network| &network.id).collect())
    }

    /// Compares the names, the backends, and the identities from which filters are compiled.
    fn check_containers(&self, node: &Node, network: NetworkId) -> Check {
        let definition = node.definition(network).ok_or("a deleted network")?;
        let (catalog, topology) =
            (node.catalog().network(network), TopologySource::of(node, definition).build());
        let attached = self.engines.iter().flat_map(|engine| engine.running()).flat_map(|it| {
            let places = it.joined().filter(move |place| place.network.target == network);
            places.map(move |place| (place.endpoint, (it, place)))
        });
        let expected: BTreeMap<_, _> = attached.collect();
        let found: BTreeSet<_> = catalog.containers().map(|(id, _)| id).collect();
        same("the containers", &found, &expected.keys().copied().collect())?;
        for (id, record) in catalog.containers() {
            let (container, place) = expected[&id];
            let names = names(container, place);
            same("the names", &record.names.iter().cloned().collect(), &names)?;
            let vips = container.task.iter().map(|task| task.service.vip.ip()).collect();
            same(&format!("for {} the virtual IPs", container.name), &record.serves, &vips)?;
            let member = topology.members.iter().find(|member| member.endpoint == id);
            let identity = member.and_then(|it| it.identity.as_ref()).ok_or("no identity")?;
            let own = identity.names.iter().filter(|name| !name.starts_with('.'));
            same("the policy names", &own.cloned().collect(), &names)?;
            let labels = container.labels.iter().map(|(key, value)| (&**key, &**value));
            let service = container.task.as_ref().zip(self.swarm.as_ref());
            let ports =
                service.and_then(|(it, all)| all.services[it.service.name].ports.as_deref());
            let labels = labels.chain(ports.map(|ports| ("weft.publish", ports)));
            same("the policy labels", &Some(identity.labels.clone()), &Labels::of(labels))?;
        }
        Ok(())
    }

    /// If a project's containers request different ports, any one of them may have precedence.
    fn check_ports(&self, node: &Node) -> Check {
        let mut requested = BTreeMap::<_, Vec<PortMapping>>::new();
        for container in self.engines.iter().flat_map(|engine| engine.running()) {
            let request = match (&container.task, &self.swarm) {
                (Some(task), Some(swarm)) => {
                    (task.service.name, swarm.services[task.service.name].ports.as_ref())
                }
                _ => ("app", container.labels.get("weft.publish")),
            };
            if let (name, Some(port)) = request {
                let project = container.labels.get("com.docker.compose.project");
                requested.entry((name, project)).or_default().push(port.parse().expect("a port"));
            }
        }
        let published = access::published(node);
        let open = published.iter().flat_map(|((_, key), record)| {
            record.publication.ports.iter().map(|port| (access::service_of(key), *port))
        });
        let open = Vec::from_iter(open);
        let is_served = |((name, _), ports): (&(&str, _), &Vec<_>)| {
            ports.iter().any(|port| open.contains(&(*name, *port)))
        };
        let is_requested = |(name, port): &(&str, _)| {
            requested.iter().any(|(key, ports)| key.0 == *name && ports.contains(port))
        };
        if !requested.iter().all(is_served)
            || !open.iter().all(is_requested)
            || BTreeSet::from_iter(&open).len() < open.len()
            || open.len() > requested.len()
        {
            return Err(format!("the published ports {published:?} for {requested:?}"));
        }
        Ok(())
    }
}

fn names(container: &Container, place: &Attachment) -> BTreeSet<String> {
    let mut names = BTreeSet::from_iter(container.aliases_in(&place.network));
    names.insert(container.name.clone());
    names.extend(container.labels.get("com.docker.compose.project").map(|it| format!("{it}_app")));
    for service in container.task.iter().map(|task| &task.service) {
        for name in service.aliases.iter().map(String::as_str).chain([service.name]) {
            names.extend([name.to_owned(), format!("tasks.{name}")]);
        }
    }
    names
}
