//! `weft forget`, and nodes that start again after it has removed them from the cluster.

use weft_agent_daemon::control::HeldByEngine;
use weft_api::control::{IpamPool, MemberResource, MemberState, StatusResource};
use weft_tests::testbed::{Host, Testbed, addresses, eventually, knows, with_subnets};

const POOL: &str = "10.69.0.0/28";
/// Addresses available to endpoints: the pool without network, broadcast and gateway addresses.
const USABLE: usize = 13;

fn members(host: &Host) -> Vec<MemberResource> {
    host.weft(&["members", "--json"]).json()
}

fn state_of(host: &Host, name: &str) -> Vec<MemberState> {
    let members = members(host).into_iter().filter(|member| member.name == name);
    members.map(|member| member.state).collect()
}

fn pool(host: &Host) -> IpamPool {
    let pools: Vec<IpamPool> = host.weft(&["ipam", "ls", "--json"]).json();
    pools.into_iter().find(|pool| pool.pool == POOL).expect("the pool")
}

async fn is_failed(host: &Host, name: &str) {
    eventually(&format!("{name} is declared failed"), async || {
        (state_of(host, name) == [MemberState::Failed]).then_some(())
    })
    .await;
}

/// Shortens the reuse delay of released addresses to two seconds.
const CONFIG: &str = "rest_seconds = 2\n";

mod tier_ci {
    use super::*;

    #[tokio::test(flavor = "multi_thread")]
    async fn a_forgotten_nodes_addresses_are_reused_and_it_returns_with_a_new_id() {
        let mut testbed = Testbed::configured(3, CONFIG).await;
        testbed.has_voters(3).await;
        // The node that creates a network initially owns all its addresses.
        let lost = with_subnets("blue", &[POOL]);
        testbed.hosts[2].client.create_network(&lost).await.expect("blue");
        let red = with_subnets("red", &["10.69.1.0/28"]);
        testbed.hosts[2].client.create_network(&red).await.expect("red");
        for host in &testbed.hosts[..2] {
            knows(&host.client, "blue").await;
        }
        let (near, _) = testbed.attach(0, "blue", "near").await;
        let (_far, far) = testbed.attach(2, "blue", "far").await;
        let (_red, _) = testbed.attach(2, "red", "red").await;
        near.reaches(&addresses(&far)).await;
        let status: StatusResource = testbed.hosts[2].weft(&["status", "--json"]).json();
        let old = status.node.expect("a node");
        testbed.hosts[0].weft(&["forget", "h3"]).fails(1, "is still reachable");
        testbed.hosts[2].kill();
        for host in &testbed.hosts[..2] {
            is_failed(host, "h3").await;
        }
        testbed.hosts[0].weft(&["network", "rm", "red"]).fails(1, "in use on");
        let ran = testbed.hosts[0].weft(&["forget", "h3", "--json"]);
        assert_eq!(ran.json::<Vec<MemberResource>>()[0].state, MemberState::Forgotten);
        for there in &testbed.hosts[..2] {
            eventually("h3 is forgotten", async || {
                (state_of(there, "h3") == [MemberState::Forgotten]).then_some(())
            })
            .await;
            eventually("the other nodes own its addresses", async || {
                let pool = pool(there);
                let owned = pool.shares.iter().all(|share| share.node != old);
                (owned && pool.size == 16).then_some(())
            })
            .await;
        }
        let mac = far.mac.expect("a MAC");
        let there = &testbed.hosts[0];
        eventually("its endpoint is no peer any more", async || {
            let kernel = there.kernel().await;
            let mut vxlans = kernel.observed.namespaces.values().flat_map(|ns| ns.vxlans.values());
            vxlans.all(|vxlan| vxlan.fdb.iter().all(|entry| entry.mac != mac)).then_some(())
        })
        .await;
        eventually("red, which only it used, can be removed", async || {
            there.client.delete_network("red", HeldByEngine::Refuse).await.ok()
        })
        .await;
        let mut sandboxes = Vec::new();
        for serial in 1..USABLE {
            let (host, name) = (serial % 2, format!("n{serial}"));
            let sandbox = testbed.sandbox(&name);
            let attach = ["attach", "blue", "--netns", sandbox.text(), "--name", &name];
            eventually("an address's reuse delay has passed", async || {
                (testbed.hosts[host].weft(&attach).code == 0).then_some(())
            })
            .await;
            sandboxes.push(sandbox);
        }
        // Restart the node that `weft forget` removed. Its endpoint's address has been reassigned.
        let config = testbed.config();
        testbed.hosts[2].start(&["--config", &config]);
        testbed.hosts[2].answers().await;
        let back = &testbed.hosts[2];
        eventually("it is a new member", async || {
            let status: StatusResource = back.weft(&["status", "--json"]).json();
            let is_new = status.node.is_some_and(|node| node != old);
            (is_new && status.members.alive == 3 && status.endpoints == 0).then_some(())
        })
        .await;
        assert!(back.log().contains("was forgotten by the other members"), "{}", back.log());
        testbed.settled().await;
        let mut states = state_of(&testbed.hosts[0], "h3");
        states.sort_unstable();
        assert_eq!(states, [MemberState::Alive, MemberState::Forgotten]);
    }
}

mod tier_long {
    use super::*;

    #[tokio::test(flavor = "multi_thread")]
    async fn another_unreachable_member_does_not_block_forget() {
        let mut testbed = Testbed::configured(5, CONFIG).await;
        testbed.has_voters(5).await;
        for host in [3, 4] {
            testbed.hosts[host].kill();
        }
        for host in &testbed.hosts[..3] {
            is_failed(host, "h4").await;
            is_failed(host, "h5").await;
        }
        testbed.hosts[0].weft(&["forget", "nobody"]).fails(1, "`nobody` does not exist");
        testbed.hosts[0].weft(&["forget", "h1"]).fails(1, "`h1` is this node");
        assert_eq!(state_of(&testbed.hosts[0], "h5"), [MemberState::Failed]);
        let ran = testbed.hosts[0].weft(&["forget", "h5"]);
        assert_eq!((ran.code, ran.stdout.as_str()), (0, ""), "{ran:?}");
        assert!(ran.stderr.contains("forgot h5 ("), "{ran:?}");
        assert_eq!(state_of(&testbed.hosts[0], "h5"), [MemberState::Forgotten]);
        assert_eq!(testbed.hosts[0].weft(&["forget", "h5"]).code, 0, "forget is idempotent");
    }
}
