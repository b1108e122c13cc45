//! Access to a network from outside its containers: exposed networks and published services.

mod ranges;

use std::fmt;
use std::net::IpAddr;
use std::str::FromStr;

use ipnetwork::IpNetwork;
use serde::{Deserialize, Deserializer, Serialize, Serializer};

use self::ranges::Encoded;
pub use self::ranges::{PortRange, RANGE_PORTS_MAX};
use crate::control::AgentError;

/// The maximum number of ports that one service publishes. A range of consecutive ports counts as
/// one, up to a total of 1,024 ports.
pub const PORTS_MAX: usize = 64;
/// The maximum number of source prefixes of one service.
pub const SOURCES_MAX: usize = 64;

/// A port that every node forwards to a service: `[ADDRESS:]PORT:TARGET[/tcp|/udp]`.
///
/// ```
/// let mapping: weft_api::access::PortMapping = "[fd00::1]:5353:53/UDP".parse()?;
/// assert_eq!((mapping.port, mapping.target, mapping.is_udp), (5353, 53, true));
/// # Ok::<(), String>(())
/// ```
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
#[non_exhaustive]
pub struct PortMapping {
    /// The host address on which the port is published. `0.0.0.0` or `::` selects all addresses of
    /// that family, and `None` selects all addresses of both families.
    pub address: Option<IpAddr>,
    /// The port that clients connect to on each host.
    pub port: u16,
    /// The port on the backend containers to which connections are forwarded.
    pub target: u16,
    /// Whether the port is a UDP port. Otherwise it is a TCP port.
    pub is_udp: bool,
}

impl PortMapping {
    /// Whether a packet could match both mappings.
    pub fn overlaps(&self, other: &Self) -> bool {
        let share_an_address = self.address.zip(other.address).is_none_or(|(a, b)| {
            a == b || a.is_ipv4() == b.is_ipv4() && (a.is_unspecified() || b.is_unspecified())
        });
        (self.port, self.is_udp) == (other.port, other.is_udp) && share_an_address
    }

    /// Writes the address, then `ports`, then the protocol.
    fn write(&self, f: &mut fmt::Formatter<'_>, ports: fmt::Arguments<'_>) -> fmt::Result {
        match self.address {
            Some(IpAddr::V4(address)) => write!(f, "{address}:")?,
            Some(IpAddr::V6(address)) => write!(f, "[{address}]:")?,
            None => {}
        }
        write!(f, "{ports}/{}", if self.is_udp { "udp" } else { "tcp" })
    }
}

impl FromStr for PortMapping {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let (ports, protocol) = text.split_once('/').unwrap_or((text, "tcp"));
        let is_udp = protocol.eq_ignore_ascii_case("udp");
        if !is_udp && !protocol.eq_ignore_ascii_case("tcp") {
            return Err(format!("protocol `{protocol}` is not supported; use `tcp` or `udp`"));
        }
        let mut parts = ports.rsplitn(3, ':');
        let (Some(target), Some(port)) = (parts.next(), parts.next()) else {
            return Err("expected `[ADDRESS:]PORT:TARGET[/udp]`, such as `8080:80`".to_owned());
        };
        let number = |text: &str| {
            let number = text.parse().ok().filter(|number| *number != 0);
            number.ok_or_else(|| format!("`{text}` is not a port from 1 to 65535"))
        };
        let address = parts.next().map(|text| {
            let bare = text.strip_prefix('[').and_then(|rest| rest.strip_suffix(']'));
            let address = bare.unwrap_or(text).parse::<IpAddr>().map(|ip| ip.to_canonical());
            address.map_err(|_| format!("`{text}` is not an IP address"))
        });
        let address = address.transpose()?;
        if address.is_some_and(|ip| ip.is_multicast() || ip.is_ipv6() && ip.is_loopback()) {
            return Err("cannot publish a port on `::1` or a multicast address".to_owned());
        }
        Ok(Self { address, port: number(port)?, target: number(target)?, is_udp })
    }
}

impl fmt::Display for PortMapping {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.write(f, format_args!("{}:{}", self.port, self.target))
    }
}

impl TryFrom<String> for PortMapping {
    type Error = String;

    fn try_from(text: String) -> Result<Self, String> {
        text.parse()
    }
}

impl From<PortMapping> for String {
    fn from(mapping: PortMapping) -> Self {
        mapping.to_string()
    }
}

/// The ports that every node opens for a service, and how a node selects the backend container for
/// a connection to one of these ports.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Publication {
    /// The published ports.
    pub ports: Vec<PortMapping>,
    /// The source prefixes from which clients may connect. An empty list allows all clients.
    pub from: Vec<IpNetwork>,
    /// Whether all connections from one client address go to the same backend.
    pub sticky: bool,
    /// Whether a node uses only the backends on its own host, as long as one of them is healthy.
    pub prefer_local: bool,
}

impl Serialize for Publication {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        Encoded::from(self.clone()).serialize(serializer)
    }
}

impl<'de> Deserialize<'de> for Publication
where
    Self: Default,
{
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        Encoded::deserialize(deserializer).map(Self::from)
    }
}

impl Publication {
    /// Checks the limits on the number of ports and source prefixes, and that no two ports overlap.
    ///
    /// # Errors
    /// An invalid-parameter error that names the cause.
    pub fn check(&self) -> Result<(), AgentError> {
        if !(1..=RANGE_PORTS_MAX).contains(&self.ports.len()) {
            let count = self.ports.len();
            let error = format!("a service can publish 1 to {RANGE_PORTS_MAX} ports, not {count}");
            return Err(AgentError::invalid(error));
        }
        let ranges = PortRange::merge(&self.ports);
        if ranges.len() > PORTS_MAX {
            let count = ranges.len();
            let error =
                format!("a service can publish 1 to {PORTS_MAX} ports or ranges, not {count}");
            return Err(AgentError::invalid(error));
        }
        if self.from.len() > SOURCES_MAX {
            let count = self.from.len();
            let error = format!("at most {SOURCES_MAX} source prefixes are allowed, not {count}");
            return Err(AgentError::invalid(error));
        }
        for (index, range) in ranges.iter().enumerate() {
            if let Some((other, port)) = ranges[..index].iter().find_map(|it| it.overlap(range)) {
                let error = format!("`{other}` and `{port}` use the same host port");
                return Err(AgentError::invalid(error));
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn mapping(text: &str) -> PortMapping {
        text.parse().unwrap()
    }

    #[test]
    fn mappings_are_parsed_as_docker_users_write_them() {
        for (text, canonical) in [
            ("8080:80", "8080:80/tcp"),
            ("53:53/UDP", "53:53/udp"),
            ("127.0.0.1:8080:80/tcp", "127.0.0.1:8080:80/tcp"),
            ("[fd00::1]:8080:80", "[fd00::1]:8080:80/tcp"),
            (":::8080:80", "[::]:8080:80/tcp"),
        ] {
            assert_eq!(mapping(text).to_string(), canonical);
            assert_eq!(mapping(canonical), mapping(text));
        }
        for text in ["", "80", "0:80", "80:65536", "80-90:80", "a:1:2", "1:2/sctp", "[::1]:1:2"] {
            assert!(text.parse::<PortMapping>().is_err(), "{text}");
        }
    }

    #[test]
    fn mappings_overlap_only_with_the_same_port_protocol_and_address() {
        for (a, b, overlaps) in [
            ("80:1", "80:2", true),
            ("80:1", "192.0.2.1:80:1", true),
            ("0.0.0.0:80:1", "192.0.2.1:80:1", true),
            ("0.0.0.0:80:1", "[::]:80:1", false),
            ("192.0.2.1:80:1", "192.0.2.2:80:1", false),
            ("80:1", "80:1/udp", false),
            ("80:1", "81:1", false),
        ] {
            assert_eq!(mapping(a).overlaps(&mapping(b)), overlaps, "{a} {b}");
            assert_eq!(mapping(b).overlaps(&mapping(a)), overlaps, "{b} {a}");
        }
    }
}
