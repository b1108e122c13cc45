//! Protocols, ports and port ranges.

use std::fmt;
use std::str::FromStr;

use serde::{Deserialize, Serialize};

/// An IP protocol number. ICMPv6 counts as ICMP.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Protocol(pub u8);

impl Protocol {
    /// ICMP and ICMPv6.
    pub const ICMP: Self = Self(1);
    /// TCP.
    pub const TCP: Self = Self(6);
    /// UDP.
    pub const UDP: Self = Self(17);
    pub(crate) const SCTP: Self = Self(132);
    const ICMPV6: u8 = 58;
    const NAMES: [(&str, Self); 5] = [
        ("tcp", Self::TCP),
        ("udp", Self::UDP),
        ("sctp", Self::SCTP),
        ("icmp", Self::ICMP),
        ("ping", Self::ICMP),
    ];

    /// Whether rules can name ports of this protocol.
    pub const fn has_ports(self) -> bool {
        matches!(self, Self::TCP | Self::UDP | Self::SCTP)
    }

    fn parse(text: &str) -> Option<Self> {
        match text.strip_prefix("proto-").map(str::parse) {
            Some(Ok(Self::ICMPV6)) => Some(Self::ICMP),
            Some(number) => number.ok().map(Self),
            None => Self::NAMES.iter().find(|(name, _)| *name == text).map(|(_, one)| *one),
        }
    }
}

impl fmt::Display for Protocol {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match Self::NAMES.iter().find(|(_, one)| one == self) {
            Some((name, _)) => f.write_str(name),
            None => write!(f, "proto-{}", self.0),
        }
    }
}

/// The text that is not a port or a port range.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum PortError {
    /// The text has no supported form.
    #[error("`{0}` is not a port: write 5432, 53/udp, 9100-9110, tcp, udp or icmp")]
    Malformed(String),
    /// A range was given where one port is needed.
    #[error("`{0}` is a range, but one port is needed")]
    Range(String),
}

/// A range of a protocol's destination ports. For a protocol without ports, the range is complete.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct Ports {
    pub(crate) protocol: Protocol,
    pub(crate) first: u16,
    pub(crate) last: u16,
}

impl Ports {
    pub(crate) const fn all(protocol: Protocol) -> Self {
        Self { protocol, first: 0, last: u16::MAX }
    }

    pub(crate) fn contains(self, port: Port) -> bool {
        self.protocol == port.protocol && (self.first..=self.last).contains(&port.number)
    }
}

impl FromStr for Ports {
    type Err = PortError;

    fn from_str(text: &str) -> Result<Self, PortError> {
        let lower = text.trim().to_ascii_lowercase();
        if let Some(protocol) = Protocol::parse(&lower) {
            return Ok(Self::all(protocol));
        }
        let parse = || {
            let (left, right) = lower.split_once('/').unwrap_or((&lower, "tcp"));
            let (protocol, range) = match Protocol::parse(right.trim()) {
                Some(protocol) => (protocol, left),
                None => (Protocol::parse(left.trim())?, right),
            };
            let (first, last) = range.split_once('-').unwrap_or((range, range));
            let (first, last) = (first.trim().parse().ok()?, last.trim().parse().ok()?);
            let is_valid = protocol.has_ports() && 0 < first && first <= last;
            is_valid.then_some(Self { protocol, first, last })
        };
        parse().ok_or_else(|| PortError::Malformed(text.to_owned()))
    }
}

impl fmt::Display for Ports {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { protocol, first, last } = *self;
        match (first, last) {
            (0, _) => protocol.fmt(f),
            _ if first == last => write!(f, "{first}/{protocol}"),
            _ => write!(f, "{first}-{last}/{protocol}"),
        }
    }
}

/// The protocol and destination port of one connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct Port {
    /// The protocol.
    pub protocol: Protocol,
    /// 0 for a protocol without ports.
    pub number: u16,
}

impl From<Port> for Ports {
    fn from(Port { protocol, number }: Port) -> Self {
        if number == 0 {
            Self::all(protocol)
        } else {
            Self { protocol, first: number, last: number }
        }
    }
}

impl FromStr for Port {
    type Err = PortError;

    fn from_str(text: &str) -> Result<Self, PortError> {
        let Ports { protocol, first, last } = text.parse()?;
        if first != last && protocol.has_ports() {
            return Err(PortError::Range(text.to_owned()));
        }
        Ok(Self { protocol, number: first })
    }
}

impl fmt::Display for Port {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        Ports::from(*self).fmt(f)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ports_are_parsed_as_people_type_them() {
        for (text, canonical) in [
            ("5432", "5432/tcp"),
            ("5432/TCP", "5432/tcp"),
            ("udp/8125", "8125/udp"),
            ("9100 - 9110", "9100-9110/tcp"),
            ("UDP", "udp"),
            ("ping", "icmp"),
            ("proto-58", "icmp"),
            ("proto-112", "proto-112"),
        ] {
            assert_eq!(text.parse::<Ports>().unwrap().to_string(), canonical);
            assert_eq!(canonical.parse::<Ports>(), text.parse());
        }
        for text in ["", "0", "65536", "90-80", "8080:80", "http", "8/icmp", "80/tcp/udp", "80,81"]
        {
            assert!(text.parse::<Ports>().is_err(), "{text}");
        }
        assert!("80-81".parse::<Port>().is_err() && "tcp".parse::<Port>().is_err());
        assert_eq!("icmp".parse(), Ok(Port { protocol: Protocol::ICMP, number: 0 }));
    }
}
