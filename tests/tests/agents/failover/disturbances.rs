//! Traffic during disturbances that are not failures. A false verdict must cost no request.

use std::thread::sleep;
use std::time::{Duration, Instant};

use weft_tests::failover::{Route, Sample, Scenario, VICTIM};
use weft_tests::testbed::{Cut, Host, PATIENCE};

const PHASE: Duration = Duration::from_secs(12);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Disturbance {
    Stalled(usize),
    /// The agent runs for 2 % of the time.
    Starved(usize),
    Loss,
    Delay,
    SaturatedLink,
    /// Only the probes are lost, while replies to the clients are in flight.
    FalseVerdicts,
}

const DISTURBANCES: [Disturbance; 8] = [
    Disturbance::Stalled(VICTIM),
    Disturbance::Delay,
    Disturbance::Stalled(0),
    Disturbance::Loss,
    Disturbance::Starved(VICTIM),
    Disturbance::SaturatedLink,
    Disturbance::Starved(0),
    Disturbance::FalseVerdicts,
];

/// Drops the tunnel probes that arrive at a host, or passes them again.
pub(crate) fn drop_probes(host: &Host, drops: bool) {
    let chain = "chain in { type filter hook input priority 0; udp dport 4789 @th,96,24 0 drop; }";
    let create = format!("table inet probes {{ {chain}; }}");
    host.run("nft", &[if drops { &create } else { "delete table inet probes" }]);
}

fn disturb(scenario: &mut Scenario, disturbance: Disturbance) {
    let testbed = &mut scenario.testbed;
    match disturbance {
        Disturbance::Stalled(host) => {
            testbed.hosts[host].freeze();
            sleep(PHASE);
            testbed.hosts[host].thaw();
        }
        Disturbance::Starved(host) => {
            for _ in 0..PHASE.as_secs() {
                testbed.hosts[host].freeze();
                sleep(Duration::from_millis(980));
                testbed.hosts[host].thaw();
                sleep(Duration::from_millis(20));
            }
        }
        Disturbance::Loss => {
            testbed.cut(&[Cut::Loss(5)]);
            sleep(PHASE);
            testbed.cut(&[]);
        }
        Disturbance::Delay => testbed.with_delay(|| sleep(PHASE)),
        Disturbance::SaturatedLink => testbed.with_saturated_link(VICTIM, || sleep(PHASE)),
        Disturbance::FalseVerdicts => testbed.with_delay(|| {
            sleep(PHASE / 4);
            drop_probes(&testbed.hosts[VICTIM], true);
            sleep(PHASE / 2);
            drop_probes(&testbed.hosts[VICTIM], false);
            sleep(PHASE / 4);
        }),
    }
}

mod tier_long {
    use super::*;

    /// Runs each disturbance once, or repeats them for `WEFT_SECONDS`.
    #[tokio::test(flavor = "multi_thread")]
    async fn disturbances_lose_no_request() {
        let seconds = std::env::var("WEFT_SECONDS").map_or(0, |text| text.parse().unwrap());
        let end = Instant::now() + Duration::from_secs(seconds);
        let (mut scenario, mut total) = (Scenario::new().await, 0);
        for (index, disturbance) in DISTURBANCES.into_iter().cycle().enumerate() {
            if index >= DISTURBANCES.len() && Instant::now() >= end {
                break;
            }
            let load = scenario.load();
            disturb(&mut scenario, disturbance);
            sleep(PHASE / 4);
            let samples = load.finish(PATIENCE * 3);
            let is_avoided = |it: &&Sample| it.route == Route::Dns && it.hosts.len() < 3;
            let avoided = samples.iter().filter(is_avoided).count();
            total += samples.len();
            eprintln!(
                "{disturbance:?}: {avoided} DNS responses omit a host; {total} requests so far"
            );
            assert!(avoided > 0 || disturbance != Disturbance::FalseVerdicts);
            // These two disturbances drop datagrams themselves.
            let drops = matches!(disturbance, Disturbance::Loss | Disturbance::SaturatedLink);
            let is_lost = |it: &&Sample| it.hosts.is_empty() && (it.route.is_tcp() || !drops);
            let lost: Vec<_> = samples.iter().filter(is_lost).collect();
            assert!(lost.is_empty(), "{disturbance:?}: {lost:?}");
            scenario.testbed.settled().await;
        }
    }
}
