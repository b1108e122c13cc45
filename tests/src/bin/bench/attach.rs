//! Measures the time from attaching an endpoint to its first ping reply to another host.

use std::net::IpAddr;
use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::Context;
use weft_agent_daemon::control::Detail;
use weft_agent_diagnostics::ping::{PingTiming, Probe};
use weft_agent_lab::Quantiles;
use weft_api::control::{AttachRequest, DetachRequest};
use weft_datapath::kernel::namespace::{Namespace, make_pinned, unpin};
use weft_planner::names;

use crate::bed::{Fixture, Fixtures, settle};
use crate::kernel_watch::KernelWatch;
use crate::table::{Row, spread};

const ATTACHES: usize = 60;
/// The ping settings. The interval is short, so that it adds little to the measured time.
const EAGER: PingTiming =
    PingTiming { every: Duration::from_millis(1), give_up: Duration::from_secs(10) };
const QUICK: PingTiming =
    PingTiming { every: Duration::from_millis(250), give_up: Duration::from_secs(1) };
const PINGS: u16 = 77;

/// How long to wait for a remote endpoint's FDB and neighbour entries after the endpoint has
/// replied to a ping.
const ENTRY_MAX: Duration = Duration::from_secs(2);

/// Times since the attach request.
struct Times {
    /// Time until the attach call returned.
    call: Duration,
    /// Time until the other host's kernel had the endpoint's FDB and neighbour entries.
    entries: Duration,
    /// Time until the first ping was answered.
    ping: Duration,
}

pub(crate) async fn measure(beds: &Fixtures) -> anyhow::Result<Vec<Row>> {
    let bed = beds.make(3).await?;
    settle(Duration::from_secs(2)).await;
    let network = bed.clients[0].network(bed.network(), Detail::Plain).await?.id;
    let namespace = names::namespace(network);
    let mut watches = Vec::new();
    for host in &bed.standing.hosts {
        let run = host.socket.parent().unwrap_or(Path::new("/"));
        watches.push(KernelWatch::open(&Namespace::open(run.join("netns").join(&namespace))?)?);
    }
    let mut all = Vec::new();
    for number in 0..ATTACHES {
        let far = (number + 1) % bed.clients.len();
        all.push(one(&bed, number, far, &mut watches[far]).await?);
        settle(Duration::from_millis(20)).await;
    }
    let trips = round_trips(&bed).await?;
    let each = |time: fn(&Times) -> Duration| all.iter().map(time).collect::<Vec<_>>();
    let pings = each(|times| times.ping);
    Ok(vec![
        Row::judged(
            "attach on host A to first ping from host B",
            "p50 <= 12 ms",
            spread(&pings),
            Quantiles::of(pings.clone()).p50 <= 12.0,
        ),
        Row::informational(
            "  of it, until the attach call returns",
            spread(&each(|times| times.call)),
        ),
        Row::informational(
            "  of it, until host B's kernel has the entries",
            spread(&each(|times| times.entries)),
        ),
        Row::informational("round trip between endpoints on two hosts", spread(&trips)),
    ])
}

/// Attaches an endpoint, and pings the endpoint from host `far`. Also watches that host's kernel
/// for the endpoint's FDB and neighbour entries.
async fn one(
    bed: &Fixture,
    number: usize,
    far: usize,
    watch: &mut KernelWatch,
) -> anyhow::Result<Times> {
    let host = number % bed.clients.len();
    let from = bed.source(far, PINGS)?;
    let netns = bed.standing.directory.join("ns").join(format!("bench-{number}"));
    make_pinned(&netns)?;
    let request = AttachRequest {
        network: bed.network().to_owned(),
        name: None,
        addresses: Vec::new(),
        mac: None,
        netns: netns.display().to_string(),
        ifname: None,
        options: Default::default(),
    };
    watch.skip();
    let begin = Instant::now();
    let made = bed.clients[host].attach(&request).await?;
    let call = begin.elapsed();
    let address: IpAddr = made.address.context("an endpoint has an address")?.ip();
    let answers = from.round(&[Probe::small(address)], EAGER).await;
    let answer = answers[0].context("the new endpoint never answered")?;
    let entries = watch.both_of(made.mac.context("an endpoint has a MAC")?, ENTRY_MAX).await?;
    bed.clients[host].detach(&DetachRequest { endpoint: made.id.to_string() }).await?;
    unpin(&netns)?;
    Ok(Times { call, entries: entries - begin, ping: answer.at.into_std() - begin })
}

async fn round_trips(bed: &Fixture) -> anyhow::Result<Vec<Duration>> {
    let (from, to) = (bed.source(0, PINGS)?, bed.address(1)?);
    let mut trips = Vec::new();
    for _ in 0..200 {
        let answers = from.round(&[Probe::small(to)], QUICK).await;
        trips.extend(answers.into_iter().flatten().map(|answer| answer.round_trip));
    }
    Ok(trips)
}
