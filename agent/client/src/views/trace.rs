//! The destination and the result of a trace.

mod code;
mod finding;
mod hop_kind;

use std::fmt;
use std::net::IpAddr;

use serde::{Deserialize, Serialize};
use weft_api::control::{AgentError, HopState};

pub use self::code::TraceCode;
pub use self::finding::{PathReport, TraceFinding};
pub use self::hop_kind::HopKind;
use super::Subject;
use crate::text::split_port;

/// The maximum length of a DNS name (RFC 1035).
const HOST_BYTES_MAX: usize = 253;

/// A transport protocol.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Protocol {
    /// TCP.
    Tcp,
    /// UDP.
    Udp,
}

/// A server's port.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Port {
    /// The port number.
    pub number: u16,
    /// The protocol.
    pub protocol: Protocol,
}

/// The second argument of `weft trace`: `HOST[:PORT[/tcp|/udp]]`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Destination {
    /// A name or an address.
    pub host: String,
    /// The port to connect to.
    pub port: Option<Port>,
}

impl Destination {
    /// Parses a destination. An IPv6 address needs brackets before a port.
    ///
    /// # Errors
    /// The port or the protocol is invalid, or the name is empty or too long.
    pub fn parse(text: &str) -> Result<Self, AgentError> {
        let invalid = |reason: &str| {
            let shown: String = text.chars().take(HOST_BYTES_MAX).collect();
            AgentError::invalid(format!("invalid destination `{shown}`: {reason}")).with_hint(
                "write NAME, NAME:PORT or NAME:PORT/udp, and an IPv6 address as [ADDRESS]:PORT",
            )
        };
        let (host, port) = split_port(text);
        if host.is_empty() || host.len() > HOST_BYTES_MAX {
            return Err(invalid("a name must have 1 to 253 characters"));
        }
        // A host keeps its place at the start of the text unless it had brackets.
        if port.is_some() && host.contains(':') && text.starts_with(host) {
            return Err(invalid("it is neither a name nor an address with a port"));
        }
        let parse_port = |port: &str| {
            let (number, protocol) = port.split_once('/').unwrap_or((port, "tcp"));
            let protocol = match protocol.to_ascii_lowercase().as_str() {
                "tcp" => Protocol::Tcp,
                "udp" => Protocol::Udp,
                _ => return Err(invalid("the protocol must be tcp or udp")),
            };
            let number = number.parse().ok().filter(|number| *number != 0);
            Ok(Port { number: number.ok_or_else(|| invalid("a port is 1 to 65535"))?, protocol })
        };
        Ok(Self { host: host.to_owned(), port: port.map(parse_port).transpose()? })
    }
}

impl fmt::Display for Destination {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Some(Port { number, protocol }) = self.port else { return f.write_str(&self.host) };
        let suffix = if protocol == Protocol::Udp { "/udp" } else { "" };
        if self.host.contains(':') {
            return write!(f, "[{}]:{number}{suffix}", self.host);
        }
        write!(f, "{}:{number}{suffix}", self.host)
    }
}

/// The overall result of a trace.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum TraceStatus {
    /// Every test succeeded.
    Ok,
    /// No fault was found, but success could not be confirmed.
    Unknown,
    /// Some backends fail, or traffic passes despite a fault.
    Degraded,
    /// The client does not reach the destination.
    Failed,
}

/// What a client observes at one address.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Outcome {
    /// The TCP connection was established.
    Connected,
    /// The server replied to a datagram or a ping.
    Replied,
    /// A datagram reached the server's socket, and got no reply.
    Delivered,
    /// A datagram got no reply, and its arrival could not be observed.
    NoReply,
    /// The client received an error.
    Refused,
    /// The client has no route to the address.
    NoRoute,
    /// Packets were lost.
    Dropped,
    /// The server's kernel received the connection or datagram, but the server's process did not
    /// accept or read it.
    NotAccepted,
    /// A machine other than the intended destination replied.
    Misdirected,
}

impl Outcome {
    /// Returns whether the outcome counts as success. An unanswered UDP datagram does, because many
    /// servers do not reply.
    pub const fn passes(self) -> bool {
        matches!(self, Self::Connected | Self::Replied | Self::Delivered | Self::NoReply)
    }

    /// The outcome in words.
    pub const fn words(self) -> &'static str {
        match self {
            Self::Connected => "connected",
            Self::Replied => "replied",
            Self::Delivered => "delivered, no reply",
            Self::NoReply => "no reply",
            Self::Refused => "refused",
            Self::NoRoute => "no route",
            Self::Dropped => "dropped",
            Self::NotAccepted => "not accepted",
            Self::Misdirected => "wrong server",
        }
    }
}

/// The result at one of the destination's addresses.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Backend {
    /// The name of the container, service or node, or the address.
    pub name: String,
    /// The node that has the address. `None` if the address does not belong to a single node.
    pub host: Option<String>,
    /// The address that was tried.
    pub address: IpAddr,
    /// What the client observed.
    pub outcome: Outcome,
    /// Whether the outcome counts as a fault.
    pub state: HopState,
    /// The explanation.
    pub detail: String,
    /// The condition that `detail` describes.
    pub code: TraceCode,
    /// The object that has the condition.
    pub subject: Subject,
}

/// The response of `POST /cluster/trace`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Trace {
    /// The path. If there are several backends, it leads to the first one that has a fault.
    #[serde(flatten)]
    pub report: PathReport,
    /// The overall result.
    pub status: TraceStatus,
    /// The port that was connected to. `None` if only pings were sent.
    pub port: Option<Port>,
    /// The result at each address that was tried.
    pub backends: Vec<Backend>,
}

impl From<PathReport> for Trace {
    /// Converts the report of a trace that sent only pings, so it has no port and no backends.
    fn from(report: PathReport) -> Self {
        let status = match (&report.fault, report.passes) {
            (None, Some(true)) => TraceStatus::Ok,
            (None, _) => TraceStatus::Unknown,
            (Some(_), Some(true)) => TraceStatus::Degraded,
            (Some(_), _) => TraceStatus::Failed,
        };
        Self { report, status, port: None, backends: Vec::new() }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn destinations_are_parsed_as_people_type_them() {
        for (text, shown) in [
            ("db", "db"),
            ("db:5432", "db:5432"),
            ("db:5432/TCP", "db:5432"),
            ("10.0.0.1:53/udp", "10.0.0.1:53/udp"),
            ("fd00::1:80", "fd00::1:80"),
            ("[fd00::1]", "fd00::1"),
            ("[fd00::1]:80", "[fd00::1]:80"),
            ("blue/db", "blue/db"),
        ] {
            assert_eq!(Destination::parse(text).unwrap().to_string(), shown);
        }
        let long = "a".repeat(254);
        let wrong =
            ["db:", ":80", "db:0", "db:65536", "db:http", "db:1/sctp", "http://db:80", &long];
        for text in wrong {
            assert!(Destination::parse(text).is_err(), "{text}");
        }
    }
}
