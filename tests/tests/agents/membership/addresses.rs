//! Hosts whose address changes or cannot be reached.

use std::time::Duration;

use weft_api::control::NetworkCreate;
use weft_tests::testbed::{Host, Testbed, eventually};

use super::fixture::{Pair, hints, ip, join, node_id, start, token_file};

async fn restart_without_advertise(host: &mut Host) {
    host.stop();
    ip(host, "route add default dev eth0");
    host.detect_address();
    start(host, &[]).await;
    host.is_one_of(2).await;
}

fn renumber(host: &Host, address: &str) {
    ip(host, "-4 address flush dev eth0");
    ip(host, &format!("address add {address}/24 dev eth0"));
}

#[tokio::test(flavor = "multi_thread")]
async fn the_agent_follows_a_changed_address_and_keeps_its_endpoints() {
    let mut testbed = Testbed::cluster(2).await;
    let pair = Pair::attach(&testbed).await;
    restart_without_advertise(&mut testbed.hosts[1]).await;
    let host = &testbed.hosts[1];
    let id = node_id(host).await;
    for address in ["198.18.7.102", "198.18.7.2"] {
        renumber(host, address);
        ip(host, "route replace default dev eth0");
        eventually("the peer knows the new address", async || {
            let members = testbed.hosts[0].client.members().await.ok()?;
            members.into_iter().find(|m| m.id == id && m.address.ip().to_string() == address)
        })
        .await;
        pair.connects().await;
    }
    assert_eq!(testbed.hosts[1].ended(), None);
}

#[tokio::test(flavor = "multi_thread")]
async fn doctor_names_a_configured_address_that_is_on_no_interface() {
    let testbed = Testbed::cluster(2).await;
    let host = &testbed.hosts[1];
    renumber(host, "198.18.7.102");
    host.finds("address", "198.18.7.2 is on no interface").await;
    assert!(!hints(host).contains("4789"));
    renumber(host, "198.18.7.2");
    host.finds_well("address").await;
}

mod tier_long {
    use super::*;

    #[tokio::test(flavor = "multi_thread")]
    async fn an_uplink_outage_does_not_move_the_agent_to_a_backup_link() {
        let mut testbed = Testbed::cluster(2).await;
        let pair = Pair::attach(&testbed).await;
        restart_without_advertise(&mut testbed.hosts[1]).await;
        let host = &testbed.hosts[1];
        ip(host, "link add lte up type bridge");
        ip(host, "address add 198.18.99.2/24 dev lte");
        ip(host, "route add default dev lte metric 700");
        ip(host, "-4 address flush dev eth0");
        // Long enough for the agent to check its address several times.
        tokio::time::sleep(Duration::from_secs(3)).await;
        renumber(host, "198.18.7.2");
        ip(host, "route replace default dev eth0");
        pair.connects().await;
        assert!(!host.log().contains("restarting the agent"), "{}", host.log());
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_host_that_switches_to_its_second_address_is_not_a_clone() {
        let mut testbed = Testbed::cluster(2).await;
        let pair = Pair::attach(&testbed).await;
        let id = node_id(&testbed.hosts[1]).await;
        ip(&testbed.hosts[1], "address add 198.18.7.102/24 dev eth0");
        testbed.hosts[1].stop();
        start(&mut testbed.hosts[1], &["--advertise", "198.18.7.102"]).await;
        testbed.settled().await;
        assert_eq!(node_id(&testbed.hosts[1]).await, id);
        pair.connects().await;
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_renumbered_cluster_reunites_through_seeds_and_joins() {
        let mut testbed = Testbed::cluster(4).await;
        let pair = Pair::attach(&testbed).await;
        let token = token_file(&testbed, "token");
        testbed.hosts.iter_mut().for_each(Host::stop);
        let address = |index: usize| format!("198.18.8.{}", index + 1);
        // Hosts 0 and 1 get host 0 as their seed, and hosts 2 and 3 get host 2. The two pairs must
        // still find each other.
        for (index, host) in testbed.hosts.iter_mut().enumerate() {
            let (own, seed) = (address(index), address(index / 2 * 2));
            renumber(host, &own);
            start(host, &["--advertise", &own, "--join", &seed, "--token-file", &token]).await;
        }
        for host in &testbed.hosts {
            host.is_one_of(2).await;
        }
        pair.connects().await;
        testbed.hosts[2].weft(&["join", "--token-file", &token, &address(0)]).line();
        testbed.settled().await;
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_join_from_behind_nat_is_refused_until_ports_are_forwarded() {
        let mut testbed = Testbed::cluster(1).await;
        let (router, inner) = (testbed.add_host().await, testbed.add_host().await);
        let public = testbed.hosts[router].address().to_string();
        renumber(&testbed.hosts[inner], "192.168.77.2");
        ip(&testbed.hosts[inner], "route add default via 192.168.77.1");
        let config = testbed.path("inner.toml").display().to_string();
        std::fs::write(&config, "local_address = \"192.168.77.2\"\n").unwrap();
        start(&mut testbed.hosts[inner], &["--advertise", &public, "--config", &config]).await;
        let (seed, router, inner) =
            (&testbed.hosts[0], &testbed.hosts[router], &testbed.hosts[inner]);
        ip(router, "address add 192.168.77.1/24 dev eth0");
        let forwarding = [("ipv4/ip_forward".to_owned(), "1")];
        weft_datapath::kernel::sysctl::write_all(&router.namespace, &forwarding).unwrap();
        let nat = |hook: &str, rule: &str| {
            let chain = format!("chain {hook} {{ type nat hook {hook} priority 0; {rule}; }}");
            router.run("nft", &[&format!("table ip router {{ {chain}; }}")]);
        };
        nat("postrouting", "ip saddr 192.168.77.2 masquerade");
        let token = token_file(&testbed, "token");
        join(inner, &token, seed).refuses(&["cannot connect to this node", &public, "NAT"]);
        assert_eq!(seed.client.members().await.unwrap().len(), 1);
        seed.client.create_network(&NetworkCreate::named("blue")).await.unwrap();
        nat("prerouting", &format!("ip daddr {public} dnat to 192.168.77.2"));
        join(inner, &token, seed).line();
        seed.client.create_network(&NetworkCreate::named("red")).await.unwrap();
    }
}
