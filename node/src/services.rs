//! Services: a virtual IP in a network that balances connections across all containers of one name.
//!
//! The virtual IP is reserved like a libnetwork auxiliary address, under a name that describes the
//! service. The reservation is therefore known to all members, and survives when any member leaves.
//! If two nodes create the same service concurrently, each may reserve an address, and both
//! addresses work.

pub mod scoped;
pub mod single;

use std::fmt;
use std::net::IpAddr;

use weft_api::{Definition, NetworkId};
use weft_ipam::Purpose;

use crate::hostnames::is_hostname;
use crate::node::Node;

/// The prefix of the name under which a service's virtual IP is reserved as an auxiliary address.
/// The names that container engines give to auxiliary addresses never start with this prefix.
const SERVICE: &str = "weft service ";
/// The maximum length of a service's name in bytes, which is one DNS label.
const NAME_BYTES_MAX: usize = 63;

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

/// Returns the services of all networks that this node is attached to.
pub fn here(node: &Node) -> Vec<Service> {
    let attached = node.db().own_attachments().into_iter();
    let definitions = attached.filter_map(|network| node.db().definition(network));
    definitions.flat_map(|definition| of_network(node, definition)).collect()
}

/// Returns the services of a network. If a service was created more than once, or by several
/// projects, it has all of the virtual IPs, and the highest of the health check ports.
pub fn of_network(node: &Node, definition: &Definition) -> Vec<Service> {
    let all = scoped::of_network(node, definition).into_iter();
    let mut services: Vec<_> = all.map(|it| it.service).collect();
    services.dedup_by(|next, kept| {
        let is_same = next.name.name == kept.name.name;
        if is_same {
            kept.name.port = next.name.port.max(kept.name.port);
            kept.addresses.append(&mut next.addresses);
        }
        is_same
    });
    services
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
