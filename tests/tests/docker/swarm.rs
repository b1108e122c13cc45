//! Three engines in a Swarm, each with Weft as its managed plugin.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::time::Duration;

use weft_agent_daemon::control::Detail;
use weft_tests::testbed::lookup::{Client, SERVER};
use weft_tests::testbed::{
    Container, Distribution, Docker, IMAGE, PATIENCE, Role, eventually, eventually_within,
};

const NETWORK: &str = "blue";
const SERVICE: &str = "web";
/// The timeout for a Swarm's failover. Electing a new leader takes ten seconds or more, and that
/// leader then waits 30 seconds for an unresponsive node.
const FAILOVER: Duration = Duration::from_secs(150);

/// A Swarm needs a managed plugin's full name, including the tag.
fn create_network(docker: &Docker, leader: usize) {
    let create = ["network", "create", "--driver", "weft:latest", "--ipam-driver", "weft:latest"];
    let rest = ["--ipam-opt", "network=blue", "--attachable", NETWORK];
    docker.engines[leader].docker(&[&create[..], &rest].concat()).line();
}

fn update(docker: &Docker, leader: usize, more: &[&str]) {
    let update = ["service", "update", "--quiet", "--no-resolve-image"];
    docker.engines[leader].docker(&[&update, more, &[SERVICE]].concat()).done();
}

fn addresses(tasks: &[(usize, Container)]) -> Vec<IpAddr> {
    tasks.iter().flat_map(|(_, task)| task.addresses(NETWORK)).collect()
}

/// Waits until `replicas` tasks run, checks that they have distinct addresses and reach each other,
/// and returns them.
async fn connected_tasks(docker: &Docker, replicas: usize) -> Vec<(usize, Container)> {
    let tasks = eventually_within(FAILOVER, &format!("{replicas} tasks run"), async || {
        let tasks = docker.tasks(SERVICE);
        (tasks.len() == replicas).then_some(tasks)
    })
    .await;
    let all = addresses(&tasks);
    let distinct: BTreeSet<_> = all.iter().collect();
    assert_eq!(distinct.len(), replicas, "{all:?}");
    for (_, task) in &tasks {
        task.sandbox().reaches(&all).await;
    }
    tasks
}

/// Resolves the service from a host that is in the Weft cluster but not in the Swarm.
async fn resolve_outside_swarm(docker: &mut Docker, tasks: &[IpAddr]) {
    let outside = docker.testbed.add_host().await;
    docker.testbed.hosts[outside].start(&[]);
    docker.testbed.hosts[outside].answers().await;
    docker.testbed.join(outside).await;
    let (sandbox, _) = docker.testbed.attach(outside, NETWORK, "outside").await;
    let client = Client::inside(sandbox.namespace(), SERVER, None).expect("a socket");
    let expected: BTreeSet<&IpAddr> = tasks.iter().filter(|address| address.is_ipv4()).collect();
    eventually("it finds all tasks by the service's name", async || {
        let answer = client.ask(SERVICE, PATIENCE).expect("a query")?;
        (answer.addresses.iter().collect::<BTreeSet<_>>() == expected).then_some(())
    })
    .await;
    docker.testbed.hosts[outside].detach("outside").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_running_swarm_forms_a_cluster_without_seeds() {
    let docker = Docker::swarm_before_weft().await;
    create_network(&docker, 0);
    docker.engines[0].create_service(&[
        "--name",
        SERVICE,
        "--network",
        NETWORK,
        "--mode",
        "global",
    ]);
    connected_tasks(&docker, 2).await;
}

mod tier_long {
    use super::*;

    #[tokio::test(flavor = "multi_thread")]
    async fn a_swarm_whose_engines_are_upgraded_one_by_one_keeps_its_network() {
        let mut steps = Distribution::up_to_the_one_under_test();
        let mut docker = Docker::swarm_of(3, &steps.remove(0)).await;
        create_network(&docker, 0);
        docker.engines[0].create_service(&[
            "--name",
            SERVICE,
            "--network",
            NETWORK,
            "--replicas",
            "3",
        ]);
        connected_tasks(&docker, 3).await;
        let of_cluster =
            async || docker.testbed.hosts[0].client.network(NETWORK, Detail::Plain).await;
        let before = of_cluster().await.expect("the network");
        // Add a standalone container, which the engine's restart policy restarts instead of the
        // Swarm.
        let guest = docker.engines[2].run(&["--network", NETWORK, "--restart", "always"]);
        for (step, host) in steps.iter().flat_map(|step| [2, 1, 0].map(|host| (step, host))) {
            // Test both kinds of shutdown. An engine that stops cleanly releases its networks. A
            // killed engine does not, and requests them again with the calls of its new version.
            if host == 2 {
                docker.engines[host].kill()
            } else {
                docker.engines[host].stop()
            }
            docker.upgrade(host, step).await;
            docker.agents_know(3).await;
            let tasks = connected_tasks(&docker, 3).await;
            eventually("the guest runs", async || guest.runs().then_some(())).await;
            guest.sandbox().reaches(&addresses(&tasks)).await;
        }
        let of_cluster =
            async || docker.testbed.hosts[0].client.network(NETWORK, Detail::Plain).await;
        assert_eq!(of_cluster().await.expect("the network").id, before.id);
        // Puts a task on every engine, including those whose tasks were rescheduled.
        update(&docker, 0, &["--force", "--replicas", "6"]);
        let tasks = connected_tasks(&docker, 6).await;
        guest.sandbox().reaches(&addresses(&tasks)).await;
        guest.remove();
        docker.engines[0].docker(&["service", "rm", SERVICE]).done();
        eventually("the network is removed", async || {
            let removed = docker.engines[0].docker(&["network", "rm", NETWORK]);
            (removed.code == 0).then_some(())
        })
        .await;
        docker.nothing_is_left_of(&before).await;
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_service_is_scaled_updated_drained_and_removed_and_leaves_nothing() {
        let mut docker = Docker::swarm(3).await;
        create_network(&docker, 0);
        docker.engines[0].create_service(&[
            "--name",
            SERVICE,
            "--network",
            NETWORK,
            "--replicas",
            "3",
        ]);
        let tasks = connected_tasks(&docker, 3).await;
        let engines: BTreeSet<_> = tasks.iter().map(|(engine, _)| *engine).collect();
        assert_eq!(engines.len(), 3, "one on each engine");
        // The network is attachable, so a standalone container on any engine can join it.
        let guest = docker.engines[2].run(&["--network", NETWORK]);
        guest.sandbox().reaches(&addresses(&tasks)).await;
        resolve_outside_swarm(&mut docker, &addresses(&tasks)).await;
        docker.engines[0].docker(&["service", "scale", "--detach=false", "web=7"]).done();
        let before = connected_tasks(&docker, 7).await;
        let kept = addresses(&tasks);
        assert!(
            kept.iter().all(|one| addresses(&before).contains(one)),
            "tasks keep their addresses"
        );
        docker.engines[0].docker(&["service", "scale", "--detach=false", "web=3"]).done();
        connected_tasks(&docker, 3).await;
        let rolling = ["--force", "--update-parallelism", "1", "--update-monitor", "500ms"];
        update(&docker, 0, &rolling);
        let updated = connected_tasks(&docker, 3).await;
        assert!(updated.iter().all(|(_, task)| before.iter().all(|(_, old)| old.id != task.id)));
        docker.engines[0].docker(&["node", "update", "--availability", "drain", "h2"]).done();
        eventually("the tasks of the drained node are elsewhere", async || {
            docker.engines[1].tasks(SERVICE).is_empty().then_some(())
        })
        .await;
        guest.sandbox().reaches(&addresses(&connected_tasks(&docker, 3).await)).await;
        eventually("nothing of the network is on the drained node", async || {
            docker.testbed.hosts[1].kernel().await.pins.is_empty().then_some(())
        })
        .await;
        let network = docker.testbed.hosts[0].client.network(NETWORK, Detail::Plain).await;
        guest.remove();
        docker.engines[0].docker(&["service", "rm", SERVICE]).done();
        eventually("the network is removed", async || {
            let removed = docker.engines[0].docker(&["network", "rm", NETWORK]);
            (removed.code == 0).then_some(())
        })
        .await;
        docker.nothing_is_left_of(&network.expect("the network")).await;
        docker.nothing_is_left().await;
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn leader_failover_keeps_addresses_and_traffic_and_allocates_no_duplicates() {
        let mut docker = Docker::swarm(3).await;
        create_network(&docker, 0);
        docker.engines[0].create_service(&[
            "--name",
            SERVICE,
            "--network",
            NETWORK,
            "--replicas",
            "6",
        ]);
        let tasks = connected_tasks(&docker, 6).await;
        let (of_leader, of_others): (Vec<_>, Vec<_>) =
            tasks.into_iter().partition(|(engine, _)| *engine == 0);
        let kept = addresses(&of_others);
        let ping = of_others[0].1.sandbox().stream_to(*kept.last().expect("an address"));
        docker.engines[0].kill();
        docker.engines[0].kill_plugin();
        // The Swarm reschedules the failed node's tasks. That node's containers keep running, so
        // their addresses stay in use.
        let tasks = connected_tasks(&docker, 6).await;
        let now = addresses(&tasks);
        assert!(kept.iter().all(|one| now.contains(one)), "{kept:?} are among {now:?}");
        docker.engines[1].docker(&["service", "scale", "--detach=false", "web=9"]).done();
        connected_tasks(&docker, 9).await;
        ping.lost_nothing().await;
        docker.engines[0].start(&[]);
        docker.engines[0].answers().await;
        docker.agents_know(3).await;
        eventually("the restarted engine stops its old tasks", async || {
            let left = of_leader.iter().filter(|(_, task)| task.runs()).count();
            (left == 0).then_some(())
        })
        .await;
        docker.engines[1].docker(&["service", "scale", "--detach=false", "web=12"]).done();
        connected_tasks(&docker, 12).await;
        let network = docker.testbed.hosts[0].client.network(NETWORK, Detail::Plain).await;
        docker.engines[1].docker(&["service", "rm", SERVICE]).done();
        eventually("the network is removed", async || {
            let removed = docker.engines[1].docker(&["network", "rm", NETWORK]);
            (removed.code == 0).then_some(())
        })
        .await;
        docker.nothing_is_left_of(&network.expect("the network")).await;
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn traffic_continues_when_the_managed_plugin_is_killed_or_disabled() {
        let docker = Docker::swarm(2).await;
        create_network(&docker, 0);
        let near = docker.engines[0].run(&["--network", NETWORK]);
        let far = docker.engines[1].run(&["--network", NETWORK]);
        near.sandbox().reaches(&far.addresses(NETWORK)).await;
        let ping = near.sandbox().stream_to(far.addresses(NETWORK)[0]);
        let before = docker.testbed.hosts[0].kernel().await;
        docker.engines[0].kill_plugin();
        // Wait until the engine has restarted the plugin.
        docker.agents_know(2).await;
        let fresh = docker.engines[0].run(&["--network", NETWORK]);
        far.sandbox().reaches(&fresh.addresses(NETWORK)).await;
        fresh.remove();
        docker.engines[0].docker(&["plugin", "disable", "--force", "weft"]).done();
        docker.engines[0].docker(&["plugin", "enable", "weft"]).done();
        docker.agents_know(2).await;
        ping.lost_nothing().await;
        assert_eq!(docker.testbed.hosts[0].kernel().await.observed, before.observed);
        near.remove();
        far.remove();
        docker.engines[0].remove_network(NETWORK);
        docker.nothing_is_left().await;
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_fixed_address_is_exclusive_in_the_swarm_until_released() {
        let docker = Docker::swarm(2).await;
        let create =
            ["network", "create", "--driver", "weft:latest", "--ipam-driver", "weft:latest"];
        let rest = ["--subnet", "10.78.0.0/24", "--attachable", NETWORK];
        docker.engines[0].docker(&[&create[..], &rest].concat()).line();
        let fixed = ["--network", NETWORK, "--ip", "10.78.0.9"];
        let holder = docker.engines[0].run(&fixed);
        let address: IpAddr = "10.78.0.9".parse().expect("an address");
        assert_eq!(holder.addresses(NETWORK), [address]);
        // A restarted container keeps its fixed address, although it requests the address while the
        // Swarm is still releasing the container's previous attachment.
        docker.engines[0].docker(&["restart", "--time", "0", &holder.id]).done();
        assert_eq!(holder.addresses(NETWORK), [address]);
        // A second container cannot get the address: the leader does not allocate an address that
        // is in use, and the engine times out waiting for it.
        for engine in [1, 0] {
            let run = ["run", "--pull", "never", "--detach"];
            let refused = docker.engines[engine].docker(&[&run[..], &fixed, &[IMAGE]].concat());
            refused.refuses(&["attaching to network failed"]);
        }
        // The cleanup of the failed attachments must not have released the first container's
        // address.
        let guests: Vec<_> =
            (0..3).map(|_| docker.engines[1].run(&["--network", NETWORK])).collect();
        for guest in &guests {
            assert_ne!(guest.addresses(NETWORK), [address]);
            guest.sandbox().reaches(&[address]).await;
        }
        holder.remove();
        let next = eventually("the address is free for the other engine", async || {
            let run = ["run", "--pull", "never", "--detach"];
            let run = docker.engines[1].docker(&[&run[..], &fixed, &[IMAGE]].concat());
            (run.code == 0).then(|| docker.engines[1].container(run.line().trim()))
        })
        .await;
        assert_eq!(next.addresses(NETWORK), [address]);
        next.remove();
        for guest in guests {
            guest.remove();
        }
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn network_and_service_can_be_recreated_immediately() {
        let docker = Docker::swarm(2).await;
        let service = ["--name", SERVICE, "--network", NETWORK, "--replicas", "4"];
        create_network(&docker, 0);
        docker.engines[0].create_service(&service);
        connected_tasks(&docker, 4).await;
        let of_cluster =
            async || docker.testbed.hosts[0].client.network(NETWORK, Detail::Plain).await;
        let before = of_cluster().await.expect("the network").id;
        docker.engines[0].docker(&["service", "rm", SERVICE]).done();
        // Like `docker stack deploy` right after `docker stack rm`, which does not wait for the
        // removal.
        eventually("the network is removed", async || {
            let removed = docker.engines[0].docker(&["network", "rm", NETWORK]);
            (removed.code == 0).then_some(())
        })
        .await;
        // The engine keeps the old network until its local tasks have stopped.
        let create =
            ["network", "create", "--driver", "weft:latest", "--ipam-driver", "weft:latest"];
        let create = [&create[..], &["--ipam-opt", "network=blue", NETWORK]].concat();
        eventually("the network name is free on the engine", async || {
            (docker.engines[0].docker(&create).code == 0).then_some(())
        })
        .await;
        docker.engines[0].create_service(&service);
        connected_tasks(&docker, 4).await;
        assert_ne!(of_cluster().await.expect("the network").id, before);
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_workers_agent_finds_the_managers_without_a_call_from_its_engine() {
        let mut docker = Docker::without_weft(2).await;
        docker.join_swarm(1, Role::Worker);
        docker.start_agent(0).await;
        let token = docker.testbed.path("token").display().to_string();
        docker.testbed.hosts[0].weft(&["init"]).done();
        docker.testbed.hosts[0].weft(&["token", "-o", &token]).done();
        docker.start_packaged_agent(1).await;
        docker.testbed.hosts[1].kill();
        docker.testbed.hosts[1].start(&["--token-file", &token]);
        docker.agents_know(2).await;
    }
}
