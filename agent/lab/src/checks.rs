//! Runs the checks on a test cluster and builds the report.

use std::net::IpAddr;
use std::time::Duration;

use futures_util::FutureExt;
use tokio::sync::oneshot;
use tokio::time::{Instant, sleep};
use weft_agent_client::failure::Failure;
use weft_agent_client::text::listed;
use weft_agent_diagnostics::ping::{PingTiming, Probe, Source, Stream};
use weft_api::control::{DetachRequest, EndpointResource, EndpointState, ListFilter};
use weft_collections::SortedSet;
use weft_datapath::kernel::namespace::{make_pinned, unpin};

use super::Options;
use super::build::Lab;
use super::endpoint::{self, Endpoint, STREAM};
use super::measure::{self, Pair};
use super::plan::{EndpointPlan, Plan};
use super::report::{FAILURES_MAX, Quantiles, Report, milliseconds};
use super::topology::explain;

/// Number of extra endpoints that measure the time to the first ping reply.
const FIRST_PINGS: usize = 20;
/// Ping timing for measuring the time to the first reply. The interval is short for accuracy.
const EAGER: PingTiming =
    PingTiming { every: Duration::from_millis(2), give_up: Duration::from_secs(10) };
/// Interval between the continuous pings to an endpoint whose agent is killed.
const STREAM_EVERY: Duration = Duration::from_millis(10);
/// How long to wait for the last replies after the continuous ping stops.
const STREAM_GRACE: Duration = Duration::from_millis(500);
/// Timeout for the first attach after an agent restarts.
const RECOVERY_TIMEOUT: Duration = Duration::from_secs(60);
const RETRY_EVERY: Duration = Duration::from_millis(5);

/// Creates the test cluster that `plan` describes and runs the checks on it. The caller removes the
/// cluster.
pub(super) async fn run(plan: Plan, options: Options) -> Result<Report, Failure> {
    let begin = Instant::now();
    let lab = Lab::build(plan, options).await?;
    let mut test_run = TestRun { lab, found: Findings::default() };
    test_run.ping_all("Ping every pair").await;
    test_run.first_pings().await?;
    test_run.round_trips().await;
    test_run.kill_one().await?;
    test_run.ping_all("Ping every pair again").await;
    Ok(test_run.report(begin.elapsed()))
}

struct TestRun {
    lab: Lab,
    found: Findings,
}

#[derive(Default)]
struct Findings {
    silent: SortedSet<Pair>,
    leaked: SortedSet<Pair>,
    first_pings: Vec<Duration>,
    round_trips: Quantiles,
    recovery: Option<Duration>,
    stream: Option<Stream>,
    failures: Vec<String>,
}

impl TestRun {
    /// Pings all pairs, both within and across networks.
    async fn ping_all(&mut self, what: &str) {
        let endpoints = &self.lab.endpoints;
        let step = self.lab.progress.step(what);
        let inside = measure::pairs_inside(endpoints);
        let silent = measure::unreachable(endpoints, &inside).await;
        let answering = inside.len() - silent.len();
        step.finish(silent.len(), format!("{answering} of {} answer", inside.len()));
        for (&(from, to), probes) in &silent {
            self.found.silent.insert((from, to));
            let (from, to) = (&endpoints[from].plan.name, &endpoints[to].plan.name);
            let tried = listed(probes.iter().map(describe));
            self.found.failures.push(format!("{from} does not reach {to}: {tried}"));
        }

        let step = self.lab.progress.step("Ping across networks");
        let across = measure::pairs_across(endpoints);
        let leaked = measure::leaked(endpoints, &across).await;
        let found = format!("{} of {} answer", leaked.len(), across.len());
        step.finish(leaked.len(), found);
        for &(from, to) in &leaked {
            let (from, to) = (&endpoints[from].plan.name, &endpoints[to].plan.name);
            self.found.failures.push(format!("{from} reaches {to} in another network"));
        }
        self.found.leaked.extend(leaked);
    }

    /// Attaches endpoints one at a time, and immediately pings each from another host.
    async fn first_pings(&mut self) -> Result<(), Failure> {
        let step = self.lab.progress.step("Attach to first ping").of(FIRST_PINGS);
        for number in 0..FIRST_PINGS {
            let host = number % self.lab.hosts.len();
            let network = number % self.lab.plan.networks.len();
            let plan = self.lab.plan.extra(number, host, network);
            make_pinned(&plan.namespace).map_err(explain)?;
            let begin = Instant::now();
            let resource = self.lab.request(&plan).await?;
            match self.first_answer(&plan, &resource).await {
                Some(at) => self.found.first_pings.push(at - begin),
                None => {
                    let text = format!("{} is unreachable after it was attached", plan.name);
                    self.found.failures.push(text);
                }
            }
            self.detach(&plan, &resource).await?;
            step.tick();
        }
        let times = Quantiles::of(self.found.first_pings.clone());
        step.finish(FIRST_PINGS - times.samples, format!("p50 {:.1} ms", times.p50));
        Ok(())
    }

    async fn detach(&self, plan: &EndpointPlan, made: &EndpointResource) -> Result<(), Failure> {
        let request = DetachRequest { endpoint: made.id.to_string() };
        self.lab.hosts[plan.host].client.detach(&request).await?;
        unpin(&plan.namespace).map_err(explain)
    }

    /// Pings a new endpoint from another host in its network. Returns the time of the first reply.
    async fn first_answer(&self, plan: &EndpointPlan, made: &EndpointResource) -> Option<Instant> {
        let address = endpoint::addresses(made).into_iter().next()?;
        let from = self.peer_of(plan)?;
        from.source.round(&[Probe::small(address)], EAGER).await[0].map(|answer| answer.at)
    }

    /// Returns an endpoint of the same network on another host.
    fn peer_of(&self, plan: &EndpointPlan) -> Option<&Endpoint> {
        let mut peers = self.lab.endpoints.iter();
        peers.find(|peer| peer.plan.network == plan.network && peer.plan.host != plan.host)
    }

    async fn round_trips(&mut self) {
        let step = self.lab.progress.step("Round trips between hosts");
        self.found.round_trips = Quantiles::of(measure::round_trips(&self.lab.endpoints).await);
        step.done(format!("p50 {:.2} ms", self.found.round_trips.p50));
    }

    /// Kills the last host's agent during a continuous ping, restarts it, and waits until a new
    /// endpoint on that host replies.
    async fn kill_one(&mut self) -> Result<(), Failure> {
        let victim = self.lab.hosts.len() - 1;
        let step = self.lab.progress.step("Kill and restart one agent");
        let (stream, to) = self.open_stream(victim)?;
        let (stop, stopped) = oneshot::channel::<()>();
        let stream = stream.stream(to, STREAM_EVERY, STREAM_GRACE, stopped.map(drop));
        let recovery = async {
            let recovered = self.recover(victim).await;
            let _ = stop.send(());
            recovered
        };
        let (seen, recovered) = tokio::join!(stream, recovery);
        let recovered = recovered?;
        if seen.answered < seen.sent {
            let lost = seen.sent - seen.answered;
            let gap = milliseconds(seen.longest_gap);
            self.found.failures.push(format!(
                "{lost} of {} pings to an endpoint of the killed agent were lost (gap {gap} ms)",
                seen.sent
            ));
        }
        self.found.stream = Some(seen);
        self.found.recovery = recovered;
        match recovered {
            Some(time) => step.done(format!("{:.0} ms to a first ping", milliseconds(time))),
            None => {
                self.found.failures.push("no endpoint answers after the agent restart".to_owned())
            }
        }
        self.expect_adopted(victim).await
    }

    fn open_stream(&self, victim: usize) -> Result<(Source, IpAddr), Failure> {
        let of_victim = |endpoint: &&Endpoint| endpoint.plan.host == victim;
        let to = self.lab.endpoints.iter().find(of_victim);
        let pair = to.and_then(|to| Some((self.peer_of(&to.plan)?, *to.addresses.first()?)));
        let (from, address) =
            pair.ok_or_else(|| Failure::failed("no two hosts share a network"))?;
        Ok((endpoint::source(&from.namespace, self.lab.plan.size.inside, STREAM)?, address))
    }

    async fn recover(&mut self, victim: usize) -> Result<Option<Duration>, Failure> {
        let plan = self.lab.plan.extra(FIRST_PINGS, victim, 0);
        make_pinned(&plan.namespace).map_err(explain)?;
        let begin = Instant::now();
        self.lab.hosts[victim].kill_and_restart(&self.lab.weft).await?;
        let resource = loop {
            match self.lab.request(&plan).await {
                Ok(resource) => break resource,
                // Retry, because a restarted agent serves its API at once, but allocates addresses
                // only after it has synced with its peers.
                Err(_) if begin.elapsed() < RECOVERY_TIMEOUT => sleep(RETRY_EVERY).await,
                Err(failure) => return Err(failure),
            }
        };
        let answered = self.first_answer(&plan, &resource).await;
        self.detach(&plan, &resource).await?;
        self.lab.settled(&self.lab.hosts[victim]).await?;
        Ok(answered.map(|at| at - begin))
    }

    /// Checks that the endpoints of a restarted agent are still attached to their namespaces.
    async fn expect_adopted(&mut self, victim: usize) -> Result<(), Failure> {
        let client = &self.lab.hosts[victim].client;
        let found = client.endpoints(None, &ListFilter::default()).await?;
        for Endpoint { plan, .. } in self.lab.endpoints.iter().filter(|it| it.plan.host == victim) {
            if !found.iter().any(|it| it.name == plan.name && it.state == EndpointState::Joined) {
                self.found.failures.push(format!("{} is detached after the restart", plan.name));
            }
        }
        Ok(())
    }

    fn report(mut self, took: Duration) -> Report {
        let endpoints = &self.lab.endpoints;
        let expected = measure::pairs_inside(endpoints).len();
        let duplicates = measure::duplicates(endpoints);
        for address in &duplicates {
            self.found.failures.push(format!("{address} was allocated twice"));
        }
        let found = self.found;
        let mut failures = found.failures;
        failures.truncate(FAILURES_MAX);
        Report {
            ok: failures.is_empty(),
            nodes: self.lab.hosts.len(),
            networks: self.lab.plan.networks.len(),
            endpoints: endpoints.len(),
            expected_pairs: expected,
            reachable_pairs: expected - found.silent.len(),
            leaked_pairs: found.leaked.len(),
            duplicate_addresses: duplicates.len(),
            first_ping_ms: Quantiles::of(found.first_pings),
            recovery_ms: found.recovery.map(milliseconds),
            round_trip_ms: found.round_trips,
            kill_gap_ms: found.stream.map(|stream| milliseconds(stream.longest_gap)),
            kill_lost: found.stream.map_or(0, |stream| stream.sent - stream.answered),
            ipv6: self.lab.plan.size.inside == super::Inside::Dual,
            failures,
            seconds: (took.as_secs_f64() * 10.0).round() / 10.0,
        }
    }
}

fn describe(probe: &Probe) -> String {
    match probe.size {
        Some(octets) => format!("{} with {octets} bytes", probe.to),
        None => probe.to.to_string(),
    }
}
