//! An unauthenticated host on the underlay: it cannot read or replay captured traffic, and its
//! packets change no state.

use std::fs::{File, Permissions};
use std::io::{Read, Write};
use std::net::{IpAddr, SocketAddr, TcpStream, UdpSocket};
use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::time::Duration;

use weft_api::control::{ListFilter, MemberState, NetworkCreate};
use weft_datapath::kernel::namespace::run_in;
use weft_tests::junk::{Junk, Kind};
use weft_tests::testbed::lookup::resolve;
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
    let accepted = testbed.hosts[0].nft("list set inet weft-guard members4").stdout;
    let is_accepted = |host: usize| accepted.contains(&testbed.hosts[host].address().to_string());
    assert!(is_accepted(joiner) && !is_accepted(outsider), "{accepted}");
}

/// Opens idle connections from a host's own address, as its containers and users can.
fn idle_connections(from: &Host, to: SocketAddr, count: usize) -> Vec<TcpStream> {
    let dial = || (0..count).map(|_| TcpStream::connect(to).expect("it listens")).collect();
    tokio::task::block_in_place(|| run_in(&from.namespace, dial)).expect("the namespace")
}

#[tokio::test(flavor = "multi_thread")]
async fn idle_connections_from_a_members_address_block_no_handshake_and_no_scrape() {
    let mut testbed = Testbed::configured(1, "metrics = '0.0.0.0:9464'").await;
    let joiner = testbed.add_host().await;
    testbed.hosts[joiner].start(&[]);
    testbed.hosts[joiner].answers().await;
    let [seed, joiner] = &testbed.hosts[..] else { panic!("two hosts") };
    let metrics = SocketAddr::new(seed.address(), 9464);
    let _idle =
        [(gossip(seed), 100), (metrics, 300)].map(|(to, n)| idle_connections(joiner, to, n));
    let mut handshake = idle_connections(joiner, gossip(seed), 1).remove(0);
    let mut scrape = idle_connections(joiner, metrics, 1).remove(0);
    // The response to a hello of an unknown protocol version is one byte.
    let hello = [b"WEFT\xff".as_slice(), &[0; 65]].concat();
    let get = b"GET /metrics HTTP/1.0\r\n\r\n".to_vec();
    for (stream, request, first) in [(&mut handshake, hello, 2), (&mut scrape, get, b'H')] {
        let mut response = [0];
        stream.set_read_timeout(Some(weft_tests::testbed::PATIENCE)).expect("an option");
        stream.write_all(&request).expect("an open connection");
        stream.read_exact(&mut response).expect("a response");
        assert_eq!(response, [first]);
    }
    testbed.join(1).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn locks_on_readable_files_do_not_delay_dns() {
    let mut testbed = Testbed::cluster(1).await;
    testbed.hosts[0].weft(&["network", "create", "blue"]).done();
    let _first = testbed.container(0, "first", "blue");
    let directory = testbed.hosts[0].run_dir();
    // Releases up to 0.4.0 created this file readable.
    std::fs::set_permissions(directory.join("dns.lock"), Permissions::from_mode(0o644))
        .expect("the resolver's lock file");
    let readable = || {
        let paths =
            std::fs::read_dir(&directory).expect("a directory").flatten().map(|it| it.path());
        paths.filter(|path| path.metadata().is_ok_and(|it| it.is_file() && it.mode() & 0o044 != 0))
    };
    let locks: Vec<_> = readable().map(|path| File::open(path).expect("a file")).collect();
    locks.iter().for_each(|file| file.lock_shared().expect("a lock"));
    testbed.hosts[0].stop();
    testbed.hosts[0].start(&[]);
    testbed.settled().await;
    let second = testbed.container(0, "second", "blue");
    eventually("the new name resolves", async || resolve(second.namespace(), "second")).await;
    assert!(readable().all(|path| !path.ends_with("dns.lock")));
}

#[tokio::test(flavor = "multi_thread")]
async fn an_invitation_in_place_of_a_path_is_not_printed() {
    let testbed = Testbed::cluster(1).await;
    let secret = "a".repeat(90);
    for seeds in [&[][..], &["127.0.0.1"]] {
        let flag = format!("--token-file=weft2-{secret}");
        let ran = testbed.hosts[0].weft(&[&["join", &flag], seeds].concat());
        assert!(ran.code != 0 && !ran.stderr.contains(&secret), "{ran:?}");
    }
}

mod tier_ci {
    use nix::sys::resource::{Resource, getrlimit, setrlimit};

    use super::*;

    #[tokio::test(flavor = "multi_thread")]
    async fn the_web_ui_ends_a_request_whose_body_does_not_arrive() {
        let testbed = Testbed::cluster(1).await;
        let response = weft_tests::testbed::Page::of(&testbed.hosts[0]).post_without_body();
        assert!(response.starts_with("HTTP/1.1 408"), "{response}");
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn replayed_hellos_get_short_replies_and_keep_no_host_from_joining() {
        const HELLO_BYTES: usize = 70;
        let mut testbed = Testbed::cluster(1).await;
        let tap = Tap::on(&testbed.hosts[0].namespace);
        for _ in 0..2 {
            let host = testbed.add_host().await;
            testbed.hosts[host].start(&[]);
            testbed.hosts[host].answers().await;
        }
        testbed.join(1).await;
        let (seed, outsider) = (gossip(&testbed.hosts[0]), testbed.add_host().await);
        let hello = streams(&tap.end(), seed).remove(0)[..HELLO_BYTES].to_vec();
        let (_, most) = getrlimit(Resource::RLIMIT_NOFILE).expect("a limit");
        setrlimit(Resource::RLIMIT_NOFILE, most, most).expect("a limit");
        // This exceeds the number of streams that a node accepts.
        let replay = |_| {
            let mut stream = idle_connections(&testbed.hosts[outsider], seed, 1).remove(0);
            stream.set_read_timeout(Some(weft_tests::testbed::PATIENCE)).expect("an option");
            stream.write_all(&hello).expect("an open connection");
            let length = stream.read(&mut [0; 1024]).expect("a reply");
            assert!((2..=HELLO_BYTES).contains(&length), "{length} bytes");
            stream
        };
        let _open = Vec::from_iter((0..1100).map(replay));
        testbed.join(2).await;
        assert_eq!(counter(&testbed.hosts[0], "overflow_IncomingStreams").await, 0);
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
