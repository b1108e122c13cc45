//! A network with a policy, an exposure and a published service, which 0.3.0 first stored.

use std::net::{IpAddr, SocketAddr};
use std::sync::mpsc::{self, RecvTimeoutError};
use std::thread;
use std::time::Duration;

use serde_json::{Value, json};
use weft_tests::testbed::lookup::resolve;
use weft_tests::testbed::policy::{Labelled, Sender, Sink, send};
use weft_tests::testbed::reporter::{self, Reporter};
use weft_tests::testbed::{Host, PATIENCE, Ran, Release, Testbed, knows, weft_binary};

const POLICY: &str = "name: guard\nnetwork: shop\ndeny: [{from: label:env=test, to: name:store}]";
const VIRTUAL_IP: [u8; 4] = [10, 74, 0, 200];
const PUBLISHED: u16 = 8080;
const REQUEST_INTERVAL: Duration = Duration::from_millis(20);

fn weft(host: &Host, command: &str) -> Ran {
    host.weft(&command.split(' ').collect::<Vec<_>>())
}

/// Creates the network `shop` on two hosts, and exposes it to the first.
pub(super) async fn declare(testbed: &Testbed) {
    let (first, second) = (&testbed.hosts[0], &testbed.hosts[1]);
    weft(first, "network create shop --subnet 10.74.0.0/24").done();
    knows(&second.client, "shop").await;
    second.enforce(POLICY);
    weft(first, "expose shop").done();
    let service = "service create store --network shop --port 80 --sticky";
    weft(first, &format!("{service} --ip {} -p {PUBLISHED}:80", IpAddr::from(VIRTUAL_IP))).done();
}

/// Returns a host's listings of what [`declare`] stored.
pub(super) fn declarations(host: &Host) -> Value {
    let service: Value = weft(host, "service inspect store --json").json();
    json!({
        "policy": weft(host, "policy inspect guard").stdout,
        "exposures": weft(host, "expose --json").json::<Value>(),
        "published": service["published"],
    })
}

/// The containers of `shop`, and a client outside the cluster.
pub(super) struct Shop {
    store: Labelled,
    customer: Labelled,
    tester: Labelled,
    sink: Sink,
    outside: usize,
    _server: Reporter,
}

impl Shop {
    /// Attaches the server to the second host, and its clients to the first.
    pub(super) async fn open(testbed: &mut Testbed) -> Self {
        let store = testbed.container(1, "store", "shop");
        Self {
            customer: testbed.container(0, "customer", "shop"),
            tester: testbed.container(0, "tester", "shop -o weft.label.env=test"),
            sink: Sink::on(store.namespace(), 53),
            outside: testbed.add_host().await,
            _server: Reporter::start(store.namespace(), "store", 80),
            store,
        }
    }

    /// Each way to the server, as the index of the client's host and the address that it uses.
    fn paths(&self, testbed: &Testbed) -> [(usize, SocketAddr); 3] {
        let published = |node: usize| (testbed.hosts[node].address(), PUBLISHED).into();
        [(0, (VIRTUAL_IP, 80).into()), (self.outside, published(0)), (self.outside, published(1))]
    }

    /// Opens new connections on all paths, and by the service's name, until the returned function
    /// is called. That function fails if a request has failed.
    fn keep_requesting(&self, testbed: &Testbed) -> impl FnOnce() + use<> {
        let customer = self.customer.namespace().try_clone().expect("a descriptor");
        let paths = self.paths(testbed).map(|(host, to)| {
            (testbed.hosts[host].namespace.try_clone().expect("a descriptor"), to)
        });
        let (running, ended) = mpsc::channel::<()>();
        let requests = thread::spawn(move || {
            let mut rounds = 0;
            while ended.recv_timeout(REQUEST_INTERVAL) == Err(RecvTimeoutError::Timeout) {
                let address = resolve(&customer, "store").expect("the name resolves");
                let by_name = (&customer, SocketAddr::new(address, 80));
                for (from, to) in paths.iter().map(|(from, to)| (from, *to)).chain([by_name]) {
                    let report = reporter::tcp(from, to, PATIENCE);
                    assert!(report.is_ok(), "{to} in round {rounds}: {report:?}");
                }
                rounds += 1;
            }
            rounds
        });
        move || {
            drop(running);
            assert!(requests.join().expect("no request has failed") > 0);
        }
    }

    /// Checks with real traffic that the exposure, the published port and the policy are in effect.
    pub(super) async fn check(&mut self, testbed: &Testbed, round: &str) {
        for (host, to) in self.paths(testbed) {
            let client = &testbed.hosts[host];
            assert_eq!(reporter::reaches(&client.namespace, to).await.client, client.address());
        }
        self.customer.sandbox.reaches(&self.store.addresses).await;
        self.tester.sandbox.reaches(&self.customer.addresses).await;
        self.tester.sandbox.reaches_none_of(&self.store.addresses).await;
        send(self.tester.namespace(), self.store.at(53), "denied");
        send(self.customer.namespace(), self.store.at(53), round);
        self.sink.receives(round, 1).await;
        assert_eq!(self.sink.count("denied"), 0, "{round}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn no_request_fails_and_policies_hold_in_an_upgrade_and_a_rollback() {
    let (today, before) = (weft_binary(), Release::Last.binary());
    let mut testbed = Testbed::cluster_of_last_release(2).await;
    declare(&testbed).await;
    let mut shop = Shop::open(&mut testbed).await;
    shop.check(&testbed, "released").await;
    let declared = declarations(&testbed.hosts[0]);

    let start = |from: &Labelled, prefix| {
        Sender::start(from.namespace(), shop.store.at(53), (prefix, Duration::from_millis(5)))
    };
    let (allowed, denied) = (start(&shop.customer, "allowed"), start(&shop.tester, "denied"));
    let no_request_has_failed = shop.keep_requesting(&testbed);
    let mut connections = Vec::new();
    for (round, (host, program)) in
        [(1, &today), (0, &today), (1, &before), (0, &before)].into_iter().enumerate()
    {
        for (client, to) in shop.paths(&testbed) {
            let stream = reporter::open(&testbed.hosts[client].namespace, 0, to, PATIENCE);
            let stream = stream.expect("a connection");
            reporter::report_of(&stream).expect("a report");
            connections.push(stream);
        }
        testbed.hosts[host].stop();
        testbed.hosts[host].install(program);
        testbed.hosts[host].start(&[]);
        testbed.settled().await;
        shop.check(&testbed, &format!("round {round}")).await;
        assert_eq!(declarations(&testbed.hosts[host]), declared, "round {round}");
        // Both versions must confirm a policy that the replaced agent writes.
        let audit = format!("network: shop\nmode: audit\ndeny: [{{from: all, to: name:n{round}}}]");
        testbed.hosts[host].enforce(&audit);
        connections.iter().for_each(|stream| reporter::assert_echoes(stream, 3000));
    }
    no_request_has_failed();
    assert!(denied.end() > 0);
    shop.sink.receives("allowed", allowed.end()).await;
    assert_eq!(shop.sink.count("denied"), 0);
}
