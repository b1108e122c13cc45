//! Paths on which traffic of an encrypted network could bypass its tunnel.

use std::net::{IpAddr, UdpSocket};
use std::time::Duration;

use weft_datapath::kernel::namespace::{Namespace, run_in};
use weft_planner::op::Origin;
use weft_tests::encrypted::{PLAIN, Pair, SECRET, SECRET_SUBNET, cluster};
use weft_tests::testbed::lookup::{Client, SERVER};
use weft_tests::testbed::tap::Tap;
use weft_tests::testbed::{PATIENCE, Testbed, addresses, eventually};

const MARKER: &[u8] = b"confidential";
const DISCARD_PORT: u16 = 9;

/// Adds a host without an agent as the first host's default router, and returns its index.
async fn add_router(testbed: &mut Testbed) -> usize {
    let router = testbed.add_host().await;
    let address = testbed.hosts[router].address().to_string();
    testbed.hosts[0].run("ip", &["route", "add", "default", "via", &address]);
    router
}

/// Sends markers for a second, and counts those that are readable in `observer`.
async fn markers_seen(sender: &Namespace, to: IpAddr, observer: &Namespace) -> usize {
    let tap = Tap::on(observer);
    let socket = run_in(sender, || UdpSocket::bind("0.0.0.0:0"));
    let socket = socket.expect("the namespace").expect("a socket");
    for _ in 0..20 {
        // An unreachable destination is one of the correct outcomes.
        let _ = socket.send_to(MARKER, (to, DISCARD_PORT));
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
    tap.end().iter().filter(|packet| packet.payload == MARKER).count()
}

#[tokio::test(flavor = "multi_thread")]
async fn endpoint_is_closed_to_the_lan_after_a_ruleset_flush() {
    let mut testbed = cluster(2).await;
    let router = add_router(&mut testbed).await;
    let pair = Pair::attach(&testbed, SECRET).await;
    pair.talk().await;
    testbed.hosts[0].kill();
    let (host, lan) = (&testbed.hosts[0], &testbed.hosts[router]);
    host.run("nft", &["flush", "ruleset"]);
    lan.run("ip", &["route", "add", SECRET_SUBNET, "via", &host.address().to_string()]);
    let (endpoint, address) = (pair.near.0.namespace(), addresses(&pair.near.1)[0]);
    assert!(markers_seen(&lan.namespace, address, &host.namespace).await > 0, "the LAN's route");
    assert_eq!(markers_seen(&lan.namespace, address, endpoint).await, 0, "datagrams from the LAN");
    assert!(markers_seen(pair.far.0.namespace(), address, endpoint).await > 0, "the tunnel");
}

#[tokio::test(flavor = "multi_thread")]
async fn dns_prefers_the_shared_encrypted_network() {
    let testbed = cluster(2).await;
    let (app, db) = (testbed.sandbox("app"), testbed.sandbox("db"));
    // Attach the unencrypted network first. If DNS chose a network by attachment order, it would
    // then return the unencrypted address.
    for (network, interface) in [(PLAIN, "eth0"), (SECRET, "eth1")] {
        for (host, name, sandbox) in [(0, "app", &app), (1, "db", &db)] {
            let place = ["--netns", sandbox.text(), "--ifname", interface];
            testbed.hosts[host].weft(&[["attach", network, "--name", name], place].concat()).done();
        }
    }
    let client = Client::inside(app.namespace(), SERVER, None).expect("a socket");
    let resolve = |name: &str| {
        let answer = client.ask(name, PATIENCE).ok()??;
        Some(answer.addresses).filter(|addresses| !addresses.is_empty())
    };
    eventually("db.plain resolves", async || resolve("db.plain")).await;
    let expected = eventually("db.secret resolves", async || resolve("db.secret")).await;
    for _ in 0..20 {
        assert_eq!(resolve("db").as_ref(), Some(&expected));
    }
    app.reaches(&expected).await;
}

mod tier_long {
    use super::*;

    #[tokio::test(flavor = "multi_thread")]
    async fn encrypted_subnet_never_takes_the_default_route() {
        let mut testbed = cluster(2).await;
        let router = add_router(&mut testbed).await;
        let (host, lan) = (&testbed.hosts[0], &testbed.hosts[router]);
        let (_db, endpoint) = testbed.attach(1, SECRET, "db").await;
        let db = addresses(&endpoint)[0];
        let (app, _) = testbed.attach(0, PLAIN, "app").await;
        let assert_no_leak = async |when: &str| {
            for (name, sender) in [("container", app.namespace()), ("host", &host.namespace)] {
                let outside = IpAddr::from([198, 18, 8, 1]);
                assert!(
                    markers_seen(sender, outside, &lan.namespace).await > 0,
                    "egress of the {name}"
                );
                assert_eq!(
                    markers_seen(sender, db, &lan.namespace).await,
                    0,
                    "from the {name} {when}"
                );
            }
        };
        assert_no_leak("before the first attach").await;
        host.weft(&["attach", SECRET, "--name", "last", "--netns", app.text(), "--ifname", "eth1"])
            .done();
        app.reaches(&[db]).await;
        host.detach("last").await;
        eventually("the host has removed the encrypted network", async || {
            let namespaces = host.kernel().await.observed.namespaces;
            let mut devices = namespaces.values().flat_map(|there| there.vxlans.values());
            devices.all(|device| device.shape.origin == Origin::Host).then_some(())
        })
        .await;
        assert_no_leak("after the last detach").await;
    }
}
