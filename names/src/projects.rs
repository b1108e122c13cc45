//! Projects, and the rule that selects the projects whose containers a name leads to (ADR 93).

use std::collections::BTreeSet;
use std::fmt;
use std::net::IpAddr;
use std::str::FromStr;
use std::sync::Arc;

use serde::{Deserialize, Serialize};
use weft_api::{EndpointId, NetworkId};
use weft_collections::SortedMap;

use crate::zone::TASKS;
use crate::zone::swarm::service_of_task;

/// The maximum length of a project's name, which is part of the keys of records.
const PROJECT_BYTES_MAX: usize = 255;

/// The name of a Compose project or of a Swarm stack.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct Project(Arc<str>);

impl Project {
    /// Returns the name.
    pub fn as_str(&self) -> &str {
        &self.0
    }

    /// Returns the name of a service that no other project has, in lower case: `blog_db`.
    pub fn qualify(&self, service: &str) -> String {
        format!("{self}_{service}").to_ascii_lowercase()
    }

    /// Whether a command's argument names a service of this project, as `blog_db` or `blog/db`.
    pub fn is_qualified_name(&self, service: &str, argument: &str) -> bool {
        ['_', '/'].iter().any(|it| format!("{self}{it}{service}").eq_ignore_ascii_case(argument))
    }
}

impl FromStr for Project {
    type Err = String;

    fn from_str(name: &str) -> Result<Self, String> {
        let is_valid = (1..=PROJECT_BYTES_MAX).contains(&name.len())
            && !name.starts_with('-')
            && name.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-_.".contains(&byte));
        let expected = "letters, digits, `-`, `_` and `.`";
        let error = || format!("a project's name has up to {PROJECT_BYTES_MAX} {expected}");
        is_valid.then(|| Self(name.into())).ok_or_else(error)
    }
}

impl TryFrom<String> for Project {
    type Error = String;

    fn try_from(name: String) -> Result<Self, String> {
        name.parse()
    }
}

impl From<Project> for String {
    fn from(project: Project) -> Self {
        project.as_str().to_owned()
    }
}

impl fmt::Display for Project {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

/// A container's place in a project.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Membership {
    /// `None` for a container outside all projects.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub project: Option<Project>,
    /// The Compose service. `None` for a Swarm task, and for `docker compose run`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub service: Option<String>,
}

impl Membership {
    /// Returns the name that only the container's Compose service has.
    pub fn unique_name(&self) -> Option<String> {
        Some(self.project.as_ref()?.qualify(self.service.as_ref()?))
    }

    /// Whether the container is in no project.
    pub fn is_empty(&self) -> bool {
        self.project.is_none()
    }
}

/// Whether the projects of a network share their names.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum NameMode {
    /// A name leads to all containers that have it, as in Docker's networks.
    #[default]
    Shared,
    /// A name that the client's project has leads only to that project.
    Project,
}

impl NameMode {
    /// The network option that selects the mode.
    pub const OPTION: &str = "weft.names";
}

impl FromStr for NameMode {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        match text {
            "shared" => Ok(Self::Shared),
            "project" => Ok(Self::Project),
            _ => Err("it must be `project` or `shared`"),
        }
    }
}

impl fmt::Display for NameMode {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Shared => "shared",
            Self::Project => "project",
        })
    }
}

/// The names of a project's containers and Swarm services, also of those that do not run. They are
/// in lower case.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct ProjectNames {
    /// The names that the project's own clients never get from another project.
    pub all: BTreeSet<String>,
    /// The project's Weft networks, each with the names there that precede other projects' aliases.
    pub networks: SortedMap<NetworkId, UniqueNames>,
}

/// The names of containers and services that are more than aliases, in lower case.
pub type UniqueNames = SortedMap<String, NameKind>;

impl ProjectNames {
    /// Adds the names of `other`.
    pub fn merge(&mut self, other: &Self) {
        self.all.extend(other.all.iter().cloned());
        for (network, unique) in &other.networks {
            let own = self.networks.entry(*network).or_default();
            for (name, kind) in unique {
                own.entry(name.clone()).and_modify(|it| *it = *kind.max(it)).or_insert(*kind);
            }
        }
    }

    /// Returns the kind of a lower-case name in a network, unless it is only an alias.
    pub fn kind_in(&self, network: NetworkId, name: &str) -> Option<NameKind> {
        self.networks.get(&network)?.get(name).copied()
    }
}

/// A service that one project's labels have declared.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ProjectService {
    /// The network.
    pub network: NetworkId,
    /// The service's name, in lower case.
    pub name: String,
    /// `None` for the service of the containers outside all projects.
    pub project: Option<Project>,
    /// The virtual IPs. Without any, the record removes the service.
    pub addresses: Vec<IpAddr>,
}

/// A change to what a resolver knows about projects.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum ProjectUpdate {
    /// Replaces the networks in the mode [`NameMode::Project`].
    Networks(BTreeSet<NetworkId>),
    /// Replaces a container's membership. Precedes the container's record.
    Member(NetworkId, EndpointId, Membership),
    /// Replaces one project's names.
    Names(Project, ProjectNames),
    /// Replaces the names of all projects.
    AllNames(Vec<(Project, ProjectNames)>),
    /// Adds, replaces or removes a service.
    Service(ProjectService),
    /// Replaces all projects' services.
    AllServices(Vec<ProjectService>),
}

/// Why a container has a name. Among other projects' containers, the highest kind wins.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum NameKind {
    /// An alias, a host name, or a Compose service's short name.
    Alias,
    /// The container's own name.
    Container,
    /// A Swarm service's name, or a Compose service's unique name.
    Service,
}

impl NameKind {
    /// Classifies the lower-case `name` of a container that has all of `names`.
    pub fn of(name: &str, names: &[String], membership: Option<&Membership>) -> Self {
        let bare = name.strip_prefix(TASKS).unwrap_or(name);
        let is_unique = |it: &Membership| {
            let (project, service) = it.project.as_ref().zip(it.service.as_ref())?;
            let is_same_length = project.as_str().len() + 1 + service.len() == bare.len();
            Some(is_same_length && project.qualify(service) == bare)
        };
        if service_of_task(names).is_some_and(|it| it.eq_ignore_ascii_case(bare))
            || membership.and_then(is_unique) == Some(true)
        {
            Self::Service
        } else if names.first().is_some_and(|it| it.eq_ignore_ascii_case(name)) {
            Self::Container
        } else {
            Self::Alias
        }
    }
}

/// The rule that has selected the containers in an answer.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum NameRule {
    /// The network is in the mode [`NameMode::Shared`].
    SharedNames,
    /// `weft service create` has created a service with the name.
    NetworkService,
    /// The client's project has the name.
    OwnProject,
    /// The name is of the kind [`NameKind::Service`].
    ServiceName,
    /// The name is of the kind [`NameKind::Container`].
    ContainerName,
    /// The name is only an alias.
    AllProjects,
}

impl fmt::Display for NameRule {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::SharedNames => "the network's projects share their names",
            Self::NetworkService => "a service from `weft service create` covers all projects",
            Self::OwnProject => "the client's own project has the name",
            Self::ServiceName => "a service's unique name precedes other projects' names",
            Self::ContainerName => "a container's name precedes other projects' aliases",
            Self::AllProjects => "the name is an alias, so all projects that have it answer",
        })
    }
}

/// The projects whose containers a name leads to, in a network with project names.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Choice {
    /// The deciding rule.
    pub rule: NameRule,
    /// Sorted. `None` stands for the containers outside all projects.
    projects: Vec<Option<Project>>,
}

impl Choice {
    /// Returns the choice for a client whose project has the name.
    pub fn own(project: &Project) -> Self {
        Self { rule: NameRule::OwnProject, projects: vec![Some(project.clone())] }
    }

    /// Returns the choice for a client whose project lacks the name. `holders` are the running
    /// containers with the name, and the projects that have it as more than an alias.
    pub fn among(holders: &mut dyn Iterator<Item = (Option<&Project>, NameKind)>) -> Self {
        let (mut best, mut projects) = (NameKind::Alias, Vec::new());
        for (project, kind) in holders {
            if kind > best {
                (best, projects) = (kind, Vec::new());
            }
            if kind == best
                && let Err(at) = position(&projects, project)
            {
                projects.insert(at, project.cloned());
            }
        }
        let rule = match best {
            NameKind::Alias => NameRule::AllProjects,
            NameKind::Container => NameRule::ContainerName,
            NameKind::Service => NameRule::ServiceName,
        };
        Self { rule, projects }
    }

    /// Whether the name leads to the containers of this project.
    pub fn admits(&self, project: Option<&Project>) -> bool {
        position(&self.projects, project).is_ok()
    }
}

fn position(all: &[Option<Project>], project: Option<&Project>) -> Result<usize, usize> {
    all.binary_search_by(|it| it.as_ref().cmp(&project))
}
