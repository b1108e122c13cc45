//! `weft trace`: evaluates the hosts' observations of a packet's path. This module does no I/O.
//!
//! To trace a network path, each host evaluates its own part of the path ([`side`]), and the
//! requesting node combines both parts ([`report`]). To trace a TCP or UDP connection, the client's
//! node checks DNS resolution ([`name`]), finds where each connection attempt failed ([`locate`]),
//! replaces an unknown cause with what the agents know ([`known`]), and combines the results
//! ([`summary`]).
//!
//! Doctor and the listings send the user to a trace, so no hint here sends the user back to them.

pub mod denial;
pub mod known;
pub mod locate;
pub mod loopback;
pub mod name;
pub mod outside;
pub mod proxy;
pub mod report;
pub mod side;
pub mod summary;

use std::net::IpAddr;

use serde::{Deserialize, Serialize};
use weft_agent_client::text::listed;
use weft_agent_client::views::{Subject, SubjectKind, TraceCode, TraceFinding};
use weft_api::control::{HopState, TraceEnd};

/// One host's results for the traced path, from its local container to the path's other end.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct SideReport {
    /// The trace hops (the individual checks along the path), in the order in which an outgoing
    /// packet passes the checked components.
    pub hops: Vec<TraceFinding>,
    /// Pings from the container to the other end.
    pub pings: Vec<Ping>,
    /// The container's MTU, if its interface could be inspected.
    pub mtu: Option<u32>,
    /// Whether the container replies to pings from its own host. `None` if this could not be
    /// tested.
    pub answers_here: Option<bool>,
    /// Whether the other end's host replies to pings. `None` if it was not pinged.
    pub host_answers: Option<bool>,
    /// All tunnel probes timed out without an error.
    pub is_silent: bool,
    /// This host's WireGuard port. Set only if no WireGuard packet arrived from the other host.
    pub deaf_at: Option<u16>,
    /// Partial packet loss, if any.
    pub loss: Option<Loss>,
}

/// The checks of the path from a host to a container.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct HostPath {
    /// The result of each check.
    pub hops: Vec<TraceFinding>,
    /// The tunnel carries small packets, but not full-size ones.
    pub is_narrow: bool,
}

/// The packet loss in a burst of pings.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Loss {
    /// The number of lost pings.
    pub lost: usize,
    /// Pings between the hosts themselves are lost too.
    pub by_hosts: bool,
}

impl Loss {
    /// The number of pings in a burst.
    pub const OF: usize = 32;
}

/// The result of pinging one address.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Ping {
    /// The destination.
    pub to: IpAddr,
    /// The small ping's round-trip time, in microseconds.
    pub time_us: Option<u64>,
    /// The size in bytes of the large ping that tests the path MTU, if one was sent.
    pub size: Option<u32>,
    /// Whether the large ping, which tests the path MTU, got a reply.
    pub whole: bool,
}

impl Ping {
    /// Returns whether every ping got a reply.
    pub const fn is_well(&self) -> bool {
        self.time_us.is_some() && (self.whole || self.size.is_none())
    }
}

/// Returns the container, node, service or outside address at one end of a trace.
pub fn subject_of(end: &TraceEnd) -> Subject {
    match (&end.host, &end.network) {
        (Some(_), Some(_)) => Subject::new(SubjectKind::Container, &end.name),
        (Some(_), None) => Subject::new(SubjectKind::Node, &end.name),
        (None, Some(network)) => Subject::new(SubjectKind::Service, &end.name).in_network(network),
        (None, None) => Subject::new(SubjectKind::Address, &end.name),
    }
}

/// Describes a fault for a verdict. An unknown cause is not attributed to a component or a host.
fn attributed(fault: &TraceFinding) -> String {
    let TraceFinding { host, hop, detail, code, .. } = fault;
    if code.has_unknown_cause() {
        return detail.clone();
    }
    format!("{detail} (`{}` on `{host}`)", crate::terms::display_name(hop.id()))
}

/// Returns the hint for packets of `port` that disappear on a host for an unknown reason.
pub fn capture_hint(host: &str, port: u16) -> String {
    format!(
        "run `tcpdump -ni any port {port}` on `{host}` while the client connects, to see the last \
         interface that the packets reach"
    )
}

/// Builds findings that are attributed to one host, and are about one subject.
#[derive(Debug, Clone)]
pub struct Hops<'a> {
    host: &'a str,
    subject: Subject,
}

impl<'a> Hops<'a> {
    /// Attributes findings to a host, whose node is their subject.
    pub fn on(host: &'a str) -> Self {
        Self { host, subject: Subject::new(SubjectKind::Node, host) }
    }

    /// Replaces the subject.
    #[must_use]
    pub const fn about(&self, subject: Subject) -> Self {
        Self { host: self.host, subject }
    }

    /// Replaces the subject with a named object.
    #[must_use]
    pub fn named(&self, kind: SubjectKind, name: &str) -> Self {
        self.about(Subject::new(kind, name))
    }

    /// Builds a finding in any state.
    pub fn make(
        &self,
        code: TraceCode,
        state: HopState,
        detail: String,
        hint: Option<String>,
    ) -> TraceFinding {
        TraceFinding {
            host: self.host.to_owned(),
            hop: code.hop(),
            state,
            detail,
            hint,
            code,
            subject: self.subject.clone(),
            explained_by: Vec::new(),
        }
    }

    /// Builds the finding of a check that passed.
    pub fn ok(&self, code: TraceCode, detail: impl Into<String>) -> TraceFinding {
        self.make(code, HopState::Ok, detail.into(), None)
    }

    /// Builds the finding of a check that has no certain result.
    pub fn unknown(
        &self,
        code: TraceCode,
        detail: impl Into<String>,
        hint: impl Into<String>,
    ) -> TraceFinding {
        self.make(code, HopState::Unknown, detail.into(), Some(hint.into()))
    }

    /// Builds the finding of a check that failed.
    pub fn fault(
        &self,
        code: TraceCode,
        detail: impl Into<String>,
        hint: impl Into<String>,
    ) -> TraceFinding {
        self.make(code, HopState::Fault, detail.into(), Some(hint.into()))
    }
}

#[cfg(test)]
mod tests;
