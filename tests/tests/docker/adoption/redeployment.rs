//! A stack that is deployed again while a task of its previous deployment is still stopping.

use serde_json::json;
use weft_tests::testbed::{Docker, IMAGE, Role, eventually, knows};

use super::package::set_up;
use super::stack::{self, Client, NETWORK};

const SUBNET: &str = "10.0.9.0/24";

mod tier_long {
    use super::*;

    #[tokio::test(flavor = "multi_thread")]
    async fn a_stack_starts_after_a_refusal_and_after_a_removal_by_the_previous_leader() {
        let mut docker = Docker::without_weft(2).await;
        docker.join_swarm(1, Role::Manager);
        set_up(&mut docker).await;
        let (host, first) = (&docker.testbed.hosts[0], &docker.engines[0]);

        let idle =
            ["network", "create", "-d", "weft:latest", "--ipam-driver", "weft:latest", "idle"];
        first.docker(&idle).done();
        let idle = knows(&host.client, "idle").await.id;

        // The Swarm would not repeat the refused call by itself.
        host.weft(&["network", "create", "blocker", "--subnet", SUBNET]).done();
        first
            .docker(&["network", "create", "-d", "weft:latest", "--subnet", SUBNET, NETWORK])
            .done();
        host.finds("swarm allocation", "blocker").await;
        host.weft(&["network", "rm", "blocker"]).done();
        let place = format!("--constraint=node.hostname=={}", first.name);
        let create = ["service", "create", "-d", "--no-resolve-image", "--name=slow", &place];
        let slow =
            ["--stop-grace-period=10m", "--stop-signal=SIGWINCH", "--network", NETWORK, IMAGE];
        first.docker(&[&create[..], &slow].concat()).done();
        let old = eventually("the task runs", async || first.tasks("slow").pop()).await;

        // Only the first leader's agent receives `FreeNetwork`.
        first.docker(&["service", "rm", "slow"]).done();
        let remove = async || (first.docker(&["network", "rm", NETWORK]).code == 0).then_some(());
        eventually("the network is removed", remove).await;
        stack::hand_over(&docker, 0, 1).await;
        let mut network = stack::on_weft();
        network["ipam"] = json!({"config": [{"subnet": SUBNET}]});
        stack::deploy(&docker, 1, &network).await;
        stack::runs(&docker, NETWORK, 1).await;
        assert!(old.runs());
        assert_eq!(knows(&host.client, "idle").await.id, idle, "the new leader keeps this network");
        host.weft(&["network", "inspect", NETWORK]).done();
        first.docker(&["kill", &old.id]).done();
        Client::on(&docker, 1, NETWORK).reaches(2).await;
    }
}
