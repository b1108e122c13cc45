//! All nodes of a Swarm are replaced under traffic, and only `docker node rm` removes the old ones.

use std::time::Duration;

use weft_agent_client::quorum::QuorumNode;
use weft_api::NodeId;
use weft_api::control::MemberState;
use weft_tests::testbed::{
    Container, Docker, Engine, IMAGE, Role, eventually, eventually_within, replacement_rounds,
};

const NODES: usize = 3;
/// A host in the same Weft cluster, but in another Swarm.
const OUTSIDER: usize = NODES;
/// Long enough for a Swarm's failover on a loaded machine.
const DEADLINE: Duration = Duration::from_secs(180);

/// Repeats a command, which fails while the Swarm has no leader.
async fn manage(engine: &Engine, line: &str) -> String {
    let arguments: Vec<&str> = line.split(' ').collect();
    let attempt = async || Some(engine.docker(&arguments)).filter(|ran| ran.code == 0);
    eventually_within(DEADLINE, line, attempt).await.stdout.trim().to_owned()
}

async fn task(docker: &Docker, host: usize) -> Container {
    eventually_within(DEADLINE, "the node runs a task", async || {
        tokio::time::sleep(Duration::from_millis(500)).await;
        docker.engines[host].tasks("web").pop()
    })
    .await
}

async fn listed(docker: &Docker, observer: usize, id: NodeId) -> Option<QuorumNode> {
    let status = docker.testbed.hosts[observer].client.quorum_status().await.ok()?;
    status.nodes.into_iter().find(|node| node.id == id)
}

/// Waits until a peer knows a host's Swarm node, and returns the ids in Weft and in the Swarm.
async fn identify(docker: &Docker, host: usize, peer: usize) -> (NodeId, String) {
    let id =
        docker.testbed.hosts[host].client.status().await.expect("a status").node.expect("a member");
    let swarm_node = async || listed(docker, peer, id).await?.swarm_node;
    (id, eventually("the Swarm node is declared", swarm_node).await)
}

/// Replaces a node by a manager with the same name and address.
async fn replace(docker: &mut Docker, host: usize, token: &str) {
    let (manager, other) = ((host + 1) % NODES, (host + 2) % NODES);
    let (old, swarm_node) = identify(docker, host, manager).await;
    let client = task(docker, manager).await.sandbox();
    let server = task(docker, other).await.addresses("blue");
    client.reaches(&server).await;
    let pings = client.stream_to(server[0]);

    docker.power_off(host);
    manage(&docker.engines[manager], &format!("node demote {swarm_node}")).await;
    eventually("the node is failed, but still a member", async || {
        listed(docker, manager, old).await.filter(|node| node.state == MemberState::Failed)
    })
    .await;
    manage(&docker.engines[manager], &format!("node rm --force {swarm_node}")).await;
    docker.testbed.hosts[other].reports_removal(old, "the Swarm has removed it").await;

    // Keep only the image and the stateless plugin, whose installation is slow.
    let disk = docker.testbed.path(&docker.testbed.hosts[host].name);
    std::fs::remove_dir_all(disk.join("data")).expect("the state is deleted");
    for part in ["swarm", "network", "containers"] {
        std::fs::remove_dir_all(disk.join("var-lib/docker").join(part))
            .expect("the Swarm is deleted");
    }
    docker.start_packaged_agent(host).await;
    docker.engines[host].start(&[]);
    docker.engines[host].answers().await;
    let [own, seed] = [host, manager].map(|one| docker.testbed.hosts[one].address().to_string());
    docker.testbed.hosts[host].weft(&["join", "--token-file", token, &seed]).done();
    let secret = manage(&docker.engines[manager], "swarm join-token --quiet manager").await;
    let join = ["swarm", "join", "--token", &secret, "--advertise-addr", &own, &seed];
    docker.engines[host].docker(&join).done();
    docker.testbed.has_voters(NODES).await;
    client.reaches(&task(docker, host).await.addresses("blue")).await;
    pings.lost_nothing().await;
}

mod tier_long {
    use super::*;

    #[tokio::test(flavor = "multi_thread")]
    async fn docker_node_rm_recovers_all_capacity_and_spares_another_swarm() {
        let mut docker = Docker::without_weft(NODES + 1).await;
        docker.join_swarm(1, Role::Manager);
        docker.join_swarm(2, Role::Worker);
        let token = docker.testbed.path("token").display().to_string();
        for host in 0..=NODES {
            docker.start_packaged_agent(host).await;
        }
        docker.weft_swarm(0, &["setup", "--init"]).done();
        docker.testbed.hosts[0].weft(&["token", "-o", &token]).done();
        for host in 1..NODES {
            docker.weft_swarm(host, &["setup", "--token-file", &token]).done();
        }
        let address = docker.testbed.hosts[OUTSIDER].address();
        manage(&docker.engines[OUTSIDER], &format!("swarm init --advertise-addr {address}")).await;
        docker.testbed.join(OUTSIDER).await;
        let service =
            "service create --detach --no-resolve-image --endpoint-mode dnsrr --mode global";
        for line in [
            "network create --driver weft:latest --ipam-driver weft:latest blue",
            &format!("{service} --name web --network blue {IMAGE}"),
        ] {
            manage(&docker.engines[0], line).await;
        }
        let (outsider, _) = identify(&docker, OUTSIDER, 0).await;
        docker.power_off(OUTSIDER);

        // The worker is first, because two managers cannot lose one.
        for host in [2, 0, 1].repeat(replacement_rounds()) {
            replace(&mut docker, host, &token).await;
        }
        assert!(listed(&docker, 0, outsider).await.is_some(), "the other Swarm's node was removed");
        docker.start_packaged_agent(OUTSIDER).await;
        docker.testbed.settled().await;
        docker.testbed.has_all_capacity().await;
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_former_swarm_is_no_evidence_against_a_host_with_containers() {
        let mut docker = Docker::without_weft(1).await;
        docker.start_packaged_agent(0).await;
        let (host, engine) = (&docker.testbed.hosts[0], &docker.engines[0]);
        host.weft(&["init"]).done();
        engine.create_network("blue", &[]);
        let (id, first) = identify(&docker, 0, 0).await;
        let declares = async |expected: Option<&String>| {
            eventually(&format!("the Swarm node is {expected:?}"), async || {
                listed(&docker, 0, id).await.filter(|node| node.swarm_node.as_ref() == expected)
            })
            .await
        };
        manage(engine, "swarm leave --force").await;
        let container = engine.run(&["--network", "blue"]);
        declares(None).await;
        container.remove();
        declares(Some(&first)).await;
        manage(engine, &format!("swarm init --advertise-addr {}", host.address())).await;
        engine.run(&["--network", "blue"]);
        declares(Some(&manage(engine, "node ls --quiet").await)).await;
    }
}
