//! Tests how long connections last when another host forwards them to the container's host.

use std::io::{Read, Write};
use std::net::{IpAddr, Ipv6Addr, Shutdown, SocketAddr, TcpListener, TcpStream};
use std::sync::atomic::{AtomicBool, Ordering};

use etherparse::TcpHeader;
use socket2::{Domain, Protocol, Socket, Type};
use weft_datapath::kernel::namespace::{Namespace, run_in};
use weft_tests::testbed::reporter::{self, ATTEMPT};
use weft_tests::testbed::{PATIENCE, Testbed, bind_in, connections, eventually, weft_binary};

use super::fixture::{Fixture, NODES, PUBLISHED, sh, weft};

/// Listens on port 82, as soon as an earlier listener has released it.
fn listen(server: &Namespace) -> TcpListener {
    bind_in(server, || TcpListener::bind((Ipv6Addr::UNSPECIFIED, 82)))
}

/// Opens an idle connection through the first node. Returns the client's and the server's end.
async fn idle_connection(fixture: &Fixture) -> (TcpStream, TcpStream) {
    let listener = listen(fixture.web.sandbox.namespace());
    fixture.publish("-p 8082:82").await;
    let to = (fixture.nodes()[0].address(), 8082).into();
    let client = reporter::open(&fixture.outside().namespace, 0, to, PATIENCE).expect("TCP");
    (client, listener.accept().expect("a connection").0)
}

/// Checks that the server can send first on an idle connection. This works only if the flow table
/// still has the entry, because no client packet has recreated it.
#[track_caller]
fn assert_server_can_speak_first((client, server): &mut (TcpStream, TcpStream)) {
    server.write_all(b"push").expect("the connection is open");
    client.read_exact(&mut [0; 4]).expect("the data arrives");
}

/// Sends a segment with a wrong checksum from the server's end. Only the return path acts on it.
fn send_stray(
    from: &Namespace,
    (server, client): (SocketAddr, SocketAddr),
    set: fn(&mut TcpHeader),
) {
    let mut header = TcpHeader::new(server.port(), client.port(), 1, 7);
    set(&mut header);
    let raw = run_in(from, || Socket::new(Domain::IPV4, Type::RAW, Some(Protocol::TCP)));
    let raw = raw.expect("the namespace").expect("a raw socket");
    let [source, to] = [server, client].map(|it| SocketAddr::new(it.ip().to_canonical(), 0));
    raw.bind(&source.into()).expect("the server's address");
    raw.send_to(&header.to_bytes(), &to.into()).expect("the segment is sent");
}

/// Drops and counts the segments that match, in the table `wall`.
fn block(namespace: &Namespace, hook: &str, segments: &str) {
    // A server abandons a handshake if `drop` fails a repeated SYN-ACK, so misdirect that segment.
    let action = if segments.ends_with("syn|ack") { "tcp dport set 9" } else { "drop" };
    let chain = format!("type filter hook {hook} priority 0; {segments} counter {action};");
    sh(namespace, &format!("nft 'table ip wall {{ chain c {{ {chain} }}; }}'"));
}

fn has_blocked(namespace: &Namespace) -> bool {
    !sh(namespace, "nft list table ip wall").contains("packets 0 ")
}

mod tier_ci {
    use super::*;

    #[tokio::test(flavor = "multi_thread")]
    async fn no_connection_is_lost_in_a_rolling_restart_of_the_agents() {
        let mut fixture = Fixture::new().await;
        let mut idle = idle_connection(&fixture).await;
        let (entrances, is_done) = (fixture.entrances(), AtomicBool::new(false));
        let outside = fixture.outside().namespace.try_clone().unwrap();
        let runtime = tokio::runtime::Handle::current();
        let requests = tokio::task::block_in_place(|| {
            std::thread::scope(|scope| {
                let load = scope.spawn(|| {
                    let all = entrances.iter().cycle().take(20_000);
                    let all = all.take_while(|_| !is_done.load(Ordering::Relaxed));
                    all.inspect(|to| drop(reporter::tcp(&outside, **to, PATIENCE).unwrap())).count()
                });
                for node in 0..NODES {
                    fixture.testbed.hosts[node].stop();
                    fixture.testbed.hosts[node].install(&weft_binary());
                    fixture.testbed.hosts[node].start(&[]);
                    runtime.block_on(fixture.testbed.settled());
                }
                is_done.store(true, Ordering::Relaxed);
                load.join().unwrap()
            })
        });
        assert!(requests > entrances.len());
        assert_server_can_speak_first(&mut idle);
    }
}

mod tier_long {
    use super::*;

    #[tokio::test(flavor = "multi_thread")]
    async fn an_idle_connection_outlives_an_upgrade_and_more_unanswered_flows_than_the_tables_hold()
    {
        let testbed = Testbed::cluster_of_last_release(NODES).await;
        let mut fixture = Fixture::on(testbed).await;
        let mut idle = idle_connection(&fixture).await;
        fixture.create_service("-p 8082:82 -p 8083:83 -p 8084:84 -p 8085:85");
        fixture.testbed.upgrade_to(&weft_binary()).await;
        // Make the backend drop the test's packets, so that it sends no TCP resets.
        let silence = "nft 'add table ip t { chain i { type filter hook input priority 0; \
                       tcp dport 83-85 drop; }; }'";
        sh(fixture.web.sandbox.namespace(), silence);
        let outside = fixture.outside();
        let (IpAddr::V4(from), IpAddr::V4(to)) = (outside.address(), fixture.nodes()[0].address())
        else {
            panic!("an IPv4 underlay");
        };
        let open = || Socket::new(Domain::IPV4, Type::RAW, Some(Protocol::TCP));
        let raw = run_in(&outside.namespace, open).unwrap().unwrap();
        for (source, port) in
            (20_000..60_000).flat_map(|one| [8083, 8084, 8085].map(|to| (one, to)))
        {
            let mut header = TcpHeader::new(source, port, 1, 1000);
            header.ack = true;
            header.checksum =
                header.calc_checksum_ipv4_raw(from.octets(), to.octets(), &[]).unwrap();
            // A raw socket does not block when its buffer is full. It fails with ENOBUFS.
            let send =
                async || match raw.send_to(&header.to_bytes(), &SocketAddr::from((to, 0)).into()) {
                    Err(error) if error.raw_os_error() == Some(nix::libc::ENOBUFS) => None,
                    sent => Some(sent.unwrap()),
                };
            eventually("the segment is sent", send).await;
        }
        assert_server_can_speak_first(&mut idle);
        fixture.nodes()[1].finds_well("host-access").await;
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_full_flow_table_costs_only_the_heaviest_client_its_connections() {
        let fixture = Fixture::new().await;
        let (mut idle, nodes) = (idle_connection(&fixture).await, fixture.nodes());
        let ports = connections::PORTS.map(|port| format!("-p {port}:{port}")).join(" ");
        fixture.create_service(&format!("-p 8082:82 -p 8081:80 {ports}"));
        let (heavy, server) = (&nodes[2], fixture.web.sandbox.namespace());
        let entrance = nodes[0].address();
        reporter::reaches(&heavy.namespace, (entrance, 8081).into()).await;
        let listener = listen(server);
        let client =
            reporter::open(&heavy.namespace, 0, (entrance, 8082).into(), PATIENCE).unwrap();
        let mut evicted = (client, listener.accept().unwrap().0);
        connections::hold(&heavy.namespace, connections::TOO_MANY, entrance, server);
        nodes[1].finds("host-access", "container `web` in `blue`").await;
        assert_server_can_speak_first(&mut idle);
        // A segment from the client restores an evicted connection.
        evicted.0.write_all(b"ping").unwrap();
        assert_server_can_speak_first(&mut evicted);
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn one_client_port_through_two_nodes_does_not_end_the_first_connection() {
        const CLIENT_PORT: u16 = 15_001;
        let fixture = Fixture::new().await;
        fixture.publish("").await;
        let outside = &fixture.outside().namespace;
        let through = |node: usize| SocketAddr::new(fixture.nodes()[node].address(), PUBLISHED);
        // Connect from one client port through two different nodes. The second connection must fail
        // while the first is open. The backend runs on node 1.
        for (port, (first, second)) in (CLIENT_PORT..).zip([(0, 2), (0, 1), (1, 0)]) {
            let open = reporter::open(outside, port, through(first), PATIENCE).unwrap();
            reporter::report_of(&open).unwrap();
            assert!(reporter::open(outside, port, through(second), ATTEMPT).is_err());
            reporter::assert_echoes(&open, 100);
            drop(open);
            let reuse = async || reporter::open(outside, port, through(second), ATTEMPT).ok();
            reporter::report_of(&eventually("the port is free again", reuse).await).unwrap();
        }
        let doctor = weft(&fixture.nodes()[1], "doctor --json").stdout;
        assert!(doctor.contains("connection attempts were dropped"), "{doctor}");
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_late_ack_of_a_closed_connection_does_not_block_its_client_port() {
        const CLIENT_PORT: u16 = 15_001;
        let fixture = Fixture::new().await;
        fixture.publish("").await;
        let (outside, server) = (&fixture.outside().namespace, fixture.web.sandbox.namespace());
        let [first, second] = [0, 2].map(|node| fixture.nodes()[node].address());
        let open =
            |node, timeout| reporter::open(outside, CLIENT_PORT, (node, PUBLISHED).into(), timeout);
        let mut closed = open(first, PATIENCE).unwrap();
        closed.shutdown(Shutdown::Write).unwrap();
        closed.read_to_end(&mut Vec::new()).unwrap();

        // Like a server that still waits for the last ACK, this one does not accept the next SYN.
        let from = format!("tcp sport {CLIENT_PORT}");
        let rules = format!("{from} tcp window 7 counter drop; {from} tcp flags syn drop");
        let chain = format!("chain c {{ type filter hook input priority 0; {rules}; }}");
        sh(server, &format!("nft 'table ip wall {{ {chain}; }}'"));
        // The second attempt stands for a retransmission of that SYN.
        for _ in 0..2 {
            assert!(open(second, ATTEMPT).is_err());
        }
        // The ACK has arbitrary sequence numbers and no checksum.
        for setting in ["tcp_be_liberal=1", "checksum=0"] {
            let command = format!("sysctl -qw net.netfilter.nf_conntrack_{setting}");
            sh(&fixture.nodes()[0].namespace, &command);
        }
        let ack = TcpHeader { ack: true, ..TcpHeader::new(CLIENT_PORT, PUBLISHED, 1, 7) };
        let raw = run_in(outside, || Socket::new(Domain::IPV4, Type::RAW, Some(Protocol::TCP)));
        raw.unwrap().unwrap().send_to(&ack.to_bytes(), &SocketAddr::new(first, 0).into()).unwrap();
        eventually("the ACK arrives", async || {
            sh(server, "nft list table ip wall").find("packets 1 ")
        })
        .await;
        sh(server, "nft delete table ip wall");

        reporter::report_of(&open(second, PATIENCE).expect("the port is free")).unwrap();
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_connection_survives_a_stray_reset_and_a_syn_through_another_node() {
        let fixture = Fixture::new().await;
        let mut idle = idle_connection(&fixture).await;
        let (outside, server) = (&fixture.outside().namespace, fixture.web.sandbox.namespace());
        let ends = (idle.1.local_addr().unwrap(), idle.1.peer_addr().unwrap());
        send_stray(server, ends, |header| header.rst = true);
        block(server, "input", "tcp dport 82 tcp flags == syn");
        let second = SocketAddr::new(fixture.nodes()[2].address(), 8082);
        eventually("the SYN arrives", async || {
            assert!(reporter::open(outside, ends.1.port(), second, ATTEMPT).is_err());
            has_blocked(server).then_some(())
        })
        .await;
        // The handshake counts as stalled after `OPENING_GUARD`.
        tokio::time::sleep(std::time::Duration::from_secs(3)).await;
        idle.0.write_all(b"ping").unwrap();
        assert_server_can_speak_first(&mut idle);
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_reused_client_port_does_not_inherit_a_late_fin() {
        let fixture = Fixture::new().await;
        let (mut client, closed) = idle_connection(&fixture).await;
        let (outside, server) = (&fixture.outside().namespace, fixture.web.sandbox.namespace());
        let ends = (closed.local_addr().unwrap(), closed.peer_addr().unwrap());
        socket2::SockRef::from(&closed).set_linger(Some(std::time::Duration::ZERO)).unwrap();
        drop(closed);
        client.read_exact(&mut [0]).unwrap_err();
        let listener = listen(server);
        let through = |node: usize| SocketAddr::new(fixture.nodes()[node].address(), 8082);

        // Without repeated SYNs, the third node would forget the handshake after a second. Whether
        // the first or the last timeout policy applies depends on the kernel.
        let [before, after] = ["forward", "postrouting"].map(|hook| {
            format!("chain {hook} {{ type filter hook {hook} priority 200; ct timeout set t; }};")
        });
        let policy = "ct timeout t { protocol tcp; policy = { syn_sent: 120 }; };";
        let table = format!("nft 'table ip slow {{ {policy} {before} {after} }}'");
        sh(&fixture.nodes()[2].namespace, &table);

        // The FIN passes between the last SYN and the SYN-ACK.
        block(server, "output", "tcp sport 82 tcp flags == syn|ack");
        let (from, to, port) = (outside.try_clone().unwrap(), through(2), ends.1.port());
        let opening = std::thread::spawn(move || reporter::open(&from, port, to, PATIENCE));
        eventually("the SYN arrives", async || has_blocked(server).then_some(())).await;
        block(outside, "output", "tcp dport 8082 tcp flags == syn");
        send_stray(server, ends, |header| header.fin = true);
        sh(server, "nft delete table ip wall");
        let mut reopened = (opening.join().unwrap().unwrap(), listener.accept().unwrap().0);
        sh(outside, "nft delete table ip wall");

        // A half-closed connection keeps its client port.
        reopened.0.shutdown(Shutdown::Write).unwrap();
        reopened.1.read_to_end(&mut Vec::new()).unwrap();
        block(server, "input", "tcp dport 82 tcp flags == syn");
        assert!(reporter::open(outside, port, through(0), ATTEMPT).is_err());
        assert!(!has_blocked(server), "the second SYN has reached the server");
        assert_server_can_speak_first(&mut reopened);
    }
}
