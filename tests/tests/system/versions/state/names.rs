//! Both modes of DNS names, and the owner of a single service, which 0.6.0 first stored.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::path::Path;

use serde_json::Value;
use weft_tests::testbed::lookup::{Client, SERVER};
use weft_tests::testbed::policy::Labelled;
use weft_tests::testbed::reporter::{self, Reporter};
use weft_tests::testbed::{Host, PATIENCE, Ran, Recording, Testbed, eventually, knows};

use super::{HOSTS, restore_hosts, store_hosts};

const NAME: &str = "names";
/// Each network is named after its mode.
const MODES: [&str; 2] = ["project", "shared"];
const VIRTUAL_IP: [u8; 4] = [10, 77, 0, 200];
const PORT: u16 = 80;

fn weft(host: &Host, command: &str) -> Ran {
    host.weft(&Vec::from_iter(command.split(' ')))
}

/// Attaches a container of a Compose service.
fn attach(
    testbed: &Testbed,
    host: usize,
    network: &str,
    [project, service]: [&str; 2],
) -> Labelled {
    let label = "-o weft.label.com.docker.compose";
    let options = format!("{network} {label}.project={project} {label}.service={service}");
    testbed.container(host, &format!("{network}-{project}-{service}-{host}"), &options)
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

/// Checks that two projects with a `db` each get the answers of the network's mode.
async fn check_names(testbed: &Testbed, mode: &str) {
    for host in &testbed.hosts {
        let shown: Value = weft(host, &format!("network names {mode} --json")).json();
        assert_eq!(shown["mode"], mode, "{}", host.name);
    }
    let (own, other) = (["shop", "db"], ["blog", "db"]);
    let (own, other) = (attach(testbed, 1, mode, own), attach(testbed, 0, mode, other));
    let web = attach(testbed, 0, mode, ["shop", "web"]);
    let mut expected = BTreeSet::from([own.addresses[0]]);
    expected.extend((mode == "shared").then_some(other.addresses[0]));
    let client = Client::inside(web.namespace(), SERVER, None).expect("a socket");
    eventually(&format!("`db` resolves to {expected:?}"), async || {
        let answer = client.ask("db", PATIENCE).ok()??;
        (BTreeSet::from_iter(answer.addresses) == expected).then_some(())
    })
    .await;
}

/// Checks that the owner gets all clients, although the other host starts its container first.
async fn check_single_service(testbed: &Testbed) {
    let [standby, owner] = [0, 1].map(|host| attach(testbed, host, "bank", ["bank", "ledger"]));
    let _servers = [(&standby, "standby"), (&owner, "owner")]
        .map(|(container, name)| Reporter::start(container.namespace(), name, PORT));
    await_owner(testbed).await;
    let client = testbed.container(0, "client", "bank");
    for _ in 0..20 {
        let report = reporter::reaches(client.namespace(), (VIRTUAL_IP, PORT).into()).await;
        assert_eq!(report.server, "owner");
    }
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
