//! Policies and exposures wait for the next network of their name.

use std::time::Duration;

use serde_json::{Value, json};
use weft_tests::callers::{plugins, start, start_again};
use weft_tests::testbed::policy::{Labelled, Sender, Sink};
use weft_tests::testbed::reporter::{self, Reporter};
use weft_tests::testbed::{Host, Ran, Testbed, eventually, knows};
use weft_tests::transcript::Caller;

use super::engine::{Engine, NetworkSpec, Version};
use super::nothing_is_left;

const PORT: u16 = 5432;
const PAUSE: Duration = Duration::from_millis(2);
const POLICY: &str = "\
network: blue
isolate: {ingress: all}
allow: [{from: label:role=web, to: label:role=db}, {from: host, to: label:role=db}]
tests: [{from: label:role=web, to: label:role=db, port: 80, is: allowed}]
";

fn weft(host: &Host, command: &str) -> Ran {
    host.weft(&command.split_whitespace().collect::<Vec<_>>())
}

/// Waits until the rows of a listing have these states.
async fn lists(host: &Host, command: &str, states: &[&str]) {
    eventually(&format!("`weft {command}` on {} lists {states:?}", host.name), async || {
        let rows: Vec<Value> = weft(host, &format!("{command} --json")).json();
        let found =
            rows.iter().map(|row| if row["waiting"] == true { "waiting" } else { "active" });
        found.eq(states.iter().copied()).then_some(())
    })
    .await;
}

/// A server, and an allowed and a denied client that send from before they have an interface.
struct Stack {
    name: String,
    containers: [(usize, Labelled); 3],
    senders: [Sender; 2],
    sink: Sink,
}

impl Stack {
    fn start(testbed: &Testbed, name: &str, (server, clients): (usize, usize)) -> Self {
        let db = testbed.container(server, &format!("{name}-db"), "blue -o weft.label.role=db");
        let sink = Sink::on(db.namespace(), PORT);
        let [denied, allowed] = ["other", "web"].map(|role| {
            let sandbox = testbed.sandbox(&format!("{name}-{role}"));
            let sender = Sender::start(sandbox.namespace(), db.at(PORT), (role, PAUSE));
            let arguments = format!("blue -o weft.label.role={role} --name {name}-{role}");
            (sender, (clients, Labelled::attach(&testbed.hosts[clients], sandbox, &arguments)))
        });
        let containers = [(server, db), denied.1, allowed.1];
        Self { name: name.to_owned(), containers, senders: [denied.0, allowed.0], sink }
    }

    async fn is_reached_from(&self, host: &Host) {
        let (_, db) = &self.containers[0];
        let _server = Reporter::start(db.namespace(), "db", 80);
        reporter::reaches(&host.namespace, db.at(80)).await;
    }

    /// Returns the number of datagrams that have arrived from the denied client.
    async fn leaks(&mut self) -> usize {
        let before = self.sink.count("web");
        self.sink.receives("web", before + 50).await;
        self.sink.count("other")
    }

    async fn remove(mut self, testbed: &Testbed) {
        assert_eq!(self.leaks().await, 0);
        assert!(self.senders.map(Sender::end).iter().all(|sent| *sent > 0));
        for ((host, _), role) in self.containers.iter().zip(["db", "other", "web"]) {
            weft(&testbed.hosts[*host], &format!("detach {}-{role}", self.name)).done();
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_policy_before_its_network_reaches_a_node_that_was_down() {
    let mut testbed = Testbed::cluster(2).await;
    testbed.hosts[1].stop();
    let host = &testbed.hosts[0];
    let has_noticed = async || (host.client.status().await.ok()?.members.failed == 1).then_some(());
    eventually("the peer is failed", has_noticed).await;
    host.apply_policy(POLICY, &[]).refuses(&["--before-network"]);
    for (from, to, error) in [("allowed", "denied", "test 1"), ("blue", "a/b", "not allowed")] {
        host.apply_policy(&POLICY.replace(from, to), &["--before-network"]).refuses(&[error]);
    }
    host.apply_policy(POLICY, &["--before-network", "--dry-run"]).done();
    lists(host, "policy ls", &[]).await;
    assert!(host.apply_policy(POLICY, &["--before-network"]).stderr.contains("is waiting"));
    weft(host, "network create blue").done();
    testbed.hosts[1].start(&[]);
    testbed.hosts[1].answers().await;
    Stack::start(&testbed, "first", (1, 1)).remove(&testbed).await;
    let host = &testbed.hosts[1];
    let removed = weft(host, "network rm blue");
    assert!(removed.stderr.contains("removed its policy `test`"), "{removed:?}");
    weft(host, "network create blue").done();
    assert!(Stack::start(&testbed, "open", (0, 1)).leaks().await > 0);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_network_with_new_settings_waits_for_a_peer_to_leave_the_old_one() {
    let (testbed, mut callers) = plugins(2, "local", "").await;
    let engine = Engine::start(Version::V28, callers.remove(0));
    let network = engine.create("blue", &NetworkSpec::default());
    let peer = &testbed.hosts[1];
    knows(&peer.client, "blue").await;
    let _container = testbed.container(1, "last", "blue");
    let spec = NetworkSpec { subnet: "10.97.0.0/24", ..NetworkSpec::default() };
    engine.remove_network(&network);
    // The engine cannot tell this from a detachment whose gossip has not arrived yet.
    let creation = std::thread::spawn(move || engine.create("blue", &spec));
    tokio::time::sleep(Duration::from_secs(1)).await;
    weft(peer, "detach last").done();
    creation.join().expect("the network is created");
    assert!(weft(&testbed.hosts[0], "network ls").stdout.contains("10.97.0.0/24"));
}

/// Allocates `blue` as a Swarm leader does, and returns the calls that remove it.
fn deploy(leader: &Caller, number: u8) -> impl FnOnce() {
    let id = format!("l90db1umq2kdmpkbhk7z0gkz{number}");
    let body = json!({"AddressSpace": "weft-global", "Pool": "", "SubPool": "",
                      "Options": {"network": "blue"}, "V6": false});
    let pool = leader.call("IpamDriver.RequestPool", body);
    let body = json!({"PoolID": pool["PoolID"], "Address": "",
                      "Options": {"RequestAddressType": "com.docker.network.gateway"}});
    let gateway = leader.call("IpamDriver.RequestAddress", body);
    let data = json!([{"AddressSpace": "", "Gateway": gateway["Address"], "Pool": pool["Pool"]}]);
    let body = json!({"NetworkID": id, "Options": {}, "IPv4Data": data, "IPv6Data": null});
    leader.call("NetworkDriver.AllocateNetwork", body);
    move || {
        leader.call("NetworkDriver.FreeNetwork", json!({"NetworkID": id}));
        leader.call("IpamDriver.ReleasePool", json!({"PoolID": pool["PoolID"]}));
    }
}

mod tier_ci {
    use super::*;

    #[tokio::test(flavor = "multi_thread")]
    async fn a_policy_and_exposures_outlive_an_engines_network_and_restarts() {
        let (mut testbed, mut callers) = plugins(3, "local", "").await;
        let engine = Engine::start(Version::V28, callers.remove(0));
        let mut network = engine.create("blue", &NetworkSpec::default());
        testbed.hosts[0].enforce(POLICY);
        testbed.hosts.iter().for_each(|host| weft(host, "expose blue").done());
        // New settings need a new network, which the exposures must not prevent.
        for (name, subnet, v6) in
            [("second", "10.97.0.0/24", true), ("third", "10.98.0.0/24", false)]
        {
            engine.remove_network(&network);
            if v6 {
                nothing_is_left(&testbed).await;
                testbed.hosts.iter_mut().for_each(Host::kill);
                for host in 0..3 {
                    start(&mut testbed, host, "local");
                    testbed.hosts[host].answers().await;
                }
                testbed.settled().await;
                lists(&testbed.hosts[1], "policy ls --network blue", &["waiting"]).await;
                lists(&testbed.hosts[1], "expose", &["waiting"; 3]).await;
                testbed.hosts[1].finds_well("policy").await;
            }
            network = engine.create("blue", &NetworkSpec { subnet, v6, ..NetworkSpec::default() });
            let stack = Stack::start(&testbed, name, (0, 1));
            stack.is_reached_from(&testbed.hosts[2]).await;
            lists(&testbed.hosts[1], "policy ls", &["active"]).await;
            stack.remove(&testbed).await;
        }
        weft(&testbed.hosts[0], "unexpose blue").done();
        engine.remove_network(&network);
        nothing_is_left(&testbed).await;
        weft(&testbed.hosts[1], "unexpose blue").done();
        weft(&testbed.hosts[1], "policy rm test").done();
        weft(&testbed.hosts[0], "network create blue --internal").done();
        assert!(Stack::start(&testbed, "open", (0, 1)).leaks().await > 0);
        lists(&testbed.hosts[0], "expose", &["waiting"]).await;
    }
}

mod tier_long {
    use super::*;

    #[tokio::test(flavor = "multi_thread")]
    async fn a_policy_protects_the_old_and_the_new_tasks_of_a_redeployed_stack() {
        let (mut testbed, callers) = plugins(3, "global", "").await;
        let remove = deploy(&callers[0], 1);
        testbed.hosts[0].enforce(POLICY);
        weft(&testbed.hosts[2], "expose blue").done();
        remove();
        nothing_is_left(&testbed).await;
        let remove = deploy(&callers[0], 2);
        let mut old = Stack::start(&testbed, "old", (1, 1));
        old.is_reached_from(&testbed.hosts[2]).await;
        remove();
        lists(&testbed.hosts[0], "expose", &["waiting"]).await;
        // While the engine does not respond, a new network's name is unknown, and may be `blue`.
        let socket = testbed.path("h1/docker/docker.sock");
        std::fs::create_dir_all(testbed.path("h1/docker")).unwrap();
        drop(std::os::unix::net::UnixListener::bind(&socket).unwrap());
        let data = json!([{"AddressSpace": "", "Gateway": "10.0.2.1/24", "Pool": "10.0.2.0/24"}]);
        let body =
            json!({"NetworkID": "l90db1umq2kdmpkbhk7z0gkz9", "Options": {}, "IPv4Data": data});
        let reply = callers[0].post("NetworkDriver.AllocateNetwork", &body);
        assert!(reply.error().is_some_and(|error| error.contains("is waiting")), "{reply:?}");
        std::fs::remove_file(socket).unwrap();
        let _remove = deploy(&callers[0], 3);
        let mut new = Stack::start(&testbed, "new", (0, 1));
        new.is_reached_from(&testbed.hosts[2]).await;
        assert_eq!((old.leaks().await, new.leaks().await), (0, 0));
        testbed.hosts[1].kill();
        start_again(&mut testbed, 1, "global").await;
        testbed.hosts[1].finds_well("policy").await;
        assert_eq!((new.leaks().await, old.sink.count("other")), (0, 0));
    }
}
