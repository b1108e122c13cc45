//! What remains after a partition, and partitions that failure detection does not see.

use std::collections::BTreeSet;
use std::time::Duration;

use weft_agent_client::views::ServiceView;
use weft_api::control::{EndpointResource, NetworkResource};
use weft_tests::testbed::lookup::{Client, SERVER};
use weft_tests::testbed::reporter::{self, Reporter};
use weft_tests::testbed::{Cut, Host, Ran, Release, Testbed, addresses, eventually, knows};

use super::fixture::{Pair, accept, invite, node_id, sees_failed};

fn weft(host: &Host, command: &str) -> Ran {
    host.weft(&command.split(' ').collect::<Vec<_>>())
}

/// Separates the first two hosts.
async fn split(testbed: &Testbed) {
    testbed.cut(&[Cut::Both(1)]);
    for (host, peer) in [(0, 1), (1, 0)] {
        sees_failed(&testbed.hosts[host], node_id(&testbed.hosts[peer]).await).await;
    }
}

async fn heal(testbed: &Testbed) {
    testbed.cut(&[]);
    testbed.settled().await;
}

async fn has_event(host: &Host, words: &str) {
    eventually(&format!("an event says: {words}"), async || {
        tokio::time::sleep(Duration::from_millis(250)).await;
        weft(host, "events").stdout.contains(words).then_some(())
    })
    .await;
}

mod tier_ci {
    use super::*;

    #[tokio::test(flavor = "multi_thread")]
    async fn services_ports_and_endpoint_names_of_both_sides_are_merged() {
        let mut testbed = Testbed::cluster(2).await;
        let outside = testbed.add_host().await;
        let pair = Pair::attach(&testbed).await;
        let hosts = &testbed.hosts[..2];
        split(&testbed).await;
        let (mut running, mut virtual_ips) = (Vec::new(), BTreeSet::new());
        // The first side's service has the port's winner, and the second has the health check's.
        for (index, (own, port, check)) in
            [("alpha", 81, ""), ("beta", 82, " --port 80")].iter().enumerate()
        {
            for (name, port) in [("web", 80), (*own, *port)] {
                let sandbox = testbed.sandbox(&format!("{name}{index}"));
                hosts[index].attach("blue", name, &sandbox).await;
                running.push((Reporter::start(sandbox.namespace(), name, port), sandbox));
            }
            let create = |rest: String| {
                weft(&hosts[index], &format!("service create --json --network blue {rest}"))
            };
            virtual_ips.extend(create(format!("web{check}")).json::<ServiceView>().addresses);
            create(format!("{own} -p 8080:{port}")).done();
        }
        heal(&testbed).await;

        for words in
            ["health check on port 80", "`alpha` in `blue` keeps the port", "owns the name"]
        {
            has_event(&hosts[0], words).await;
        }
        let resolver = Client::inside(pair.client.namespace(), SERVER, None).unwrap();
        let answer = resolver.ask("web", Duration::from_secs(5)).unwrap().unwrap();
        assert_eq!(BTreeSet::from_iter(answer.addresses), virtual_ips);
        for address in virtual_ips {
            reporter::reaches(pair.client.namespace(), (address, 80).into()).await;
        }
        for host in hosts {
            weft(host, "service inspect web").done();
            weft(host, "service create web --network blue --port 80").done();
            weft(host, "endpoint inspect web --json").json::<EndpointResource>();
            host.finds("conflict", "of service beta is closed").await;
            host.finds_well("swarm service").await;
            eventually("the winner has the port", async || {
                let from = &testbed.hosts[outside].namespace;
                let report = reporter::reaches(from, (host.address(), 8080).into()).await;
                (report.server == "alpha").then_some(())
            })
            .await;
        }
        weft(&hosts[0], "service rm beta web --network blue").done();
        for host in hosts {
            weft(host, "detach web").done();
            for check in ["conflict", "host-access", "services"] {
                host.finds_well(check).await;
            }
        }
    }
}

mod tier_long {
    use super::*;

    #[tokio::test(flavor = "multi_thread")]
    async fn a_policy_reaches_the_other_network_of_its_name_on_the_last_release() {
        let mut testbed = Testbed::cluster(2).await;
        testbed.hosts[1].stop();
        testbed.hosts[1].install(&Release::Last.binary());
        testbed.hosts[1].start(&[]);
        testbed.settled().await;
        let hosts = &testbed.hosts;
        weft(&hosts[1], "network create spare").done();
        split(&testbed).await;
        let policy = |port: usize| {
            format!(
                "network: blue\nisolate: {{ingress: all}}\nallow: [{{from: all, to: all, ports: {port}}}]"
            )
        };
        let mut sides = Vec::new();
        for (index, host) in hosts.iter().enumerate() {
            weft(host, &format!("network create blue --subnet 10.7{index}.0.0/24")).done();
            let (db, endpoint) = testbed.attach(index, "blue", &format!("db{index}")).await;
            let (client, _) = testbed.attach(index, "blue", &format!("client{index}")).await;
            host.apply_policy(&policy(80 + index), &[]).done();
            let servers = [80, 81, 82].map(|port| Reporter::start(db.namespace(), "db", port));
            sides.push((client, addresses(&endpoint)[0], servers, db));
        }
        heal(&testbed).await;
        hosts[0].finds("network blue", "is frozen").await;
        hosts[0].enforce(&policy(82));
        for ((client, db, ..), closed) in sides.iter().zip([80, 81]) {
            reporter::reaches(client.namespace(), (*db, 82).into()).await;
            reporter::tcp(client.namespace(), (*db, closed).into(), Duration::from_millis(500))
                .expect_err("the connection fails");
        }
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_name_that_two_networks_have_refers_to_the_hosts_own() {
        let testbed = Testbed::cluster(2).await;
        let hosts = &testbed.hosts;
        // Gives the second node a share of the VNIs.
        weft(&hosts[1], "network create spare").done();
        split(&testbed).await;
        let policy = "network: blue\nisolate: {ingress: name:db}\n\
                      allow: [{from: all, to: name:db, ports: 80}]";
        let (mut sides, mut databases) = (Vec::new(), Vec::new());
        for (index, host) in hosts.iter().enumerate() {
            weft(host, &format!("network create blue --subnet 10.7{index}.0.0/24")).done();
            weft(host, "service create web --network blue").done();
            let db = testbed.sandbox(&format!("db{index}"));
            let address = addresses(&host.attach("blue", "db", &db).await)[0];
            databases.push((
                address,
                [80, 81].map(|port| Reporter::start(db.namespace(), "db", port)),
                db,
            ));
            host.apply_policy(policy, &[]).done();
            let id = knows(&host.client, "blue").await.id;
            sides.push((id, testbed.attach(index, "blue", &format!("side{index}")).await));
        }
        heal(&testbed).await;
        for host in hosts {
            host.finds("network blue", "is frozen").await;
        }

        let first: NetworkResource = weft(&hosts[0], "network inspect blue --json").json();
        let lost = usize::from(!first.frozen);
        for (host, (id, _)) in hosts.iter().zip(&sides) {
            assert_eq!(knows(&host.client, "blue").await.id, *id);
            for command in ["network create blue", "ps blue", "expose blue", "unexpose blue"] {
                weft(host, command).done();
            }
            weft(host, "service inspect web --network blue").done();
        }
        has_event(&hosts[0], &format!("`blue` ({}) keeps the name", sides[1 - lost].0.short()))
            .await;
        let (late, _) = testbed.attach(lost, "blue", "late").await;
        late.reaches(&addresses(&sides[lost].1.1)).await;

        hosts[1 - lost].enforce(&policy.replace("80", "81"));
        for ((_, (client, _)), (db, ..)) in sides.iter().zip(&databases) {
            reporter::reaches(client.namespace(), (*db, 81).into()).await;
            reporter::tcp(client.namespace(), (*db, 80).into(), Duration::from_millis(500))
                .unwrap_err();
        }

        let frozen = sides[lost].0.short();
        assert!(weft(&hosts[0], &format!("ps {frozen}")).stdout.contains("side"));
        weft(&hosts[lost], &format!("detach blue/side{lost}")).done();
        weft(&hosts[1 - lost], &format!("endpoint create {frozen}")).refuses(&["is frozen"]);
        weft(&hosts[lost], "detach db").done();
        weft(&hosts[lost], "detach late").done();
        let (new, _) = testbed.attach(lost, "blue", "new").await;
        new.reaches(&addresses(&sides[1 - lost].1.1)).await;
        weft(&hosts[lost], &format!("network rm {frozen}")).done();
        hosts[0].finds_well("network blue").await;
        let (db, ..) = databases[1 - lost];
        reporter::tcp(new.namespace(), (db, 80).into(), Duration::from_millis(500)).unwrap_err();
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_host_has_only_one_of_two_networks_with_the_same_subnet() {
        let mut testbed = Testbed::cluster(2).await;
        let outside = testbed.add_host().await;
        let hosts = &testbed.hosts[..2];
        weft(&hosts[1], "network create spare").done();
        split(&testbed).await;
        let (names, mut running) = (["blue", "red"], Vec::new());
        for (index, (host, name)) in hosts.iter().zip(names).enumerate() {
            weft(host, &format!("network create {name} --subnet 10.70.0.0/24")).done();
            let (sandbox, _) = testbed.attach(index, name, name).await;
            running.push((Reporter::start(sandbox.namespace(), name, 80), sandbox));
            weft(host, &format!("service create {name} --network {name} -p 8080:80")).done();
        }
        heal(&testbed).await;
        has_event(&hosts[0], "keeps the subnet").await;
        for (index, host) in hosts.iter().enumerate() {
            let (own, other) = (names[index], names[1 - index]);
            weft(host, &format!("endpoint create {own}")).done();
            weft(host, &format!("endpoint create {other}"))
                .refuses(&[own, "uses subnet 10.70.0.0/24"]);
            let from = &testbed.hosts[outside].namespace;
            assert_eq!(reporter::reaches(from, (host.address(), 8080).into()).await.server, own);
            host.finds_well("conflict").await;
        }
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn events_name_the_winners_of_concurrent_table_writes_and_port_changes() {
        let testbed = Testbed::cluster(2).await;
        let _pair = Pair::attach(&testbed).await;
        let hosts = &testbed.hosts;
        let shows = async |host: &Host, command: &str, words: &str| {
            eventually(command, async || weft(host, command).stdout.contains(words).then_some(()))
                .await;
        };
        // Consecutive edits on different nodes are no conflict.
        weft(&hosts[0], "service create web --network blue -p 8080:80").done();
        weft(&hosts[0], "service create calm --network blue -p 9090:80").done();
        weft(&hosts[0], "table create blue notes calm first").done();
        shows(&hosts[1], "service ls", "9090").await;
        shows(&hosts[1], "table get blue notes calm", "first").await;
        weft(&hosts[1], "table update blue notes calm second").done();
        shows(&hosts[0], "table get blue notes calm", "second").await;
        split(&testbed).await;
        weft(&hosts[1], "service create calm --network blue -p 9091:80").done();
        for (host, port) in hosts.iter().zip([8081, 8082]) {
            weft(host, &format!("table create blue notes key {}", host.name)).done();
            weft(host, &format!("service create web --network blue -p {port}:80")).done();
        }
        heal(&testbed).await;

        has_event(&hosts[0], "entry notes/key").await;
        let winner = weft(&hosts[0], "table get blue notes key").stdout;
        has_event(&hosts[0], &format!("`{winner}`, whose value is in force")).await;
        has_event(&hosts[0], "ports of service web").await;
        let winner =
            &hosts[usize::from(weft(&hosts[0], "service ls").stdout.contains("8082"))].name;
        has_event(&hosts[0], &format!("the change from `{winner}` is in force")).await;
        let events = weft(&hosts[0], "events").stdout;
        assert!(
            !events.contains("notes/calm") && !events.contains("ports of service calm"),
            "{events}"
        );
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn doctor_names_a_live_peer_whose_gossip_port_is_blocked() {
        let testbed = Testbed::cluster(3).await;
        let [other, peer, host] = &testbed.hosts[..] else { panic!("three hosts") };
        for (protocols, words) in [("tcp", "TCP"), ("udp", "UDP"), ("tcp, udp", "TCP and UDP")] {
            let rule = format!(
                "ip saddr {} meta l4proto {{ {protocols} }} th dport 7950 drop",
                host.address()
            );
            let chain = format!("chain input {{ type filter hook input priority 0; {rule}; }}");
            peer.nft(&format!("flush ruleset; table inet test {{ {chain}; }}")).done();
            host.finds("peer h2", &format!("directly on {words} port 7950")).await;
        }
        weft(host, "network create blue").refuses(&["`h2`", "port 7950"]);
        other.finds_well("peer h2").await;
        peer.nft("delete table inet test").done();
        host.finds_well("peer h2").await;
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn doctor_reports_a_second_cluster_with_the_same_id_until_it_has_rejoined() {
        let testbed = Testbed::cluster(2).await;
        split(&testbed).await;
        weft(&testbed.hosts[0], "forget h2 --force").done();
        weft(&testbed.hosts[1], "forget h1 --force").done();
        testbed.hosts[0].finds_well("cluster").await;
        // Connection attempts from before the removals now complete, and are refused.
        testbed.cut(&[]);
        for host in &testbed.hosts {
            host.finds("cluster", "a second cluster has this cluster's ID").await;
        }
        weft(&testbed.hosts[1], "leave --force").done();
        accept(&testbed.hosts[1], &invite(&testbed, "invitation", &[])).done();
        for host in &testbed.hosts {
            host.finds_well("cluster").await;
        }
    }
}
