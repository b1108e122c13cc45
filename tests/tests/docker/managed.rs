//! Standalone engines (no Swarm), each with Weft as a managed plugin.

use weft_api::control::CheckStatus;
use weft_tests::testbed::lookup::{Client, SERVER};
use weft_tests::testbed::{Docker, PATIENCE, eventually};

const NETWORK: &str = "blue";

#[tokio::test(flavor = "multi_thread")]
async fn managed_plugin_connects_containers_of_standalone_engines() {
    let docker = Docker::managed(2).await;
    for engine in &docker.engines {
        // The engine needs a managed plugin's full name, including the tag.
        let create = ["network", "create", "--driver", "weft:latest"];
        let ipam = ["--ipam-driver", "weft:latest", "--ipam-opt", "network=blue", "--ipv6"];
        engine.docker(&[&create[..], &ipam, &[NETWORK]].concat()).line();
        let inspect = ["network", "inspect", "--format", "{{.Scope}}", NETWORK];
        assert_eq!(engine.docker(&inspect).line(), "local");
    }
    let [near, far] = [0, 1].map(|number| {
        let name = ["--name=near", "--name=far"][number];
        docker.engines[number].run(&[name, "--network", NETWORK])
    });
    near.sandbox().reaches(&far.addresses(NETWORK)).await;
    far.sandbox().reaches(&near.addresses(NETWORK)).await;
    let client = Client::inside(near.sandbox().namespace(), SERVER, None).expect("a socket");
    let finds = async || {
        eventually("`far` resolves to the remote container", async || {
            let answer = client.ask("far", PATIENCE).expect("a query")?;
            far.addresses(NETWORK).starts_with(&answer.addresses).then_some(())?;
            (!answer.addresses.is_empty()).then_some(())
        })
        .await;
    };
    finds().await;
    // The engine restarts a killed plugin, and containers are not affected.
    let ping = near.sandbox().stream_to(far.addresses(NETWORK)[0]);
    docker.engines[0].kill_plugin();
    docker.agents_know(2).await;
    let fresh = docker.engines[0].run(&["--network", NETWORK]);
    far.sandbox().reaches(&fresh.addresses(NETWORK)).await;
    ping.lost_nothing().await;
    finds().await;
    let report = docker.testbed.hosts[0].client.local_doctor().await.expect("a report");
    let docker_checks: Vec<_> =
        report.checks.iter().filter(|check| check.check.starts_with("docker")).collect();
    assert!(docker_checks.len() >= 2, "{report:?}");
    assert!(docker_checks.iter().all(|check| check.status == CheckStatus::Ok), "{docker_checks:?}");
    for container in [near, far, fresh] {
        container.remove();
    }
    for engine in &docker.engines {
        engine.remove_network(NETWORK);
    }
    docker.nothing_is_left().await;
}
