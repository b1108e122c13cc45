//! Decides which lasting failures of TCP connections are harmless.

use std::net::{IpAddr, SocketAddr};
use std::time::{Duration, Instant};

use weft_agent_client::views::FailureReason;
use weft_collections::{SortedMap, SortedSet};

use super::Client;
use super::connections::{FailingConnection, Stage, Surroundings};
use super::destination::{Destination, Owner, Server};
use super::history::History;

/// How long a new container may refuse connections, until it has accepted one.
const START_GRACE: Duration = Duration::from_secs(120);
/// Replaces `START_GRACE` while a Swarm task waits for its first health check.
pub(super) const HEALTH_CHECK_GRACE: Duration = Duration::from_secs(600);
/// A denial that lasts longer counts as intended, even if the connection worked before.
const DENIAL_PERIOD: Duration = Duration::from_secs(3600);
/// How long a success at another address counts. It covers the longest pause between two failures
/// of an outage, and the delay until successes are read.
const ALTERNATIVE_PERIOD: Duration = Duration::from_secs(160);
/// A TLS server always responds to the client's first message.
const HTTPS_PORT: u16 = 443;

/// Why a lasting failure causes no warning.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Excuse {
    /// The client's label `weft.mute` lists the destination.
    Muted,
    /// The client fails at many destinations that it never reached.
    Scan,
    /// The client reaches the destination at another address, as with Happy Eyeballs.
    OtherAddressWorks,
    /// A policy denies the connection, and it did not work recently.
    Denied,
    /// The destination has just started.
    Starting,
    /// The client never reached this destination, which may be optional.
    NeverWorked,
    /// The destination never sent data, as in a one-way protocol.
    NeverAnswered,
}

/// A server that a client has reached, and whose name may now lead elsewhere.
struct UsedServer {
    workload: String,
    names: Vec<String>,
    is_gone: bool,
    port: u16,
    last_success: Instant,
}

/// The servers that a client has reached.
pub(super) struct UsedServers(Vec<UsedServer>);

impl UsedServers {
    /// Describes the server whose name has led to the destination since an outage began. Any of a
    /// removed server's names can do that, but only a container's own name displaces a running one.
    pub(super) fn namesake(&self, to: &Destination, port: u16, since: Instant) -> Option<String> {
        let server = to.server()?;
        let own_name = server.names.first().filter(|_| !server.is_service);
        self.0.iter().filter(|used| used.port == port).find_map(|used| {
            let has_ended = used.last_success < since;
            if used.is_gone {
                let is_shared = used.names.iter().any(|it| server.names.contains(it));
                return (has_ended && is_shared)
                    .then(|| format!("{} before, which is gone", used.workload));
            }
            let name = own_name
                .filter(|name| used.names.contains(name) && used.workload != server.workload)?;
            has_ended.then(|| {
                format!("{} before, whose name `{name}` this container has", used.workload)
            })
        })
    }
}

/// The successes of this host's containers.
pub(super) struct Evidence<'a> {
    history: &'a History<SocketAddr>,
    /// When each address last accepted a connection, on any port.
    accepted: SortedMap<IpAddr, Instant>,
    now: Instant,
}

impl<'a> Evidence<'a> {
    pub(super) fn new(history: &'a History<SocketAddr>, now: Instant) -> Self {
        let mut accepted = SortedMap::<IpAddr, Instant>::new();
        for (to, successes) in history.all().filter(|(_, successes)| successes.count > 0) {
            let last = accepted.entry(to.ip()).or_insert(successes.last);
            *last = successes.last.max(*last);
        }
        Self { history, accepted, now }
    }

    pub(super) fn used_servers(
        &self,
        client: &Client,
        ports: &SortedSet<u16>,
        known: &dyn Surroundings,
    ) -> UsedServers {
        let reached = self.history.of(client.key()).filter(|(to, _)| ports.contains(&to.port()));
        let all = reached.filter_map(|(to, successes)| {
            let destination = known.destination(client, to.ip());
            let (workload, names, is_gone) = match (destination.former, destination.owner) {
                (Some(former), _) if !former.has_successor => (former.workload, former.names, true),
                (_, Owner::Server(server)) => (server.workload, server.names, false),
                _ => return None,
            };
            Some(UsedServer {
                workload,
                names,
                is_gone,
                port: to.port(),
                last_success: successes.last,
            })
        });
        UsedServers(all.collect())
    }

    pub(super) fn excuse(&self, failing: &FailingConnection, is_scanner: bool) -> Option<Excuse> {
        let FailingConnection { client, to, destination, outage, .. } = failing;
        let (successes, names) = (self.history.get(client.key(), to), destination.names());
        if client.mutes.iter().any(|mute| mute.matches_connection(*to, &names)) {
            return Some(Excuse::Muted);
        }
        let has_worked = successes.is_some() || failing.lost_server.is_some();
        if is_scanner && !has_worked {
            return Some(Excuse::Scan);
        }
        if failing.stage == Stage::Connect && self.has_alternative(failing) {
            return Some(Excuse::OtherAddressWorks);
        }
        if failing.is_denied {
            let is_new = has_worked && self.now < outage.since + DENIAL_PERIOD;
            return (!is_new).then_some(Excuse::Denied);
        }
        let has_started = destination.server().is_some_and(|it| self.has_accepted(it, to.ip()));
        if self.is_in_grace(failing) && !has_started {
            return Some(Excuse::Starting);
        }
        if outage.counts.reason() == Some(FailureReason::Unanswered) {
            let responds = to.port() == HTTPS_PORT || successes.is_some_and(|it| it.is_answered);
            return (!responds).then_some(Excuse::NeverAnswered);
        }
        let is_optional = destination.owner == Owner::Outside && !is_private(to.ip());
        (is_optional && successes.is_none()).then_some(Excuse::NeverWorked)
    }

    /// A server that starts has no listener yet, so its kernel refuses connections. A service
    /// without backends can fail in any way. The grace also ends for a container that keeps
    /// restarting.
    pub(super) fn is_in_grace(&self, failing: &FailingConnection) -> bool {
        let FailingConnection { destination, outage, stage, .. } = failing;
        let Some(server) = destination.server() else { return false };
        let grace = if server.is_starting { HEALTH_CHECK_GRACE } else { START_GRACE };
        *stage == Stage::Connect
            && (outage.counts.reason() == Some(FailureReason::Refused) || server.is_service)
            && server.started.is_some_and(|at| self.now < at.min(outage.since + grace) + grace)
    }

    /// Returns whether a server has accepted a connection since it started.
    fn has_accepted(&self, server: &Server, address: IpAddr) -> bool {
        let mut addresses = server.addresses.iter().chain([&address]);
        addresses.any(|ip| self.accepted.get(ip).is_some_and(|last| Some(*last) >= server.started))
    }

    /// Returns whether the client reaches the same server and port at another address.
    fn has_alternative(&self, failing: &FailingConnection) -> bool {
        let FailingConnection { client, to, destination, outage, .. } = failing;
        let has_worked = self.history.get(client.key(), to).is_some();
        let is_race = outage.counts.reason() == Some(FailureReason::Abandoned);
        self.history.of(client.key()).any(|(other, successes)| {
            let is_same_server = match destination.server() {
                Some(server) => server.own_addresses().contains(&other.ip()),
                // An outside server's addresses are unknown, so the other address may be any
                // server's. That excuses only an address that never worked. Clients try IPv6 first.
                None => {
                    destination.owner == Owner::Outside
                        && !has_worked
                        && (is_race || to.is_ipv6() && other.is_ipv4())
                }
            };
            other != to
                && other.port() == to.port()
                && is_same_server
                && successes.last >= outage.since
                && self.now < successes.last + ALTERNATIVE_PERIOD
        })
    }
}

/// An operator has configured a private address. Public ones can come with the image, as for
/// telemetry.
const fn is_private(address: IpAddr) -> bool {
    match address {
        // The second range is the shared address space of RFC 6598, which VPNs use.
        IpAddr::V4(ip) => ip.is_private() || matches!(ip.octets(), [100, 64..128, ..]),
        IpAddr::V6(ip) => ip.is_unique_local(),
    }
}
