//! What dry runs, `learn` and hints predict is what clients observe after the real command.

use std::net::UdpSocket;

use serde_json::{Value, json};
use weft_tests::testbed::policy::{Labelled, Sink};
use weft_tests::testbed::reporter::{self, ATTEMPT, Reporter};
use weft_tests::testbed::{Host, PATIENCE, Ran, Release, Testbed, bind_in, knows};

use super::fixture::{Fixture, PORT, weft};
use super::replication::sees_failed;

const PROJECT: &str = "com.docker.compose.project";
const WEB: &str = "label:com.docker.compose.service=web";
const DB: &str = "label:com.docker.compose.service=db";
const ISOLATE: &str = "name: closed\nnetwork: blue\nisolate: {ingress: all}";
const WEB_TO_DB: &str = "name:web name:db 5432/tcp";

/// Lists the flows in a field of a dry run's JSON.
fn listed(flows: &Value) -> Vec<String> {
    let describe = |flow: &Value| {
        ["source", "destination", "port"].map(|key| flow[key].as_str().expect("a text")).join(" ")
    };
    flows.as_array().expect("a list of flows").iter().map(describe).collect()
}

/// Returns the denied and the uncertain flows.
fn predicted(ran: &Ran) -> [Vec<String>; 2] {
    ["denied", "uncertain"].map(|field| listed(&ran.json::<Value>()["recorded"][field]))
}

fn gaps(ran: &Ran) -> Value {
    ran.json::<Value>()["recorded"]["gaps"].take()
}

fn dry_run(host: &Host, policy: &str) -> Ran {
    host.apply_policy(policy, &["--dry-run", "--json"])
}

fn allow(name: &str, rules: &str) -> String {
    format!("name: {name}\nnetwork: blue\nisolate: {{ingress: all}}\nallow: [{rules}]")
}

/// Makes a short connection, which is closed on return.
#[track_caller]
fn passes(client: &Labelled, server: &Labelled, port: u16) {
    reporter::tcp(client.namespace(), server.at(port), PATIENCE).expect("an allowed connection");
}

#[track_caller]
fn is_denied(client: &Labelled, server: &Labelled, port: u16) {
    reporter::tcp(client.namespace(), server.at(port), ATTEMPT).expect_err("a denied connection");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_mistyped_port_is_predicted_from_the_closed_connections_of_all_nodes() {
    let fixture = Fixture::new().await;
    let (host, Fixture { web, intruder, db, .. }) = (fixture.host(), &fixture);
    let cache = fixture.testbed.container(1, "cache", "blue");
    let _servers = [db, &cache].map(|it| Reporter::start(it.namespace(), "server", PORT));
    let typo = allow(
        "blue",
        "{from: name:web, to: name:db, ports: 5342}, {from: name:intruder, to: name:db}",
    );
    let unknown = host.apply_policy(&typo, &["--dry-run"]);
    assert!(unknown.stderr.contains("the effect is not fully known"), "{unknown:?}");
    assert_eq!(gaps(&dry_run(host, &typo)), json!([{"code": "nothing_recorded"}]));

    weft(host, "policy audit blue").done();
    // Only the second node sees the last connection.
    for (client, server) in [(web, db), (intruder, db), (db, &cache)] {
        passes(client, server, PORT);
    }
    let (ran, denied) = (dry_run(host, &typo), ["name:db name:cache 5432/tcp", WEB_TO_DB]);
    assert_eq!(predicted(&ran), [&denied[..], &[]]);
    assert_eq!(gaps(&ran), json!([]));
    let text = host.apply_policy(&typo, &["--dry-run"]);
    assert!(text.stderr.contains("would deny these flows\n"), "{text:?}");
    assert_eq!(text.stdout.matches("5432/tcp  would deny").count(), 2, "{text:?}");
    passes(web, db, PORT);

    host.enforce(&typo);
    is_denied(web, db, PORT);
    is_denied(db, &cache, PORT);
    passes(intruder, db, PORT);
    let again = host.apply_policy(&typo, &["--dry-run"]);
    let summary =
        "no recorded flow (1 examined)\nrecorded flows that are already denied, and stay so: 2";
    assert!(again.stdout.is_empty() && again.stderr.contains(summary), "{again:?}");
}

/// Attaches a container like one of `docker compose run`, whose flows are recorded under the label
/// of its service. That needs no engine, and all projects share that label.
fn of_project(testbed: &Testbed, host: usize, project: &str, service: &str) -> Labelled {
    let labels = [("project", project), ("service", service), ("oneoff", "True")]
        .map(|(key, value)| format!("-o weft.label.com.docker.compose.{key}={value}"));
    let name = format!("{project}-{service}-run-1");
    testbed.container(host, &name, &format!("blue {}", labels.join(" ")))
}

#[tokio::test(flavor = "multi_thread")]
async fn a_policy_that_a_learned_one_needs_is_named_and_its_removal_is_not_suggested() {
    let testbed = Testbed::cluster(2).await;
    let host = &testbed.hosts[0];
    weft(host, "network create blue").done();
    knows(&testbed.hosts[1].client, "blue").await;
    // Both projects' flows have the same names, and `same` denies half of their pairs.
    let [[web, db], _blog] = ["shop", "blog"].map(|project| {
        [(0, "web"), (1, "db")].map(|(at, service)| of_project(&testbed, at, project, service))
    });
    let proxy = testbed.container(0, "proxy", "blue");
    let _servers = [&web, &db].map(|it| Reporter::start(it.namespace(), "server", PORT));
    weft(host, "policy audit blue").done();
    reporter::reaches(proxy.namespace(), web.at(PORT)).await;
    let same = format!("{{from: containers, to: containers, same: label:{PROJECT}}}");
    let (apps, flow) = (allow("apps", &same), &*format!("{WEB} {DB} 5432/tcp"));
    host.enforce(&apps);
    host.enforce(&allow("old", &format!("{{from: name:proxy, to: {WEB}}}")));
    reporter::reaches(web.namespace(), db.at(PORT)).await;

    let learned = weft(host, "policy learn blue");
    let needed = format!("5432/tcp from `{WEB}` to `{DB}`");
    let warning = format!("depends on policy `apps`, and has no rule of its own for {needed};");
    assert!(learned.stderr.contains(&warning) && !learned.stderr.contains("`old`"), "{learned:?}");
    assert!(learned.stdout.starts_with("# Depends on policy `apps`"), "{learned:?}");
    for flags in [&["--dry-run"][..], &["--audit"], &[]] {
        let warnings = host.apply_policy(&learned.stdout, flags).stderr;
        let about = |name| warnings.lines().find(|it| it.contains(name)).expect("a warning");
        assert!(about("`apps`").ends_with(&format!("flows need it: {needed}")), "{warnings}");
        // While the learned policy is in audit mode, only `old` admits the proxy.
        let is_outdated = about("`old`").contains("`weft policy rm --dry-run old --network blue`");
        assert_eq!(is_outdated, flags != ["--audit"], "{warnings}");
    }

    let none: [&[&str]; 2] = [&[], &[]];
    assert_eq!(predicted(&dry_run(host, &apps)), none);
    let only_blog = allow("apps", "{from: name:blog-*, to: name:blog-*}");
    assert_eq!(predicted(&dry_run(host, &only_blog)), [&[][..], &[flow]]);
    assert_eq!(predicted(&weft(host, "policy rm --dry-run old --json")), none);
    assert_eq!(weft(host, "policy rm old --json").json::<Value>()["changed"], true);
    passes(&proxy, &web, PORT);

    let open = reporter::open(web.namespace(), 0, db.at(PORT), PATIENCE).expect("a connection");
    let removal = weft(&testbed.hosts[1], "policy rm --dry-run apps --json");
    assert_eq!(predicted(&removal), [&[flow][..], &[]]);
    assert_eq!(listed(&removal.json::<Value>()["cut"]), [flow]);
    let audit = host.apply_policy(&apps, &["--dry-run", "--audit"]);
    assert!(audit.stderr.contains(&format!("even in audit mode: {needed}")), "{audit:?}");
    reporter::report_of(&open).expect("a dry run changes nothing");
    passes(&web, &db, PORT);
    weft(host, "policy rm apps").done();
    is_denied(&web, &db, PORT);
    passes(&proxy, &web, PORT);

    weft(host, "policy rm --dry-run apps --network blue").fails(1, "has no policy `apps`");
    let last = weft(host, "policy rm --dry-run blue");
    assert!(last.stderr.contains("allows all connections") && last.stdout.is_empty(), "{last:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn no_hint_suggests_removing_the_only_policy_that_isolates() {
    let fixture = Fixture::new().await;
    let host = fixture.host();
    let rule = "{from: name:web, to: name:db}";
    let _server = Reporter::start(fixture.db.namespace(), "db", PORT);
    host.enforce(&allow("web", rule));
    reporter::reaches(fixture.web.namespace(), fixture.db.at(PORT)).await;
    let addition = format!("name: addition\nnetwork: blue\nisolate: none\nallow: [{rule}]");
    let lost = "no other policy isolates connections to `all`";
    let warnings = host.apply_policy(&addition, &[]).stderr;
    assert!(warnings.contains(lost) && !warnings.contains("policy rm"), "{warnings}");
    let removal = weft(host, "policy rm --dry-run web");
    assert!(removal.stderr.contains(lost), "{removal:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_stopped_job_still_needs_the_rule_for_its_label() {
    let fixture = Fixture::new().await;
    let (host, db) = (fixture.host(), &fixture.db);
    let _server = Reporter::start(db.namespace(), "db", PORT);
    let attach = |name| {
        let arguments = "blue --name backup -o weft.label.role=job";
        Labelled::attach(host, fixture.testbed.sandbox(name), arguments)
    };
    host.enforce(&allow("jobs", "{from: label:role=job, to: name:db, ports: 5432}"));
    let job = attach("first");
    reporter::reaches(job.namespace(), db.at(PORT)).await;
    assert!(weft(host, "flows").stdout.contains("name:backup"));
    weft(host, "detach backup").done();

    let applied = host.apply_policy(ISOLATE, &[]);
    assert!(applied.stderr.contains("need it: 5432/tcp from `name:backup`"), "{applied:?}");
    let removal = weft(host, "policy rm --dry-run jobs");
    assert!(removal.stdout.contains("name:backup  name:db      5432/tcp  may deny"), "{removal:?}");
    // A rule for the job's name needs no labels.
    let by_name = allow("jobs", "{from: name:backup, to: name:db}");
    assert!(predicted(&dry_run(host, &by_name)).iter().all(Vec::is_empty));
    weft(host, "policy rm jobs").done();
    is_denied(&attach("second"), db, PORT);
}

#[tokio::test(flavor = "multi_thread")]
async fn rules_for_every_container_by_name_do_not_admit_a_broadcast() {
    // By default, a broadcast stays on its host.
    let fixture = Fixture::on(Testbed::cluster(2).await, 0).await;
    let (host, Fixture { web, db, .. }) = (fixture.host(), &fixture);
    let mut sink = Sink::on(db.namespace(), PORT);
    let socket = bind_in(web.namespace(), || UdpSocket::bind("0.0.0.0:0"));
    socket.set_broadcast(true).expect("a socket option");
    let broadcast = |text: &str| socket.send_to(text.as_bytes(), ("10.96.0.255", PORT)).unwrap();
    weft(host, "policy audit blue").done();
    broadcast("before");
    sink.receives("before", 1).await;

    let to_all = allow("blue", "{from: name:web, to: containers}");
    assert!(predicted(&dry_run(host, &to_all)).iter().all(Vec::is_empty));
    let by_name = allow("blue", "{from: name:web, to: [name:web, name:db, name:intruder]}");
    let (ran, flow) = (dry_run(host, &by_name), "name:web containers 5432/udp");
    assert_eq!(predicted(&ran), [&[flow][..], &[]]);
    assert_eq!(listed(&ran.json::<Value>()["cut"]), [flow]);
    host.enforce(&by_name);
    broadcast("after");
    assert_eq!(fixture.leaks(&mut sink).await, ["before"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_waiting_policy_has_an_unknown_effect_and_survives_a_dry_run() {
    let testbed = Testbed::cluster(1).await;
    let host = &testbed.hosts[0];
    let waiting = ["--before-network"];
    host.apply_policy(&allow("web", "{from: name:web, to: name:db}"), &waiting).done();
    let second = host.apply_policy(ISOLATE, &waiting).stderr;
    assert!(second.contains("whether it is needed") && !second.contains("policy rm"), "{second}");
    let removal = weft(host, "policy rm --dry-run web --json");
    assert_eq!(gaps(&removal), json!([{"code": "no_network"}]));
    weft(host, "policy inspect web").done();
}

mod tier_long {
    use super::*;

    /// `web` has connected to `db`, which only the policy `web` allows.
    async fn with_a_needed_policy() -> Fixture {
        let fixture = Fixture::new().await;
        let _server = Reporter::start(fixture.db.namespace(), "db", PORT);
        fixture.host().enforce(&allow("web", "{from: name:web, to: name:db}"));
        fixture.host().enforce(ISOLATE);
        passes(&fixture.web, &fixture.db, PORT);
        fixture
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_node_that_does_not_respond_is_named_and_no_removal_is_suggested() {
        let mut fixture = with_a_needed_policy().await;
        fixture.host().enforce(&allow("other", "{from: name:intruder, to: name:web}"));
        fixture.testbed.hosts[1].kill();
        let host = fixture.host();
        let names_the_node = |ran: &Ran| {
            let is_missing = |gap: &Value| gap["code"] == "node_missing" && gap["node"] == "h2";
            assert!(gaps(ran).as_array().expect("a list").iter().any(is_missing), "{ran:?}");
        };
        names_the_node(&weft(host, "policy rm --dry-run other --json"));
        sees_failed(host, 1).await;
        names_the_node(&dry_run(host, ISOLATE));
        let text = weft(host, "policy rm --dry-run other").stderr;
        assert!(text.contains("node `h2`") && text.contains("not fully known"), "{text}");
        let applied = host.apply_policy(ISOLATE, &[]).stderr;
        assert!(applied.contains("`other`") && !applied.contains("policy rm"), "{applied}");
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_dry_run_includes_the_flows_of_a_peer_of_the_last_release() {
        let mut fixture = with_a_needed_policy().await;
        fixture.testbed.replace_agent(1, &Release::Last.binary()).await;
        let [new, old] = &fixture.testbed.hosts[..] else { panic!("two hosts") };
        let cache = fixture.testbed.container(1, "cache", "blue");
        let _servers = [&fixture.db, &cache].map(|it| Reporter::start(it.namespace(), "it", PORT));
        let rules = "{from: name:web, to: name:db}, {from: name:db, to: name:cache}";
        new.enforce(&allow("web", rules));
        reporter::reaches(fixture.db.namespace(), cache.at(PORT)).await;
        let removal = weft(new, "policy rm --dry-run web --json");
        assert_eq!(predicted(&removal), [&["name:db name:cache 5432/tcp", WEB_TO_DB][..], &[]]);
        assert_eq!(gaps(&removal), json!([]));
        assert_eq!(predicted(&weft(old, "policy rm --dry-run web --json")), predicted(&removal));
    }
}
