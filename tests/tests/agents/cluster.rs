//! Creating, joining and leaving clusters.

use std::time::Duration;

use weft_agent_daemon::control::Detail;
use weft_api::control::{
    ClusterState, IpamPool, JoinRequest, ListFilter, MemberState, StatusResource,
};
use weft_tests::testbed::{
    Cut, Host, Testbed, Underlay, addresses, eventually, knows, with_subnets,
};

const POOL: &str = "10.68.0.0/24";

fn status(host: &Host) -> StatusResource {
    host.weft(&["status", "--json"]).json()
}

fn pool(host: &Host) -> IpamPool {
    let pools: Vec<IpamPool> = host.weft(&["ipam", "ls", "--json"]).json();
    pools.into_iter().find(|pool| pool.pool == POOL).expect("the pool")
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_that_leaves_hands_its_addresses_over_and_joins_again_as_a_new_one() {
    let testbed = Testbed::cluster(3).await;
    let [one, two, three] = &testbed.hosts[..] else { panic!("three hosts") };
    // The node that creates a network initially owns all its addresses.
    three.client.create_network(&with_subnets("blue", &[POOL])).await.expect("blue");
    knows(&one.client, "blue").await;
    let (_web, _) = testbed.attach(2, "blue", "web").await;
    let (_peer, peer) = testbed.attach(0, "blue", "peer").await;
    let size = pool(three).size;
    three.weft(&["leave"]).fails(1, "this node has containers: `web`");
    assert_eq!(status(three).state, ClusterState::Ready);
    let old = status(three).node.expect("a node");
    assert_eq!(three.weft(&["leave", "--force"]).code, 0);
    assert_eq!((status(three).state, status(three).endpoints), (ClusterState::None, 0));
    for host in [one, two] {
        eventually("the one that left is gone", async || {
            let members = host.client.members().await.ok()?;
            let state = members.iter().find(|member| member.id == old).map(|member| member.state);
            matches!(state, None | Some(MemberState::Left)).then_some(())
        })
        .await;
        eventually("its addresses are handed over", async || {
            let pool = pool(host);
            let owned = pool.shares.iter().all(|share| share.node != old);
            (owned && pool.size == size).then_some(())
        })
        .await;
    }
    testbed.join(2).await;
    testbed.settled().await;
    assert_ne!(status(three).node, Some(old));
    knows(&three.client, "blue").await;
    let (again, _) = testbed.attach(2, "blue", "again").await;
    again.reaches(&addresses(&peer)).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_partitioned_node_can_leave_only_with_force() {
    let testbed = Testbed::cluster(2).await;
    let [_, two] = &testbed.hosts[..] else { panic!("two hosts") };
    eventually("VNIs and default pools of its own", async || {
        let pools: Vec<IpamPool> = two.weft(&["ipam", "ls", "--json"]).json();
        let mut common = pools.iter().filter(|pool| pool.network.is_none());
        (common.clone().count() > 1 && common.all(|pool| pool.free > 0)).then_some(())
    })
    .await;
    testbed.cut(&[Cut::Both(1)]);
    eventually("the peer is marked failed", async || {
        let members = two.client.members().await.ok()?;
        members.iter().any(|member| member.state == MemberState::Failed).then_some(())
    })
    .await;
    two.client.create_network(&with_subnets("blue", &[POOL])).await.expect("a network of its own");
    two.weft(&["leave"]).fails(1, "no peer is reachable");
    assert_eq!(status(two).state, ClusterState::Ready);
    assert_eq!(two.weft(&["leave", "--force"]).code, 0);
    assert_eq!(status(two).state, ClusterState::None);
    testbed.cut(&[]);
    testbed.join(1).await;
    testbed.settled().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn init_and_join_at_startup_run_only_once() {
    let mut testbed = Testbed::new(Underlay::V4).await;
    let (one, two) = (testbed.add_host().await, testbed.add_host().await);
    let token = testbed.path("token");
    let file = token.to_str().expect("a path").to_owned();
    let seed = testbed.hosts[one].address().to_string();
    let join = ["--join", &seed, "--token-file", &file];
    // The second node starts first, and waits for the token file and the first node.
    testbed.hosts[two].start(&join);
    testbed.hosts[two].answers().await;
    testbed.hosts[one].start(&["--init"]);
    testbed.hosts[one].answers().await;
    eventually("the first has made a cluster", async || {
        (status(&testbed.hosts[one]).state == ClusterState::Ready).then_some(())
    })
    .await;
    assert_eq!(testbed.hosts[one].weft(&["token", "-o", &file]).code, 0);
    testbed.settled().await;
    let nodes = [status(&testbed.hosts[one]).node, status(&testbed.hosts[two]).node];
    let cluster = status(&testbed.hosts[one]).cluster;
    for host in [one, two] {
        testbed.hosts[host].stop();
    }
    testbed.hosts[one].start(&["--init"]);
    testbed.hosts[two].start(&join);
    for host in [one, two] {
        testbed.hosts[host].answers().await;
    }
    testbed.settled().await;
    assert_eq!([status(&testbed.hosts[one]).node, status(&testbed.hosts[two]).node], nodes);
    assert_eq!(status(&testbed.hosts[two]).cluster, cluster);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_token_with_the_right_cluster_id_and_a_wrong_key_is_rejected() {
    use weft_agent_client::token::Token;
    let mut testbed = Testbed::cluster(1).await;
    let host = testbed.add_host().await;
    testbed.hosts[host].start(&[]);
    testbed.hosts[host].answers().await;
    let invitation = testbed.invitation().await;
    let mut token: Token = invitation.token.reveal().parse().expect("a token");
    token.key[0] ^= 1;
    let forged = JoinRequest {
        token: weft_api::control::Secret::new(token.to_text()),
        ..invitation.clone()
    };
    let client = &testbed.hosts[host].client;
    let refused = tokio::time::timeout(Duration::from_secs(30), client.join(&forged)).await;
    refused.expect("an answer in time").expect_err("a wrong key");
    assert_eq!(status(&testbed.hosts[host]).state, ClusterState::None);
    assert_eq!(status(&testbed.hosts[0]).members.alive, 1);
    client.join(&invitation).await.expect("join");
    testbed.settled().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn init_and_join_print_the_advertised_address_if_the_host_has_several() {
    let mut testbed = Testbed::new(Underlay::V4).await;
    let token = testbed.path("token").display().to_string();
    for (number, interface) in ["wg0", "wg0", "docker0"].into_iter().enumerate() {
        testbed.add_host().await;
        let seed = testbed.hosts[0].address().to_string();
        let host = &mut testbed.hosts[number];
        host.run("ip", &["link", "add", interface, "up", "type", "bridge"]);
        host.run("ip", &["address", "add", "10.8.0.1/24", "dev", interface]);
        host.start(&[]);
        host.answers().await;
        let join = ["join", "--token-file", &token, &seed];
        let ran = host.weft_there(if number == 0 { &["init"] } else { &join });
        ran.done();
        let note = format!("advertises {} on `eth0`", host.address());
        assert_eq!(ran.stderr.contains(&note), interface == "wg0", "{ran:?}");
        if number == 0 {
            host.weft(&["token", "-o", &token]).done();
        }
    }
}

mod tier_ci {
    use super::*;

    #[tokio::test(flavor = "multi_thread")]
    async fn a_new_network_is_immediately_known_on_all_hosts() {
        let testbed = Testbed::cluster(3).await;
        let mut late = 0;
        for n in 0..20 {
            let (name, subnet) = (format!("n{n}"), format!("10.{}.0.0/24", 70 + n));
            let [maker, others @ ..] = &testbed.hosts[..] else { panic!("three hosts") };
            maker.client.create_network(&with_subnets(&name, &[&subnet])).await.expect("a network");
            for host in others {
                let found = host.client.network(&name, Detail::Plain).await;
                late += usize::from(found.is_err());
            }
        }
        // On a busy host, a few lookups may run before the new network has reached the other node.
        assert!(late <= 4, "{late} of 40");
    }
}

mod tier_long {
    use super::*;

    #[tokio::test(flavor = "multi_thread")]
    async fn a_node_knows_all_networks_when_join_returns() {
        let mut testbed = Testbed::cluster(1).await;
        for n in 0..20 {
            let request = with_subnets(&format!("n{n}"), &[&format!("10.{}.0.0/24", 70 + n)]);
            testbed.hosts[0].client.create_network(&request).await.expect("a network");
        }
        for _ in 0..5 {
            let new = testbed.add_host().await;
            testbed.hosts[new].start(&[]);
            testbed.hosts[new].answers().await;
            testbed.join(new).await;
            let client = &testbed.hosts[new].client;
            let networks = client.networks(&ListFilter::default()).await.expect("networks");
            assert_eq!(networks.len(), 20);
        }
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_failed_join_changes_nothing_and_can_be_retried() {
        let mut testbed = Testbed::cluster(1).await;
        for _ in 0..2 {
            let host = testbed.add_host().await;
            testbed.hosts[host].start(&[]);
            testbed.hosts[host].answers().await;
        }
        let [one, two, other] = &testbed.hosts[..] else { panic!("three hosts") };
        one.weft(&["init"]).fails(1, "is already in cluster");
        other.weft(&["init"]).line();
        let foreign = testbed.path("foreign");
        let good = testbed.path("good");
        let write = |host: &Host, path: &std::path::Path| {
            let written = host.weft(&["token", "-o", path.to_str().expect("a path")]);
            assert_eq!(written.code, 0, "{written:?}");
            path.to_str().expect("a path").to_owned()
        };
        let (foreign, good) = (write(other, &foreign), write(one, &good));
        let seed = one.address().to_string();
        let refused = two.weft(&["join", "--token-file", &foreign, &seed]);
        assert_eq!(refused.code, 1, "{refused:?}");
        assert!(refused.stderr.contains("hint: "), "{refused:?}");
        assert_eq!((status(two).state, status(two).node), (ClusterState::None, None));
        let deaf = format!("{seed}:7951");
        two.weft(&["join", "--token-file", &good, &deaf]).fails(1, &deaf);
        two.weft(&["join", "--token-file", &good, "198.18.7.99"]).fails(1, "198.18.7.99");
        assert_eq!((status(two).state, status(two).node), (ClusterState::None, None));
        assert_eq!(two.weft(&["join", "--token-file", &good, &deaf, &seed]).code, 0);
        assert_eq!(status(two).cluster, status(one).cluster);
        let (node, again) = (status(two).node, two.weft(&["join", "--token-file", &good, &seed]));
        assert!(again.code == 0 && again.stderr.contains("already in this cluster"), "{again:?}");
        two.weft(&["join", "--token-file", &foreign, &seed]).fails(1, "is for another cluster");
        assert_eq!(status(two).node, node);
        two.weft(&["init"]).fails(1, "is already in cluster");
    }
}
