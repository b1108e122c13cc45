//! Many containers start and are removed concurrently on three engines.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Mutex;
use std::thread;

use weft_agent_daemon::control::Detail;
use weft_api::control::ListFilter;
use weft_tests::testbed::{Container, Docker, Engine, Host, eventually};

/// The total number of containers, unless `WEFT_CHURN` overrides it.
const CONTAINERS: usize = 100;
/// Threads per engine that start and remove containers.
const WORKERS: usize = 4;
/// Containers that each worker keeps running.
const HELD: usize = 2;
const NETWORK: &str = "churn";

/// The container that currently holds each address.
type Holders = Mutex<BTreeMap<IpAddr, String>>;

fn containers() -> usize {
    let text = std::env::var("WEFT_CHURN").ok();
    text.map_or(CONTAINERS, |text| text.parse().expect("WEFT_CHURN is a number"))
}

fn start(docker: &Docker, engine: usize, holders: &Holders) -> Container {
    let container = docker.engines[engine].run(&["--network", NETWORK]);
    for address in container.addresses(NETWORK) {
        let before = holders.lock().expect("a lock").insert(address, container.id.clone());
        assert_eq!(before, None, "{address} was allocated twice: also to {}", container.id);
    }
    container
}

fn remove(container: &Container, holders: &Holders) {
    holders.lock().expect("a lock").retain(|_, holder| *holder != container.id);
    container.remove();
}

/// Starts and removes containers from all workers concurrently. Returns the containers that still
/// run, each with its engine's index.
fn churn(docker: &Docker, holders: &Holders) -> Vec<(usize, Container)> {
    let workers = docker.engines.len() * WORKERS;
    thread::scope(|scope| {
        let work = |worker: usize| {
            let engine = worker % docker.engines.len();
            let mut held = Vec::new();
            for _ in (worker..containers()).step_by(workers) {
                held.push((engine, start(docker, engine, holders)));
                if held.len() > HELD {
                    remove(&held.remove(0).1, holders);
                }
            }
            held
        };
        let threads: Vec<_> =
            (0..workers).map(|worker| scope.spawn(move || work(worker))).collect();
        let ended = threads.into_iter().map(|thread| thread.join().expect("a worker"));
        ended.flatten().collect()
    })
}

/// Waits until each host's kernel and agent have state for exactly the running containers.
async fn wait_for_matching_state(docker: &Docker, held: &[(usize, Container)]) {
    for (number, host) in docker.testbed.hosts.iter().enumerate() {
        let own = held.iter().filter(|(engine, _)| *engine == number).count();
        let what = format!("{} has {own} local endpoints and all remote FDB entries", host.name);
        let others = if own == 0 { 0 } else { held.len() - own };
        eventually(&what, async || {
            let kernel = host.kernel().await;
            let namespaces = || kernel.observed.namespaces.values();
            let ports: usize = namespaces().map(|ns| ns.ports.len()).sum();
            let vxlans = || namespaces().flat_map(|ns| ns.vxlans.values());
            let entries: usize = vxlans().map(|vxlan| vxlan.fdb.len()).sum();
            let endpoints = host.client.endpoints(None, &ListFilter::default()).await.ok()?;
            ((ports, entries, endpoints.len()) == (own, others, own)).then_some(())
        })
        .await;
    }
}

/// The number of used addresses in each pool of the network, as seen by one host. Excludes
/// addresses in their reuse delay.
async fn used(docker: &Docker, host: usize) -> Vec<(String, u64)> {
    let pools = docker.testbed.hosts[host].client.ipam().await.expect("pools");
    let of_network = pools.iter().filter(|pool| pool.network_name.as_deref() == Some(NETWORK));
    of_network.map(|pool| (pool.pool.clone(), pool.used)).collect()
}

/// Removes the network from an engine that has no endpoints in it.
///
/// Older engines keep an endpoint counter that loses concurrent updates, with any driver. They then
/// refuse the removal without calling Weft, and recount only at startup.
async fn remove_network(engine: &mut Engine) {
    let endpoints = ["network", "inspect", "--format", "{{json .Containers}}", NETWORK];
    assert_eq!(engine.docker(&endpoints).line(), "{}", "endpoints of {}", engine.name);
    let removal = engine.docker(&["network", "rm", NETWORK]);
    if removal.code == 0 {
        return;
    }
    removal.refuses(&["has active endpoints"]);
    engine.stop();
    engine.start(&["--log-level=info"]);
    engine.answers().await;
    let recounted = format!("Fixing inconsistent endpoint_cnt for network {NETWORK}");
    assert!(engine.log().contains(&recounted), "the counter was not the cause of {removal:?}");
    engine.remove_network(NETWORK);
}

mod tier_long {
    use super::*;

    #[tokio::test(flavor = "multi_thread")]
    async fn container_churn_on_three_engines_leaks_nothing() {
        let mut docker = Docker::cluster(3).await;
        for engine in &docker.engines {
            engine.create_network(NETWORK, &["--ipv6"]);
        }
        let mut before = Vec::new();
        for host in 0..docker.engines.len() {
            before.push(used(&docker, host).await);
        }
        let files = || docker.testbed.hosts.iter().map(Host::resolvers_files).collect::<Vec<_>>();
        let resolvers = files();
        assert!(resolvers.iter().all(|files| *files > 0), "{resolvers:?}");
        let holders = Holders::default();
        let held = tokio::task::block_in_place(|| churn(&docker, &holders));
        assert!(held.len() > docker.engines.len() * WORKERS, "{} run", held.len());
        wait_for_matching_state(&docker, &held).await;
        let all: Vec<IpAddr> = holders.lock().expect("a lock").keys().copied().collect();
        for number in 0..docker.engines.len() {
            let (_, one) =
                held.iter().find(|(engine, _)| *engine == number).expect("one that runs");
            one.sandbox().reaches(&all).await;
        }
        tokio::task::block_in_place(|| {
            thread::scope(|scope| {
                for (_, container) in &held {
                    scope.spawn(|| remove(container, &holders));
                }
            });
        });
        wait_for_matching_state(&docker, &[]).await;
        for (host, before) in before.iter().enumerate() {
            let now = used(&docker, host).await;
            assert_eq!(now, *before, "addresses in use as h{} sees them", host + 1);
        }
        eventually("resolvers have no more open files than before", async || {
            files().iter().zip(&resolvers).all(|(now, before)| now <= before).then_some(())
        })
        .await;
        let network = docker.testbed.hosts[0].client.network(NETWORK, Detail::Plain).await;
        for engine in &mut docker.engines {
            remove_network(engine).await;
        }
        docker.nothing_is_left_of(&network.expect("the network")).await;
        docker.nothing_is_left().await;
    }
}
