//! Combines the results at each of the destination's addresses into one verdict.

use std::net::{IpAddr, SocketAddr};

use weft_agent_client::views::{
    Backend, Destination, HopKind, Outcome, PathReport, Protocol, Trace, TraceCode, TraceFinding,
    TraceStatus,
};
use weft_api::EndpointId;
use weft_api::control::{HopState, TraceEnd};
use weft_api::ranking::BackendState;

use super::known::{backend_hint, start_hint};
use super::locate::Evidence;
use super::{Hops, HostPath, attributed, subject_of};
use crate::probe::connection::DNS_PORT;
use crate::probe::observer::Listener;

/// The service, container or machine that a tested address belongs to. A client can reach the same
/// owner at any of its addresses, for example over IPv4 instead of IPv6.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Owner {
    /// A service, whose virtual address or published port was tested.
    Service {
        /// The load balancing rules in the client's namespace sent the request to a backend.
        is_balanced: bool,
    },
    /// A container.
    Container(EndpointId),
    /// A host, or a machine outside the cluster.
    Machine,
}

/// The result at one address.
#[derive(Debug, Clone)]
pub struct Tested {
    /// The tested address, with the names of its owner and host.
    pub end: TraceEnd,
    /// The owner.
    pub owner: Owner,
    /// What the client observed.
    pub outcome: Outcome,
    /// The trace hop (one check along the path) that explains the outcome.
    pub finding: TraceFinding,
    /// The other checks along the path to this address.
    pub hops: Vec<TraceFinding>,
    /// The round-trip time, in microseconds.
    pub round_trip_us: Option<u64>,
    /// Full-size pings got a reply.
    pub passes_full_size: bool,
}

impl Tested {
    /// Builds the result for an address that was tested with a TCP or UDP connection attempt.
    pub fn by_connection(end: TraceEnd, owner: Owner, evidence: &Evidence) -> Self {
        let (outcome, finding) = evidence.locate();
        let is_ok = |hop: &TraceFinding| hop.hop == HopKind::Packets && hop.state == HopState::Ok;
        let mut hops = evidence.path.clone();
        hops.retain(|hop| hop.state != HopState::Fault || evidence.is_path_fault(hop));
        let round_trip_us = evidence.time.and_then(|time| time.as_micros().try_into().ok());
        let passes_full_size = owner != Owner::Machine && hops.iter().any(is_ok);
        Self { end, owner, outcome, finding, hops, round_trip_us, passes_full_size }
    }

    /// Builds the result for an address that was tested only with pings. Returns `None` if the
    /// report has no hops.
    pub fn by_ping(report: PathReport) -> Option<Self> {
        let passes = report.passes == Some(true);
        let outcome = match (passes, &report.fault) {
            (true, _) => Outcome::Replied,
            (false, Some(_)) => Outcome::Dropped,
            (false, None) => Outcome::NoReply,
        };
        Some(Self {
            owner: Owner::Container(report.to.endpoint.unwrap_or_default()),
            end: report.to,
            outcome,
            finding: report.fault.or_else(|| report.hops.last().cloned())?,
            hops: report.hops,
            round_trip_us: report.round_trip_us,
            passes_full_size: passes,
        })
    }

    /// Builds the result for a backend that no connection reached, from the path to it and from its
    /// sockets, if they are known.
    pub fn by_inspection(
        (end, to): (TraceEnd, SocketAddr),
        path: HostPath,
        listeners: Option<&[Listener]>,
    ) -> Self {
        let at = Hops::on(end.host.as_deref().unwrap_or_default()).about(subject_of(&end));
        let name = &end.name;
        let faults = path.hops.iter().filter(|hop| hop.state == HopState::Fault);
        let listens = listeners.map(|all| all.iter().any(|one| one.covers(to)));
        let (outcome, finding) = match (faults.min_by_key(|hop| hop.hop.cause_rank()), listens) {
            (_, Some(false)) => {
                let hint = "check the target port, and that the server has started";
                let detail = format!("nothing listens on {to} in `{name}`");
                (Outcome::Refused, at.fault(TraceCode::NoListener, detail, hint))
            }
            (Some(fault), _) if path.is_narrow => (Outcome::NoReply, fault.clone()),
            (Some(fault), _) => (Outcome::Dropped, fault.clone()),
            (None, _) => {
                let detail = format!(
                    "no fault was found on the way to `{name}`, but no connection was made"
                );
                (
                    Outcome::NoReply,
                    at.unknown(
                        TraceCode::ConnectionNotAttempted,
                        detail,
                        "connect from the real client",
                    ),
                )
            }
        };
        let (owner, hops) = (Owner::Container(end.endpoint.unwrap_or_default()), path.hops);
        Self { end, owner, outcome, finding, hops, round_trip_us: None, passes_full_size: false }
    }

    /// Adds the policy's verdict. A denial explains only a connection that got no reply.
    pub fn apply_policy(&mut self, hop: TraceFinding) {
        if hop.state != HopState::Fault {
            self.hops.push(hop);
        } else if self.round_trip_us.is_none() {
            (self.outcome, self.finding) = (Outcome::Dropped, hop);
        }
    }

    /// Reports a backend that the trace could reach, unless its state is healthy.
    pub fn apply_backend_state(&mut self, state: BackendState) {
        let (name, host) = (&self.end.name, self.end.host.as_deref().unwrap_or_default());
        let Some(hint) = backend_hint((name, host), state, None) else { return };
        if self.finding.state != HopState::Fault {
            let detail = format!("`{name}` is reachable, but is not a healthy backend ({state})");
            let hops = Hops::on(host).about(subject_of(&self.end));
            self.finding = hops.fault(TraceCode::BackendUnhealthy, detail, hint);
        }
    }

    /// Reports a service that has no healthy backend, for a client on `host`.
    pub fn mark_unserved(&mut self, host: &str) {
        if !self.outcome.passes() {
            let detail = format!("service `{}` has no healthy backend", self.end.name);
            let hint = start_hint(&self.end.name);
            let hops = Hops::on(host).about(subject_of(&self.end));
            self.finding = hops.fault(TraceCode::NoHealthyBackend, detail, hint);
        }
    }

    fn address(&self) -> Option<IpAddr> {
        self.end.addresses.first().copied()
    }

    const fn is_service(&self) -> bool {
        matches!(self.owner, Owner::Service { .. })
    }

    /// Returns whether a failure at this address is harmless because clients use the other IP
    /// family.
    ///
    /// This holds if the client, or its route to a machine, lacks this address's family, and the
    /// same destination is reachable in the other family.
    fn has_fallback(&self, parts: &Parts) -> bool {
        let has_family =
            |own: &IpAddr| Some(own.is_ipv4()) == self.address().map(|ip| ip.is_ipv4());
        let is_expected =
            self.owner == Owner::Machine || !parts.from.addresses.iter().any(has_family);
        let is_alternative = |other: &&Self| {
            (other.owner == self.owner || (other.is_service() && self.is_service()))
                && other.address().map(|ip| ip.is_ipv4()) != self.address().map(|ip| ip.is_ipv4())
        };
        self.outcome == Outcome::NoRoute
            && is_expected
            && parts.tested.iter().filter(is_alternative).any(|other| other.outcome.passes())
    }
}

/// The parts of a trace.
#[derive(Debug, Clone)]
pub struct Parts {
    /// The client.
    pub from: TraceEnd,
    /// The destination as it was given, with the port that was tested.
    pub destination: Destination,
    /// The result of resolving the name, if the destination is a name.
    pub name: Option<TraceFinding>,
    /// False if DNS does not resolve the name to the destination's addresses in the client.
    pub is_name_usable: bool,
    /// The result of each test. A service's virtual address is tested several times.
    pub tested: Vec<Tested>,
    /// The number of backends that were not tested, because a trace tests only a limited number.
    pub skipped: usize,
}

impl Parts {
    /// Writes the report.
    pub fn summarise(self) -> Trace {
        let counted: Vec<&Tested> =
            self.tested.iter().filter(|one| !one.has_fallback(&self)).collect();
        let is_unbalanced = |one: &&Tested| one.owner == Owner::Service { is_balanced: false };
        let virtual_attempts: Vec<_> = counted.iter().filter(|one| one.is_service()).collect();
        let direct: Vec<&Tested> = counted.iter().copied().filter(|of| !of.is_service()).collect();
        // Report a fault of the service's virtual address first, unless the request reached a
        // backend and failed there.
        let broken_service = counted.iter().copied().find(is_unbalanced);
        let ranked = || broken_service.into_iter().chain(direct.iter().chain(&counted).copied());
        // A named cause at one backend often explains a lost packet at another.
        let worst = |state| {
            let found = ranked().filter(|one| one.finding.state == state);
            found.min_by_key(|one| one.finding.hop == HopKind::Connection && !is_unbalanced(one))
        };
        let shown = worst(HopState::Fault).or(worst(HopState::Unknown)).or(ranked().next());
        let problem = |state| {
            let findings = self.name.iter().chain(shown.map(|one| &one.finding));
            let mut found = findings.filter(|hop| hop.state == state);
            if self.is_name_usable { found.next_back() } else { found.next() }
        };
        let passes = self.is_name_usable
            && (virtual_attempts.is_empty()
                || virtual_attempts.iter().any(|one| one.outcome.passes()))
            && direct.iter().any(|one| one.outcome.passes());
        let fault = problem(HopState::Fault);
        let status = match (fault, problem(HopState::Unknown)) {
            (Some(_), _) if passes => TraceStatus::Degraded,
            (Some(_), _) => TraceStatus::Failed,
            (None, None) if passes && self.skipped == 0 => TraceStatus::Ok,
            (None, _) => TraceStatus::Unknown,
        };
        let explanation = fault.or(problem(HopState::Unknown));
        let verdict = self.verdict(status, &direct, explanation, shown);
        let mut hops: Vec<TraceFinding> = self.name.iter().cloned().collect();
        hops.extend(shown.iter().flat_map(|one| one.hops.clone()));
        hops.extend(shown.map(|one| one.finding.clone()).filter(|last| !hops.contains(last)));
        let report = PathReport {
            from: self.from.clone(),
            to: self.end(shown),
            hops,
            passes: (status != TraceStatus::Unknown || !passes).then_some(passes),
            round_trip_us: counted.iter().filter_map(|one| one.round_trip_us).min(),
            fault: fault.cloned(),
            verdict,
        };
        let backends = self.backends();
        Trace { report, status, port: self.destination.port, backends }
    }

    fn end(&self, shown: Option<&Tested>) -> TraceEnd {
        let addresses = self.backends().into_iter().map(|one| one.address).collect();
        let name = self.destination.host.clone();
        let entrance = self.tested.iter().find(|one| one.is_service() && one.end.host.is_some());
        if let Some(entrance) = entrance {
            return entrance.end.clone();
        }
        match shown {
            Some(one) if self.tested.iter().all(|other| other.owner == one.owner) => {
                TraceEnd { addresses, ..one.end.clone() }
            }
            _ => {
                let network = shown.and_then(|one| one.end.network.clone());
                TraceEnd { name, addresses, host: None, network, endpoint: None }
            }
        }
    }

    /// Returns one result per address. If an address was tried several times, a failed attempt
    /// takes precedence.
    fn backends(&self) -> Vec<Backend> {
        let mut all: Vec<Backend> = Vec::new();
        for one in self.tested.iter().filter_map(|one| self.backend(one)) {
            match all.iter_mut().find(|other| other.address == one.address) {
                Some(other) if other.state == HopState::Ok => *other = one,
                Some(_) => {}
                None => all.push(one),
            }
        }
        all
    }

    fn backend(&self, one: &Tested) -> Option<Backend> {
        Some(Backend {
            name: one.end.name.clone(),
            host: one.end.host.clone(),
            address: one.address()?,
            outcome: one.outcome,
            state: if one.has_fallback(self) { HopState::Unknown } else { one.finding.state },
            detail: one.finding.detail.clone(),
            code: one.finding.code,
            subject: one.finding.subject.clone(),
        })
    }

    fn verdict(
        &self,
        status: TraceStatus,
        direct: &[&Tested],
        explanation: Option<&TraceFinding>,
        shown: Option<&Tested>,
    ) -> String {
        let mut owners: Vec<(Owner, bool)> = Vec::new();
        for one in direct {
            let works = one.outcome.passes();
            match owners.iter_mut().find(|(of, _)| *of == one.owner && *of != Owner::Machine) {
                Some((_, any_works)) => *any_works |= works,
                None => owners.push((one.owner, works)),
            }
        }
        let working = owners.iter().filter(|(_, works)| *works).count();
        let mut parts = Vec::new();
        if owners.len() > 1 {
            let state = if self.from.host.is_some() { "respond" } else { "look reachable" };
            parts.push(format!("{working} of {} backends {state}", owners.len()));
        }
        let works = |is_ipv4| {
            let family =
                direct.iter().filter(|one| one.address().is_some_and(|ip| ip.is_ipv4() == is_ipv4));
            family.map(|one| one.outcome.passes()).reduce(|one, other| one || other)
        };
        match (works(true), works(false)) {
            (Some(true), Some(false)) => parts.push("IPv6 fails".to_owned()),
            (Some(false), Some(true)) => parts.push("IPv4 fails".to_owned()),
            _ => {}
        }
        match (explanation, shown) {
            (Some(fault), _) if fault.is_fault() => parts.push(attributed(fault)),
            (Some(hop), _) => parts.push(hop.detail.clone()),
            (None, Some(one)) if owners.len() == 1 => parts.push(one.finding.detail.clone()),
            (None, _) => {}
        }
        if self.skipped > 0 {
            parts.push(format!("{} more were not tested", self.skipped));
        }
        let tested = if status == TraceStatus::Ok { self.scope(direct) } else { String::new() };
        format!("`{}` to `{}`: {}{tested}", self.from.name, self.destination, parts.join("; "))
    }

    /// Returns the sentence of the verdict that lists what a successful trace did and did not test.
    fn scope(&self, direct: &[&Tested]) -> String {
        let (probe, untested) = match self.destination.port.map(|it| (it.protocol, it.number)) {
            Some((Protocol::Tcp, _)) => ("a TCP connection", "no application data was sent"),
            Some((Protocol::Udp, DNS_PORT)) => ("a DNS query", "its answer was not checked"),
            Some((Protocol::Udp, _)) => ("one-byte UDP datagrams", "no real request was sent"),
            None => ("", "no port was tested (add `:PORT` to test one)"),
        };
        let services = || self.tested.iter().filter(|one| one.is_service());
        let by_ping = direct.iter().all(|one| one.passes_full_size);
        let is_whole = |hop: &TraceFinding| {
            let is_probed = hop.code == TraceCode::TunnelWorks;
            hop.hop == HopKind::Underlay && hop.state == HopState::Ok && is_probed
        };
        let has_tunnel = direct.iter().flat_map(|one| &one.hops).any(is_whole);
        let mut hops = self.tested.iter().flat_map(|one| &one.hops);
        let sizes = match hops.find(|hop| hop.code == TraceCode::FullSizeNotTested) {
            Some(hop) => format!("; {}", hop.detail),
            None if by_ping || has_tunnel => String::new(),
            None => "; full-size packets were not tested".to_owned(),
        };
        let tested = [
            ("name resolution", self.name.is_some()),
            ("the virtual address", services().any(|one| one.end.host.is_none())),
            ("the published port", services().any(|one| one.end.host.is_some())),
            (probe, !probe.is_empty()),
            ("full-size pings", by_ping),
            ("full-size tunnel probes", has_tunnel && !by_ping),
        ];
        let tested = tested.into_iter().filter_map(|(what, is_done)| is_done.then_some(what));
        format!(". Tested: {}; {untested}{sizes}", super::listed(tested))
    }
}
