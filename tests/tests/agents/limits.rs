//! Exhausted resources and oversized input: the error is short, and the command in its hint works.

use std::io::Read;
use std::net::TcpStream;
use std::process::Command;
use std::time::Duration;

use weft_api::control::{EndpointState, MemberState};
use weft_tests::testbed::reporter::{self, Reporter};
use weft_tests::testbed::{
    Host, Page, Ran, Sandbox, Testbed, addresses, eventually, knows, weft_binary,
};

/// Returns the arguments of the first `weft` command in an error's hint.
fn hinted_command(failed: &Ran) -> Vec<&str> {
    let (_, hint) = failed.stderr.split_once("hint: ").unwrap_or_else(|| panic!("{failed:?}"));
    let command = hint.split('`').find_map(|part| part.strip_prefix("weft "));
    command.expect("a command").split(' ').collect()
}

#[tokio::test(flavor = "multi_thread")]
async fn a_full_subnet_is_reported_as_full() {
    let testbed = Testbed::cluster(1).await;
    let host = &testbed.hosts[0];
    host.weft(&["network", "create", "tiny", "--subnet", "10.66.0.0/30"]).done();
    host.weft(&["endpoint", "create", "tiny"]).done();
    host.weft(&["endpoint", "create", "tiny"]).fails(1, "all addresses are in use");
    host.finds("pool tiny", "has 0 of 2 addresses left").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn doctor_accepts_a_full_subnet_while_another_has_room() {
    let testbed = Testbed::cluster(1).await;
    let host = &testbed.hosts[0];
    host.weft(&["network", "create", "two", "--subnet=10.66.0.0/30", "--subnet=10.66.1.0/30"])
        .done();
    let _first = testbed.attach(0, "two", "first").await;
    assert!(host.doctor().checks.iter().all(|check| check.check != "pool two"));
    let _second = testbed.attach(0, "two", "second").await;
    host.finds("pool two", "has 0 of 2 addresses left").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn the_hint_reattaches_an_endpoint_whose_namespace_is_gone() {
    let testbed = Testbed::cluster(1).await;
    let host = &testbed.hosts[0];
    host.weft(&["network", "create", "blue"]).done();
    let (client, _) = testbed.attach(0, "blue", "client").await;
    let (old, web) = testbed.attach(0, "blue", "web").await;
    old.vanish();
    eventually("the endpoint is stale", async || {
        (host.client.endpoint(None, "web").await.ok()?.state == EndpointState::Stale).then_some(())
    })
    .await;
    let new = testbed.sandbox("new");
    let refused = host.weft(&["attach", "blue", "--name", "web", "--netns", new.text()]);
    let mut command = hinted_command(&refused);
    assert_eq!(command.pop(), Some("PATH"), "{refused:?}");
    command.push(new.text());
    host.weft(&command).done();
    client.reaches(&addresses(&web)).await;
}

/// Restarts the agents under a program that restricts them.
async fn restart_under(testbed: &mut Testbed, restriction: &str) {
    let (source, launcher) = (testbed.path("launcher"), testbed.path("weft"));
    let script = format!("#!/bin/sh\nexec {restriction} {} \"$@\"\n", weft_binary().display());
    std::fs::write(&source, script).expect("a file");
    // Another process writes the executable. A concurrent fork could otherwise inherit the open
    // file, which would cause ETXTBSY.
    testbed.hosts[0].run_agent(Command::new("install").args([&source, &launcher])).done();
    testbed.upgrade_to(&launcher).await;
}

#[test]
fn oversized_configuration_gets_a_short_error() {
    let check = |path: &str| {
        let script = r#"ulimit -v 2000000; "$0" agent --check --advertise 192.0.2.1 --config "$1""#;
        let output = Command::new("sh").args(["-c", script]).arg(weft_binary()).arg(path).output();
        let output = output.unwrap();
        assert!(!output.status.success());
        assert!(output.stderr.len() < 2000, "{} bytes of error text", output.stderr.len());
        String::from_utf8(output.stderr).unwrap()
    };
    assert!(check("/dev/zero").contains("limit of 1 MiB"));
    let file = tempfile::NamedTempFile::new().unwrap();
    for key in ["name", "advertise", "vxlan_port"] {
        std::fs::write(&file, format!("{key} = \"{}\"", "x".repeat(100_000))).unwrap();
        assert!(check(file.path().to_str().unwrap()).contains("hint: "));
    }
}

mod tier_long {
    use super::*;

    #[tokio::test(flavor = "multi_thread")]
    async fn the_hint_frees_addresses_that_a_dead_node_owns() {
        let mut testbed = Testbed::cluster(3).await;
        testbed.hosts[2].weft(&["network", "create", "tiny", "--subnet", "10.66.0.0/30"]).done();
        testbed.hosts[2].weft(&["endpoint", "create", "tiny"]).done();
        knows(&testbed.hosts[0].client, "tiny").await;
        testbed.hosts[2].kill();
        for host in &testbed.hosts[..2] {
            eventually("the owner has failed", async || {
                let members = host.client.members().await.ok()?;
                members.iter().any(|member| member.state == MemberState::Failed).then_some(())
            })
            .await;
        }
        let host = &testbed.hosts[0];
        let create = || host.weft(&["endpoint", "create", "tiny"]);
        let refused = create();
        refused.fails(1, "weft forget");
        host.weft(&hinted_command(&refused)).done();
        eventually("the address is free", async || (create().code == 0).then_some(())).await;
    }

    fn lists(host: &Host, text: &str) -> Option<usize> {
        host.weft(&["ps"]).stdout.find(text)
    }

    /// Creates a cluster whose second host has just died with the container `db`.
    async fn cluster_with_dead_container() -> (Testbed, [Sandbox; 2]) {
        let mut testbed = Testbed::cluster(3).await;
        testbed.hosts[0].weft(&["network", "create", "blue"]).done();
        knows(&testbed.hosts[1].client, "blue").await;
        let sandboxes =
            [testbed.attach(0, "blue", "app").await.0, testbed.attach(1, "blue", "db").await.0];
        eventually("the container is listed", async || lists(&testbed.hosts[0], "h2")).await;
        // The names are a separate table, whose entry can arrive later.
        eventually("the name is replicated", async || {
            let names = testbed.hosts[0].client.entries("blue", weft_node::NAMES_TABLE).await;
            names.ok()?.into_iter().find(|entry| entry.key == "db")
        })
        .await;
        testbed.hosts[1].kill();
        testbed.cut(&[weft_tests::testbed::Cut::Both(1)]);
        (testbed, sandboxes)
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_dead_nodes_container_is_marked() {
        let (testbed, _sandboxes) = cluster_with_dead_container().await;
        let is_marked = async || lists(&testbed.hosts[0], "h2 (unreachable)");
        eventually("its host is marked", is_marked).await;
    }

    /// A failed node keeps its names for only 5 s. An attempt that misses this time is repeated.
    #[tokio::test(flavor = "multi_thread")]
    async fn the_hint_frees_the_name_of_a_dead_nodes_container() {
        for _ in 0..3 {
            let (testbed, _sandboxes) = cluster_with_dead_container().await;
            let (host, sandbox) = (&testbed.hosts[0], testbed.sandbox("new"));
            let has_failed = async || host.weft(&["members"]).stdout.find("failed");
            eventually("its node has failed", has_failed).await;
            let attach =
                || host.weft(&["attach", "blue", "--name", "db", "--netns", sandbox.text()]);
            let first = attach();
            if first.code != 0 {
                host.weft(&hinted_command(&first)).done();
                attach().done();
                return;
            }
        }
        panic!("the name of the dead node's container was never refused");
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn published_ports_exceed_the_soft_file_limit_and_a_closed_port_names_its_cause() {
        let mut testbed = Testbed::cluster(1).await;
        restart_under(&mut testbed, "prlimit --nofile=128:").await;
        let host = &testbed.hosts[0];
        host.weft(&["network", "create", "blue"]).done();
        let (web, _) = testbed.attach(0, "blue", "web").await;
        let _server = Reporter::start(web.namespace(), "web", 80);
        let mut create = host.command(&["service", "create", "web", "--network", "blue"]);
        host.run_agent(create.args((1023..=1086).map(|port| format!("-p{port}:80")))).line();
        reporter::reaches(&host.namespace, (host.address(), 1086).into()).await;

        restart_under(&mut testbed, "setpriv --bounding-set -net_bind_service").await;
        testbed.hosts[0].finds("host-access", "Permission denied").await;
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn idle_connections_do_not_block_the_web_ui() {
        let testbed = Testbed::cluster(1).await;
        let page = Page::of(&testbed.hosts[0]);
        let mut idle: Vec<_> = (0..300).map(|_| TcpStream::connect(&page.at).unwrap()).collect();
        assert!(page.asked("/api/status", &page.at, &page.token).starts_with("HTTP/1.1 200"));
        idle[0].set_read_timeout(Some(Duration::from_secs(30))).unwrap();
        idle[0].read_to_end(&mut Vec::new()).expect("the server closes an idle connection");
    }
}
