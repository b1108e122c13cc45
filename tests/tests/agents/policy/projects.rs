//! Projects that share a network, under the policy of the guide's section "Isolate projects".

use weft_tests::testbed::policy::{Labelled, Sink, send};
use weft_tests::testbed::reporter::{self, Reporter};
use weft_tests::testbed::{Host, Release, Testbed, eventually, knows, weft_binary};

use super::fixture::{PORT, sh, weft};

const GUIDE: &str = include_str!("../../../../docs/guides/policies.md");
const PROJECT: &str = "com.docker.compose.project";
const PROXY: &str = "-o weft.label.platform.role=proxy";

fn guide_policy() -> &'static str {
    let (_, section) = GUIDE.split_once("## Isolate projects").expect("the section");
    let (_, rest) = section.split_once("```yaml\n").expect("a policy");
    rest.split_once("```").expect("the end of the policy").0
}

/// Returns the guide's policy with a rule for a project that has no label.
fn policy_with_prefix() -> String {
    format!("{}  - {{from: name:shop-*, to: name:shop-*}}\n", guide_policy())
}

async fn cluster() -> Testbed {
    let testbed = Testbed::cluster(2).await;
    weft(&testbed.hosts[0], "network create apps").done();
    knows(&testbed.hosts[1].client, "apps").await;
    testbed
}

/// Attaches a container. The part of its name before a `_` is its project.
fn attach(testbed: &Testbed, host: usize, name: &'static str) -> (&'static str, Labelled) {
    let label = name.split_once('_').map(|(it, _)| format!("-o weft.label.{PROJECT}={it}"));
    let label = label.or_else(|| (name == "proxy").then(|| PROXY.to_owned()));
    (name, testbed.container(host, name, &format!("apps {}", label.unwrap_or_default())))
}

/// Sends datagrams between all containers until the `expected` ones have arrived, and then once
/// more. No other datagram may arrive.
async fn only_these_pass(all: &[(&str, Labelled)], expected: &[impl AsRef<str>]) {
    let mut sinks = Vec::from_iter(all.iter().map(|(_, it)| Sink::on(it.namespace(), PORT)));
    let is_expected = |text: &String| expected.iter().any(|it| it.as_ref() == text);
    for (_, client) in all {
        // A leak could otherwise wait for ARP until the test has ended.
        for (_, server) in all.iter().filter(|(_, it)| it.mac != client.mac) {
            let (ip, mac) = (server.addresses[0], server.mac);
            sh(client.namespace(), &format!("ip neigh replace {ip} lladdr {mac} dev eth0"));
        }
    }
    for _ in 0..2 {
        let mut arrived = Vec::new();
        eventually("the allowed datagrams arrive", async || {
            for (from, client) in all {
                for (to, server) in all.iter().filter(|(to, _)| to != from) {
                    send(client.namespace(), server.at(PORT), &format!("{from}>{to}"));
                }
            }
            arrived = sinks.iter_mut().flat_map(|sink| sink.received().clone()).collect();
            assert!(arrived.iter().all(is_expected), "{arrived:?}");
            (arrived.len() == expected.len()).then_some(())
        })
        .await;
    }
}

fn prints(host: &Host, command: &str, code: i32, words: &str) {
    let ran = weft(host, command);
    assert!(ran.code == code && ran.stdout.contains(words), "{command}: {ran:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn one_policy_isolates_present_and_future_projects_and_admits_the_proxy() {
    let testbed = cluster().await;
    let host = &testbed.hosts[0];
    let first = [(0, "proxy"), (0, "blog_web"), (1, "blog_db"), (0, "plain"), (1, "shop-web")];
    let mut all = Vec::from(first.map(|(host, name)| attach(&testbed, host, name)));
    host.enforce(&policy_with_prefix());
    let later = [(1, "wiki_web"), (1, "wiki_db"), (0, "shop-db"), (1, "shopping"), (1, "Proxy")];
    all.extend(later.map(|(host, name)| attach(&testbed, host, name)));
    let mut expected = Vec::from_iter(all[1..].iter().map(|(name, _)| format!("proxy>{name}")));
    for project in ["blog_", "wiki_", "shop-"] {
        expected.extend([format!("{project}web>{project}db"), format!("{project}db>{project}web")]);
    }
    only_these_pass(&all, &expected).await;
    testbed.hosts[1].finds_well("policy").await;

    let cause = format!("do not have the same `label:{PROJECT}`");
    prints(host, "policy check blog_web blog_db 80", 0, &format!("same: label:{PROJECT}}}"));
    prints(host, "policy check blog_web wiki_db 80", 1, &cause);
    prints(host, "policy check plain shopping 80", 1, &cause);
    prints(host, "policy check shop-* shop-* 80", 0, "{from: name:shop-*, to: name:shop-*}");
    prints(host, "policy check blog_* shop-* 80", 1, "shop-db");
    prints(host, "trace blog_web wiki_db:80", 1, &cause);
    let inspected = weft(&testbed.hosts[1], "policy inspect test").stdout;
    let applied = host.apply_policy(&inspected, &["--json"]);
    assert_eq!(applied.json::<serde_json::Value>()["changed"], false, "{inspected}");

    // Tests hold for projects that do not exist yet.
    let test = |to: &str| {
        let test =
            format!("{{from: label:{PROJECT}=a, to: label:{PROJECT}={to}, port: 1, is: denied}}");
        host.apply_policy(&format!("{inspected}tests: [{test}]"), &["--dry-run"])
    };
    assert_eq!((test("b").code, test("a").code), (0, 1));
}

#[tokio::test(flavor = "multi_thread")]
async fn learning_keeps_the_project_rules_and_adds_only_the_exceptions() {
    let testbed = cluster().await;
    let host = &testbed.hosts[0];
    let all = ["blog_web", "blog_db", "shop-web", "shop-db"].map(|it| attach(&testbed, 0, it));
    let _servers = [1, 3].map(|it| Reporter::start(all[it].1.namespace(), "db", PORT));
    let deny = "deny:\n  - {from: name:shop-db, to: all}\n";
    assert_eq!(host.apply_policy(&format!("{}{deny}", policy_with_prefix()), &["--audit"]).code, 0);
    for (from, to) in [(0, 1), (2, 3), (2, 1)] {
        reporter::reaches(all[from].1.namespace(), all[to].1.at(PORT)).await;
    }
    let learned = weft(host, "policy learn apps");
    let rules = format!(
        "allow:
  - {{from: containers, to: containers, same: label:{PROJECT}}}
  - {{from: name:shop-*, to: name:shop-*}}
  - {{from: name:shop-web, to: name:blog_db, ports: 5432/tcp}}
{deny}"
    );
    assert!(learned.stdout.ends_with(&rules), "{learned:?}");
    assert_eq!(learned.stderr.matches("warning").count(), 1, "{learned:?}");
    assert!(learned.stderr.contains("keeps the allow rules of policy `test`"), "{learned:?}");
    host.enforce(&learned.stdout);
}

#[tokio::test(flavor = "multi_thread")]
async fn colliding_and_empty_values_and_a_copied_name_grant_nothing() {
    let testbed = cluster().await;
    let host = &testbed.hosts[0];
    // The first two values have the same 32-bit digest.
    let all = [("shop", "shop82560"), ("collides", "shop95892"), ("db", ""), ("DB", "")];
    let all = Vec::from_iter(all.into_iter().enumerate().map(|(at, (name, value))| {
        (name, testbed.container(at % 2, name, &format!("apps -o weft.label.project={value}")))
    }));
    host.enforce(
        "network: apps\nisolate: {ingress: all}\nallow:
  - {from: containers, to: containers, same: label:project}
  - {from: label:project=shop82560, to: name:db}",
    );
    only_these_pass(&all, &["shop>db", "shop>DB"]).await;
    host.finds("policy", "`name:db` in an allow rule matches several projects").await;
    host.finds("policy", "`DB` on `h2`").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_duplicate_mac_costs_the_older_container_nothing_and_gains_the_newer_nothing() {
    let mut testbed = cluster().await;
    testbed.hosts[0].enforce(guide_policy());
    let copy = |project| format!("apps --mac 02:00:00:00:00:01 -o weft.label.{PROJECT}={project}");
    let (web, wiki) = (attach(&testbed, 0, "blog_web").1, attach(&testbed, 0, "wiki_web").1);
    let db = testbed.container(0, "blog_db", &copy("blog"));
    // The second host has no container in the network yet, and so lacks its tables.
    let sandbox = testbed.sandbox("refused");
    let refused = format!("attach --netns {} {}", sandbox.text(), copy("wiki"));
    weft(&testbed.hosts[1], &refused).fails(1, "is in use by endpoint `blog_db` on node `h1`");

    // Nothing can refuse the MAC while the older container's agent is down.
    let cache = attach(&testbed, 1, "blog_cache").1;
    testbed.hosts[0].kill();
    eventually("the first node is marked as failed", async || {
        let members = testbed.hosts[1].client.members().await.ok()?;
        members.iter().any(|member| !member.state.is_live()).then_some(())
    })
    .await;
    let newer = testbed.container(1, "wiki_db", &copy("wiki"));
    testbed.hosts[0].start(&[]);
    testbed.settled().await;
    for host in &testbed.hosts {
        eventually("doctor reports the duplicate", async || {
            format!("{:?}", host.doctor()).contains("is used by both `blog_db`").then_some(())
        })
        .await;
    }
    testbed.hosts[1].finds("policy", "`wiki_db` on `h2`").await;
    web.sandbox.reaches(&db.addresses).await;
    wiki.sandbox.reaches_none_of(&db.addresses).await;

    let mut sinks = [&web, &cache].map(|it| Sink::on(it.namespace(), PORT));
    for (server, client, sink) in [(&web, &cache, 0), (&cache, &web, 1)] {
        let (ip, mac) = (server.addresses[0], server.mac);
        sh(newer.namespace(), &format!("ip neigh replace {ip} lladdr {mac} dev eth0"));
        send(newer.namespace(), server.at(PORT), "newer");
        client.sandbox.reaches(&server.addresses).await;
        send(client.namespace(), server.at(PORT), "marker");
        sinks[sink].receives("marker", 1).await;
        assert_eq!(sinks[sink].count("newer"), 0);
    }
}

mod tier_long {
    use super::*;

    #[tokio::test(flavor = "multi_thread")]
    async fn projects_stay_apart_through_an_upgrade_and_a_rollback() {
        let mut testbed = cluster().await;
        testbed.replace_agent(1, &Release::Last.binary()).await;
        let all = [(0, "web", "shop82560"), (1, "db", "shop82560"), (1, "collides", "shop95892")];
        let all = all.map(|(host, name, value)| {
            (name, testbed.container(host, name, &format!("apps -o weft.label.project={value}")))
        });
        let policy = |rule| format!("network: apps\nisolate: {{ingress: all}}\nallow: [{rule}]");
        testbed.hosts[0].enforce(&policy("{from: all, to: all, same: label:project}"));
        only_these_pass(&all, &["web>db", "db>web"]).await;

        testbed.replace_agent(1, &weft_binary()).await;
        testbed.hosts[0].enforce(&policy("{from: label:project=shop82560, to: name:web}"));
        only_these_pass(&all, &["db>web"]).await;

        testbed.replace_agent(1, &Release::Last.binary()).await;
        testbed.hosts[0].enforce(&policy("{from: all, to: all, same: label:project}"));
        only_these_pass(&all, &["web>db", "db>web"]).await;
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_container_with_the_most_labels_is_identified_and_doctor_explains_one_with_more() {
        let testbed = cluster().await;
        let labelled = |name, count| {
            let labels = (1..count).map(|number| format!(" -o weft.label.{number}=x"));
            let options = format!("apps -o weft.label.{PROJECT}=blog{}", String::from_iter(labels));
            (name, testbed.container(1, name, &options))
        };
        let all = [attach(&testbed, 0, "blog_web"), labelled("most", 512), labelled("more", 513)];
        testbed.hosts[0].enforce(guide_policy());
        only_these_pass(&all, &["blog_web>most", "most>blog_web"]).await;
        let doctor = format!("{:?}", testbed.hosts[0].doctor());
        assert!(doctor.contains("`more` on `h2`") && doctor.contains("512 labels"), "{doctor}");
    }
}
