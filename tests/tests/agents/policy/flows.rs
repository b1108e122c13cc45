//! Allowed connections work like any other, and revoked ones stop.

use std::io::{ErrorKind, Read, Write};
use std::net::{SocketAddr, TcpListener, TcpStream, UdpSocket};

use weft_agent_client::views::ServiceView;
use weft_datapath::kernel::namespace::run_in;
use weft_tests::frames::{self, UDP, ethernet, ip, udp};
use weft_tests::policy_suite;
use weft_tests::testbed::policy::Labelled;
use weft_tests::testbed::reporter::{self, ATTEMPT, Reporter};
use weft_tests::testbed::{PATIENCE, Testbed, Underlay, bind_in, connections, eventually};

use super::fixture::{Fixture, POLICY, PORT, weft};

#[tokio::test(flavor = "multi_thread")]
async fn random_policies_agree_with_a_model_on_the_fast_path() {
    policy_suite::agrees(&Testbed::cluster(2).await, &[], 0..12).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn random_policies_agree_with_a_model_on_the_bridge_path() {
    let testbed = Testbed::configured_on(Underlay::V4, 2, "shortcut = false").await;
    policy_suite::agrees(&testbed, &[], 12..24).await;
}

/// Returns the client's and the server's end of a new connection.
fn connect(client: &Labelled, server: &Labelled, port: u16) -> [TcpStream; 2] {
    let listener = run_in(server.namespace(), || TcpListener::bind(server.at(port)));
    let listener = listener.expect("the namespace").expect("a free port");
    let client =
        reporter::open(client.namespace(), 0, server.at(port), PATIENCE).expect("a connection");
    [client, listener.accept().expect("a connection").0]
}

fn passes(mut from: &TcpStream, mut to: &TcpStream, timeout: std::time::Duration) -> bool {
    to.set_read_timeout(Some(timeout)).and(from.write_all(&[1])).expect("an open socket");
    to.read_exact(&mut [0]).is_ok()
}

#[tokio::test(flavor = "multi_thread")]
async fn replies_fragments_and_errors_of_a_service_pass_on_one_host_and_two() {
    for db_host in [0, 1] {
        let fixture = Fixture::on(Testbed::cluster(2).await, db_host).await;
        let service: ServiceView =
            weft(fixture.host(), "service create db --network blue --json").json();
        let everything = "isolate: {ingress: all, egress: all}";
        let policy = POLICY.replace("isolate: {ingress: name:db}", everything);
        fixture.host().enforce(&policy.replace("5432/udp", "5432-5433/udp, icmp"));
        let _servers = [PORT, 22].map(|port| Reporter::start(fixture.db.namespace(), "db", port));
        let (web, intruder) = (fixture.web.namespace(), fixture.intruder.namespace());
        for address in service.addresses.iter().chain(&fixture.db.addresses).copied() {
            let to = SocketAddr::new(address, PORT);
            reporter::reaches(web, to).await;
            fixture.web.sandbox.reaches(&[address]).await;
            reporter::udp(&reporter::udp_socket(web, to), 5000, PATIENCE)
                .expect("a fragmented reply");
            let closed =
                reporter::udp(&reporter::udp_socket(web, (address, PORT + 1).into()), 1, PATIENCE);
            assert_eq!(closed.unwrap_err().kind(), ErrorKind::ConnectionRefused, "{address}");
            assert!(reporter::tcp(intruder, to, ATTEMPT / 4).is_err(), "{to}");
            assert!(reporter::tcp(web, (address, 22).into(), ATTEMPT / 4).is_err(), "{to}");
        }
        // One socket reaches the same backend directly and through the service.
        let socket = run_in(web, || UdpSocket::bind("0.0.0.0:0")).unwrap().unwrap();
        socket.set_read_timeout(Some(PATIENCE)).unwrap();
        for to in [(service.addresses[0], PORT).into(), fixture.db.at(PORT)].repeat(2) {
            socket.send_to(&[0], to).unwrap();
            assert_eq!(socket.recv_from(&mut [0; 100]).expect("a reply").1, to);
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_policy_applies_only_to_its_own_network_and_follows_routes_between_subnets() {
    let fixture = Fixture::new().await;
    weft(fixture.host(), "network create red --subnet 10.95.0.0/24 --subnet 10.95.1.0/24").done();
    let [one, other, far] =
        [(0, "one", "0.9"), (0, "other", "0.10"), (1, "far", "1.9")].map(|(host, name, ip)| {
            fixture.testbed.container(host, name, &format!("red --ip 10.95.{ip}"))
        });
    let policy = "network: red\nisolate: {ingress: all}\nallow: [{from: name:one, to: name:far}]";
    fixture.host().enforce(policy);
    let _server = Reporter::start(far.namespace(), "far", PORT);
    reporter::reaches(one.namespace(), far.at(PORT)).await;
    let socket = reporter::udp_socket(one.namespace(), far.at(PORT));
    eventually("a reply", async || reporter::udp(&socket, 1, ATTEMPT).ok()).await;
    other.sandbox.reaches_none_of(&[far.addresses[0], one.addresses[0]]).await;
    fixture.intruder.sandbox.reaches(&fixture.db.addresses).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn enable_icc_false_keeps_containers_apart_from_the_start() {
    let testbed = Testbed::cluster(2).await;
    let host = &testbed.hosts[0];
    weft(host, "network create blue -o com.docker.network.bridge.enable_icc=false").done();
    let [one, near, far] =
        [(0, "one"), (0, "near"), (1, "far")].map(|(at, name)| testbed.container(at, name, "blue"));
    one.sandbox.reaches(&[testbed.hosts[1].address()]).await;
    one.sandbox.reaches_none_of(&[near.addresses[0], far.addresses[0]]).await;
    assert!(
        weft(host, "policy inspect enable_icc")
            .stdout
            .contains("{from: containers, to: containers}")
    );
    weft(host, "policy rm enable_icc").fails(1, "is reserved for the network option");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_connection_to_a_high_port_that_predates_the_audit_is_learned_and_survives() {
    let fixture = Fixture::new().await;
    let (Fixture { web, intruder, db, .. }, host) = (&fixture, fixture.host());
    // The server's port is above every client port.
    let [client, server] = connect(web, db, 65_000);
    let _listener = bind_in(db.namespace(), || TcpListener::bind(db.at(65_000)));
    host.enforce("network: blue\nmode: audit");
    assert!(passes(&server, &client, PATIENCE) && passes(&client, &server, PATIENCE));
    let _second = connect(web, db, PORT);
    let to_port_zero = ip(intruder.addresses[0], db.addresses[0], UDP, &udp(0, b""));
    frames::send(intruder.namespace(), "eth0", &[ethernet(intruder.mac, db.mac, &to_port_zero)]);
    let learned = weft(host, "policy learn blue").stdout;
    let rules: Vec<_> = learned.lines().filter(|line| line.contains("tcp")).collect();
    assert_eq!(rules, ["  - {from: name:web, to: name:db, ports: [5432/tcp, 65000/tcp]}"]);
    host.enforce(&learned);
    assert!(passes(&server, &client, PATIENCE) && passes(&client, &server, PATIENCE));
}

mod tier_long {
    use super::*;

    #[tokio::test(flavor = "multi_thread")]
    async fn revoked_connections_stay_ended_and_idle_ones_outlive_100_000_other_flows() {
        let fixture = Fixture::new().await;
        let Fixture { web, intruder, db, .. } = &fixture;
        let policy = POLICY.replace("[5432,", "[5432, 50000,");
        // These are older than the policy filter. The high ports do not show which end is the
        // server.
        let mut kept = vec![connect(web, db, PORT), connect(web, db, 50_000), connect(db, web, 80)];
        let mut revoked = vec![connect(intruder, db, 81), connect(intruder, db, 32_769)];
        fixture.host().enforce(&policy.replace("[5432,", "[5432, 82, 61001,"));
        revoked.extend([connect(web, db, 82), connect(web, db, 61_001)]);
        fixture.host().enforce(&policy);
        // Only the flow table shows that `db` is the client of this connection.
        kept.push(connect(db, web, 61_002));
        let check = || {
            assert!(kept.iter().all(|[client, server]| passes(server, client, PATIENCE)
                && passes(client, server, PATIENCE)));
            for [client, server] in &revoked {
                assert!(
                    !passes(server, client, ATTEMPT / 4) && !passes(client, server, ATTEMPT / 4),
                    "{server:?}"
                );
            }
        };
        check();
        let heavy = fixture.testbed.container(1, "heavy", "blue");
        heavy.sandbox.reaches(&web.addresses).await;
        connections::hold(
            heavy.namespace(),
            connections::TOO_MANY,
            web.addresses[0],
            web.namespace(),
        );
        check();
        for host in &fixture.testbed.hosts {
            host.finds("policy", "container `heavy` in `blue`").await;
        }
        check();
    }
}
