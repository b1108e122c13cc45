//! `weft policy`, `weft flows`, and what trace and doctor say about policies.

use std::io::{BufRead, BufReader};
use std::process::Stdio;

use serde_json::{Value, json};
use weft_agent_client::policy::{Applied, Flow};
use weft_tests::testbed::policy::send;
use weft_tests::testbed::reporter::{self, ATTEMPT, Reporter};
use weft_tests::testbed::{PATIENCE, Runtime, pod};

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
    weft(host, "policy check web db 22").refuses(&["22/tcp from `service:web`"]);
    assert!(weft(host, "trace web db:5432").stdout.starts_with("OK"));
    for destination in ["db:22", "db:22/udp", "db"] {
        let trace = weft(host, &format!("trace web {destination}"));
        let names_it = trace.stdout.contains("policy `test` isolates the server's ingress");
        assert!(trace.code == 1 && names_it, "{trace:?}");
    }
    host.enforce(&format!("{learned}deny: [{{from: name:web, to: all}}]"));
    assert!(weft(host, "trace web db:5432").stdout.contains("deny rule 1 of policy `test`"));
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
    for warning in ["`label:role=wbe` matches no running container", "eth1 of `db` (172.30.0.2)"] {
        assert!(applied.code == 0 && applied.stderr.contains(warning), "{applied:?}");
    }
    fixture.testbed.hosts[1].finds("policy", "eth1 of `db`").await;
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
}
