//! A request to expose a network or publish a port changes nothing if any node cannot honour it.

use serde_json::{Value, json};
use weft_tests::testbed::{Host, Server, eventually, reporter};

use super::fixture::{Fixture, PORT, PUBLISHED, weft};
use crate::port_filter::launcher_without_bpf;

const PUBLISH: &str = "service create web --network blue -p 8080:80";

fn occupy(host: &Host) -> Server {
    Server::tcp(&host.namespace, &format!("0.0.0.0:{PUBLISHED}"))
}

#[track_caller]
fn assert_nothing_exists(host: &Host) {
    for list in ["service ls --json", "expose --json"] {
        assert_eq!(weft(host, list).json::<Value>(), json!([]));
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_port_in_use_is_refused_naming_the_node() {
    let mut fixture = Fixture::new().await;
    let busy = occupy(&fixture.nodes()[2]);
    weft(&fixture.nodes()[0], PUBLISH).refuses(&["node `h3`", "8080"]);
    assert_nothing_exists(&fixture.nodes()[0]);
    drop(busy);
    fixture.publish("").await;
    let other = "service create other --network blue -p 127.0.0.1:8080:81";
    weft(&fixture.nodes()[0], other).refuses(&["service `web` in `blue` already publishes"]);

    // A program takes the port while the agent is down.
    fixture.testbed.hosts[2].stop();
    let busy = occupy(&fixture.nodes()[2]);
    fixture.testbed.hosts[2].start(&[]);
    fixture.testbed.settled().await;
    let third = &fixture.nodes()[2];
    let reports = |text: &str| weft(third, "doctor --json").stdout.contains(text).then_some(());
    eventually("doctor names the port", async || reports("`8080:80/tcp` is closed here")).await;
    drop(busy);
    eventually("the port is open", async || reports("all published ports are set up")).await;
    reporter::reaches(&fixture.outside().namespace, (third.address(), PUBLISHED).into()).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn invalid_requests_are_refused() {
    let fixture = Fixture::new().await;
    let host = &fixture.nodes()[1];
    weft(host, "network create closed --internal").done();
    weft(host, "expose closed").refuses(&["is internal"]);
    weft(host, "service create web --network closed -p 1:1").refuses(&["is internal"]);
    weft(host, "network create four").done();
    weft(host, "service create web --network four -p [fd98::1]:8081:80").refuses(&["--ipv6"]);
    weft(host, &format!("{PUBLISH} -p 8080:81")).refuses(&["the same host port"]);
    weft(host, &format!("{PUBLISH} --ip 192.0.2.1")).refuses(&["not in a subnet of `blue`"]);
    for (port, purpose) in
        [("7951:80/udp", "WireGuard"), ("4789:80/udp", "VXLAN"), ("7950:80", "gossip")]
    {
        weft(host, &format!("{PUBLISH} -p {port}")).refuses(&[&format!("Weft's {purpose} port")]);
    }
    let taken = fixture.web.addresses[0];
    weft(host, &format!("{PUBLISH} --ip {taken}")).refuses(&[&taken.to_string()]);
    for (flags, advice) in [("-p 80", "8080:80"), ("--sticky", "--publish")] {
        let refused = weft(host, &format!("service create web --network blue {flags}"));
        assert!(refused.code == 2 && refused.stderr.contains(advice), "{refused:?}");
    }
    assert_nothing_exists(host);
}

mod tier_long {
    use super::*;

    #[tokio::test(flavor = "multi_thread")]
    async fn a_node_without_ebpf_is_named_and_services_keep_working() {
        let mut fixture = Fixture::new().await;
        let launcher = launcher_without_bpf(&fixture.testbed);
        let third = &mut fixture.testbed.hosts[2];
        third.stop();
        third.install(&launcher);
        third.start(&[]);
        fixture.testbed.settled().await;
        for command in [PUBLISH, "expose blue"] {
            let cause = "refuses eBPF: Function not implemented (os error 38)";
            weft(&fixture.nodes()[0], command).refuses(&["node `h3`", "eBPF", cause]);
        }
        assert_nothing_exists(&fixture.nodes()[0]);
        let (client, _) = fixture.testbed.attach(2, "blue", "client").await;
        let service = fixture.create_service("");
        reporter::reaches(client.namespace(), (service.addresses[0], PORT).into()).await;
    }
}
