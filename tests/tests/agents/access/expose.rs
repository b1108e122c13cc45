//! `weft expose`.

use serde_json::{Value, json};
use weft_tests::testbed::reporter::{self, ATTEMPT, Reporter};
use weft_tests::testbed::{Host, PATIENCE, addresses, eventually};

use super::fixture::{Fixture, PORT, address_like, sh, stops_reaching, weft};

/// Checks TCP, fragmented UDP and ping, and that the container sees the host's address.
async fn assert_reaches(host: &Host, addresses: &[std::net::IpAddr]) {
    for address in addresses {
        let (to, own) = ((*address, PORT).into(), address_like(host, *address));
        assert_eq!(reporter::reaches(&host.namespace, to).await.client, own);
        let socket = reporter::udp_socket(&host.namespace, to);
        assert_eq!(reporter::udp(&socket, 5000, PATIENCE).expect("a reply").client, own);
        sh(&host.namespace, &format!("ping -c 1 -W 20 {address}"));
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn exposed_hosts_reach_all_containers_and_services_and_their_lan_reaches_none() {
    let fixture = Fixture::new().await;
    let (other, endpoint) = fixture.testbed.attach(2, "blue", "other").await;
    let _server = Reporter::start(other.namespace(), "other", PORT);
    let service = fixture.create_service("--ip 10.91.0.200");
    assert_eq!(service.addresses[0].to_string(), "10.91.0.200");
    let all = [fixture.web.addresses.clone(), addresses(&endpoint), service.addresses].concat();
    for (index, host) in fixture.nodes().iter().enumerate() {
        weft(host, "expose blue").done();
        assert_reaches(host, &all).await;
        if index == 0 {
            // The third node knows the network but has not run `weft expose` yet, so it cannot
            // connect.
            let (third, web) = (&fixture.nodes()[2], (all[0], PORT).into());
            assert!(reporter::tcp(&third.namespace, web, ATTEMPT).is_err());
        }
    }
    let outside = &fixture.outside().namespace;
    for router in fixture.nodes()[0].addresses() {
        sh(outside, &format!("ip route add default via {router}"));
    }
    let received = || {
        sh(
            fixture.web.sandbox.namespace(),
            "grep -A1 ^Udp: /proc/net/snmp; grep ^Udp6In /proc/net/snmp6",
        )
    };
    let before = received();
    for address in all {
        let socket = reporter::udp_socket(outside, (address, PORT).into());
        assert!(reporter::udp(&socket, 10, ATTEMPT).is_err(), "{address}");
    }
    assert_eq!(received(), before, "a datagram from the LAN arrived");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_container_replies_through_the_network_that_the_request_came_from() {
    let fixture = Fixture::new().await;
    weft(&fixture.nodes()[1], "network create green --subnet 10.92.0.0/24 --subnet fd92::/64")
        .done();
    // The container gets its default routes from `green`, because `green` is attached first.
    let (both, _) = fixture.testbed.attach(1, "green", "both").await;
    let endpoint = fixture.nodes()[1].attach("blue", "both", &both).await;
    let _server = Reporter::start(both.namespace(), "both", PORT);
    let host = &fixture.nodes()[0];
    weft(host, "expose blue").done();
    let [ipv4, ipv6] = addresses(&endpoint)[..] else { panic!("two addresses") };
    assert_reaches(host, &[ipv4]).await;
    reporter::reaches(&host.namespace, (ipv6, PORT).into()).await;

    weft(host, "service create both --network blue -p 8080:80 -p 8080:80/udp").done();
    let outside = &fixture.outside().namespace;
    for entrance in fixture.entrances() {
        reporter::reaches(outside, entrance).await;
        let socket = reporter::udp_socket(outside, entrance);
        eventually("a UDP reply", async || reporter::udp(&socket, 10, ATTEMPT).ok()).await;
    }
}

mod tier_ci {
    use super::*;

    #[tokio::test(flavor = "multi_thread")]
    async fn exposure_survives_restarts_and_is_reversible() {
        let mut fixture = Fixture::new().await;
        let rules = |fixture: &Fixture| {
            sh(
                &fixture.nodes()[0].namespace,
                "nft list tables; ip rule; ip -br link | cut -d' ' -f1",
            )
        };
        let before = rules(&fixture);
        weft(&fixture.nodes()[0], "expose blue").done();
        assert_reaches(&fixture.nodes()[0], &fixture.web.addresses).await;
        let listed: Value = weft(&fixture.nodes()[1], "expose --json").json();
        assert_eq!(listed, json!([{"network": "blue", "node": "h1", "kubernetes": false}]));
        weft(&fixture.nodes()[0], "network rm blue")
            .refuses(&["exposed on `h1`", "weft unexpose blue"]);

        let web = (fixture.web.addresses[0], PORT).into();
        let open = reporter::open(&fixture.nodes()[0].namespace, 0, web, PATIENCE).unwrap();
        reporter::report_of(&open).unwrap();
        fixture.testbed.hosts[..2].iter_mut().for_each(Host::kill);
        assert_reaches(&fixture.nodes()[0], &fixture.web.addresses).await;
        fixture.testbed.hosts[..2].iter_mut().for_each(|host| host.start(&[]));
        fixture.testbed.settled().await;
        reporter::assert_echoes(&open, 100);
        let (later, endpoint) = fixture.testbed.attach(2, "blue", "later").await;
        let _server = Reporter::start(later.namespace(), "later", PORT);
        assert_reaches(&fixture.nodes()[0], &addresses(&endpoint)).await;

        weft(&fixture.nodes()[0], "unexpose blue").done();
        stops_reaching(&fixture.nodes()[0].namespace, web).await;
        eventually("the host is as before", async || (rules(&fixture) == before).then_some(()))
            .await;
    }
}

mod tier_long {
    use super::*;

    #[tokio::test(flavor = "multi_thread")]
    async fn exposing_a_second_network_keeps_udp_working_in_the_first() {
        let fixture = Fixture::new().await;
        weft(&fixture.nodes()[1], "network create green --subnet 10.92.0.0/24").done();
        let second = fixture.nodes()[1].attach("green", "web", &fixture.web.sandbox).await;
        let host = &fixture.nodes()[0];
        for network in ["blue", "green"] {
            weft(host, &format!("expose {network}")).done();
        }
        // Connect to the container's address on its second network, `green`. The reply works only
        // with the routing rules that Weft added in the container for that network.
        reporter::reaches(&host.namespace, (addresses(&second)[0], PORT).into()).await;
        assert_reaches(host, &fixture.web.addresses).await;
    }
}
