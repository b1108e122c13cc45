//! Both modes of DNS names, and the owner of a single service, which 0.6.0 first stored.

use std::net::IpAddr;
use std::path::Path;

use serde_json::Value;
use weft_tests::testbed::lookup::resolve;
use weft_tests::testbed::policy::Labelled;
use weft_tests::testbed::reporter::{self, ATTEMPT, Reporter};
use weft_tests::testbed::{Host, Ran, Recording, Testbed, eventually, knows};

use super::{HOSTS, restore_hosts, store_hosts};

const NAME: &str = "names";
/// Each network is named after its mode.
const MODES: [&str; 2] = ["project", "shared"];
const VIRTUAL_IP: [u8; 4] = [10, 77, 0, 200];
const PORT: u16 = 80;

fn weft(host: &Host, command: &str) -> Ran {
    host.weft(&Vec::from_iter(command.split(' ')))
}

async fn await_owner(testbed: &Testbed) {
    for host in &testbed.hosts {
        eventually("the second host owns the service", async || {
            let shown = weft(host, "service inspect ledger --json").stdout;
            (serde_json::from_str::<Value>(&shown).ok()?["single"]["host"] == "h2").then_some(())
        })
        .await;
    }
}

async fn record(directory: &Path) {
    let mut testbed = Testbed::cluster(HOSTS).await;
    let [first, second] = &testbed.hosts[..] else { panic!("two hosts") };
    for mode in MODES {
        weft(first, &format!("network create {mode} --names {mode}")).done();
    }
    weft(first, "network create bank --subnet 10.77.0.0/24").done();
    knows(&second.client, "bank").await;
    let _ledger = testbed.container(1, "ledger", "bank");
    let create = format!("service create ledger --network bank --port {PORT} --single --ip");
    weft(second, &format!("{create} {}", IpAddr::from(VIRTUAL_IP))).done();
    await_owner(&testbed).await;
    // Only the stored owner may decide after the restore.
    second.detach("ledger").await;
    store_hosts(&mut testbed, directory);
}

/// Checks that each host resolves a project's container by the rule of the network's mode.
async fn check_names(testbed: &Testbed, mode: &str) {
    let attach = |host: usize, name: &str| {
        let sandbox = testbed.sandbox(&format!("{mode}-{name}"));
        let options = format!("{mode} --name {name} -o weft.label.com.docker.compose.project=shop");
        Labelled::attach(&testbed.hosts[host], sandbox, &options)
    };
    let (web, db) = (attach(0, "web"), attach(1, "db"));
    let resolves = async || resolve(web.namespace(), "db");
    assert_eq!(eventually("the name resolves", resolves).await, db.addresses[0]);
    let rule = if mode == "shared" { "shared_names" } else { "own_project" };
    for host in &testbed.hosts {
        let shown: Value = weft(host, &format!("network names {mode} --json")).json();
        assert_eq!(shown["mode"], mode, "{}", host.name);
        let command = format!("resolve db.{mode} --project shop --json");
        assert_eq!(weft(host, &command).json::<Value>()[0]["rule"], rule, "{}", host.name);
    }
}

/// Checks that only the owner gets clients, although the other host starts its container first.
async fn check_single_service(testbed: &Testbed) {
    let (client, to) = (testbed.container(0, "client", "bank"), (VIRTUAL_IP, PORT).into());
    let standby = testbed.container(0, "ledger", "bank");
    let _standby_server = Reporter::start(standby.namespace(), "standby", PORT);
    reporter::reaches(client.namespace(), standby.at(PORT)).await;
    await_owner(testbed).await;
    reporter::tcp(client.namespace(), to, ATTEMPT).expect_err("a standby gets no client");

    // An endpoint's name is unique in its network.
    testbed.hosts[0].detach("ledger").await;
    let sandbox = testbed.sandbox("owner");
    let attach = format!("attach bank --name ledger --netns {}", sandbox.text());
    let attaches = async || (weft(&testbed.hosts[1], &attach).code == 0).then_some(());
    eventually("the name is free", attaches).await;
    let _owner_server = Reporter::start(sandbox.namespace(), "owner", PORT);
    assert_eq!(reporter::reaches(client.namespace(), to).await.server, "owner");
}

async fn check_restore(recording: &Path) {
    let mut testbed = restore_hosts(recording).await;
    testbed.hosts.iter_mut().for_each(|host| host.start(&[]));
    testbed.settled().await;
    for mode in MODES {
        check_names(&testbed, mode).await;
    }
    check_single_service(&testbed).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn name_modes_and_a_single_service_of_0_6_0_are_restored() {
    check_restore(Recording::unpack("2b9e6488", NAME).path()).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn name_modes_and_a_single_service_of_rebooted_hosts_are_restored() {
    let recording = Recording::create();
    record(recording.path()).await;
    recording.save(NAME);
    check_restore(recording.path()).await;
}
