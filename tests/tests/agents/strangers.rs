//! An unauthenticated host on the underlay: it cannot read or replay captured traffic, and its
//! packets change no state.

use std::io::{Read, Write};
use std::net::{IpAddr, SocketAddr, TcpStream, UdpSocket};
use std::time::Duration;

use weft_api::control::{ListFilter, MemberState, NetworkCreate};
use weft_overlay::netlink::namespace::run_in;
use weft_tests::junk::{Junk, Kind};
use weft_tests::testbed::tap::{Carrier, Tap, streams};
use weft_tests::testbed::{GOSSIP_PORT, Host, Testbed, addresses, eventually, knows};

/// A network name to search for in captured packets.
const NAME: &str = "a-name-in-clear";

/// Returns a host's networks, endpoints and members as text.
async fn state(host: &Host) -> String {
    let networks = host.client.networks(&ListFilter::default()).await.expect("networks");
    let endpoints = host.client.endpoints(None, &ListFilter::default()).await.expect("endpoints");
    let members = host.client.members().await.expect("members");
    let members: Vec<_> = members.iter().map(|member| (member.id, member.state)).collect();
    format!("{networks:?} {endpoints:?} {members:?}")
}

async fn counter(host: &Host, name: &str) -> u64 {
    let status = host.client.status().await.expect("status");
    status.counters.get(name).copied().unwrap_or_default()
}

fn gossip(host: &Host) -> SocketAddr {
    SocketAddr::new(host.address(), GOSSIP_PORT)
}

/// Opens a UDP socket on the unauthenticated host.
fn socket(host: &Host) -> UdpSocket {
    let bind = || UdpSocket::bind((IpAddr::from([0, 0, 0, 0]), 0));
    run_in(&host.namespace, bind).expect("the namespace").expect("a socket")
}

/// Replays a captured TCP stream, and returns when the agent has closed the connection.
fn replay(host: &Host, to: SocketAddr, recorded: &[u8]) {
    let dial = || TcpStream::connect(to);
    let mut stream = run_in(&host.namespace, dial).expect("the namespace").expect("a stream");
    stream.set_read_timeout(Some(weft_tests::testbed::PATIENCE)).expect("an option");
    // The agent may close the connection before it has read everything.
    let _ = stream.write_all(recorded);
    let mut answer = Vec::new();
    match stream.read_to_end(&mut answer) {
        Ok(_) => {}
        Err(error) => assert_eq!(error.kind(), std::io::ErrorKind::ConnectionReset, "{error}"),
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn captured_gossip_is_encrypted_and_cannot_be_replayed() {
    let mut testbed = Testbed::cluster(2).await;
    let tap = Tap::on(&testbed.hosts[0].namespace);
    let joiner = testbed.add_host().await;
    testbed.hosts[joiner].start(&[]);
    testbed.hosts[joiner].answers().await;
    testbed.join(joiner).await;
    testbed.settled().await;
    testbed.hosts[0].client.create_network(&NetworkCreate::named(NAME)).await.expect(NAME);
    for host in &testbed.hosts {
        knows(&host.client, NAME).await;
    }
    let (here, one) = testbed.attach(0, NAME, "one").await;
    let (there, two) = testbed.attach(joiner, NAME, "two").await;
    here.reaches(&addresses(&two)).await;
    there.reaches(&addresses(&one)).await;
    let captured = tap.end();

    let target = gossip(&testbed.hosts[0]);
    let is_gossip = |address: SocketAddr| address.port() == GOSSIP_PORT;
    let gossip: Vec<_> =
        captured.iter().filter(|packet| is_gossip(packet.from) || is_gossip(packet.to)).collect();
    let datagrams: Vec<_> = gossip
        .iter()
        .filter(|packet| packet.carrier == Carrier::Udp && packet.to == target)
        .collect();
    let streams = streams(&captured, target);
    assert!(datagrams.len() > 5, "{} datagrams", datagrams.len());
    let lengths: Vec<usize> = streams.iter().map(Vec::len).collect();
    assert!(lengths.iter().any(|length| *length > 100), "the joiner's, at least: {lengths:?}");
    for packet in &gossip {
        let is_name = |window: &[u8]| window == NAME.as_bytes();
        assert!(!packet.payload.windows(NAME.len()).any(is_name), "{packet:?}");
    }

    let outsider = testbed.add_host().await;
    let victim = &testbed.hosts[0];
    let before = state(victim).await;
    let replayed = counter(victim, "gossip_replayed").await;
    let socket = socket(&testbed.hosts[outsider]);
    for packet in &datagrams {
        socket.send_to(&packet.payload, target).expect("it leaves");
    }
    for stream in &streams {
        tokio::task::block_in_place(|| replay(&testbed.hosts[outsider], target, stream));
    }
    eventually("repeats are counted", async || {
        (counter(victim, "gossip_replayed").await > replayed).then_some(())
    })
    .await;
    testbed.settled().await;
    assert_eq!(state(victim).await, before);
    // Replays are also rejected after a restart.
    testbed.hosts[0].stop();
    testbed.hosts[0].start(&[]);
    testbed.hosts[0].answers().await;
    testbed.settled().await;
    for packet in &datagrams {
        socket.send_to(&packet.payload, target).expect("it leaves");
    }
    for stream in &streams {
        tokio::task::block_in_place(|| replay(&testbed.hosts[outsider], target, stream));
    }
    testbed.settled().await;
    assert_eq!(state(&testbed.hosts[0]).await, before);
    here.reaches(&addresses(&two)).await;
}

mod tier_ci {
    use super::*;

    #[tokio::test(flavor = "multi_thread")]
    async fn idle_unauthenticated_connections_do_not_block_a_join() {
        const SILENT: usize = 200;
        let mut testbed = Testbed::cluster(1).await;
        let outsider = testbed.add_host().await;
        let to = gossip(&testbed.hosts[0]);
        let dial = || -> Vec<TcpStream> {
            (0..SILENT).map(|_| TcpStream::connect(to).expect("it listens")).collect()
        };
        let namespace = &testbed.hosts[outsider].namespace;
        let silent =
            tokio::task::block_in_place(|| run_in(namespace, dial)).expect("the namespace");
        let joiner = testbed.add_host().await;
        testbed.hosts[joiner].start(&[]);
        testbed.hosts[joiner].answers().await;
        testbed.join(joiner).await;
        drop(silent);
        let members = testbed.hosts[0].client.members().await.expect("members");
        assert_eq!(members.len(), 2);
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_flood_changes_no_state_and_blocks_no_api_call() {
        const FLOOD: Duration = Duration::from_secs(2);
        let mut testbed = Testbed::cluster(2).await;
        testbed.hosts[0].client.create_network(&NetworkCreate::named("blue")).await.expect("blue");
        let (here, one) = testbed.attach(0, "blue", "one").await;
        let (there, two) = testbed.attach(1, "blue", "two").await;
        here.reaches(&addresses(&two)).await;
        let outsider = testbed.add_host().await;
        let victim = &testbed.hosts[0];
        let before = state(victim).await;
        let cluster = victim.client.status().await.expect("status").cluster.expect("a cluster");
        for kind in [Kind::Noise, Kind::Forged(cluster)] {
            let (socket, to) = (socket(&testbed.hosts[outsider]), gossip(victim));
            let flood = tokio::task::spawn_blocking(move || {
                let (mut junk, mut sent) = (Junk::new(kind), 0);
                // A slow host needs several rounds.
                (0..5).any(|_| {
                    sent += junk.flood(&socket, to, FLOOD).expect("a working socket");
                    sent > 1000
                })
            });
            while !flood.is_finished() {
                victim.client.status().await.expect("it answers");
                tokio::time::sleep(Duration::from_millis(20)).await;
            }
            assert!(flood.await.expect("the flood"), "too few datagrams were sent");
        }
        // Whether the agent reaches its rate limit depends on its speed, so a unit test covers
        // that.
        for name in ["gossip_other_version", "gossip_bad_auth"] {
            assert!(counter(victim, name).await > 0, "{name}");
        }
        // A node that was suspected during the flood recovers.
        eventually("all are alive", async || {
            let mut all = Vec::new();
            for host in &testbed.hosts[..2] {
                all.extend(host.client.members().await.ok()?);
            }
            all.iter().all(|member| member.state == MemberState::Alive).then_some(())
        })
        .await;
        assert_eq!(state(victim).await, before);
        here.reaches(&addresses(&two)).await;
        there.reaches(&addresses(&one)).await;
    }
}
