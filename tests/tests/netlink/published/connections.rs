//! Connections through published ports behave like direct ones.

use std::io::{Read, Write};
use std::net::Shutdown;
use std::time::Duration;

use socket2::{Domain, Socket, Type};

use super::*;
use crate::bed::sh;

const PUBLISHED: [&str; 2] = ["203.0.113.1:8080", "[2001:db8:9::1]:8080"];

fn udp(namespace: &Namespace, port: u16) -> UdpSocket {
    let socket = bind_in(namespace, || UdpSocket::bind(("::", port)));
    socket.set_read_timeout(Some(TIMEOUT)).unwrap();
    socket
}

/// Returns the client's and the server's end.
fn connect(fixture: &Fixture, to: &str) -> (TcpStream, TcpStream) {
    let to = to.parse().unwrap();
    let (sandbox, address) = fixture.served(to);
    let listener = bind_in(sandbox, || TcpListener::bind(address));
    let client = run_in(&fixture.outside, || TcpStream::connect_timeout(&to, TIMEOUT));
    let client = client.unwrap().unwrap();
    client.set_read_timeout(Some(TIMEOUT)).unwrap();
    (client, listener.accept().unwrap().0)
}

fn responds((client, server): &mut (TcpStream, TcpStream)) {
    server.write_all(b"response").unwrap();
    client.read_exact(&mut [0; 8]).expect("the response arrives");
}

#[tokio::test]
async fn a_udp_client_that_keeps_its_port_follows_the_published_port() {
    let mut fixture = Fixture::new().await;
    assert!(crate::wire::pings(&fixture.outside, ip("2001:db8:9::1")));
    let client = udp(&fixture.outside, 0);
    let send = || PUBLISHED.map(|to| client.send_to(b"log", to).unwrap());
    // The client starts sending before the first container exists.
    send();
    for number in [11, 12] {
        fixture.endpoint = fixture.host().join(number).await;
        let server = udp(&fixture.endpoint.sandbox, 80);
        fixture.publish(Protocol::Udp, one(8080)).await;
        for _ in send() {
            server.recv(&mut [0; 8]).expect("the current container receives");
        }
        fixture.host().apply(vec![KernelOp::RemovePublished { endpoint: ID }]).await;
        let on_host = udp(&fixture.host().namespace, 8080);
        for _ in send() {
            on_host.recv(&mut [0; 8]).expect("the port is the host's again");
        }
        // Close the socket and wait until the port is free. A child process that another test
        // forked may hold a copy of the socket for a moment.
        drop(on_host);
        let free = "while grep -q ':1F90 ' /proc/net/udp6; do sleep 0.01; done";
        sh(&fixture.host().namespace, free);
    }
}

#[tokio::test]
async fn a_half_closed_connection_outlasts_the_hosts_conntrack_timeouts() {
    let mut fixture = Fixture::new().await;
    let short = ["fin_wait", "close_wait"]
        .map(|state| (format!("netfilter/nf_conntrack_tcp_timeout_{state}"), "1"));
    sysctl::write_all(&fixture.host().namespace, &short).unwrap();
    // Recreate Weft's nftables rules, so that the short timeouts above take effect. Weft's
    // conntrack timeout policy copies the host's timeouts only when the policy is created.
    sh(&fixture.host().namespace, "nft flush ruleset");
    let way = fixture.host().way_out();
    fixture.host().apply(vec![KernelOp::EnsureWayOut { namespace: NETWORK.to_owned(), way }]).await;
    fixture.publish(Protocol::Tcp, one(8080)).await;
    let mut connections = PUBLISHED.map(|to| connect(&fixture, to));
    for (client, _) in &connections {
        client.shutdown(Shutdown::Write).unwrap();
    }
    tokio::time::sleep(Duration::from_secs(2)).await;
    connections.iter_mut().for_each(responds);
}

#[tokio::test]
async fn a_segment_out_of_window_does_not_reset_the_connection() {
    let mut fixture = Fixture::new().await;
    fixture.publish(Protocol::Tcp, one(8080)).await;
    let open = || Socket::new(Domain::IPV4, Type::RAW, Some(socket2::Protocol::TCP));
    let mut raw = run_in(&fixture.outside, open).unwrap().unwrap();
    let mut connection = connect(&fixture, PUBLISHED[0]);
    let mut syn_ack = [0; 40];
    raw.read_exact(&mut syn_ack).unwrap();
    let number = |at: usize| u32::from_be_bytes(*syn_ack[at..].first_chunk().unwrap());
    // Build a TCP ACK whose sequence number is far outside the window. The header's words are:
    // ports, sequence number, acknowledgement number, flags and window, and checksum.
    let (sequence, acknowledged) = (number(28).wrapping_add(1 << 30), number(24).wrapping_add(1));
    let mut header = [number(20).rotate_left(16), sequence, acknowledged, 0x5010_ffff, 0];
    let words = header.into_iter().chain([number(12), number(16), 6, 20]);
    header[4] = u32::try_from(0xffff - words.map(u64::from).sum::<u64>() % 0xffff).unwrap() << 16;
    let to = connection.0.peer_addr().unwrap().into();
    raw.send_to(header.map(u32::to_be_bytes).as_flattened(), &to).unwrap();
    responds(&mut connection);
}

#[tokio::test]
async fn the_client_address_is_kept_beside_the_masquerade_rule_of_portmap() {
    let mut fixture = Fixture::new().await;
    fixture.publish(Protocol::Tcp, one(8080)).await;
    let rule = "iptables-nft -t nat -A POSTROUTING -m mark --mark 0x2000/0x2000 -j MASQUERADE";
    sh(&fixture.host().namespace, rule);
    assert_eq!(fixture.tcp(&fixture.outside, PUBLISHED[0]).unwrap(), ip("203.0.113.9"));
}

#[tokio::test]
async fn a_saved_ruleset_loads_again() {
    let mut fixture = Fixture::new().await;
    fixture.publish(Protocol::Tcp, one(8080)).await;
    let mut connection = connect(&fixture, PUBLISHED[0]);
    let reload = r#"printf 'flush ruleset\n%s\n' "$(nft list ruleset)" | nft -f -"#;
    sh(&fixture.host().namespace, reload);
    responds(&mut connection);
    responds(&mut connect(&fixture, PUBLISHED[1]));
    fixture.host().apply(vec![KernelOp::RemovePublished { endpoint: ID }]).await;
}
