//! No denied datagram arrives while agents, containers and policies change.

use std::time::Duration;

use weft_agent_client::policy::{ApplyRequest, file};
use weft_tests::testbed::policy::{Labelled, Sender, Sink, send};
use weft_tests::testbed::reporter::{self, Reporter};
use weft_tests::testbed::router::has_fast_path;
use weft_tests::testbed::{Testbed, eventually};

use super::fixture::{Fixture, PAUSE, POLICY, PORT, sh, weft};
use crate::port_filter::launcher_without_bpf;

const NONE: [&str; 0] = [];

#[tokio::test(flavor = "multi_thread")]
async fn a_container_is_filtered_from_its_first_packet() {
    let fixture = Fixture::new().await;
    let (mut sink, to) = (Sink::on(fixture.db.namespace(), PORT), fixture.db.at(PORT));
    let mut on_host = Sink::on(&fixture.testbed.hosts[1].namespace, PORT);
    fixture.host().enforce("network: blue\ndeny: [{from: label:env=test, to: all}]");
    for number in 0..5 {
        let (host, sandbox) =
            (&fixture.testbed.hosts[1], fixture.testbed.sandbox(&format!("s{number}")));
        let start =
            |to| Sender::start(sandbox.namespace(), to, ("early", Duration::from_micros(20)));
        let senders = [to, (host.address(), PORT).into()].map(start);
        let _early = Labelled::attach(host, sandbox, "blue -o weft.label.env=test");
        assert!(senders.map(Sender::end).iter().all(|sent| *sent > 0));
    }
    assert_eq!(fixture.leaks(&mut sink).await, NONE);
    assert_eq!(on_host.count(""), 0);

    fixture.host().enforce(POLICY);
    let _server = Reporter::start(fixture.db.namespace(), "db", PORT + 1);
    fixture.host().enforce(&POLICY.replace("[5432,", "[5433,"));
    let new = fixture.testbed.container(0, "new", "blue -o weft.label.role=web");
    let first =
        reporter::tcp(new.namespace(), fixture.db.at(PORT + 1), weft_tests::testbed::PATIENCE);
    assert_eq!(first.expect("the first connection").server, "db");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_reused_address_inherits_nothing_while_the_receivers_agent_is_dead() {
    let mut fixture = Fixture::new().await;
    let (mut sink, to) = (Sink::on(fixture.db.namespace(), PORT), fixture.db.at(PORT));
    let old = fixture.testbed.container(0, "old", "blue -o weft.label.role=web");
    fixture.host().enforce(POLICY);
    send(old.namespace(), to, "web of old");
    sink.receives("web", 1).await;
    fixture.testbed.hosts[1].kill();
    fixture.host().detach("old").await;
    let new = fixture.testbed.container(0, "new", &format!("blue --ip {}", old.addresses[0]));
    assert_eq!(new.mac, old.mac);
    sh(
        new.namespace(),
        &format!("ip neigh replace {} lladdr {} dev eth0", to.ip(), fixture.db.mac),
    );
    send(new.namespace(), to, "new");
    assert_eq!(fixture.leaks(&mut sink).await, NONE);
}

#[tokio::test(flavor = "multi_thread")]
async fn removed_filters_are_restored_and_a_removed_policy_leaves_none() {
    let fixture = Fixture::new().await;
    fixture.host().enforce(POLICY);
    let each_link = |command: &str| {
        let pin = fixture.host().network_namespace().display().to_string();
        let links = "$(ip -o link | cut -d' ' -f2 | sed 's/[@:].*//')".replace('\'', "\"");
        let script = format!("nsenter --net={pin} sh -c 'for link in {links}; do {command}; done'");
        let output = fixture.testbed.path("filters");
        fixture.host().run("sh", &["-c", &format!("{script} >{}", output.display())]);
        std::fs::read_to_string(output).expect("the output")
    };
    let filters = || each_link("tc filter show dev $link ingress").matches("weft_policy").count();
    let count = if has_fast_path() { 7 } else { 6 };
    assert_eq!(filters(), count, "two on each port, and one on each other link");
    each_link("tc filter del dev $link ingress prio 7905 2>/dev/null || true");
    eventually("the filters are restored", async || (filters() == count).then_some(())).await;
    weft(fixture.host(), "policy rm test").done();
    assert_eq!(filters(), 0);
    fixture.intruder.sandbox.reaches(&fixture.db.addresses).await;
}

mod tier_ci {
    use super::*;

    #[tokio::test(flavor = "multi_thread")]
    async fn restarts_and_a_thousand_changes_neither_leak_nor_lose_a_datagram() {
        let mut fixture = Fixture::new().await;
        let limited = "blue -o weft.endpoint.egress_rate=100000000";
        let neighbour = fixture.testbed.container(1, "neighbour", limited);
        let (mut sink, to) = (Sink::on(fixture.db.namespace(), PORT), fixture.db.at(PORT));
        fixture.host().enforce(POLICY);
        let allowed = Sender::start(fixture.web.namespace(), to, ("web", PAUSE));
        let denied = [&fixture.intruder, &neighbour]
            .map(|it| Sender::start(it.namespace(), to, ("no", PAUSE)));
        // Each variant has other classes, so a packet judged by two at once gets a wrong verdict.
        let variants = [
            "isolate: {ingress: all}\nallow: [{from: name:web, to: name:db}]",
            "deny: [{from: [name:intruder, name:neighbour], to: containers}]",
            "deny: [{from: all, except_from: label:role=web, to: name:db, ports: 1-9999/udp}]",
        ];
        for (change, variant) in variants.iter().cycle().take(1000).enumerate() {
            let policy = file::parse(&format!("network: blue\n{variant}"), Some("test")).unwrap();
            let client = &fixture.testbed.hosts[change % 2].client;
            let applied = client
                .apply_policy(&ApplyRequest { policy, dry_run: false, before_network: false })
                .await
                .unwrap();
            assert_eq!(applied.pending, []);
        }
        for (host, is_killed) in [(1, true), (0, true), (0, false), (1, false)] {
            let host = &mut fixture.testbed.hosts[host];
            if is_killed {
                host.kill()
            } else {
                host.stop()
            }
            host.run("nft", &["flush", "ruleset"]);
            let before = sink.count("web");
            sink.receives("web", before + 50).await;
            host.start(&[]);
            fixture.testbed.settled().await;
        }
        // An agent that restarts while its peer is down must remember the peer's containers.
        fixture.testbed.hosts.iter_mut().for_each(|host| host.kill());
        fixture.testbed.hosts[1].start(&[]);
        fixture.testbed.hosts[1].answers().await;
        let before = sink.count("web");
        sink.receives("web", before + 100).await;
        assert!(denied.map(Sender::end).iter().all(|sent| *sent > 1000));
        sink.receives("web", allowed.end()).await;
        assert_eq!(fixture.leaks(&mut sink).await, NONE);
    }
}

mod tier_long {
    use super::*;

    #[tokio::test(flavor = "multi_thread")]
    async fn a_host_without_ebpf_is_reported_and_gains_no_access() {
        let mut fixture = Fixture::on(Testbed::cluster(3).await, 1).await;
        let launcher = launcher_without_bpf(&fixture.testbed);
        let third = &mut fixture.testbed.hosts[2];
        third.stop();
        third.install(&launcher);
        third.start(&[]);
        fixture.testbed.settled().await;
        let outsider = fixture.testbed.container(2, "outsider", "blue -o weft.label.role=web");
        outsider.sandbox.reaches(&fixture.db.addresses).await;
        let applied = fixture.host().apply_policy(POLICY, &[]);
        assert!(applied.code == 0 && applied.stderr.contains("`h3` cannot enforce"), "{applied:?}");
        fixture.testbed.hosts[2].finds("policy", "are unprotected: `outsider`").await;
        fixture.testbed.hosts[1].finds("policy", "`outsider` on `h3`").await;

        // Only the receiver's host can filter these, also across its restart.
        let (mut sink, to) = (Sink::on(fixture.db.namespace(), PORT), fixture.db.at(PORT));
        let sender =
            Sender::start(outsider.namespace(), to, ("outsider", Duration::from_micros(100)));
        for _ in 0..2 {
            fixture.testbed.hosts[1].kill();
            fixture.testbed.hosts[1].start(&[]);
            fixture.testbed.settled().await;
        }
        assert!(sender.end() > 100);
        assert_eq!(fixture.leaks(&mut sink).await, NONE);
    }
}
