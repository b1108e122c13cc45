//! Services that belong to a project (ADR 93).
//!
//! A project's service keeps its short name, and the reservation of its virtual IP names the
//! project. Release 0.5.0 ignores the project, and sees one service with several addresses. So do
//! the networks with shared names, and a service that a command has taken over.

use std::net::IpAddr;
use std::ops::Deref;
use std::time::Instant;

use serde::{Deserialize, Serialize};
use weft_api::{Definition, NetworkId};
use weft_collections::SortedMap;
use weft_ipam::{Purpose, Space};
use weft_names::{NameMode, Project};
use weft_networkdb::RecordError;

use super::{SERVICE, Service, ServiceName};
use crate::access::declarations::{self, Settings};
use crate::access::{self, locality};
use crate::{Node, projects};

/// The tag of the record that gives a service from the shared mode to a project. Its key is the
/// service's name.
const ASSIGNMENT: u8 = b'o';
/// Stands for the containers outside all projects. No project has this name.
const NO_PROJECT: &str = "-";
/// The room for a service's name and its project's name in the purpose of a reservation.
pub const NAMES_BYTES_MAX: usize = 108;

/// The containers that can be a service's backends, if they have its name.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub enum Scope {
    /// All of the network's containers.
    Network,
    /// Labels created the service while the network shared its names, and no project has taken it
    /// yet. Its backends are the containers that declare it, and those outside all projects.
    Unassigned,
    /// One project's containers, or with `None` those outside all projects.
    Project(Option<Project>),
}

impl Scope {
    /// Returns the project that owns the service.
    pub const fn project(&self) -> Option<&Project> {
        if let Self::Project(project) = self { project.as_ref() } else { None }
    }

    /// Whether a project's containers can be backends.
    pub fn includes(&self, project: Option<&Project>) -> bool {
        !matches!(self, Self::Project(own) if own.as_ref() != project)
    }

    fn word(&self) -> Option<&str> {
        let Self::Project(project) = self else { return None };
        Some(project.as_ref().map_or(NO_PROJECT, Project::as_str))
    }

    /// Returns the key of the records that describe the service with this lower-case name.
    pub fn key(&self, service: &str) -> String {
        self.word().map_or_else(|| service.to_owned(), |word| format!("{service} {word}"))
    }

    /// Returns the purpose under which a new virtual IP is reserved. Release 0.5.0 needs a number
    /// as the second word, so a project's service without a health check has the port 0.
    pub fn purpose(&self, name: &ServiceName) -> Purpose {
        let Some(word) = self.word() else { return name.purpose() };
        let name = ServiceName { port: name.port.or(Some(0)), ..name.clone() };
        Purpose::Auxiliary(format!("{name} {word}"))
    }

    /// Whether a reservation has room for this scope and a service's name.
    pub fn fits(&self, service: &str) -> bool {
        self.word().is_none_or(|word| word.len() + service.len() <= NAMES_BYTES_MAX)
    }

    fn of(purpose: &Purpose) -> Option<Self> {
        let Purpose::Auxiliary(text) = purpose else { return None };
        Self::of_word(text.strip_prefix(SERVICE)?.split(' ').nth(2)?)
    }

    /// Returns the service's name and the scope in a [key](Self::key).
    pub(super) fn parse_key(key: &str) -> Option<(&str, Self)> {
        let Some((service, word)) = key.split_once(' ') else { return Some((key, Self::Network)) };
        Some((service, Self::of_word(word)?))
    }

    fn of_word(word: &str) -> Option<Self> {
        Some(Self::Project(if word == NO_PROJECT { None } else { Some(word.parse().ok()?) }))
    }
}

/// A service, and the containers that it belongs to.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ScopedService {
    /// The short name, the health check port and the virtual IPs.
    pub service: Service,
    /// The possible backends.
    pub scope: Scope,
    /// Another project has a service with the same name.
    pub has_namesake: bool,
}

impl Deref for ScopedService {
    type Target = Service;

    fn deref(&self) -> &Service {
        &self.service
    }
}

impl ScopedService {
    /// Returns what identifies the service in its network.
    pub fn id(&self) -> (&str, &Scope) {
        (&self.name.name, &self.scope)
    }

    /// See [`Scope::key`].
    pub fn key(&self) -> String {
        self.scope.key(&self.name.name)
    }

    /// Returns `blog_web` for the service `web` of the project `blog`.
    pub fn unique_name(&self) -> String {
        let name = &self.name.name;
        self.scope.project().map_or_else(|| name.clone(), |project| project.qualify(name))
    }

    /// Returns the name for listings, which is the short one unless that is ambiguous.
    pub fn display_name(&self) -> String {
        if self.has_namesake { self.unique_name() } else { self.name.name.clone() }
    }
}

/// One reserved virtual IP.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Reservation {
    /// The service's name, and the port in the purpose.
    pub name: ServiceName,
    /// The service's current scope.
    pub scope: Scope,
    /// The virtual IP.
    pub address: IpAddr,
    /// The purpose under which the address is reserved.
    pub purpose: Purpose,
}

#[derive(Serialize, Deserialize)]
struct Assignment {
    project: Option<Project>,
}

/// Lists the virtual IPs of a network.
pub fn reservations(node: &Node, definition: &Definition) -> Vec<Reservation> {
    let (network, mut all) = (definition.id, Vec::new());
    let has_project_names = projects::mode::of(node, definition) == NameMode::Project;
    let mut settings = SortedMap::new();
    for subnet in &definition.subnets {
        for (address, purpose) in
            node.ipam().allocations(Space::Subnet { network, pool: subnet.pool })
        {
            let Some(name) = ServiceName::of(&purpose) else { continue };
            let follows_labels = *settings.entry(name.name.clone()).or_insert_with(|| {
                declarations::settings(node, network, &name.name).map(|it| it.follows_labels)
            });
            // A project's reservation can arrive before the settings.
            let scope = match (Scope::of(&purpose), follows_labels) {
                _ if !has_project_names => Scope::Network,
                (_, Some(false)) | (None, None) => Scope::Network,
                (Some(scope), _) => scope,
                (None, Some(true)) => {
                    access::read(node, (network, ASSIGNMENT, name.name.as_bytes()))
                        .map_or(Scope::Unassigned, |it: Assignment| Scope::Project(it.project))
                }
            };
            all.push(Reservation { name, scope, address, purpose });
        }
    }
    all
}

/// Returns the services of a network, sorted by name and scope. A service that was created more
/// than once has all of the virtual IPs, and the highest of the health check ports.
pub fn of_network(node: &Node, definition: &Definition) -> Vec<ScopedService> {
    let (network, mut grouped) = (definition.id, SortedMap::<_, (_, Vec<_>)>::new());
    for Reservation { name, scope, address, .. } in reservations(node, definition) {
        let (port, addresses) = grouped.entry((name.name, scope)).or_default();
        *port = name.port.max(*port);
        addresses.push(address);
    }
    let mut all = Vec::<ScopedService>::new();
    for ((name, scope), (port, addresses)) in grouped {
        let settings = declarations::settings(node, network, &scope.key(&name));
        let name = ServiceName { name, port: settings.map_or(port, |it| it.port) };
        let namesake = all.last_mut().filter(|last| last.name.name == name.name);
        let has_namesake = namesake.map(|it| it.has_namesake = true).is_some();
        all.push(ScopedService {
            service: Service { network, name, addresses },
            scope,
            has_namesake,
        });
    }
    all
}

/// Records that labels define a service, and returns its virtual IPs. A project also takes those
/// from the shared mode, so that clients can keep them. Returns `None` if a command owns the name.
///
/// # Errors
/// The replicated database refused a record.
pub fn follow_labels(
    node: &mut Node,
    (network, name): (NetworkId, &str),
    scope: &Scope,
    port: Option<u16>,
    now: Instant,
) -> Result<Option<Vec<Reservation>>, RecordError> {
    let Some(definition) = node.db().definition(network) else { return Ok(None) };
    let mut held = reservations(node, definition);
    held.retain(|it| it.name.name == name);
    let of_name = declarations::settings(node, network, name).filter(|it| it.follows_labels);
    // The network's mode may have changed since the caller chose the scope.
    let is_outdated = |it: &Reservation| (it.scope == Scope::Network) != (*scope == Scope::Network);
    let is_commanded = of_name.is_none() && held.iter().any(|it| it.scope == Scope::Network);
    if is_commanded || held.iter().any(is_outdated) {
        return Ok(None);
    }
    let settings = |port| Some(Settings { port, follows_labels: true });
    if of_name.is_none() {
        declarations::set_settings(node, (network, name), settings(port), now)?;
    }
    declarations::set_settings(node, (network, &scope.key(name)), settings(port), now)?;
    if held.iter().any(|it| it.scope == Scope::Unassigned) {
        let assignment = Assignment { project: scope.project().cloned() };
        access::write(node, (network, ASSIGNMENT, name.as_bytes()), Some(assignment), now)?;
    }
    held.retain(|it| it.scope == *scope || it.scope == Scope::Unassigned);
    Ok(Some(held))
}

/// Removes the records of one scope's service, or with `None` of all services with a name. Returns
/// the virtual IPs, which the caller must release.
///
/// # Errors
/// The replicated database refused a record.
pub fn remove_records(
    node: &mut Node,
    (network, name): (NetworkId, &str),
    only: Option<&Scope>,
    now: Instant,
) -> Result<Vec<Reservation>, RecordError> {
    let all = node.db().definition(network).map(|it| reservations(node, it)).unwrap_or_default();
    let named = all.into_iter().filter(|it| it.name.name == name);
    let (removed, others): (Vec<_>, Vec<_>) =
        named.partition(|it| only.is_none_or(|scope| *scope == it.scope));
    let assignment = (network, ASSIGNMENT, name.as_bytes());
    let assigned = access::read(node, assignment).map(|it: Assignment| Scope::Project(it.project));
    let is_removed = |scope: &Scope| others.iter().all(|it| it.scope != *scope);
    let assigned = assigned.filter(is_removed);
    let scopes = removed.iter().filter_map(|it| Scope::of(&it.purpose)).chain(assigned.clone());
    let keys =
        scopes.map(|scope| scope.key(name)).chain(others.is_empty().then(|| name.to_owned()));
    for key in Vec::from_iter(keys) {
        declarations::set_settings(node, (network, &key), None, now)?;
        locality::set(node, (network, &key), None, now)?;
    }
    if assigned.is_some() {
        access::write(node, assignment, None::<Assignment>, now)?;
    }
    Ok(removed)
}
