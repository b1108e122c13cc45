//! `weft policy`, `weft flows`, and what trace and doctor say about policies.

use std::io::{BufRead, BufReader};
use std::process::Stdio;

use serde_json::{Value, json};
use weft_agent_client::policy::{Applied, Flow};
use weft_agent_client::views::TraceCode;
use weft_api::control::TraceRequest;
use weft_tests::testbed::policy::send;
use weft_tests::testbed::reporter::{self, ATTEMPT, Reporter};
use weft_tests::testbed::{PATIENCE, Runtime, eventually, pod};

use super::fixture::{Fixture, POLICY, PORT, sh, weft};

fn described(flows: &[Flow]) -> Vec<String> {
    let keys = flows.iter().map(|flow| &flow.key);
    keys.map(|it| format!("{} {} {} {}", it.source, it.destination, it.port, it.verdict.words()))
        .collect()
}

#[tokio::test(flavor = "multi_thread")]
async fn a_policy_is_learned_in_audit_mode_and_then_enforced() {
    let fixture = Fixture::new().await;
    let (host, Fixture { web, intruder, db, .. }) = (fixture.host(), &fixture);
    let _servers = [PORT, 22].map(|port| Reporter::start(db.namespace(), "db", port));
    let (sandbox, runtime) = (fixture.testbed.sandbox("pod"), Runtime::on(&fixture.testbed, 1));
    let mut job = pod("job", &sandbox);
    job.args.push(("K8S_POD_NAME".to_owned(), "backup".to_owned()));
    runtime.added(&runtime.list("blue", "1.0.0", json!({}), &[]), &job);
    let old = reporter::open(web.namespace(), 0, db.at(PORT), PATIENCE).unwrap();
    reporter::report_of(&old).unwrap();
    weft(host, "policy learn blue").fails(1, "no flows");

    host.enforce("network: blue\nmode: audit\nisolate: {ingress: all}");
    reporter::assert_echoes(&old, 10);
    reporter::udp(&reporter::udp_socket(sandbox.namespace(), db.at(PORT)), 1, PATIENCE).unwrap();
    let flows: Vec<Flow> = weft(host, "flows --denied --json").json();
    let expected =
        ["name:backup name:db 5432/udp would deny", "name:web name:db 5432/tcp would deny"];
    assert_eq!(described(&flows), expected);
    let learned = weft(host, "policy learn blue").stdout;

    let unwanted = reporter::open(intruder.namespace(), 0, db.at(22), PATIENCE).unwrap();
    let dry_run: Applied = host.apply_policy(&learned, &["--dry-run", "--json"]).json();
    assert_eq!(described(&dry_run.cut), ["name:intruder name:db 22/tcp would deny"]);
    reporter::report_of(&unwanted).expect("a dry run changes nothing");
    host.enforce(&learned);
    assert_eq!(weft(host, "policy ls --json").json::<Vec<Value>>().len(), 1);
    assert_eq!(weft(host, "policy inspect test").stdout, learned);
    reporter::assert_echoes(&old, 10);
    reporter::tcp(web.namespace(), db.at(PORT), PATIENCE).expect("the learned port");
    assert!(reporter::tcp(web.namespace(), db.at(22), ATTEMPT).is_err());
    let flows: Vec<Flow> = weft(&fixture.testbed.hosts[1], "flows --denied --json").json();
    assert!(described(&flows).contains(&"name:web name:db 22/tcp denied".to_owned()), "{flows:?}");

    assert!(
        weft(host, "policy check web db 5432").stdout.contains("allow rule 2 of policy `test`")
    );
    weft(host, "policy check web db:22").refuses(&["22/tcp from `service:web`"]);
    assert!(weft(host, "trace web db:5432").stdout.starts_with("OK"));
    for destination in ["db:22", "db:22/udp", "db"] {
        let trace = weft(host, &format!("trace web {destination}"));
        let names_it = trace.stdout.contains("policy `test` isolates the server's ingress");
        assert!(trace.code == 1 && names_it, "{trace:?}");
    }
    host.enforce(&format!("{learned}deny: [{{from: name:web, to: all}}]"));
    assert!(weft(host, "trace web db:5432").stdout.contains("deny rule 1 of policy `test`"));

    let json = |line| serde_json::from_str::<serde_json::Value>(&weft(host, line).stdout).unwrap();
    let policy = serde_json::json!({"kind": "policy", "name": "test", "network": "blue"});
    let check = json("policy check web db 5432 --json");
    assert_eq!((&check[0]["code"], &check[0]["subject"]), (&"deny_rule".into(), &policy));
    let trace = json("trace web db:5432 --json");
    for finding in [&trace["fault"], &trace["backends"][0]] {
        assert_eq!((&finding["code"], &finding["subject"]), (&"policy_denied".into(), &policy));
    }
    let request = TraceRequest { from: "web".to_owned(), to: "db:5432".to_owned() };
    let report = host.client.trace(&request).await.unwrap().report;
    assert!(report.hops.iter().all(|hop| hop.code != TraceCode::Unknown), "{report:#?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn flows_are_followed_and_survive_a_restart() {
    let mut fixture = Fixture::new().await;
    fixture.host().enforce(POLICY);
    let mut command = fixture.testbed.hosts[1].command(&["flows", "--follow", "--denied"]);
    let mut follower = command.stdout(Stdio::piped()).spawn().unwrap();
    let mut lines = BufReader::new(follower.stdout.take().unwrap()).lines();
    for port in [1, 2] {
        send(fixture.web.namespace(), fixture.db.at(PORT), "allowed");
        send(fixture.intruder.namespace(), fixture.db.at(port), "denied");
        let line = lines.next().unwrap().unwrap();
        assert!(
            line.ends_with(&format!("blue  name:intruder  name:db  {port}/udp  denied")),
            "{line}"
        );
    }
    follower.kill().and(follower.wait()).unwrap();
    fixture.testbed.hosts[0].stop();
    fixture.testbed.hosts[0].start(&[]);
    fixture.testbed.settled().await;
    let flows: Vec<Flow> = weft(fixture.host(), "flows --json").json();
    assert_eq!(flows.iter().map(|flow| flow.count).collect::<Vec<_>>(), [1, 1, 2], "{flows:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn learning_without_flows_names_a_node_that_does_not_respond() {
    let mut fixture = Fixture::new().await;
    fixture.host().enforce("network: blue\nmode: audit\nisolate: {ingress: all}");
    fixture.testbed.hosts[1].stop();
    let gap = format!("cannot query node `{}`", fixture.testbed.hosts[1].name);
    weft(fixture.host(), "policy learn blue").fails(1, &gap);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_bad_file_changes_nothing_and_gaps_are_reported() {
    let fixture = Fixture::new().await;
    let host = fixture.host();
    host.enforce(POLICY);
    let before = weft(host, "policy inspect test --json").stdout;
    host.apply_policy(&POLICY.replace("ports", "prots"), &[])
        .fails(2, "line 3: unknown key `prots`");
    host.apply_policy(&POLICY.replace("blue", "bleu"), &[]).refuses(&["bleu"]);
    let test = "tests: [{from: name:intruder, to: name:db, port: 5432, is: allowed}]";
    host.apply_policy(&format!("{POLICY}{test}"), &[]).fails(1, "`intruder` to `db` is denied");
    host.apply_policy(&" ".repeat(2 << 20), &[]).refuses(&["larger than the limit"]);
    weft(host, "policy rm tset --network blue").fails(1, "has no policy `tset`");
    assert_eq!(weft(host, "policy inspect test --json").stdout, before);
    host.enforce(&before);

    sh(
        fixture.db.namespace(),
        "ip link add eth1 type veth; ip link set eth1 up; ip addr add 172.30.0.2/16 dev eth1",
    );
    let applied = host.apply_policy(&POLICY.replace("role=web", "role=wbe"), &[]);
    for warning in ["`label:role=wbe` matches no running container", "`db` in 172.30.0.0/16"] {
        assert!(applied.code == 0 && applied.stderr.contains(warning), "{applied:?}");
    }
    fixture.testbed.hosts[1].finds("policy", "the ports of `db`").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn an_audit_needs_no_file_and_does_not_replace_the_learned_policy() {
    let fixture = Fixture::new().await;
    let (host, Fixture { web, intruder, db, .. }) = (fixture.host(), &fixture);
    let _server = Reporter::start(db.namespace(), "db", PORT);
    weft(host, "policy audit bleu").refuses(&["bleu"]);
    assert!(weft(host, "policy audit blue --json").json::<Applied>().changed);
    reporter::tcp(web.namespace(), db.at(PORT), PATIENCE).expect("an audit blocks nothing");
    host.enforce(&weft(host, "policy learn blue").stdout);

    let repeated = weft(host, "policy audit blue");
    assert!(repeated.stderr.contains("policy `blue` stays in enforce mode"), "{repeated:?}");
    reporter::tcp(web.namespace(), db.at(PORT), PATIENCE).expect("the learned connection");
    assert!(reporter::tcp(intruder.namespace(), db.at(PORT), ATTEMPT).is_err());

    // Learning again replaces the policy, so a deleted rule no longer admits traffic.
    let learned = weft(host, "policy learn blue");
    assert!(!learned.stderr.contains("warning"), "{learned:?}");
    let (without_rules, _) = learned.stdout.split_once("allow:").expect("a rule");
    host.enforce(without_rules);
    assert!(reporter::tcp(web.namespace(), db.at(PORT), ATTEMPT).is_err());

    let rule = |to| format!("isolate: none\nallow: [{{from: name:web, to: {to}}}]");
    for (name, to) in [("old", "name:db"), ("external", "outside")] {
        host.enforce(&format!("name: {name}\nnetwork: blue\n{}", rule(to)));
    }
    for flags in [&["--dry-run"][..], &[]] {
        let warnings = host.apply_policy(without_rules, flags).stderr;
        assert!(warnings.contains("policy `old` also allows traffic"), "{warnings}");
        assert!(!warnings.contains("`external`"), "{warnings}");
    }
}

mod tier_long {
    use super::*;

    #[tokio::test(flavor = "multi_thread")]
    async fn a_misspelled_name_is_reported_with_the_closest_one() {
        let fixture = Fixture::new().await;
        let (host, hint) = (fixture.host(), "did you mean `service:db`?");
        let test = "tests: [{from: name:intruder, to: service:dbb, port: 5432, is: denied}]";
        let applied =
            host.apply_policy(&format!("network: blue\nisolate: {{ingress: all}}\n{test}"), &[]);
        assert!(applied.code == 0 && applied.stderr.contains(hint), "{applied:?}");
        host.finds("policy", hint).await;
        assert!(weft(host, "policy check web dbb 5432 --json").stdout.contains(hint));

        host.enforce("network: blue\ndeny: [{from: service:nightly-backup, to: service:db}]");
        host.finds_well("policy").await;
        assert!(host.doctor().checks.iter().any(|it| it.detail.contains("the closest name is")));
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn doctor_suggests_the_rule_that_a_published_port_lacks() {
        let mut fixture = Fixture::new().await;
        fixture.testbed.add_host().await;
        let _server = Reporter::start(fixture.db.namespace(), "db", PORT);
        let [host, server, outside] = &fixture.testbed.hosts[..] else { panic!("three hosts") };
        let port = (host.address(), 8080).into();
        weft(host, "service create db --network blue -p 8080:5432").done();
        reporter::reaches(&outside.namespace, port).await;
        host.enforce(POLICY);
        assert!(reporter::tcp(&outside.namespace, port, ATTEMPT).is_err());
        server.finds("policy", "deny all clients of these published ports: 8080/tcp").await;

        let checks = server.doctor().checks;
        let hint = checks.iter().find(|it| it.check == "policy").and_then(|it| it.hint.as_ref());
        let hint = hint.unwrap_or_else(|| panic!("the warning has not lasted: {checks:#?}"));
        let rule = hint.split('`').nth(1).expect("a rule");
        host.enforce(&POLICY.replace("allow: [", &format!("allow: [{rule}, ")));
        reporter::reaches(&outside.namespace, port).await;
        server.finds_well("policy").await;
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn host_includes_an_address_that_was_added_during_a_descriptor_shortage() {
        let fixture = Fixture::new().await;
        let host = fixture.host();
        let _server = Reporter::start(&host.namespace, "host", 7000);
        host.enforce("network: blue\nisolate: {egress: all}\nallow: [{from: all, to: host}]");
        // The end of duplicate address detection would cause another read.
        eventually("no address is tentative", async || {
            sh(&host.namespace, "ip -6 addr show tentative").is_empty().then_some(())
        })
        .await;
        host.limit_descriptors(3);
        sh(&host.namespace, "ip addr add dev lo 203.0.113.1/32");
        eventually("the read fails", async || host.log().find("cannot read the host's addresses"))
            .await;
        host.limit_descriptors(1024);
        reporter::reaches(fixture.web.namespace(), ([203, 0, 113, 1], 7000).into()).await;
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn host_follows_the_addresses_of_this_node_and_of_its_peers() {
        let fixture = Fixture::new().await;
        let [own, peer, ..] = &fixture.testbed.hosts[..] else { panic!("two hosts") };
        let client = fixture.testbed.container(0, "client", "blue");
        let _servers = [own, peer].map(|host| Reporter::start(&host.namespace, "host", 7000));
        own.enforce(
            "network: blue\ninterfaces: all\nisolate: {egress: all}\nallow: [{from: all, to: host}]",
        );
        sh(&own.namespace, &format!("ip route add 203.0.113.0/24 via {}", peer.address()));
        let add_bridge = "ip link add local0 up type bridge; ip addr add dev local0";
        sh(&own.namespace, &format!("{add_bridge} 203.0.113.1/32"));
        sh(
            &peer.namespace,
            &format!("{add_bridge} 203.0.113.2/32; ip addr add dev lo 203.0.113.3/32"),
        );
        let at = |last| ([203, 0, 113, last], 7000).into();
        let is_closed = |last| reporter::tcp(client.namespace(), at(last), ATTEMPT).is_err();
        for last in [1, 3] {
            reporter::reaches(client.namespace(), at(last)).await;
        }
        assert!(is_closed(2), "a peer's bridge is not `host`");

        // Release 0.3.0 counted all three addresses as `outside`.
        for server in ["to: outside", "to: all, except_to: host"] {
            own.enforce(&format!("network: blue\ndeny: [{{from: containers, {server}}}]"));
            assert!([1, 2, 3].into_iter().all(is_closed), "{server}");
        }
    }
}
