//! A service's name, scope and virtual IPs, and their form in the purpose of a reservation.

use std::fmt;
use std::net::IpAddr;
use std::ops::Deref;

use weft_api::NetworkId;
use weft_ipam::Purpose;
use weft_names::Project;

use crate::hostnames::is_hostname;

/// The prefix of the name under which a service's virtual IP is reserved as an auxiliary address.
/// The names that container engines give to auxiliary addresses never start with this prefix.
const SERVICE: &str = "weft service ";

/// The maximum length of a service's name in bytes, which is one DNS label.
const NAME_BYTES_MAX: usize = 63;

/// Stands for the containers outside all projects. No project has this name.
const NO_PROJECT: &str = "-";

/// The room for a service's name and its project's name in the purpose of a reservation.
pub const NAMES_BYTES_MAX: usize = 108;

/// A service's parameters.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct ServiceName {
    /// The service's name. The containers with this DNS name are its backends.
    pub name: String,
    /// The TCP port for health checks.
    pub port: Option<u16>,
}

/// A service of a network.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Service {
    /// The service's network.
    pub network: NetworkId,
    /// The service's name and health check port.
    pub name: ServiceName,
    /// The service's virtual IPs.
    pub addresses: Vec<IpAddr>,
}

impl ServiceName {
    /// Whether the service's name is a single valid DNS label. It must be, because the backend
    /// containers have it as their DNS name.
    pub fn is_valid(&self) -> bool {
        self.name.len() <= NAME_BYTES_MAX && !self.name.contains('.') && is_hostname(&self.name)
    }

    /// Returns the label that the address allocator stores with the service's virtual IP. The label
    /// encodes the service's name and health check port.
    pub fn purpose(&self) -> Purpose {
        Purpose::Auxiliary(self.to_string())
    }

    /// Parses a service's name and health check port from the label that the address allocator
    /// stores with a reserved address. Returns `None` if the address does not belong to a service.
    pub fn of(purpose: &Purpose) -> Option<Self> {
        let Purpose::Auxiliary(text) = purpose else { return None };
        let mut words = text.strip_prefix(SERVICE)?.split(' ');
        let name = words.next()?.to_owned();
        // The label's second word is the port. A third word is the project.
        let port = words.next().map(str::parse).transpose().ok()?.filter(|port| *port != 0);
        Some(Self { name, port }).filter(Self::is_valid)
    }
}

impl fmt::Display for ServiceName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{SERVICE}{}", self.name.to_ascii_lowercase())?;
        self.port.map_or(Ok(()), |port| write!(f, " {port}"))
    }
}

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

    /// Returns the purpose under which a new virtual IP is reserved. The project is its third
    /// word, so a project's service without a health check has the port 0.
    pub fn purpose(&self, name: &ServiceName) -> Purpose {
        let Some(word) = self.word() else { return name.purpose() };
        let name = ServiceName { port: name.port.or(Some(0)), ..name.clone() };
        Purpose::Auxiliary(format!("{name} {word}"))
    }

    /// Whether a reservation has room for this scope and a service's name.
    pub fn fits(&self, service: &str) -> bool {
        self.word().is_none_or(|word| word.len() + service.len() <= NAMES_BYTES_MAX)
    }

    pub(crate) fn of(purpose: &Purpose) -> Option<Self> {
        let Purpose::Auxiliary(text) = purpose else { return None };
        Self::of_word(text.strip_prefix(SERVICE)?.split(' ').nth(2)?)
    }

    /// Returns the service's name and the scope in a [key](Self::key).
    pub(crate) fn parse_key(key: &str) -> Option<(&str, Self)> {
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn service_name_round_trips_through_its_purpose() {
        let web = |port| ServiceName { name: "web".to_owned(), port };
        for name in [web(None), web(Some(80))] {
            assert_eq!(ServiceName::of(&name.purpose()), Some(name));
        }
        assert_eq!(web(Some(80)).to_string(), "weft service web 80");
        let others = ["web", "10.1.0.7", "weft service ", "weft service web x", "weft service a.b"];
        for other in others {
            assert_eq!(ServiceName::of(&Purpose::Auxiliary(other.to_owned())), None, "{other}");
        }
        let named = |name: &str| ServiceName { name: name.to_owned(), port: None }.is_valid();
        assert!(named("a-b_c") && !named("a b") && !named("") && !named(&"a".repeat(64)));
    }
}
