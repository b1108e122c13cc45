//! The life cycle of the policy filters on `docker_gwbridge`. The generated suite covers verdicts.

use std::time::Duration;

use weft_tests::testbed::policy::{Sender, Sink, send};
use weft_tests::testbed::reporter::{self, ATTEMPT, Reporter};
use weft_tests::testbed::{Docker, IMAGE, PATIENCE, eventually};

const RULES: &str = "\
isolate: {ingress: all, egress: all}
allow: [{from: outside, to: containers, ports: 80}, {from: containers, to: outside, ports: 54/udp}]
";
const PORTS: [&str; 3] = ["--name=db", "--publish=0.0.0.0:80:80", "--publish=0.0.0.0:6379:6379"];

fn policy(network: &str) -> String {
    format!("network: {network}\ninterfaces: all\n{RULES}")
}

/// Starts one node with the network `blue`, and an outside machine.
async fn cluster() -> Docker {
    let mut docker = Docker::cluster(1).await;
    docker.testbed.add_host().await;
    docker.engines[0].create_network("blue", &[]);
    docker
}

#[tokio::test(flavor = "multi_thread")]
async fn a_denied_container_gains_nothing_from_a_new_port_or_from_broadcasts() {
    let docker = Docker::cluster(1).await;
    let (engine, host) = (&docker.engines[0], &docker.testbed.hosts[0]);
    engine.create_network("blue", &[]);
    host.enforce(
        "network: blue\ninterfaces: all\n\
         deny: [{from: name:web, to: name:db}, {from: name:web, to: host, ports: 54/udp}]",
    );
    let web = engine.run(&["--network=blue", "--name=web"]).sandbox();
    let (port, pause) = ((host.address(), 5353).into(), Duration::from_millis(2));
    let sender = Sender::start(web.namespace(), port, ("denied", pause));
    let db = engine.run(&["--network=blue", "--name=db", "--publish=5353:53/udp"]);
    host.finds_well("policy").await;
    assert!(sender.end() > 0);
    let refused = || db.exec(&["awk", "/^Udp: [0-9]/ { print $3 }", "/proc/net/snmp"]);
    assert_eq!(refused().trim(), "0", "datagrams have reached the closed port");
    send(&host.namespace, port, "allowed");
    eventually("the port works", async || (refused().trim() != "0").then_some(())).await;

    let (mut denied, mut allowed) = (Sink::on(&host.namespace, 54), Sink::on(&host.namespace, 55));
    send(web.namespace(), ([224, 0, 0, 1], 54).into(), "denied");
    send(web.namespace(), (host.address(), 55).into(), "allowed");
    allowed.receives("", 1).await;
    assert_eq!(denied.count(""), 0);
}

mod tier_long {
    use super::*;

    #[tokio::test(flavor = "multi_thread")]
    async fn published_ports_stay_filtered_across_restarts_until_no_network_asks_for_it() {
        let mut docker = cluster().await;
        let [host, lan] = &mut docker.testbed.hosts[..] else { panic!("two hosts") };
        let (engine, address) = (&docker.engines[0], host.address());
        let partial = format!("network: blue\n{RULES}");
        assert!(
            host.apply_policy(&partial, &[]).stderr.contains("will not filter the published ports")
        );
        let db = engine.run(&[&PORTS[..], &["--network=blue"]].concat()).sandbox();
        let _servers = [80, 6379].map(|port| Reporter::start(db.namespace(), "db", port));
        let (web, redis) = ((address, 80).into(), (address, 6379).into());
        reporter::reaches(&lan.namespace, redis).await;
        host.finds("policy", "published port 6379/tcp of `db`").await;
        let open = reporter::open(&lan.namespace, 0, web, PATIENCE).unwrap();
        reporter::report_of(&open).unwrap();
        let is_closed = || reporter::tcp(&lan.namespace, redis, ATTEMPT).is_err();
        let check = |when: &str| {
            assert!(is_closed(), "{when}");
            reporter::assert_echoes(&open, 10);
        };

        host.enforce(&policy("blue"));
        check("after apply");
        host.finds_well("policy").await;
        assert!(engine.docker(&["ps"]).stdout.contains("6379->6379/tcp"));
        host.kill();
        check("without the agent");
        docker.start_agent(0).await;
        let [host, lan] = &docker.testbed.hosts[..] else { panic!("two hosts") };
        let is_closed = || reporter::tcp(&lan.namespace, redis, ATTEMPT).is_err();
        assert!(is_closed(), "after a restart");
        reporter::assert_echoes(&open, 10);
        let veth = "$(ip -o link show master docker_gwbridge | grep -o 'veth[0-9a-f]*')";
        host.run("sh", &["-c", &format!("tc qdisc del dev {veth} clsact")]);
        eventually("the filter is repaired", async || is_closed().then_some(())).await;

        let engine = &docker.engines[0];
        engine.create_network("red", &[]);
        host.enforce(&policy("red"));
        engine.docker(&["network", "connect", "red", "db"]).done();
        host.enforce("network: blue\ninterfaces: all");
        assert!(is_closed(), "each network must allow the connection");
        engine.docker(&["network", "disconnect", "red", "db"]).done();
        reporter::reaches(&lan.namespace, redis).await;
        host.enforce(&partial);
        host.run("sh", &["-c", &format!("! tc filter show dev {veth} egress | grep weft")]);
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_new_container_is_filtered_from_its_first_packet_where_the_engine_allows_it() {
        const STARTS: usize = 5;
        let docker = cluster().await;
        let [host, lan] = &docker.testbed.hosts[..] else { panic!("two hosts") };
        let (engine, outside) = (&docker.engines[0], lan.address().to_string());
        let (mut denied, mut allowed) =
            (Sink::on(&lan.namespace, 53), Sink::on(&lan.namespace, 54));
        let start = |number| {
            let query =
                ["nslookup", "-type=a", "-timeout=1", "-retry=1", &format!("n{number}."), &outside];
            let ran =
                engine.docker(&[&["run", "--rm", "--network=blue", IMAGE], &query[..]].concat());
            assert!(ran.stdout.contains("timed out"), "{ran:?}");
        };
        start(STARTS);
        let without_policy = denied.count("");
        assert!(without_policy > 0);
        host.enforce(&policy("blue"));
        (0..STARTS).for_each(start);
        let (leaked, version) = (denied.count("") - without_policy, engine.major_version());
        eprintln!("Engine {version}: {leaked} of {STARTS} first packets preceded the filter");
        assert!(leaked == 0 || version < 28);

        let client = engine.run(&["--network=blue"]).sandbox();
        host.finds_well("policy").await;
        send(client.namespace(), (lan.address(), 53).into(), "later");
        send(client.namespace(), (lan.address(), 54).into(), "later");
        allowed.receives("later", 1).await;
        assert_eq!(denied.count("later"), 0);
    }

    fn detach(docker: &Docker, name: &str) {
        let format = "--format={{range .NetworkSettings.Networks}}{{.EndpointID}}{{end}}";
        let endpoint = docker.engines[0].docker(&["inspect", format, name]).line();
        docker.testbed.hosts[0].weft(&["detach", &endpoint[..12]]).done();
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_container_that_weft_detaches_before_its_restore_stays_closed() {
        let mut docker = cluster().await;
        let engine = &docker.engines[0];
        engine.create_network("wide", &["--opt", "com.docker.network.driver.mtu=1450"]);
        docker.testbed.hosts[0].enforce(&policy("wide"));
        let db = engine.run(&[&PORTS[..], &["--network=wide"]].concat()).sandbox();
        let _server = Reporter::start(db.namespace(), "it", 6379);
        let links = db.links().await.len();
        docker.testbed.hosts[0].kill();
        docker.testbed.hosts[0].run("ip", &["link", "set", "eth0", "mtu", "1400"]);
        docker.start_agent(0).await;
        assert_eq!(db.links().await.len(), links);
        detach(&docker, "db");
        let is_removed = async || (db.links().await.len() < links).then_some(());
        eventually("the repair removes the interface", is_removed).await;
        let [host, lan] = &docker.testbed.hosts[..] else { panic!("two hosts") };
        assert!(host.weft(&["events"]).stdout.contains("until it restarts"));
        assert!(reporter::tcp(&lan.namespace, (host.address(), 6379).into(), ATTEMPT).is_err());
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_container_that_weft_detaches_stays_closed_until_it_restarts() {
        let mut docker = cluster().await;
        let (engine, host) = (&docker.engines[0], &docker.testbed.hosts[0]);
        host.enforce(&policy("blue"));
        for (network, scope) in [("red", "mode: audit\ninterfaces: all\n"), ("green", "")] {
            engine.create_network(network, &[]);
            host.enforce(&format!("network: {network}\n{scope}{RULES}"));
        }
        let start = |network: &str, port: u16| {
            let flags = format!("--network={network} --name=c{port} -p=0.0.0.0:{port}:{port}");
            let sandbox = engine.run(&Vec::from_iter(flags.split(' '))).sandbox();
            (Reporter::start(sandbox.namespace(), "it", port), sandbox)
        };
        let _servers = [start("blue", 6379), start("red", 81), start("green", 82)];
        let _disconnected = start("green", 83);
        engine.docker(&["network", "connect", "blue", "c83"]).done();
        engine.docker(&["network", "disconnect", "blue", "c83"]).done();
        ["c6379", "c81", "c82"].into_iter().for_each(|name| detach(&docker, name));
        assert_eq!(host.weft(&["events"]).stdout.matches("until it restarts").count(), 1);
        let check = async |docker: &Docker| {
            let [host, lan] = &docker.testbed.hosts[..] else { panic!("two hosts") };
            for port in [81, 82, 83] {
                reporter::reaches(&lan.namespace, (host.address(), port).into()).await;
            }
            assert!(reporter::tcp(&lan.namespace, (host.address(), 6379).into(), ATTEMPT).is_err());
        };
        check(&docker).await;
        docker.testbed.hosts[0].kill();
        docker.start_agent(0).await;
        check(&docker).await;

        let [host, lan] = &docker.testbed.hosts[..] else { panic!("two hosts") };
        host.enforce("network: blue\ninterfaces: all");
        docker.engines[0].docker(&["restart", "-t", "0", "c6379"]).done();
        let restarted = docker.engines[0].container("c6379").sandbox();
        let _server = Reporter::start(restarted.namespace(), "it", 6379);
        reporter::reaches(&lan.namespace, (host.address(), 6379).into()).await;
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_published_port_stays_closed_while_its_container_is_disconnected() {
        let docker = cluster().await;
        let [host, lan] = &docker.testbed.hosts[..] else { panic!("two hosts") };
        let engine = &docker.engines[0];
        host.enforce(&policy("blue"));
        let db = engine.run(&["--network=blue", "--name=db", "--publish=53:53/udp"]).sandbox();
        host.finds_well("policy").await;
        let (mut sink, port) = (Sink::on(db.namespace(), 53), (host.address(), 53).into());
        let sender = Sender::start(&lan.namespace, port, ("denied", Duration::from_millis(2)));
        engine.docker(&["network", "disconnect", "blue", "db"]).done();
        assert!(sender.end() > 0);
        assert_eq!(sink.count(""), 0);

        host.enforce("network: blue\ninterfaces: all");
        engine.docker(&["network", "connect", "blue", "db"]).done();
        eventually("the port works", async || {
            send(&lan.namespace, port, "allowed");
            (sink.count("allowed") > 0).then_some(())
        })
        .await;
    }
}
