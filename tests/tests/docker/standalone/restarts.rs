//! Engines and agents stop, crash and restart while containers keep running.

use std::time::Duration;

use weft_api::control::{EndpointState, ListFilter};
use weft_tests::testbed::lookup::{Client, SERVER};
use weft_tests::testbed::{Container, Distribution, Docker, SteadyPing, eventually};

const LIVE: [&str; 1] = ["--live-restore"];

#[derive(Clone, Copy, Debug)]
enum Shutdown {
    Kill,
    Stop,
}

/// Starts two engines with `--live-restore`, and one container on each.
async fn live_pair() -> (Docker, [Container; 2]) {
    let docker = Docker::cluster_with(2, &LIVE).await;
    for engine in &docker.engines {
        engine.create_network("blue", &["--ipv6"]);
    }
    let containers = [0, 1].map(|number| docker.engines[number].run(&["--network", "blue"]));
    let [near, far] = &containers;
    near.sandbox().reaches(&far.addresses("blue")).await;
    far.sandbox().reaches(&near.addresses("blue")).await;
    (docker, containers)
}

/// Starts continuous pings: IPv4 in one direction, IPv6 in the other.
fn pings(near: &Container, far: &Container) -> [SteadyPing; 2] {
    let (here, there) = (near.addresses("blue"), far.addresses("blue"));
    [near.sandbox().stream_to(there[0]), far.sandbox().stream_to(here[1])]
}

/// Checks that a new container on the first engine and `far` reach each other, then removes it.
async fn new_containers_work(docker: &Docker, far: &Container) {
    let fresh = docker.engines[0].run(&["--network", "blue"]);
    fresh.sandbox().reaches(&far.addresses("blue")).await;
    far.sandbox().reaches(&fresh.addresses("blue")).await;
    fresh.remove();
}

async fn remove_all(docker: &Docker, containers: [Container; 2]) {
    for (engine, container) in docker.engines.iter().zip(containers) {
        container.remove();
        engine.remove_network("blue");
    }
    docker.nothing_is_left().await;
}

async fn containers_outlive_an_engine(end: Shutdown) {
    let (mut docker, containers) = live_pair().await;
    let [near, far] = &containers;
    let pings = pings(near, far);
    let before = docker.testbed.hosts[0].kernel().await;
    match end {
        Shutdown::Kill => docker.engines[0].kill(),
        Shutdown::Stop => docker.engines[0].stop(),
    }
    docker.engines[0].start(&LIVE);
    docker.engines[0].answers().await;
    new_containers_work(&docker, far).await;
    for ping in pings {
        ping.lost_nothing().await;
    }
    assert_eq!(docker.testbed.hosts[0].kernel().await.observed, before.observed);
    // After its restart, the engine can still restart, disconnect and reconnect the container.
    let engine = &docker.engines[0];
    engine.docker(&["restart", &near.id]).done();
    near.sandbox().reaches(&far.addresses("blue")).await;
    engine.docker(&["network", "disconnect", "blue", &near.id]).done();
    engine.docker(&["network", "connect", "blue", &near.id]).done();
    far.sandbox().reaches(&near.addresses("blue")).await;
    remove_all(&docker, containers).await;
}

async fn containers_outlive_an_agent(end: Shutdown) {
    let (mut docker, containers) = live_pair().await;
    let [near, far] = &containers;
    for host in 0..2 {
        let pings = pings(near, far);
        let before = docker.testbed.hosts[host].kernel().await;
        match end {
            Shutdown::Kill => docker.testbed.hosts[host].kill(),
            Shutdown::Stop => docker.testbed.hosts[host].stop(),
        }
        docker.start_agent(host).await;
        docker.testbed.settled().await;
        new_containers_work(&docker, far).await;
        for ping in pings {
            ping.lost_nothing().await;
        }
        assert_eq!(docker.testbed.hosts[host].kernel().await, before, "{end:?}: kernel changed");
    }
    remove_all(&docker, containers).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn containers_lose_nothing_when_an_agent_is_killed_and_started_again() {
    containers_outlive_an_agent(Shutdown::Kill).await;
}

mod tier_long {
    use super::*;

    #[tokio::test(flavor = "multi_thread")]
    async fn engines_that_are_upgraded_keep_their_networks_and_containers() {
        let mut steps = Distribution::up_to_the_one_under_test();
        let mut docker = Docker::cluster_of(2, &steps.remove(0), &[]).await;
        for engine in &docker.engines {
            engine.create_network("blue", &["--subnet", "10.85.0.0/24", "--ipv6"]);
        }
        let always = ["--network", "blue", "--restart", "always"];
        let containers = [0, 1].map(|number| docker.engines[number].run(&always));
        for (host, step) in steps.iter().flat_map(|step| [(0, step), (1, step)]) {
            docker.engines[host].stop();
            docker.upgrade(host, step).await;
            let [near, far] = [&containers[host], &containers[1 - host]];
            eventually("the container runs again", async || {
                (near.runs() && !near.addresses("blue").is_empty()).then_some(())
            })
            .await;
            near.sandbox().reaches(&far.addresses("blue")).await;
            far.sandbox().reaches(&near.addresses("blue")).await;
            new_containers_work(&docker, &containers[1]).await;
        }
        remove_all(&docker, containers).await;
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn containers_lose_nothing_when_their_engine_is_killed_and_restores_them_live() {
        containers_outlive_an_engine(Shutdown::Kill).await;
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn containers_lose_nothing_when_their_engine_stops_and_restores_them_live() {
        containers_outlive_an_engine(Shutdown::Stop).await;
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn containers_lose_nothing_when_an_agent_stops_and_starts_again() {
        containers_outlive_an_agent(Shutdown::Stop).await;
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_crashed_engine_comes_back_without_stale_endpoints() {
        let mut docker = Docker::cluster(2).await;
        for engine in &docker.engines {
            engine.create_network("blue", &["--subnet", "10.78.0.0/24", "--ipv6"]);
        }
        let far = docker.engines[1].run(&["--network", "blue"]);
        let engine = &docker.engines[0];
        let always = ["--network", "blue", "--restart", "always", "--ip", "10.78.0.9"];
        let back = engine.run(&always);
        let gone = engine.run(&["--network", "blue"]);
        far.sandbox().reaches(&gone.addresses("blue")).await;
        // A test host that starts now must not keep the containers' namespaces alive.
        let _neighbour = Docker::hosts(1).await;
        docker.engines[0].kill();
        docker.engines[0].start(&[]);
        docker.engines[0].answers().await;
        eventually("the container that always runs is back", async || {
            let running = back.inspect()["State"]["Running"].as_bool()?;
            (running && !back.addresses("blue").is_empty()).then_some(())
        })
        .await;
        far.sandbox().reaches(&back.addresses("blue")).await;
        let host = &docker.testbed.hosts[0];
        eventually("one endpoint is left, and it is joined", async || {
            let all = host.client.endpoints(None, &ListFilter::default()).await.ok()?;
            let joined = all.iter().all(|endpoint| endpoint.state == EndpointState::Joined);
            (all.len() == 1 && joined).then_some(())
        })
        .await;
        // A container without a restart policy can be started manually.
        docker.engines[0].docker(&["start", &gone.id]).done();
        far.sandbox().reaches(&gone.addresses("blue")).await;
        for container in [back, gone, far] {
            container.remove();
        }
        for engine in &docker.engines {
            engine.remove_network("blue");
        }
        docker.nothing_is_left().await;
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn engine_restarts_its_containers_after_a_clean_shutdown() {
        let mut docker = Docker::cluster(2).await;
        for engine in &docker.engines {
            engine.create_network("blue", &["--ipv6"]);
        }
        let far = docker.engines[1].run(&["--network", "blue"]);
        let back = docker.engines[0].run(&["--network", "blue", "--restart", "always"]);
        far.sandbox().reaches(&back.addresses("blue")).await;
        docker.engines[0].stop();
        // The engine and its plugin start concurrently, as they do at boot.
        docker.testbed.hosts[0].stop();
        docker.engines[0].start(&[]);
        docker.start_agent(0).await;
        docker.engines[0].answers().await;
        eventually("the container runs again", async || {
            back.inspect()["State"]["Running"].as_bool()?.then_some(())
        })
        .await;
        far.sandbox().reaches(&back.addresses("blue")).await;
        back.sandbox().reaches(&far.addresses("blue")).await;
        for container in [back, far] {
            container.remove();
        }
        for engine in &docker.engines {
            engine.remove_network("blue");
        }
        docker.nothing_is_left().await;
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn host_recovers_from_power_loss_without_stale_endpoints() {
        let mut docker = Docker::cluster(2).await;
        for engine in &docker.engines {
            engine.create_network("blue", &["--subnet", "10.80.0.0/24", "--ipv6"]);
        }
        let far = docker.engines[1].run(&["--network", "blue"]);
        let engine = &docker.engines[0];
        let always = ["--network", "blue", "--restart", "always"];
        let named = engine.run(&[&always[..], &["--ip", "10.80.0.9"]].concat());
        let any = engine.run(&always);
        let stays_down = engine.run(&["--network", "blue"]);
        far.sandbox().reaches(&stays_down.addresses("blue")).await;
        docker.reboot(0).await;
        for back in [&named, &any] {
            eventually("a container that always runs is back", async || {
                (back.runs() && !back.addresses("blue").is_empty()).then_some(())
            })
            .await;
            far.sandbox().reaches(&back.addresses("blue")).await;
            back.sandbox().reaches(&far.addresses("blue")).await;
        }
        assert_eq!(named.addresses("blue")[0].to_string(), "10.80.0.9");
        // Only the names of running containers resolve.
        let client = Client::inside(far.sandbox().namespace(), SERVER, None).expect("a socket");
        for (container, expected) in [(&named, 1), (&any, 1), (&stays_down, 0)] {
            eventually("a name is found as long as its container runs", async || {
                // The engine may forward an unknown name to upstream servers, which are
                // unreachable.
                let answer = client.ask(&container.id[..12], Duration::from_secs(1));
                let found = answer.expect("a query").map_or(0, |answer| answer.addresses.len());
                (found == expected).then_some(())
            })
            .await;
        }
        for host in &docker.testbed.hosts {
            eventually("the endpoints are those that run", async || {
                let all = host.client.endpoints(None, &ListFilter::default()).await.ok()?;
                let joined = all.iter().all(|endpoint| endpoint.state == EndpointState::Joined);
                let expected = if host.name == "h1" { 2 } else { 1 };
                (all.len() == expected && joined).then_some(())
            })
            .await;
        }
        docker.engines[0].docker(&["start", &stays_down.id]).done();
        far.sandbox().reaches(&stays_down.addresses("blue")).await;
        for container in [named, any, stays_down, far] {
            container.remove();
        }
        for engine in &docker.engines {
            engine.remove_network("blue");
        }
        docker.nothing_is_left().await;
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn container_removed_while_the_agent_is_down_is_cleaned_up() {
        let mut docker = Docker::cluster(1).await;
        docker.engines[0].create_network("kept", &["--subnet", "10.83.0.0/24"]);
        let fixed = ["--network", "kept", "--ip", "10.83.0.9"];
        let removed = docker.engines[0].run(&fixed);
        docker.testbed.hosts[0].kill();
        // The engine times out waiting for the plugin, and drops the endpoint anyway.
        removed.remove();
        docker.start_agent(0).await;
        let client = &docker.testbed.hosts[0].client;
        eventually("the endpoint is marked as stale", async || {
            let all = client.endpoints(None, &ListFilter::default()).await.ok()?;
            let stale = all.iter().all(|endpoint| endpoint.state == EndpointState::Stale);
            (all.len() == 1 && stale).then_some(())
        })
        .await;
        // A new container can explicitly request the stale endpoint's address.
        let again = docker.engines[0].run(&fixed);
        again.remove();
        docker.engines[0].remove_network("kept");
        docker.nothing_is_left().await;
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_container_with_a_fixed_address_comes_back_after_a_pause_and_on_another_host() {
        let docker = Docker::cluster(2).await;
        for engine in &docker.engines {
            engine.create_network("fixed", &["--subnet", "10.84.0.0/24"]);
        }
        let far = docker.engines[1].run(&["--network", "fixed"]);
        let fixed = ["--network", "fixed", "--ip", "10.84.0.50"];
        let db = docker.engines[0].run(&fixed);
        far.sandbox().reaches(&db.addresses("fixed")).await;
        docker.engines[0].docker(&["stop", "--time", "0", &db.id]).done();
        // Wait until the address is no longer reserved for the stopped container's restart, but is
        // still in the reuse delay of released addresses. The container must get it back anyway.
        tokio::time::sleep(std::time::Duration::from_secs(32)).await;
        docker.engines[0].docker(&["start", &db.id]).done();
        far.sandbox().reaches(&db.addresses("fixed")).await;
        db.remove();
        for host in [1, 0, 1] {
            let moved = docker.engines[host].run(&fixed);
            far.sandbox().reaches(&moved.addresses("fixed")).await;
            moved.remove();
        }
        far.remove();
        for engine in &docker.engines {
            engine.remove_network("fixed");
        }
        docker.nothing_is_left().await;
    }
}
