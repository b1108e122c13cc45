//! What the projects of one network declare, and the steps that change them.

use std::collections::BTreeSet;
use std::fmt;

use serde::{Deserialize, Serialize};

pub(super) const HOSTS: usize = 2;
/// The index of a Swarm's only manager.
pub(super) const MANAGER: usize = 0;
/// The index of each project's service `client`, which uses the project's names continuously.
pub(super) const CLIENT: usize = 0;
pub(super) const SERVICES_MAX: usize = 4;
/// Every server listens on this port, and on its project's [`health_port`].
pub(super) const PORT: u16 = 80;
/// The number of published ports that a plan can use.
pub(super) const PORTS_PER_PLAN: u16 = 20;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Mode {
    Compose,
    Swarm,
}

/// The driver of a project's second network, which all of its containers join.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Private {
    Weft,
    Bridge,
    InternalBridge,
    Overlay,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Publish {
    /// A port that no other service requests.
    Own,
    /// A label that is identical in all projects.
    Shared,
}

/// A Compose or Swarm service, with one container on each of its hosts.
#[derive(Debug, Clone, Default)]
pub(super) struct Service {
    pub(super) name: String,
    pub(super) hosts: Vec<usize>,
    pub(super) alias: Option<String>,
    pub(super) host_name: Option<String>,
    pub(super) container_name: Option<String>,
    /// Compose's label `weft.service`, or a Swarm's `endpoint_mode: vip`.
    pub(super) is_balanced: bool,
    pub(super) publish: Option<Publish>,
    /// It joins only the project's private network.
    pub(super) is_private: bool,
    /// A deployment creates it without starting it. In a Swarm, it has no replicas.
    pub(super) is_only_created: bool,
}

#[derive(Debug, Clone)]
pub(super) struct Project {
    pub(super) name: String,
    pub(super) services: Vec<Service>,
    pub(super) private: Option<Private>,
}

#[derive(Debug, Clone)]
pub(super) struct Plan {
    pub(super) mode: Mode,
    pub(super) network: String,
    pub(super) first_port: u16,
    pub(super) projects: Vec<Project>,
    /// The host of the shared proxy, which belongs to no project.
    pub(super) proxy_host: usize,
    /// The network has the policy "Isolate projects".
    pub(super) is_isolated: bool,
    /// The timeout of the containers' own clients.
    pub(super) connect_ms: u32,
}

/// The indexes of a project, and of one of its services.
pub(super) type ServiceId = (usize, usize);

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum Step {
    Up(usize),
    Down(usize),
    /// Creates a removed service without starting it.
    Create(ServiceId),
    Start(ServiceId),
    Stop(ServiceId),
    Restart(ServiceId),
    Recreate(ServiceId),
    Remove(ServiceId),
    /// Builds the image of all containers again, and then restarts the agents.
    Rebuild,
    RestartAgent(usize),
    Reboot(usize),
    PowerOff(usize),
    PowerOn,
    /// Waits for the end of the minute in which the projects keep their removed services' names.
    Expire,
}

/// A health check with another project's port fails, because no other project listens on it.
pub(super) fn health_port(project: usize) -> u16 {
    8001 + u16::try_from(project).expect("a small number")
}

impl Service {
    pub(super) fn new(name: &str, hosts: &[usize]) -> Self {
        Self { name: name.to_owned(), hosts: hosts.to_vec(), ..Self::default() }
    }

    pub(super) fn balanced(name: &str, hosts: &[usize]) -> Self {
        Self { is_balanced: true, ..Self::new(name, hosts) }
    }

    pub(super) fn has_virtual_ip(&self) -> bool {
        self.is_balanced || self.publish.is_some()
    }
}

impl Project {
    /// Creates a project with these services, and a client on `client_host`.
    pub(super) fn new(name: &str, client_host: usize, services: &[Service]) -> Self {
        let services = [&[Service::new("client", &[client_host])], services].concat();
        Self { name: name.to_owned(), services, private: None }
    }
}

impl Plan {
    pub(super) fn new(mode: Mode, projects: &[Project]) -> Self {
        Self {
            mode,
            network: "apps".to_owned(),
            first_port: 20_000,
            projects: projects.to_vec(),
            proxy_host: 0,
            is_isolated: false,
            // After a second, a client repeats its SYN, and the address may have another owner.
            connect_ms: 900,
        }
    }

    pub(super) fn service(&self, (project, service): ServiceId) -> &Service {
        &self.projects[project].services[service]
    }

    pub(super) fn ids_of(&self, project: usize) -> Vec<ServiceId> {
        (0..self.projects[project].services.len()).map(|service| (project, service)).collect()
    }

    pub(super) fn ids(&self) -> Vec<ServiceId> {
        (0..self.projects.len()).flat_map(|project| self.ids_of(project)).collect()
    }

    /// `PROJECT_SERVICE`.
    pub(super) fn qualified_name(&self, id: ServiceId) -> String {
        format!("{}_{}", self.projects[id.0].name, self.service(id).name)
    }

    /// The names that take precedence over other projects' aliases and host names.
    pub(super) fn primary_names(&self, id: ServiceId) -> Vec<String> {
        let (project, service) = (&self.projects[id.0].name, self.service(id));
        let mut names = vec![self.qualified_name(id)];
        if self.mode == Mode::Compose {
            let generated = || format!("{project}-{}-1", service.name);
            names.push(service.container_name.clone().unwrap_or_else(generated));
        }
        names
    }

    pub(super) fn names(&self, id: ServiceId) -> BTreeSet<String> {
        let service = self.service(id);
        let mut names = BTreeSet::from_iter(self.primary_names(id));
        names.insert(service.name.clone());
        names.extend(service.alias.clone());
        names.extend(service.host_name.clone());
        names
    }

    /// The services of all projects that have this name.
    pub(super) fn holders(&self, name: &str) -> Vec<ServiceId> {
        self.ids().into_iter().filter(|id| self.names(*id).contains(name)).collect()
    }

    /// The services in the shared network for which this name is a primary name.
    pub(super) fn primary_holders(&self, name: &str) -> Vec<ServiceId> {
        let mut holders = self.holders(name);
        holders.retain(|id| {
            !self.service(*id).is_private && self.primary_names(*id).iter().any(|it| it == name)
        });
        holders
    }

    /// A project has each name for at most one service.
    pub(super) fn own_holder(&self, project: usize, name: &str) -> Option<ServiceId> {
        self.holders(name).into_iter().find(|id| id.0 == project)
    }

    /// The public port and the target port of a service's `weft.publish`.
    pub(super) fn published(&self, id: ServiceId) -> Option<(u16, u16)> {
        let offset = u16::try_from(id.0 * SERVICES_MAX + id.1).expect("a small number");
        Some(match self.service(id).publish? {
            Publish::Own => (self.first_port + offset, health_port(id.0)),
            Publish::Shared => (self.first_port + PORTS_PER_PLAN - 1, PORT),
        })
    }

    /// The response of a service's server on a host.
    pub(super) fn identity(&self, id: ServiceId, host: usize) -> String {
        format!("{}/{}@h{}", self.projects[id.0].name, self.service(id).name, host + 1)
    }

    /// Returns `None` for the proxy, and for a server of another plan.
    pub(super) fn project_of(&self, identity: &str) -> Option<usize> {
        let (name, _) = identity.split_once('/')?;
        self.projects.iter().position(|project| project.name == name)
    }
}

/// Prints one line for each service, with its ID and without the settings that it lacks.
impl fmt::Display for Plan {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let policy = if self.is_isolated { "with" } else { "without" };
        writeln!(formatter, "  proxy on host {}, {policy} the policy", self.proxy_host)?;
        for id in self.ids() {
            let (service, private) = (self.service(id), self.projects[id.0].private);
            let settings = [
                service.alias.as_ref().map(|name| format!("alias {name}")),
                service.host_name.as_ref().map(|name| format!("host name {name}")),
                service.container_name.as_ref().map(|name| format!("container name {name}")),
                service.is_balanced.then(|| "balanced".to_owned()),
                self.published(id).map(|(port, _)| format!("port {port}")),
                private.filter(|_| service.is_private).map(|it| format!("private ({it:?})")),
                service.is_only_created.then(|| "only created".to_owned()),
            ];
            let settings = Vec::from_iter(settings.into_iter().flatten()).join(", ");
            let name = self.qualified_name(id);
            writeln!(formatter, "  {id:?} {name} on hosts {:?} {settings}", service.hosts)?;
        }
        Ok(())
    }
}
