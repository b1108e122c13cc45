//! A policy with the condition `same` and a name prefix, which 0.5.0 first stored.

use std::fs;
use std::path::Path;

use weft_tests::testbed::policy::{Sink, send};
use weft_tests::testbed::{Host, Recording, Testbed, knows};

use super::{HOSTS, restore_hosts, store_hosts};

const NAME: &str = "projects";
/// The file with the policy as the recorded agent printed it.
const FILE: &str = "policy.yml";
const POLICY: &str = "\
name: projects
network: apps
isolate: {ingress: all}
allow:
  - {from: containers, to: containers, same: label:project}
  - {from: name:proxy-*, to: containers}
";
const PORT: u16 = 53;

fn inspect(host: &Host) -> String {
    let ran = host.weft(&["policy", "inspect", NAME]);
    ran.done();
    ran.stdout
}

async fn record(directory: &Path) {
    let mut testbed = Testbed::cluster(HOSTS).await;
    testbed.hosts[0].weft(&["network", "create", "apps"]).done();
    knows(&testbed.hosts[1].client, "apps").await;
    testbed.hosts[1].enforce(POLICY);
    fs::write(directory.join(FILE), inspect(&testbed.hosts[0])).expect("a file");
    store_hosts(&mut testbed, directory);
}

/// Checks that the restored policy separates the projects of new containers.
async fn check_restore(recording: &Path) {
    let mut testbed = restore_hosts(recording).await;
    testbed.hosts.iter_mut().for_each(|host| host.start(&[]));
    testbed.settled().await;
    let recorded = fs::read_to_string(recording.join(FILE)).expect("the policy");
    for host in &testbed.hosts {
        assert_eq!(inspect(host), recorded, "{}", host.name);
    }

    let attach = |host: usize, name: &str, project: &str| {
        testbed.container(host, name, &format!("apps -o weft.label.project={project}"))
    };
    let (blog_db, wiki_db) = (attach(1, "blog-db", "blog"), attach(1, "wiki-db", "wiki"));
    let (blog_web, proxy) = (attach(0, "blog-web", "blog"), attach(0, "proxy-1", "edge"));
    blog_web.sandbox.reaches(&blog_db.addresses).await;
    proxy.sandbox.reaches(&wiki_db.addresses).await;
    blog_web.sandbox.reaches_none_of(&wiki_db.addresses).await;
    let mut sink = Sink::on(wiki_db.namespace(), PORT);
    send(blog_web.namespace(), wiki_db.at(PORT), "denied");
    send(proxy.namespace(), wiki_db.at(PORT), "allowed");
    sink.receives("allowed", 1).await;
    assert_eq!(sink.count("denied"), 0);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_policy_of_0_5_0_keeps_projects_apart() {
    check_restore(Recording::unpack("19ba538e", NAME).path()).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_policy_of_0_6_0_keeps_projects_apart() {
    check_restore(Recording::unpack("2b9e6488", NAME).path()).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_policy_of_rebooted_hosts_keeps_projects_apart() {
    let recording = Recording::create();
    record(recording.path()).await;
    recording.save(NAME);
    check_restore(recording.path()).await;
}
