//! What a node reports about the rest of the cluster.

use serde_json::Value;
use weft_agent_client::views::{ContainerView, Event, Findings, Severity, Topic};
use weft_api::control::{CheckStatus, NetworkCreate};
use weft_tests::testbed::{Host, PATIENCE, Server, Testbed, eventually, knows, with_subnets};

/// Waits until `host` lists an event that has these words.
async fn event(host: &Host, kind: Topic, severity: Severity, words: &str) {
    eventually(&format!("an event with `{words}`"), async || {
        let events: Vec<Event> = host.weft(&["events", "--json"]).json();
        let has_words = |one: &Event| format!("{} {}", one.subject, one.text).contains(words);
        events
            .iter()
            .any(|one| (one.kind, one.severity) == (kind, severity) && has_words(one))
            .then_some(())
    })
    .await;
}

async fn prints(host: &Host, arguments: &[&str], words: &str) -> String {
    eventually(&format!("{arguments:?} prints `{words}`"), async || {
        let ran = host.weft(arguments);
        Some(ran.stdout + &ran.stderr).filter(|text| text.contains(words))
    })
    .await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_without_containers_gives_the_same_answers() {
    let mut testbed = Testbed::cluster(3).await;
    testbed.hosts[0].client.create_network(&NetworkCreate::named("blue")).await.unwrap();
    let (web, _) = testbed.attach(0, "blue", "web").await;
    let _db = testbed.attach(1, "blue", "db").await;
    let server = Server::tcp(web.namespace(), "0.0.0.0:80");
    testbed.hosts[0].weft(&["service", "create", "web", "--network=blue", "--port=80"]).line();
    let outsider = &testbed.hosts[2];
    for arguments in
        [&["ps", "--json"][..], &["resolve", "db", "--json"], &["service", "ls", "--json"]]
    {
        eventually(&format!("all nodes agree on {arguments:?}"), async || {
            let read =
                |host: &Host| serde_json::from_str::<Value>(&host.weft(arguments).stdout).ok();
            let all: Vec<_> = testbed.hosts.iter().map(read).collect();
            (all[0].as_ref()?[0].is_object() && all.iter().all(|one| *one == all[0])).then_some(())
        })
        .await;
    }
    prints(outsider, &["service", "ls"], "1/1 healthy").await;
    drop(server);
    let listed = prints(outsider, &["service", "ls"], "0/1 healthy").await;
    assert!(listed.contains("web on h1"), "{listed}");
    event(outsider, Topic::Service, Severity::Error, "no healthy backend").await;

    testbed.hosts[1].kill();
    prints(&testbed.hosts[2], &["ps"], "h2 (unreachable)").await;
    let all: Vec<ContainerView> = testbed.hosts[2].weft(&["ps", "--json"]).json();
    assert!(all.iter().all(|one| one.reachable == (one.host == "h1")), "{all:?}");
    testbed.hosts[0].kill();
    prints(&testbed.hosts[2], &["ps"], "the containers of `blue` are unknown").await;
    let listed = testbed.hosts[2].weft(&["service", "ls"]).stdout;
    assert!(listed.contains("unknown") && !listed.contains("0/"), "{listed}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_nearly_full_pool_becomes_an_event_and_a_finding() {
    let testbed = Testbed::cluster(2).await;
    testbed.hosts[0]
        .client
        .create_network(&with_subnets("small", &["10.70.0.0/29"]))
        .await
        .unwrap();
    knows(&testbed.hosts[1].client, "small").await;
    let mut attached = Vec::new();
    for number in 0..5 {
        attached.push(testbed.attach(0, "small", &format!("c{number}")).await);
    }
    event(&testbed.hosts[1], Topic::Pool, Severity::Warning, "10.70.0.0/29").await;
    prints(&testbed.hosts[1], &["doctor", "--cluster"], "pool small").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn every_finding_has_a_code_and_a_subject_in_json() {
    let testbed = Testbed::cluster(2).await;
    let host = &testbed.hosts[0];
    host.weft(&["network", "create", "blue"]).line();
    host.weft(&["service", "create", "db", "--network=blue"]).line();
    let _web = testbed.attach(0, "blue", "web").await;
    let checks = |scope: &[&str]| {
        let ran = host.weft(&[&["doctor", "--json"], scope].concat());
        let report: serde_json::Value = serde_json::from_str(&ran.stdout).unwrap();
        report["checks"].as_array().unwrap().clone()
    };
    let local = checks(&[]);
    for check in [local.clone(), checks(&["--cluster"]), checks(&["h2"])].concat() {
        assert!(check["code"].is_string() && check["subject"]["kind"].is_string(), "{check}");
    }
    let down = local.iter().find(|check| check["code"] == "service_down").unwrap();
    let subject = serde_json::json!({ "kind": "service", "name": "db", "network": "blue" });
    assert_eq!(down["subject"], subject);
}

mod tier_long {
    use super::*;

    #[tokio::test(flavor = "multi_thread")]
    async fn a_dead_tunnel_between_other_nodes_becomes_an_event_and_a_finding() {
        let testbed = Testbed::cluster(3).await;
        let host = &testbed.hosts[0];
        host.client.create_network(&NetworkCreate::named("blue")).await.unwrap();
        let rule = format!("ip daddr {} udp dport 4789 drop", testbed.hosts[2].address());
        let wall = format!(
            "table ip wall {{ chain out {{ type filter hook output priority 0; {rule}; }}; }}"
        );
        testbed.hosts[1].run("nft", &[&wall]);
        event(host, Topic::Tunnel, Severity::Error, "tunnel to h3 is down").await;
        assert_eq!(host.weft(&["doctor"]).code, 0);
        for scope in ["--cluster", "h2"] {
            let ran = host.weft(&["doctor", scope, "--json"]);
            let Findings { checks } = serde_json::from_str(&ran.stdout).unwrap();
            assert!(
                ran.code == 1 && checks.is_sorted_by(|a, b| a.finding.status >= b.finding.status),
                "{ran:?}"
            );
            let found = checks.iter().find(|one| one.finding.check == "tunnel h3").unwrap();
            assert_eq!(
                (found.finding.status, &found.nodes[..]),
                (CheckStatus::Fail, &["h2".to_owned()][..])
            );
        }
        let shown = host.weft(&["doctor", "--cluster"]).stdout;
        let is_once = shown.starts_with("FAIL  tunnel h") && shown.matches("FAIL").count() == 1;
        assert!(is_once && !shown.contains("\nok "), "{shown}");
        let shown = host.weft(&["doctor", "--cluster", "--verbose"]).stdout;
        assert!(shown.starts_with("FAIL") && shown.contains("on h1, h2, h3: "), "{shown}");
        host.weft(&["doctor", "h9"]).fails(1, "h9");
        testbed.hosts[1].run("nft", &["delete table ip wall"]);
        event(host, Topic::Tunnel, Severity::Info, "tunnel to h3 is up again").await;

        // Cut all traffic between two nodes. Both stay alive, because the third node probes each of
        // them on behalf of the other.
        testbed.hosts[2].run("ip", &["route", "add", "blackhole", &host.address().to_string()]);
        event(&testbed.hosts[1], Topic::Tunnel, Severity::Error, "tunnel to h1 is down").await;
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn setting_the_forward_policy_to_drop_is_not_reported_as_damage() {
        let testbed = Testbed::cluster(1).await;
        let host = &testbed.hosts[0];
        host.client.create_network(&NetworkCreate::named("blue")).await.unwrap();
        let _web = testbed.attach(0, "blue", "web").await;
        host.run("iptables-nft", &["-P", "FORWARD", "DROP"]);
        let rules = || {
            host.run_agent(
                std::process::Command::new("nft")
                    .args(["list", "chain", "ip", "filter", "FORWARD"]),
            )
        };
        eventually("Weft adds its accept rules", async || {
            rules().stdout.contains("accept").then_some(())
        })
        .await;
        let shown = host.weft(&["doctor"]).stdout;
        assert!(!shown.contains("warn  repairs"), "{shown}");
        host.run("nft", &["flush ruleset"]);
        prints(host, &["doctor"], "warn  repairs").await;
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_follower_sees_a_gap_for_a_failed_node_and_until_may_be_ahead() {
        let mut testbed = Testbed::cluster(2).await;
        let client = testbed.hosts[0].client.clone();
        let mut events = client.follow_events(&Default::default()).await.unwrap();
        testbed.hosts[1].kill();
        let gap = async { while events.next().await.unwrap().unwrap().kind != Topic::Gap {} };
        tokio::time::timeout(PATIENCE, gap).await.expect("a gap event");

        let clock = |offset: &str| {
            let date = std::process::Command::new("date").args(["+%H:%M", "-d", offset]).output();
            String::from_utf8(date.unwrap().stdout).unwrap().trim().to_owned()
        };
        let range = ["events", "--since", &clock("-10 min"), "--until", &clock("+10 min")];
        assert!(testbed.hosts[0].weft(&range).stdout.contains("h2 is unreachable"));
    }
}
