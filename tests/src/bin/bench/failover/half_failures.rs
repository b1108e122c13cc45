//! Measures how long new connections use a host whose kernel still responds, with Docker Engines.

use std::thread;
use std::time::{Duration, Instant};

use tokio::time::{sleep, sleep_until};
use weft_tests::failover::VICTIM;
use weft_tests::failover::engines::{
    Cluster, ENGINE_TIMEOUT, Fault, Mode, Outcome, Request, Service, Traffic,
};
use weft_tests::testbed::eventually_within;

use crate::table::{Row, short};

const RUNS: u32 = 3;
/// The clients continue for this long after the target time.
const OVERTIME: Duration = Duration::from_secs(6);
/// The time that a request gets for its response.
const RESPONSE: Duration = Duration::from_secs(2);
/// The interval of the requests for a Swarm node's state.
const POLL_INTERVAL: Duration = Duration::from_millis(50);

struct Case {
    name: &'static str,
    fault: Fault,
    is_global: bool,
    target: Duration,
}

const fn case(name: &'static str, fault: Fault, is_global: bool, seconds: u64) -> Case {
    Case { name, fault, is_global, target: Duration::from_secs(seconds) }
}

const COMPOSE: [Case; 2] = [
    case("All programs freeze", Fault::ProgramsFrozen, false, 15),
    case("The agent is killed", Fault::AgentGone, false, 15),
];
/// The node only loses its heartbeats, so that nothing but the Swarm's verdict can have an effect.
const SWARM: [Case; 2] = [
    case("The Swarm marks the node down, replicated", Fault::HeartbeatsLost, false, 5),
    case("The Swarm marks the node down, global", Fault::HeartbeatsLost, true, 5),
];

pub(crate) async fn measure() -> anyhow::Result<Vec<Row>> {
    let both = || {
        let threads = [(Mode::Compose, COMPOSE), (Mode::Swarm, SWARM)]
            .map(|(mode, cases)| thread::spawn(move || on_one_cluster(mode, &cases)));
        let mut rows = Vec::new();
        for result in threads.map(thread::JoinHandle::join) {
            rows.extend(result.map_err(|_| anyhow::anyhow!("a run panicked"))?);
        }
        Ok(rows)
    };
    tokio::task::spawn_blocking(both).await?
}

#[tokio::main(flavor = "current_thread")]
async fn on_one_cluster(mode: Mode, cases: &[Case]) -> Vec<Row> {
    let (mut cluster, mut rows) = (Cluster::create(mode).await, Vec::new());
    for case in cases {
        let mut times = Vec::new();
        for _ in 0..RUNS {
            times.push(one(&mut cluster, case).await);
        }
        times.sort();
        let (median, most) = (times[times.len() / 2], times[times.len() - 1]);
        let measured = if most + RESPONSE > case.target + OVERTIME {
            format!("still used after {} s", most.as_secs())
        } else {
            let [median, most] = [median, most].map(|time| short(time.as_secs_f64()));
            format!("p50 {median} / max {most} s ({RUNS})")
        };
        let metric = format!("{}: new connections avoid the host", case.name);
        let target = format!("<= {} s", case.target.as_secs());
        rows.push(Row::judged(&metric, &target, measured, most <= case.target));
    }
    rows
}

/// Returns the time until the start of the last request that went to the host.
async fn one(cluster: &mut Cluster, case: &Case) -> Duration {
    let service =
        Service { hosts: vec![VICTIM, 0, 1], is_global: case.is_global, is_sticky: false };
    let deployment = cluster.deploy(&service).await;
    let (mut start, traffic) = (Instant::now(), Traffic::start(&deployment));
    eventually_within(ENGINE_TIMEOUT, "each route reaches each backend", async || {
        let requests = traffic.requests(start..Instant::now());
        let reaches = |route, id: &String| {
            let response = Outcome::Response(id.clone());
            requests.iter().any(|it| it.route == route && it.outcome == response)
        };
        let reaches_all = |route| deployment.backends.iter().all(|it| reaches(route, &it.id));
        Traffic::ROUTES.into_iter().all(reaches_all).then_some(())
    })
    .await;
    let outage = cluster.inject(case.fault, &deployment);
    start = outage.start;
    while cluster.mode == Mode::Swarm && !cluster.is_down(VICTIM) {
        assert!(outage.start.elapsed() < ENGINE_TIMEOUT, "the Swarm marks the node as down");
        start = Instant::now();
        sleep(POLL_INTERVAL).await;
    }
    let end = start + case.target + OVERTIME;
    sleep_until((end + RESPONSE).into()).await;
    let went_to_host = |request: &&Request| match &request.outcome {
        Outcome::Response(id) => {
            deployment.backends.iter().any(|it| it.id == *id && it.host == VICTIM)
        }
        Outcome::Silent | Outcome::Connected => case.fault == Fault::ProgramsFrozen,
        Outcome::Error(_) => false,
    };
    let last = traffic.requests(start..end).iter().rfind(went_to_host).map(|it| it.start - start);
    drop(traffic);
    cluster.heal(outage, &deployment).await;
    cluster.remove(&deployment).await;
    last.unwrap_or_default()
}
