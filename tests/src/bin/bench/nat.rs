//! Measures outages between two hosts behind NAT, for Weft and for Nebula on the same simulated
//! internet. Each run has a new cluster.

mod flow;
mod overlay;

use std::time::{Duration, Instant};

use futures_util::future::join_all;
use tokio::time::sleep;
use weft_tests::testbed::{Fault, Nat};

use self::flow::Pace;
use self::overlay::{HOMES, Overlay, Product};
use crate::table::{Row, short};

const RUNS: usize = 3;
/// How long an event has to cause an outage.
const OBSERVATION: Duration = Duration::from_secs(15);
/// How long traffic may take to return.
const OUTAGE_MAX: Duration = Duration::from_secs(60);

/// Each figure is in seconds, and `None` if the wait timed out.
#[derive(Debug, Default)]
struct Run {
    join: Option<f64>,
    sender_moves: Option<f64>,
    receiver_moves: Option<f64>,
    relay_fails: Option<f64>,
    relay_fails_in_use: Option<f64>,
    direct_after_join: Option<f64>,
    direct_after_move: Option<f64>,
    direct_after_outage: Option<f64>,
    /// The numbers of lost datagrams.
    lost_by_daemon: Option<f64>,
    lost_by_switch: Option<f64>,
}

pub(crate) async fn measure() -> anyhow::Result<Vec<Row>> {
    let runs = [Product::Weft, Product::Nebula].map(|product| {
        // The testbed blocks while it runs commands, so each run has its own thread.
        let run = move || anyhow::Ok(tokio::runtime::Runtime::new()?.block_on(one(product)));
        join_all((0..RUNS).map(|_| tokio::task::spawn_blocking(run)))
    });
    let mut results = Vec::new();
    for runs in runs {
        results.push(runs.await.into_iter().map(|run| run?).collect::<anyhow::Result<Vec<_>>>()?);
    }
    let row = |metric: &str, (target, unit): (f64, &str), of: fn(&Run) -> Option<f64>| {
        let [weft, nebula] = [0, 1].map(|at| Vec::from_iter(results[at].iter().map(of)));
        let is_met = weft.iter().all(|value| value.is_some_and(|value| value <= target));
        Row::judged(
            &format!("NAT: {metric}"),
            &format!("<= {target} {unit}"),
            range(&weft, unit),
            is_met,
        )
        .against(format!("Nebula: {}", range(&nebula, unit)))
    };
    let seconds = |target: f64| (target, "s");
    let no_loss = (0.0, "datagrams");
    Ok(vec![
        row("the relay fails while backends are in use", seconds(2.0), |it| it.relay_fails_in_use),
        row("the relay of an idle pair fails", seconds(10.0), |it| it.relay_fails),
        row("loss after the last relay's daemon is killed", no_loss, |it| it.lost_by_daemon),
        row("the sender's public address changes", seconds(1.0), |it| it.sender_moves),
        row("the receiver's public address changes", seconds(12.0), |it| it.receiver_moves),
        row("a direct path after a join", seconds(30.0), |it| it.direct_after_join),
        row("a direct path after an address change", seconds(30.0), |it| it.direct_after_move),
        row("a direct path after its outage", seconds(600.0), |it| it.direct_after_outage),
        row("loss while switching to the direct path", no_loss, |it| it.lost_by_switch),
        row("adding a host", seconds(20.0), |it| it.join)
            .against("Nebula: a certificate and a configuration file".to_owned()),
    ])
}

fn range(values: &[Option<f64>], unit: &str) -> String {
    let mut known: Vec<f64> = values.iter().flatten().copied().collect();
    known.sort_by(f64::total_cmp);
    let timeouts = match values.len() - known.len() {
        0 => String::new(),
        count => format!(", {count} timed out"),
    };
    match known.first().zip(known.last()) {
        Some((least, most)) => {
            format!("{} to {} {unit} ({}{timeouts})", short(*least), short(*most), values.len())
        }
        None => format!("timed out ({})", values.len()),
    }
}

async fn one(product: Product) -> Run {
    let mut run = Run::default();
    relayed(product, &mut run).await;
    punched(product, &mut run).await;
    eprintln!("bench: {product:?}: {run:.2?}");
    run
}

/// Symmetric NAT on both sides permits no direct path. The run ends early if traffic stays away.
async fn relayed(product: Product, run: &mut Run) -> Option<()> {
    let mut overlay = Overlay::start(product, Nat::Symmetric).await;
    run.join = Some(overlay.join_time.as_secs_f64());
    let fail = |relay| move |it: &mut Overlay| it.internet.set_faults(&[Fault::Down(relay)]);
    let [sender, receiver] =
        HOMES.map(|host| move |it: &mut Overlay| _ = it.internet.renumber(host));
    run.sender_moves = outage(&mut overlay, Pace::BUSY, sender).await;
    run.receiver_moves = outage(&mut overlay, Pace::BUSY, receiver).await;

    let relay = overlay.relay_in_use().await?;
    // The pair must count as idle again.
    sleep(OBSERVATION).await;
    run.relay_fails = outage(&mut overlay, Pace::IDLE, fail(relay)).await;
    overlay.internet.set_faults(&[]);
    let client = overlay.use_backend().await;
    // The relay that has failed must be trusted again.
    sleep(OUTAGE_MAX).await;
    let relay = overlay.relay_in_use().await?;
    run.relay_fails_in_use = outage(&mut overlay, Pace::BUSY, fail(relay)).await;
    drop(client);

    let last = overlay.relay_in_use().await?;
    let flow = overlay.flow();
    overlay.kill_daemon(last);
    sleep(OBSERVATION * 2).await;
    run.lost_by_daemon = Some(flow.end().await.lost.into());
    Some(())
}

/// Port-preserving NAT on both sides permits a direct path.
async fn punched(product: Product, run: &mut Run) {
    let mut overlay = Overlay::start(product, Nat::PortPreserving).await;
    let flow = overlay.flow();
    run.direct_after_join = overlay.is_direct(&flow, overlay.joined, OUTAGE_MAX).await;
    overlay.internet.renumber(HOMES[1]);
    run.direct_after_move = overlay.is_direct(&flow, Instant::now(), OUTAGE_MAX).await;

    // The pair uses a relay until its own line works again.
    overlay.internet.set_faults(&[Fault::Between(HOMES[0], HOMES[1])]);
    sleep(OUTAGE_MAX).await;
    flow.end().await;
    let flow = overlay.flow();
    overlay.internet.set_faults(&[]);
    run.direct_after_outage = overlay.is_direct(&flow, Instant::now(), OUTAGE_MAX * 3).await;
    let lost = flow.end().await.lost;
    run.lost_by_switch = run.direct_after_outage.map(|_| lost.into());
}

/// Returns the longest time without a datagram after an event.
async fn outage(
    overlay: &mut Overlay,
    pace: Pace,
    event: impl FnOnce(&mut Overlay),
) -> Option<f64> {
    // Both products may still be setting up their tunnels.
    let warm_up = overlay.flow_at(pace);
    warm_up.arrives_after(Instant::now() + Duration::from_secs(2), OUTAGE_MAX).await?;
    drop(warm_up);
    let flow = overlay.flow_at(pace);
    flow.arrives_after(Instant::now(), OUTAGE_MAX).await?;
    event(overlay);
    flow.arrives_after(Instant::now() + OBSERVATION, OUTAGE_MAX).await?;
    Some(flow.end().await.longest_gap.as_secs_f64())
}
