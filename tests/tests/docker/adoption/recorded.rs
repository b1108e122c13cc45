//! Continues a move that an earlier release has left unfinished (`tests/recorded/README.md`).
//!
//! `weft swarm adopt` stores its state in the Swarm: in the labels of a config, of the stopped
//! services and of the new network. A recording has those objects as the engine's API lists them.

use std::fs;
use std::path::Path;

use serde::{Deserialize, Serialize};
use serde_json::Value;
use weft_agent_client::engine::Engine;
use weft_agent_client::engine::swarm::text;
use weft_tests::testbed::{Docker, IMAGE, Recording, eventually};

use super::interruptions::is_killed_after;
use super::overlay::{
    CREATE, SERVER, adopt, await_tasks, cli, engine_socket, list, network, reaches, settings, swarm,
};

const NAME: &str = "adoption";
const FILE: &str = "swarm.json";
/// The tasks of the services `web` and `logs`.
const TASKS: usize = 3;

/// The Swarm after the command has created the new network, before it has attached anything.
#[derive(Debug, Serialize, Deserialize)]
struct Objects {
    /// The [`settings`] of the network and the services before the move.
    before: Value,
    config: Value,
    network: Value,
    services: Vec<Value>,
    /// The ids of the standalone containers.
    containers: [String; 2],
}

/// Creates the overlay `shop` with the containers `fixed` and `client`, and returns their ids.
fn start_containers(docker: &Docker) -> [String; 2] {
    let run = |line: &str| cli(docker, 0, line);
    run("network create -d overlay --attachable --subnet 10.9.0.0/24 --label team=a shop");
    ["--name fixed --network shop --ip 10.9.0.200", "--name client --network name=shop,alias=me"]
        .map(|options| run(&format!("run --detach {options} {IMAGE} {SERVER}")))
}

/// Returns the [`settings`] that another engine can have too. A container's include its start time.
fn swarm_settings(docker: &Docker) -> Value {
    let mut all = settings(docker);
    let is_portable = |key: &str| !key.starts_with("container ") && !key.contains("ingress");
    all.as_object_mut().expect("a map").retain(|key, _| is_portable(key));
    all
}

/// Creates the recorded objects in a new Swarm. That Swarm chooses other ids for the containers and
/// the services, so the config's label gets the new ones.
async fn restore(recorded: &Objects) -> Docker {
    let docker = swarm(1).await;
    let api = Engine::new(&engine_socket(&docker, 0));
    let mut config = recorded.config["Spec"].to_string();
    for (old, new) in recorded.containers.iter().zip(start_containers(&docker)) {
        config = config.replace(old, &new);
        cli(&docker, 0, &format!("network disconnect --force shop {new}"));
    }
    eventually("the overlay is removed", async || {
        docker.engines[0].docker(&["network", "rm", "shop"]);
        network(&docker, "shop").is_null().then_some(())
    })
    .await;

    let keys = "Name Driver Attachable Internal EnableIPv6 IPAM Options Labels".split(' ');
    let request = Value::from_iter(keys.map(|key| (key, recorded.network[key].clone())));
    api.send("/networks/create", &request).await.expect("the network");
    for service in &recorded.services {
        let created = api.send("/services/create", &service["Spec"]).await.expect("a service");
        config = config.replace(&text(&service["ID"]), &text(&created["ID"]));
    }
    let config = serde_json::from_str(&config).expect("JSON");
    api.send("/configs/create", &config).await.expect("the config");
    docker
}

/// Runs `command` on the restored Swarm. The network must then have `driver`, and everything must
/// run in it with its original settings.
async fn check_restore(recording: &Path, command: &str, driver: &str) {
    let recorded = fs::read(recording.join(FILE)).expect("the objects");
    let recorded: Objects = serde_json::from_slice(&recorded).expect("the objects");
    let docker = restore(&recorded).await;
    adopt(&docker, "ingress --yes").fails(1, "a move is unfinished: shop");
    adopt(&docker, command).done();
    assert_eq!(network(&docker, "shop")["Driver"], driver);
    assert_eq!(swarm_settings(&docker), recorded.before);
    await_tasks(&docker, TASKS).await;
    reaches(&docker, 0, "client", "web www logs fixed 10.9.0.200").await;
    reaches(&docker, 0, "fixed", "me").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_move_that_0_5_0_left_unfinished_resumes() {
    check_restore(Recording::unpack("19ba538e", NAME).path(), "shop --yes", "weft:latest").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_move_that_0_6_0_left_unfinished_resumes() {
    check_restore(Recording::unpack("2b9e6488", NAME).path(), "shop --yes", "weft:latest").await;
}

mod tier_long {
    use super::*;

    async fn record(directory: &Path) {
        let docker = swarm(1).await;
        let containers = start_containers(&docker);
        // A virtual IP on Docker's overlay would need the kernel's IPVS.
        for options in [
            "--name web --replicas 2 --network name=shop,alias=www",
            "--name logs --mode global --constraint node.role==manager --network shop",
        ] {
            cli(&docker, 0, &format!("{CREATE} --endpoint-mode dnsrr {options} {IMAGE} {SERVER}"));
        }
        await_tasks(&docker, TASKS).await;
        let before = swarm_settings(&docker);
        // One change of the config and of each container, and two of each service and the network.
        assert!(is_killed_after(&docker, "shop", 1 + 2 + 2 * 2 + 2));
        let network = eventually("the Swarm allocates the new network", async || {
            Some(network(&docker, "shop")).filter(|network| network["Driver"] == "weft:latest")
        })
        .await;
        let [config] = list(&docker, "/configs").try_into().expect("one config");
        let services = list(&docker, "/services");
        let objects = Objects { before, config, network, services, containers };
        let json = serde_json::to_vec_pretty(&objects).expect("JSON");
        fs::write(directory.join(FILE), json).expect("a file");
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_move_that_0_5_0_left_unfinished_is_undone() {
        let recording = Recording::unpack("19ba538e", NAME);
        check_restore(recording.path(), "shop --yes --undo", "overlay").await;
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_move_that_0_6_0_left_unfinished_is_undone() {
        let recording = Recording::unpack("2b9e6488", NAME);
        check_restore(recording.path(), "shop --yes --undo", "overlay").await;
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_newly_recorded_move_resumes() {
        let recording = Recording::create();
        record(recording.path()).await;
        recording.save(NAME);
        check_restore(recording.path(), "shop --yes", "weft:latest").await;
    }
}
