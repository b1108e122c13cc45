//! Measures reachability and latency between a test cluster's endpoints.

use std::net::IpAddr;
use std::time::Duration;

use futures_util::future::join_all;
use weft_agent_diagnostics::ping::{PingTiming, Probe};
use weft_collections::{SortedMap, SortedSet};

use super::endpoint::Endpoint;

/// Ping timing for pairs of endpoints that should reach each other. The timeout leaves time for the
/// hosts to learn about new endpoints.
const EXPECT_REPLY: PingTiming =
    PingTiming { every: Duration::from_millis(100), give_up: Duration::from_secs(10) };
/// Ping timing for pairs of endpoints that should be isolated. The timeout is long enough for
/// several requests and slow replies.
const EXPECT_NO_REPLY: PingTiming =
    PingTiming { every: Duration::from_millis(300), give_up: Duration::from_millis(1000) };
/// Ping timing for measuring round-trip times.
const QUICK: PingTiming =
    PingTiming { every: Duration::from_millis(250), give_up: Duration::from_secs(1) };
const ROUND_TRIPS: usize = 50;

/// One ordered pair of endpoints, by index.
pub(super) type Pair = (usize, usize);

/// Returns the ordered pairs of endpoints that are in the same network.
pub(super) fn pairs_inside(endpoints: &[Endpoint]) -> Vec<Pair> {
    pairs(endpoints, |one, other| one.plan.network == other.plan.network)
}

/// Returns the ordered pairs of endpoints that are in different networks.
pub(super) fn pairs_across(endpoints: &[Endpoint]) -> Vec<Pair> {
    pairs(endpoints, |one, other| one.plan.network != other.plan.network)
}

fn pairs(endpoints: &[Endpoint], wanted: impl Fn(&Endpoint, &Endpoint) -> bool) -> Vec<Pair> {
    let each = |from| (0..endpoints.len()).map(move |to| (from, to));
    (0..endpoints.len())
        .flat_map(each)
        .filter(|&(from, to)| from != to && wanted(&endpoints[from], &endpoints[to]))
        .collect()
}

/// Pings all pairs concurrently with small and full-size packets. Returns the unanswered probes.
pub(super) async fn unreachable(
    endpoints: &[Endpoint],
    pairs: &[Pair],
) -> SortedMap<Pair, Vec<Probe>> {
    let probes = |from: &Endpoint, to: &Endpoint| {
        let mtu = from.mtu.min(to.mtu);
        let both = |&address: &IpAddr| [Probe::small(address), Probe::full(address, mtu)];
        to.addresses.iter().flat_map(both).collect::<Vec<_>>()
    };
    let mut silent = SortedMap::new();
    for (pair, probe, answered) in ping_pairs(endpoints, pairs, probes, EXPECT_REPLY).await {
        if !answered {
            silent.entry(pair).or_insert_with(Vec::new).push(probe);
        }
    }
    silent
}

/// Pings all pairs concurrently, and returns those with any reply.
pub(super) async fn leaked(endpoints: &[Endpoint], pairs: &[Pair]) -> SortedSet<Pair> {
    let probes = |_: &Endpoint, to: &Endpoint| {
        to.addresses.iter().map(|&address| Probe::small(address)).collect::<Vec<_>>()
    };
    let asked = ping_pairs(endpoints, pairs, probes, EXPECT_NO_REPLY).await;
    asked.into_iter().filter(|(_, _, answered)| *answered).map(|(pair, ..)| pair).collect()
}

async fn ping_pairs(
    endpoints: &[Endpoint],
    pairs: &[Pair],
    probes: impl Fn(&Endpoint, &Endpoint) -> Vec<Probe>,
    pace: PingTiming,
) -> Vec<(Pair, Probe, bool)> {
    let mut rounds: SortedMap<usize, Vec<(Pair, Probe)>> = SortedMap::new();
    for &(from, to) in pairs {
        let asked = probes(&endpoints[from], &endpoints[to]);
        rounds.entry(from).or_default().extend(asked.into_iter().map(|probe| ((from, to), probe)));
    }
    let rounds = rounds.into_iter().map(|(from, asked)| async move {
        let probes: Vec<_> = asked.iter().map(|(_, probe)| *probe).collect();
        let answers = endpoints[from].source.round(&probes, pace).await;
        let answered = answers.into_iter().map(|answer| answer.is_some());
        asked.into_iter().zip(answered).map(|((pair, probe), yes)| (pair, probe, yes)).collect()
    });
    let found: Vec<Vec<_>> = join_all(rounds).await;
    found.into_iter().flatten().collect()
}

/// Measures round trips between two hosts.
pub(super) async fn round_trips(endpoints: &[Endpoint]) -> Vec<Duration> {
    let between = pairs_inside(endpoints)
        .into_iter()
        .find(|&(from, to)| endpoints[from].plan.host != endpoints[to].plan.host);
    let Some((from, to)) = between else { return Vec::new() };
    let Some(&address) = endpoints[to].addresses.first() else { return Vec::new() };
    let mut samples = Vec::with_capacity(ROUND_TRIPS);
    for _ in 0..ROUND_TRIPS {
        let answers = endpoints[from].source.round(&[Probe::small(address)], QUICK).await;
        samples.extend(answers.into_iter().flatten().map(|answer| answer.round_trip));
    }
    samples
}

/// Returns the IP and MAC addresses that more than one endpoint has.
pub(super) fn duplicates(endpoints: &[Endpoint]) -> SortedSet<String> {
    let texts = endpoints.iter().flat_map(|endpoint| {
        let addresses = endpoint.addresses.iter().map(ToString::to_string);
        addresses.chain(endpoint.mac.map(|mac| mac.to_string()))
    });
    let mut seen = SortedSet::new();
    texts.filter(|text| !seen.insert(text.clone())).collect()
}
