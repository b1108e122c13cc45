//! The global service that installs Weft from its image.

use std::time::Duration;

use serde_json::{Value, json};
use weft_tests::testbed::{Docker, Ran, Role, eventually, eventually_within, kernel_has_wireguard};

use super::stack::{self, Client, NETWORK};

/// `weft swarm deploy` allows each node five minutes. An engine that creates a plugin compresses
/// the unoptimised executable, which can take over a minute beside other tests.
const ROLLOUT_TIMEOUT: Duration = Duration::from_secs(2 * 300 + 30);

/// Runs `weft swarm` from the image on the manager, as the guide does.
fn from_image(docker: &Docker, image: &str, arguments: &[&str]) -> Ran {
    let run = ["run", "--rm", "--security-opt", "label=disable"];
    let rest = ["-v", "/run/docker.sock:/run/docker.sock", image, "swarm"];
    docker.engines[0].cli.with_timeout(ROLLOUT_TIMEOUT).run(&[&run, &rest, arguments].concat())
}

fn plugins(docker: &Docker, host: usize) -> String {
    docker.engines[host].docker(&["plugin", "ls", "--format={{.Name}} {{.Enabled}}"]).stdout
}

mod tier_long {
    use super::*;

    #[tokio::test(flavor = "multi_thread")]
    async fn one_command_installs_upgrades_and_removes_weft_on_all_nodes() {
        let mut docker = Docker::without_weft(2).await;
        let registry = docker.start_registry();
        let image = docker.push_image(&registry, "1").await;
        let per_node =
            ["run", "--rm", "-v", "/run/docker.sock:/run/docker.sock", "-e", "WEFT_INIT=true"];
        let refused = docker.engines[0]
            .docker(&[&per_node[..], &[&image, "swarm", "deploy", &image]].concat());
        refused.fails(2, "`WEFT_INIT` cannot be set for all nodes");
        if !kernel_has_wireguard() {
            let remedies = ["modprobe wireguard", "--encrypted=false"];
            from_image(&docker, &image, &["deploy", &image]).refuses(&remedies);
        }
        from_image(&docker, &image, &["deploy", &image, "--encrypted=false"]).done();
        from_image(&docker, &image, &["deploy", &image, "--encrypted"]).fails(2, "already exists");
        let repeated = from_image(&docker, &image, &["deploy", &image, "--json"]).json::<Value>();
        assert_eq!(repeated, json!({"steps": []}));
        let options =
            docker.engines[0].tasks("weft")[0].inspect()["HostConfig"]["SecurityOpt"].take();
        assert_eq!(options, json!(["label=disable"]), "SELinux would deny the engine's socket");
        stack::deploy(&docker, 0, &stack::on_weft()).await;
        stack::runs(&docker, NETWORK, 1).await;
        let client = Client::on(&docker, 0, NETWORK);

        // After a key rotation, a node that joins later needs a token that contains the new key.
        let secrets =
            |docker: &Docker| docker.engines[0].docker(&["secret", "ls", "--quiet"]).stdout;
        let (first, manager) = (secrets(&docker), &docker.testbed.hosts[0]);
        let old_key = manager.client.keys().await.expect("keys")[0].id.clone();
        manager.weft(&["key", "rotate"]).done();
        let is_removed = async || (manager.weft(&["key", "rm", &old_key]).code == 0).then_some(());
        eventually("the old key is removed", is_removed).await;
        eventually("the secret is replaced", async || {
            Some(secrets(&docker)).filter(|now| *now != first && now.lines().count() == 1)
        })
        .await;
        docker.join_swarm(1, Role::Worker);
        let is_installed = async || plugins(&docker, 1).contains("weft:latest true").then_some(());
        eventually_within(ROLLOUT_TIMEOUT, "the new node has the plugin", is_installed).await;
        stack::runs(&docker, NETWORK, 2).await;
        client.reaches(2).await;

        let (before, calls) =
            ([0, 1].map(|host| plugins(&docker, host)), client.keep_calling().await);
        docker.push_image(&registry, "2").await;
        from_image(&docker, &image, &["deploy", &image]).done();
        docker.agents_know(2).await;
        calls.all_succeeded();
        for (host, before) in before.iter().enumerate() {
            let now = plugins(&docker, host);
            assert!(now != *before && now.matches(" true").count() == now.lines().count(), "{now}");
            assert_eq!(now.lines().count(), 2, "{now}");
        }

        docker.power_off(1);
        docker.engines[1].start(&[&registry.engine_flag()]);
        docker.engines[1].answers().await;
        docker.agents_know(2).await;
        stack::runs(&docker, NETWORK, 2).await;
        client.reaches(2).await;

        from_image(&docker, &image, &["remove"]).fails(1, NETWORK);
        client.0.remove();
        stack::remove(&docker).await;
        docker.nothing_is_left().await;
        from_image(&docker, &image, &["remove"]).done();
        assert_eq!([0, 1].map(|host| plugins(&docker, host)), ["", ""]);
        assert_eq!(
            secrets(&docker) + &docker.engines[0].docker(&["service", "ls", "-q"]).stdout,
            ""
        );
    }
}
