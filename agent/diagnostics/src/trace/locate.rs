//! Explains the outcome of one connection attempt from the last place where its packets were seen.
//!
//! If the separate trace of the network path found a fault at that place, that fault is reported as
//! the cause. Otherwise the finding says where the packets were last seen, and blames nothing.

mod inside;
mod server;

use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use weft_agent_client::views::{
    HopKind, Outcome, Protocol, Subject, SubjectKind, TraceCode, TraceFinding,
};
use weft_api::control::HopState;

use super::known::agent_hint;
use super::{Hops, capture_hint, listed};
use crate::probe::capture::Sighting;
use crate::probe::connection::{DNS_PORT, RETRANSMITTED_AFTER, SocketResult};
use crate::probe::observer::{Drops, Listener, Progress};

/// The name of Docker's userland proxy. It accepts a connection to a published port before it
/// connects to the container.
const DOCKER_PROXY: &str = "docker-proxy";
const LOSS_HINT: &str = "\
    if this repeats, measure the path's loss with `mtr`, and watch `nstat TcpExtListenOverflows` \
    on the server";

/// A client or a server: a container, a host, or an outside address.
#[derive(Debug, Clone)]
pub struct Party {
    /// The container, node, service or address, as the subject of findings.
    pub subject: Subject,
    /// The name for messages.
    pub name: String,
    /// The client's or server's IP addresses in the cluster.
    pub addresses: Vec<IpAddr>,
    /// The name of the node that the client or server is on. Empty for an outside address.
    pub host: String,
    /// The packets seen in the client's or server's own namespace. `None` if they could not be
    /// observed.
    pub seen: Option<Sighting>,
    /// For a container, the packets seen on its host. `None` if they could not be observed.
    pub on_host: Option<Sighting>,
    /// Why the client's or server's own namespace may have dropped packets.
    pub drops: Option<Drops>,
}

/// Everything that is known about one connection attempt of a trace.
#[derive(Debug, Clone)]
pub struct Evidence {
    /// The protocol.
    pub protocol: Protocol,
    /// The server's address. For a service, this is the address of the chosen backend, or the
    /// virtual address if no backend was chosen.
    pub to: SocketAddr,
    /// The address that the client connected to.
    pub dialled: SocketAddr,
    /// The node that forwarded the connection from a service's published port to the server.
    pub forwarder: Option<String>,
    /// Whether the client connected to a service's virtual address.
    pub is_virtual: bool,
    /// What the client's socket reported.
    pub result: SocketResult,
    /// The time until the handshake or the reply.
    pub time: Option<Duration>,
    /// The client.
    pub client: Party,
    /// The client runs directly on a node's host. The host applies DNAT to its own connections to
    /// published ports.
    pub is_from_host: bool,
    /// The next hop, if the client got no reply to ARP or neighbour discovery for it.
    pub unresolved: Option<IpAddr>,
    /// The server.
    pub server: Party,
    /// The trace's destination is a host address and not a container. The destination port may then
    /// be a published port that leads to a container.
    pub is_host: bool,
    /// The server's listening sockets.
    pub listeners: Vec<Listener>,
    /// The state of the server's socket.
    pub progress: Option<Progress>,
    /// The results of the separate trace of the network path between client and server.
    pub path: Vec<TraceFinding>,
    /// The pings from the trace of the network path got a reply.
    pub answers_pings: bool,
}

impl Party {
    /// Attributes findings about this client or server to its host.
    fn hops(&self) -> Hops<'_> {
        Hops::on(&self.host).about(self.subject.clone())
    }
}

type Finding = (Outcome, TraceFinding);

impl Evidence {
    /// Returns the outcome of the connection attempt as the client sees it, and the trace hop (one
    /// check along the path) that explains this outcome.
    pub fn locate(&self) -> Finding {
        let has_reply = self.time.is_some() || self.result == SocketResult::Reset;
        let found = if has_reply { self.after_reply() } else { self.without_reply() };
        // The test connection carries no data, so it can succeed on a path that loses large packets
        // or many packets. Report such a path fault even if the connection worked.
        let hidden = self.path.iter().find(|hop| self.is_path_fault(hop));
        match hidden.filter(|_| found.1.state != HopState::Fault) {
            Some(fault) => (found.0, fault.clone()),
            None => found,
        }
    }

    /// Whether a hop of the path has a fault that also affects TCP and UDP.
    pub fn is_path_fault(&self, hop: &TraceFinding) -> bool {
        let is_partial = hop.hop == HopKind::Packets && self.answers_pings;
        hop.state == HopState::Fault && (is_partial || !hop.hop.relies_on_pings())
    }

    fn at_client(&self) -> Hops<'_> {
        self.client.hops()
    }

    /// Attributes findings about the server to the client's host.
    fn towards_server(&self) -> Hops<'_> {
        self.at_client().about(self.server.subject.clone())
    }

    fn at_server(&self) -> Hops<'_> {
        if self.server.host.is_empty() { self.towards_server() } else { self.server.hops() }
    }

    fn listener(&self) -> Option<&Listener> {
        self.listeners.iter().find(|listener| listener.covers(self.to))
    }

    /// Returns the first fault that the trace of the network path found inside this client's or
    /// server's container.
    fn cause_inside(&self, party: &Party) -> Option<TraceFinding> {
        let is_inside =
            |hop: &&TraceFinding| hop.host == party.host && hop.hop.is_inside_container();
        self.path.iter().filter(is_inside).find(|hop| hop.state == HopState::Fault).cloned()
    }

    /// Returns the most likely root cause among the faults that the trace of the network path
    /// found.
    fn cause_on_path(&self) -> Option<TraceFinding> {
        let faults =
            self.path.iter().filter(|hop| self.is_path_fault(hop) && hop.hop != HopKind::Agent);
        faults.min_by_key(|hop| hop.hop.cause_rank()).cloned()
    }

    /// Returns a fault if a NAT rule inside the client's container sent the request to another
    /// address.
    fn redirected(&self) -> Option<TraceFinding> {
        let sent_to =
            self.client.seen?.request_out.filter(|sent_to| {
                ![self.to, self.dialled].contains(sent_to) && !self.is_from_host
            })?;
        let Party { name, .. } = &self.client;
        let detail = format!("a rule inside `{name}` redirects {} to {sent_to}", self.to);
        let code = if self.is_virtual {
            TraceCode::VirtualAddressRedirected
        } else {
            TraceCode::RequestRedirected
        };
        Some(self.at_client().fault(code, detail, inspect_rules(name)))
    }

    fn after_reply(&self) -> Finding {
        let (outcome, hop) = self.judge_reply();
        (outcome, self.uncertain_server_hop().filter(|_| hop.state == HopState::Ok).unwrap_or(hop))
    }

    /// Returns a hop that explains why the reply may not be from the intended server, if there is
    /// such a reason.
    fn uncertain_server_hop(&self) -> Option<TraceFinding> {
        if let Some(hop) = self.redirected() {
            let state = if self.server.seen.is_some() { hop.state } else { HopState::Unknown };
            return Some(TraceFinding { state, ..hop });
        }
        let (name, to) = (&self.server.name, self.to);
        let (code, detail, hint) = match self.server.seen {
            None if !self.server.host.is_empty() => (
                TraceCode::ServerNotVerified,
                format!(
                    "{to} responded, but the trace could not verify that the response came from \
                     `{name}`"
                ),
                agent_hint(&self.server.host),
            ),
            Some(_) if !self.is_host && self.listener().is_none() => (
                TraceCode::ResponseWithoutListener,
                format!("`{name}` responded, but nothing listens on {to}; a rule may redirect it"),
                inspect_rules(name),
            ),
            None | Some(_) => return None,
        };
        Some(self.at_server().unknown(code, detail, hint))
    }

    fn judge_reply(&self) -> Finding {
        let (server, to) = (&self.server.name, self.to);
        if self.server.seen.is_some_and(|seen| !seen.request_in) || self.is_virtual {
            let detail = format!("another machine answered for {to}: no packet reached `{server}`");
            let hint = "look for a duplicate address, or for a NAT rule on either host";
            let cause = self.redirected().or_else(|| self.cause_on_path());
            return (
                Outcome::Misdirected,
                cause.unwrap_or(self.towards_server().fault(TraceCode::WrongServer, detail, hint)),
            );
        }
        if self.protocol == Protocol::Udp {
            let detail = format!("{} replied to a datagram", self.describe_server());
            return (Outcome::Replied, self.at_server().ok(TraceCode::DatagramAnswered, detail));
        }
        let is_answered = self.result == SocketResult::Answered;
        let hop = match self.progress.filter(|_| !is_answered) {
            Some(Progress::Queued) => return self.not_taken(),
            Some(Progress::Incomplete) if self.server.seen.is_some_and(|seen| seen.past_syn_in) => {
                let detail = format!(
                    "packets after the TCP SYN reach `{server}`, and are dropped inside it"
                );
                return (Outcome::Dropped, self.server.explain_drop(&detail));
            }
            Some(Progress::Incomplete) => {
                let what = format!("the TCP handshake began, but `{server}` got no further packet");
                return (Outcome::Dropped, self.lost_later(&what));
            }
            Some(Progress::Closed) if self.result == SocketResult::Idle => {
                let what = format!("`{server}` accepted the connection, but its reply was lost");
                return (Outcome::Dropped, self.lost_later(&what));
            }
            Some(Progress::Taken | Progress::Closed) => self.accepted(),
            None if is_answered => self.accepted(),
            None if self.result == SocketResult::Reset => self.at_server().unknown(
                TraceCode::ConnectionReset,
                format!("{to} reset the connection after the handshake"),
                "some servers do that if the client sends no data; check the server's log",
            ),
            None => self.at_server().unknown(
                TraceCode::AcceptNotConfirmed,
                format!(
                    "the TCP handshake with {to} succeeded, but the trace could not confirm that \
                     the server process accepted the connection"
                ),
                "on the server, `ss -lnt` shows the connections that wait in the accept queue \
                 (`Recv-Q`); the process may be paused or overloaded",
            ),
        };
        (Outcome::Connected, hop)
    }

    fn accepted(&self) -> TraceFinding {
        let (hops, server) = (self.at_server(), self.describe_server());
        let forwarded = self.server.seen.and_then(|seen| seen.request_out).filter(|_| self.is_host);
        let process = self.listener().and_then(|listener| listener.process.as_deref());
        if self.time.is_some_and(|time| time > RETRANSMITTED_AFTER) {
            let detail = format!("{server} accepted the connection only after a packet was lost");
            let own = hops.fault(TraceCode::AcceptedAfterLoss, detail, LOSS_HINT);
            return self.cause_on_path().unwrap_or(own);
        }
        let by_server = forwarded.filter(|to| *to != self.to).map(|to| (&self.server.name, to));
        let by_forwarder = self.forwarder.as_ref().map(|host| (host, self.to));
        match by_forwarder.or(by_server).or(self.translated().map(|to| (&self.client.host, to))) {
            Some((host, to)) => hops.ok(
                TraceCode::ConnectionAccepted,
                format!("`{host}` forwarded the connection, and {to} accepted it"),
            ),
            None if process == Some(DOCKER_PROXY) => hops.unknown(
                TraceCode::AcceptedByProxy,
                format!("{server} accepted the connection, but its container was not tested"),
                "run `weft trace` with the container's name and port as the destination",
            ),
            None => {
                hops.ok(TraceCode::ConnectionAccepted, format!("{server} accepted the connection"))
            }
        }
    }

    /// Returns the new destination if the client's host applied DNAT to a destination outside the
    /// cluster, as kube-proxy does.
    fn translated(&self) -> Option<SocketAddr> {
        let sent_to = self.client.on_host?.request_out?;
        (self.server.host.is_empty() && sent_to != self.to).then_some(sent_to)
    }

    fn describe_server(&self) -> String {
        let Party { name, host, .. } = &self.server;
        let place = match host.as_str() {
            "" => return self.to.to_string(),
            _ if self.is_host => format!("`{name}`"),
            _ => format!("`{name}` on `{host}`"),
        };
        self.listener().map_or(place.clone(), |one| format!("{place} ({})", describe(one)))
    }

    fn not_taken(&self) -> Finding {
        let verb = if self.protocol == Protocol::Tcp { "accept connections" } else { "read" };
        let detail = format!("{} listens, but its process does not {verb}", self.describe_server());
        let queued = self.listener().filter(|_| self.protocol == Protocol::Tcp);
        let queued = queued.map(|it| format!("; its accept queue has a length of {}", it.queued));
        let detail = detail + &queued.unwrap_or_default();
        let hint = "check whether the container is paused, or its process is stopped or overloaded";
        (Outcome::NotAccepted, self.at_server().fault(TraceCode::ListenerStalled, detail, hint))
    }

    /// Explains packets that were lost later in a connection. The place of the loss is unknown,
    /// because a capture shows only whether any packet of the connection passed.
    fn lost_later(&self, what: &str) -> TraceFinding {
        let hint = format!(
            "run `tcpdump -n port {}` in both ends' network namespaces while the client connects, \
             to see which packet is missing",
            self.to.port()
        );
        let detail = format!("{what}; the cause is unknown");
        let own = self.at_server().fault(TraceCode::LostAfterHandshake, detail, hint);
        self.cause_on_path().unwrap_or(own)
    }

    fn without_reply(&self) -> Finding {
        let (outcome, error) = match &self.result {
            SocketResult::NoRoute => (Outcome::NoRoute, Some("network is unreachable")),
            SocketResult::NoLocalPort => (Outcome::Dropped, Some("no free local port")),
            SocketResult::Error(error) => (Outcome::Refused, Some(error.as_str())),
            SocketResult::Answered
            | SocketResult::Reset
            | SocketResult::Idle
            | SocketResult::TimedOut => (Outcome::Dropped, None),
        };
        let has_left = self.client.seen.map(|seen| seen.request_out.is_some());
        let is_unsent = outcome == Outcome::NoRoute || self.result == SocketResult::NoLocalPort;
        if has_left == Some(false) || (has_left.is_none() && is_unsent) {
            return (outcome, self.stopped_in_client(error));
        }
        if let Some(hop) = self.wrong_source().filter(|_| outcome == Outcome::Dropped) {
            return (outcome, self.cause_inside(&self.client).unwrap_or(hop));
        }
        // A request without masquerading can reach a node's host, which then cannot reply.
        if let Some(hop) = self.cause_inside(&self.client).filter(|hop| hop.hop == HopKind::Egress)
        {
            return (outcome, hop);
        }
        match self.server.seen.filter(|seen| seen.request_in) {
            Some(seen) => self.reached_server(seen, outcome),
            None => self.stopped_on_the_way(outcome, error),
        }
    }

    /// Returns a fault if the client sent its request from a source address that is not its own,
    /// and the server container did not reply.
    fn wrong_source(&self) -> Option<TraceFinding> {
        let Party { name, addresses, seen, .. } = &self.client;
        let is_direct = !self.is_host && self.forwarder.is_none();
        let is_container = is_direct && !self.is_from_host && !self.server.host.is_empty();
        let from =
            (*seen)?.request_from.filter(|from| is_container && !addresses.contains(from))?;
        let has_replied = self.server.seen.is_some_and(|seen| seen.reply_out);
        let detail = format!("`{name}` sends from {from}, which is not its address in the network");
        (!has_replied).then(|| {
            self.at_client().fault(TraceCode::WrongSourceAddress, detail, inspect_rules(name))
        })
    }

    fn stopped_in_client(&self, error: Option<&str>) -> TraceFinding {
        let (hops, name, to) = (self.at_client(), &self.client.name, self.to);
        if let Some(cause) = self.cause_inside(&self.client) {
            return cause;
        }
        if self.result == SocketResult::NoRoute {
            let hint = format!("run `ip route get {}` in `{name}`", to.ip());
            let detail = format!("`{name}` has no route to {}", to.ip());
            return hops.fault(TraceCode::RouteMissing, detail, hint);
        }
        if self.result == SocketResult::NoLocalPort {
            let hint = format!(
                "in `{name}`, `ss -tuan` shows the sockets that use the ports; make the client \
                 close or reuse its connections, or widen `sysctl net.ipv4.ip_local_port_range`"
            );
            let detail = format!("`{name}` has no free local port");
            return hops.fault(TraceCode::NoLocalPort, detail, hint);
        }
        if self.is_virtual && self.unresolved == Some(to.ip()) {
            return self.not_translated();
        }
        if let Some(next) = self.unresolved {
            let detail = format!("`{name}` gets no reply to ARP or neighbour discovery for {next}");
            let hint = format!("check that the machine or container with the address {next} is up");
            let own = hops.fault(TraceCode::NeighbourUnresolved, detail, hint);
            return self.cause_on_path().unwrap_or(own);
        }
        let detail = match error {
            Some(error) => format!("the request does not leave `{name}`: {error}"),
            None => format!("the request is dropped inside `{name}`, before it reaches a link"),
        };
        self.client.explain_by_rules(&detail, false)
    }

    fn not_translated(&self) -> TraceFinding {
        let (name, address) = (&self.client.name, self.to.ip());
        let detail =
            format!("`{name}` does not translate the virtual address {address} to a backend");
        let hint = "look for errors of the load balancer in the log of the client's agent; on a \
                    host without eBPF, also look for `notrack` rules in the client's `nft list \
                    ruleset`";
        self.at_client().fault(TraceCode::VirtualAddressNotTranslated, detail, hint)
    }

    fn stopped_on_the_way(&self, outcome: Outcome, error: Option<&str>) -> Finding {
        let Self { client, server, .. } = self;
        let own = self.redirected().or_else(|| self.is_virtual.then(|| self.not_translated()));
        if let Some(cause) = own.or_else(|| self.cause_on_path()) {
            return (outcome, cause);
        }
        let fate = error.map(|error| format!(", and was rejected ({error})")).unwrap_or_default();
        let has_left_host = client.on_host.map(|seen| seen.request_out.is_some());
        let has_reached_host =
            server.on_host.or(server.seen.filter(|_| self.is_host)).map(|seen| seen.request_in);
        let (from, name) = (&client.name, &server.name);
        let is_remote = client.host != server.host;
        let is_blocked = |hop: &&TraceFinding| hop.code == TraceCode::ForwardingDropped;
        if let Some(hop) =
            self.path.iter().find(is_blocked).filter(|_| has_left_host == Some(false))
        {
            return (outcome, hop.clone());
        }
        if self.forwarder.is_some() && server.seen.is_none() {
            return self.unobserved(outcome, error);
        }
        let hop = if let Some(host) = &self.forwarder {
            let detail =
                format!("`{host}` forwarded the request, but it did not reach {}{fate}", self.to);
            let host = if has_reached_host == Some(true) { &server.host } else { host };
            let hops = Hops::on(host).about(server.subject.clone());
            self.unknown_cause(&hops, TraceCode::RequestLost, &detail)
        } else if has_left_host == Some(false) || !is_remote {
            let detail =
                format!("the request left `{from}`, and was last seen on `{}`{fate}", client.host);
            self.unknown_cause(&self.towards_server(), TraceCode::RequestLost, &detail)
        } else if has_reached_host == Some(true) {
            let detail = format!("the request reached `{}`, but not `{name}`{fate}", server.host);
            self.unknown_cause(&self.at_server(), TraceCode::RequestLost, &detail)
        } else if has_reached_host == Some(false) && client.on_host.is_some() {
            let (near, far) = (&client.host, &server.host);
            let detail = format!("the request left `{near}`, but did not reach `{far}`{fate}");
            let hops = self.at_client().named(SubjectKind::Node, far);
            self.unknown_cause(&hops, TraceCode::RequestLostBetweenHosts, &detail)
        } else if server.seen.is_some() {
            let detail = format!("the request left `{from}`, but did not reach `{name}`{fate}");
            self.unknown_cause(&self.towards_server(), TraceCode::RequestLost, &detail)
        } else {
            return self.unobserved(outcome, error);
        };
        (outcome, hop)
    }

    /// Explains an attempt for which nothing could be observed at the server, because the server is
    /// outside the cluster or its agent did not respond.
    fn unobserved(&self, outcome: Outcome, error: Option<&str>) -> Finding {
        let to = match self.translated() {
            Some(to) => format!("{to} (translated from {} on `{}`)", self.to, self.client.host),
            None => self.to.to_string(),
        };
        let hops = self.towards_server();
        let at_edge = self.client.on_host.or(self.client.seen).unwrap_or_default();
        if error.is_none() && at_edge.reply_in {
            return (outcome, self.reply_lost());
        }
        let (port, is_udp) = (self.to.port(), self.protocol == Protocol::Udp);
        let hint = format!(
            "on the server, `tcpdump -ni any port {port}` shows whether the request arrives, and \
             `ss -lntu` whether a process listens"
        );
        match error {
            Some(error) => {
                (outcome, hops.fault(TraceCode::ConnectionError, format!("{to}: {error}"), hint))
            }
            None if is_udp && port != DNS_PORT => {
                let detail = format!(
                    "datagrams to {to} got no reply; the trace cannot determine whether they \
                     arrived"
                );
                (Outcome::NoReply, hops.unknown(TraceCode::DatagramUnanswered, detail, hint))
            }
            None => {
                let request = if is_udp { "DNS query" } else { "request" };
                let pings = if self.answers_pings { ", although pings get one" } else { "" };
                let detail = format!(
                    "the {request} to {to} left `{}`, and got no reply{pings}; the cause is \
                     unknown",
                    self.client.host
                );
                (outcome, hops.fault(TraceCode::ConnectionTimedOut, detail, hint))
            }
        }
    }

    fn reply_lost(&self) -> TraceFinding {
        let Self { client, server, .. } = self;
        let (from, name) = (&client.name, &server.name);
        if client.seen.is_some_and(|seen| seen.reply_in) {
            let detail = format!("the reply reached `{from}`, and was dropped inside it");
            let cause = self.reply_from_elsewhere().or_else(|| self.cause_inside(client));
            return cause.unwrap_or_else(|| client.explain_drop(&detail));
        }
        let is_remote = client.host != server.host;
        let has_left_host = server.on_host.map(|seen| seen.reply_out);
        let has_reached_host = client.on_host.map(|seen| seen.reply_in);
        let (hops, code, place) = match (has_left_host, has_reached_host) {
            (_, Some(true)) => (
                self.towards_server(),
                TraceCode::ReplyLost,
                format!("reached `{}`, but not `{from}`", client.host),
            ),
            (Some(true), Some(false)) if is_remote && self.forwarder.is_none() => {
                let hops = self.at_server().named(SubjectKind::Node, &client.host);
                (
                    hops,
                    TraceCode::ReplyLostBetweenHosts,
                    format!("left `{}`, but did not reach `{}`", server.host, client.host),
                )
            }
            (Some(false), _) => (
                self.at_server(),
                TraceCode::ReplyLost,
                format!("was last seen on `{}`", server.host),
            ),
            _ => (self.at_server(), TraceCode::ReplyLost, format!("did not reach `{from}`")),
        };
        let detail = format!("the reply of `{name}` {place}");
        self.cause_on_path().unwrap_or(self.unknown_cause(&hops, code, &detail))
    }

    /// Reports where packets were last seen, and how to narrow that down.
    fn unknown_cause(&self, hops: &Hops<'_>, code: TraceCode, detail: &str) -> TraceFinding {
        let hint = if code.hop().is_between_hosts() {
            let (near, far) = (&self.client.host, &self.server.host);
            format!("capture the traffic between `{near}` and `{far}` at the devices on the way")
        } else {
            capture_hint(hops.host, self.to.port())
        };
        hops.fault(code, format!("{detail}; the cause is unknown"), hint)
    }
}

pub(super) fn describe(listener: &Listener) -> String {
    match &listener.process {
        Some(process) => format!("{process} on {}", listener.address),
        None => listener.address.to_string(),
    }
}

pub(super) fn inspect_rules(name: &str) -> String {
    format!("in `{name}`, check `nft list ruleset`, `iptables-save`, `ip rule` and `tc`")
}
