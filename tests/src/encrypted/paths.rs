//! Joins and transfers on paths that are closed or narrow.

use std::net::{IpAddr, UdpSocket};
use std::time::Duration;

use serde_json::Value;
use weft_api::control::CheckStatus;

use super::wire::WIREGUARD_PORT;
use super::{Pair, SECRET, SECRET_SUBNET};
use crate::testbed::{
    Cut, Host, PATIENCE, Sandbox, Testbed, Underlay, addresses, bind_in, eventually, knows,
    transfer,
};

/// The MTU of a container in an encrypted network, on an IPv4 uplink of 1,500 bytes.
const FULL_MTU: u32 = 1390;

/// Starts the agents, and creates an encrypted cluster on the first host.
pub async fn founder_among(underlay: Underlay, hosts: usize) -> Testbed {
    let mut testbed = Testbed::new(underlay).await;
    for _ in 0..hosts {
        testbed.add_host().await;
    }
    testbed.start_agents(&[]).await;
    testbed.hosts[0].weft(&["init"]).done();
    testbed
}

/// Checks that a join fails while WireGuard's port is closed, and that the same invitation works
/// once it is open. No host has a container.
///
/// # Panics
/// The check fails.
pub async fn a_join_tests_the_tunnel() {
    let testbed = founder_among(Underlay::V4, 2).await;
    let [member, new] = &testbed.hosts[..] else { panic!("two hosts") };
    let invitation = testbed.path("invitation").display().to_string();
    member.weft(&["invite", "-o", &invitation]).done();
    let join = || new.weft(&["join", "--token-file", &invitation]);

    testbed.cut(&[Cut::Port(WIREGUARD_PORT)]);
    join().refuses(&["cannot join", "UDP port 7951"]);
    assert_eq!(new.client.status().await.expect("a status").cluster, None);
    member.is_one_of(1).await;

    // An encrypted cluster needs no other port.
    testbed.cut(&[Cut::Port(4789)]);
    let joined = join();
    assert!(joined.code == 0 && !joined.stderr.contains("warning"), "{joined:?}");
    let ping: Value = new.weft(&["ping", "h1", "--json"]).json();
    assert_eq!(ping["address"], format!("{}:{WIREGUARD_PORT}", member.address()));
    assert_eq!(ping["size"], FULL_MTU);
}

/// Checks that large TCP and UDP transfers of both families cross a path that is narrow from the
/// start and then narrows further, and that the pair on a wide path keeps its MTU.
///
/// # Panics
/// The check fails.
pub async fn transfers_cross_a_narrow_path() {
    let testbed = founder_among(Underlay::V4, 3).await;
    testbed.cut(&[Cut::Longer(1, 1492)]);
    let subnets = ["--ipv6", "--subnet", SECRET_SUBNET, "--subnet", "fd61::/64"];
    testbed.hosts[0].weft(&[&["network", "create", SECRET], &subnets[..]].concat()).done();
    for host in [1, 2] {
        testbed.invite_and_join(0, host, &[]).done();
        knows(&testbed.hosts[host].client, SECRET).await;
    }
    let pair = Pair::attach(&testbed, SECRET).await;
    let (_third, third) = testbed.attach(2, SECRET, "third").await;
    exchanges_large_packets(&pair).await;
    testbed.cut(&[Cut::Longer(1, 1300)]);
    exchanges_large_packets(&pair).await;
    pair.near.0.reaches_in_full(&addresses(&third), FULL_MTU).await;
    has_no_tunnel_problem(&testbed.hosts[0]);
    testbed.hosts[0].weft(&["ping", "h2"]).done();
    testbed.hosts[0].weft(&["trace", "secret-near", "secret-far"]).done();
}

/// Checks that doctor finds no fault in a host's tunnels and paths.
///
/// # Panics
/// The check fails.
pub fn has_no_tunnel_problem(host: &Host) {
    let mut checks = host.doctor().checks;
    checks.retain(|it| ["tunnel", "path", "encrypt"].iter().any(|word| it.check.contains(word)));
    assert!(checks.iter().all(|it| it.status == CheckStatus::Ok), "{checks:#?}");
}

/// Sends a megabyte over TCP and large UDP datagrams, in both directions and in each family.
///
/// # Panics
/// A transfer fails.
pub async fn exchanges_large_packets(pair: &Pair) {
    pair.talk().await;
    let (near, far) = (&pair.near.0, &pair.far.0);
    for to in pair.far() {
        // One datagram fits the network's MTU, and the other one needs fragments.
        for bytes in [8000, 1280] {
            let is_echoed = async || echo(near, far, to, bytes);
            eventually(&format!("{bytes} bytes reach {to} and return"), is_echoed).await;
        }
        // TCP comes last, because it would teach the containers the path's MTU.
        transfer(near, far, to, "data", 1 << 20, PATIENCE).await.expect("a complete transfer");
    }
}

/// The first large datagram may be lost, as on any path whose MTU the sender has yet to learn.
fn echo(client: &Sandbox, server: &Sandbox, to: IpAddr, bytes: usize) -> Option<()> {
    let [client, server] = [client, server].map(|sandbox| {
        let socket = bind_in(sandbox.namespace(), || UdpSocket::bind("[::]:0"));
        socket.set_read_timeout(Some(Duration::from_millis(500))).expect("a socket option");
        socket
    });
    let (sent, mut received) = (vec![7; bytes], vec![0; bytes + 1]);
    client.send_to(&sent, (to, server.local_addr().ok()?.port())).ok()?;
    let (length, from) = server.recv_from(&mut received).ok()?;
    server.send_to(&received[..length], from).ok()?;
    let length = client.recv(&mut received).ok()?;
    (received[..length] == sent).then_some(())
}
