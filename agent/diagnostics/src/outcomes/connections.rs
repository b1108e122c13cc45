//! Tracks the failing TCP connections of each client and destination.

use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Instant;

use weft_agent_client::views::FailureReason;
use weft_collections::{SortedMap, SortedSet};
use weft_datapath::programs::outcomes::Outcome;

use super::Client;
use super::destination::Destination;
use super::excuses::{Evidence, Excuse};
use super::history::{History, Successes};
use super::series::{Counts, Outage, Series, WINDOW};

/// A client that fails at more destinations that it never reached is a scanner.
const SCAN_DESTINATIONS: usize = 10;
/// The number of failing destinations of one client, apart from those that worked.
const PAIRS_MAX: usize = 256;

/// The part of a connection that fails.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Stage {
    /// The handshake.
    Connect,
    /// The exchange of data.
    Transfer,
}

/// A lasting failure of one client's connections to one address and port.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct FailingConnection {
    /// The client.
    pub client: Arc<Client>,
    /// The address that it connects to.
    pub to: SocketAddr,
    /// What is known about that address.
    pub destination: Destination,
    /// The part that fails.
    pub stage: Stage,
    /// The counts.
    pub outage: Outage,
    /// Whether a policy denies the connection.
    pub is_denied: bool,
    /// For a denial, describes the server that the client reached under the destination's name. A
    /// name leads to another project if its container is removed, or if that project takes it.
    pub lost_server: Option<String>,
    /// `None` for a warning.
    pub excuse: Option<Excuse>,
}

/// The caller's knowledge about destinations.
pub trait Surroundings {
    /// Describes an address.
    fn destination(&self, client: &Client, address: IpAddr) -> Destination;
    /// Returns whether a policy denies a client's connections.
    fn denies(&self, client: &Client, to: SocketAddr, destination: &Destination) -> bool;
}

#[derive(Debug, Default)]
struct Pair {
    connect: Series,
    transfer: Series,
    verdict: Verdict,
}

/// The last evaluation of a pair's current outage.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
enum Verdict {
    #[default]
    None,
    Excused(Excuse),
    /// The excuse stopped applying at this time.
    Lapsed(Excuse, Instant),
    Warning,
}

impl Pair {
    fn last_failure(&self) -> Option<Instant> {
        self.connect.last_failure().max(self.transfer.last_failure())
    }

    /// Returns the excuse that is in force. A success ends most excuses, so a warning also needs a
    /// later failure.
    fn settle(&mut self, excuse: Option<Excuse>, now: Instant) -> Option<Excuse> {
        self.verdict = match (excuse, self.verdict) {
            (Some(excuse), _) => Verdict::Excused(excuse),
            (None, Verdict::Excused(excuse)) => Verdict::Lapsed(excuse, now),
            (None, Verdict::Lapsed(_, at)) if self.last_failure() <= Some(at) => self.verdict,
            (None, Verdict::None | Verdict::Lapsed(..) | Verdict::Warning) => Verdict::Warning,
        };
        let (Verdict::Excused(excuse) | Verdict::Lapsed(excuse, _)) = self.verdict else {
            return None;
        };
        // Excused failures must not count towards the next outage.
        if self.connect.has_succeeded() {
            self.connect.interrupt();
        }
        Some(excuse)
    }

    fn outage(&self, now: Instant) -> Option<(Stage, Outage)> {
        let connect = self.connect.outage(now).map(|outage| (Stage::Connect, outage));
        connect.or_else(|| Some((Stage::Transfer, self.transfer.outage(now)?)))
    }
}

#[derive(Debug)]
struct Pairs {
    /// The latest container with this key.
    client: Arc<Client>,
    by_destination: SortedMap<SocketAddr, Pair>,
    overflowed_at: Option<Instant>,
}

/// The connections of this host's containers.
#[derive(Debug, Default)]
pub struct Connections {
    failing: SortedMap<String, Pairs>,
    /// The destinations that each client has reached.
    pub history: History<SocketAddr>,
}

impl Connections {
    /// Adds a pair's new outcomes, and returns its failures.
    pub fn record(
        &mut self,
        (client, to): (&Arc<Client>, SocketAddr),
        outcomes: &[(Outcome, u32)],
        now: Instant,
    ) -> Counts {
        // The agent's health checks connect to a container's own address.
        if client.addresses.contains(&to.ip()) {
            return Counts::default();
        }
        let [mut connect, transfer] = by_stage(outcomes);
        // Only an established connection can stall, although it may be older than the history.
        let has_stalled = transfer.retransmissions > 0 || transfer.failures() > 0;
        if has_stalled && self.history.get(client.key(), &to).is_none() {
            let established = Successes { count: 0, is_answered: false, last: now };
            self.history.record(client.key(), to, established);
        }
        let has_worked = self.history.get(client.key(), &to).is_some();
        let pairs = &mut self.pairs(client).by_destination;
        if pairs.len() < PAIRS_MAX || has_worked || pairs.contains_key(&to) {
            let pair = pairs.entry(to).or_default();
            pair.connect.record(connect, now);
            pair.transfer.record(transfer, now);
            // A client that has reconnected may leave its old socket to time out.
            if connect.successes > 0 && pair.transfer.recent(now).failures() == 0 {
                pair.transfer.interrupt();
            }
        }
        connect.add(&transfer);
        connect
    }

    /// Records that some of a client's failures were not counted.
    pub fn record_overflow(&mut self, client: &Arc<Client>, now: Instant) {
        self.pairs(client).overflowed_at = Some(now);
    }

    /// Lists the clients whose failures were not all counted within the last minute.
    pub fn overflowed(&self, now: Instant) -> impl Iterator<Item = &Client> {
        self.failing.values().filter(move |it| it.has_overflowed(now)).map(|it| &*it.client)
    }

    /// Deletes the pairs without recent failures.
    pub fn expire(&mut self, now: Instant) {
        for pairs in self.failing.values_mut() {
            let is_expired = |it: &Pair| it.connect.is_expired(now) && it.transfer.is_expired(now);
            pairs.by_destination.retain(|_, pair| !is_expired(pair));
            for pair in pairs.by_destination.values_mut().filter(|it| it.outage(now).is_none()) {
                pair.verdict = Verdict::None;
            }
        }
        self.failing.retain(|_, it| !it.by_destination.is_empty() || it.has_overflowed(now));
    }

    /// Returns whether anything has failed recently.
    pub fn has_failures(&self) -> bool {
        !self.failing.is_empty()
    }

    /// Lists the pairs that have failed recently, each as the client's key and the destination.
    pub fn failing_pairs(&self) -> impl Iterator<Item = (&str, SocketAddr)> {
        let all = self.failing.iter();
        all.flat_map(|(key, it)| it.by_destination.keys().map(move |to| (key.as_str(), *to)))
    }

    /// Lists a client's destinations that failed in the last minute, each with the number of
    /// failures and the time of the last one.
    pub fn recent_failures(
        &self,
        client: &Client,
        now: Instant,
    ) -> impl Iterator<Item = (SocketAddr, u32, Instant)> {
        let pairs = self.failing.get(client.key()).into_iter().flat_map(|it| &it.by_destination);
        pairs.filter_map(move |(to, pair)| {
            let last = pair.last_failure()?;
            let count = pair.connect.recent(now).failures() + pair.transfer.recent(now).failures();
            (now < last + WINDOW).then_some((*to, count, last))
        })
    }

    /// Returns the addresses whose current owners [`Self::evaluate`] looks up.
    pub fn failing_addresses(&self, now: Instant) -> SortedSet<IpAddr> {
        let pairs = self.failing.values().flat_map(|it| &it.by_destination);
        pairs.filter(|(_, pair)| pair.outage(now).is_some()).map(|(to, _)| to.ip()).collect()
    }

    /// Returns the lasting failures.
    pub fn evaluate(&mut self, known: &dyn Surroundings, now: Instant) -> Vec<FailingConnection> {
        let (mut all, evidence) = (Vec::new(), Evidence::new(&self.history, now));
        for (key, pairs) in self.failing.iter_mut() {
            let unknown = pairs.by_destination.iter().filter(|(to, pair)| {
                pair.connect.has_failed_recently(now) && self.history.get(key, to).is_none()
            });
            let is_scanner = pairs.has_overflowed(now) || unknown.count() > SCAN_DESTINATIONS;
            let ports = pairs.by_destination.keys().map(SocketAddr::port).collect();
            let mut used_servers = None;
            for (to, pair) in pairs.by_destination.iter_mut() {
                let Some((stage, outage)) = pair.outage(now) else { continue };
                let (client, to, excuse) = (pairs.client.clone(), *to, None);
                let destination = known.destination(&client, to.ip());
                let is_denied = known.denies(&client, to, &destination);
                let lost_server = is_denied.then(|| {
                    let all = used_servers
                        .get_or_insert_with(|| evidence.used_servers(&client, &ports, known));
                    all.namesake(&destination, to.port(), outage.since)
                });
                let lost_server = lost_server.flatten();
                let failing = FailingConnection {
                    client,
                    to,
                    destination,
                    stage,
                    outage,
                    is_denied,
                    lost_server,
                    excuse,
                };
                // The server may have accepted its first connection just after the last failure.
                let is_new = pair.verdict == Verdict::None && evidence.is_in_grace(&failing);
                let excuse = evidence.excuse(&failing, is_scanner);
                let excuse = pair.settle(excuse.or(is_new.then_some(Excuse::Starting)), now);
                all.push(FailingConnection { excuse, ..failing });
            }
        }
        all
    }

    fn pairs(&mut self, client: &Arc<Client>) -> &mut Pairs {
        let pairs = self.failing.entry(client.key().to_owned()).or_insert_with(|| Pairs {
            client: client.clone(),
            by_destination: SortedMap::new(),
            overflowed_at: None,
        });
        pairs.client = client.clone();
        pairs
    }
}

impl Pairs {
    fn has_overflowed(&self, now: Instant) -> bool {
        self.overflowed_at.is_some_and(|at| now < at + WINDOW)
    }
}

/// Returns the counts of the handshake and of the transfer.
fn by_stage(outcomes: &[(Outcome, u32)]) -> [Counts; 2] {
    let [mut connect, mut transfer] = [Counts::default(); 2];
    for &(outcome, count) in outcomes {
        match outcome {
            Outcome::Connected => (connect.successes, transfer.established) = (count, count),
            Outcome::SynRepeated => connect.retransmissions = count,
            Outcome::Refused => connect.add_failures(FailureReason::Refused, count),
            Outcome::Unreachable => connect.add_failures(FailureReason::Unreachable, count),
            Outcome::TimedOut => connect.add_failures(FailureReason::TimedOut, count),
            Outcome::NoLocalPort => connect.add_failures(FailureReason::NoLocalPort, count),
            Outcome::Abandoned => connect.add_failures(FailureReason::Abandoned, count),
            Outcome::Answered => transfer.successes = count,
            Outcome::DataRepeated => transfer.retransmissions = count,
            Outcome::Stalled => transfer.add_failures(FailureReason::Stalled, count),
            Outcome::Unanswered => transfer.add_failures(FailureReason::Unanswered, count),
            Outcome::Reset => transfer.add_failures(FailureReason::Reset, count),
        }
    }
    [connect, transfer]
}
