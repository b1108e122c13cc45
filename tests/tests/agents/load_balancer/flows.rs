//! Flows keep their backend, and do not disturb each other.

use std::io::{Read, Write};
use std::net::{IpAddr, SocketAddr, TcpListener, TcpStream, UdpSocket};

use weft_datapath::kernel::namespace::run_in;
use weft_tests::testbed::reporter::{self, ATTEMPT};
use weft_tests::testbed::{PATIENCE, connections, eventually};

use super::fixture::{Container, Fixture, PORT, sh};

#[tokio::test(flavor = "multi_thread")]
async fn one_client_port_reaches_a_backend_directly_and_through_its_service() {
    let fixture = Fixture::new().await;
    let (client, backend) = (&fixture.client, fixture.backend(1, "far"));
    for service in fixture.service() {
        client.reaches(service, &["far"]).await;
        let direct = SocketAddr::new(backend.address_like(service), PORT);
        for (port, order) in [(5000, [service, direct]), (5001, [direct, service])] {
            let streams = order.map(|to| client.connect(port, to));
            for stream in streams.iter().chain(&streams) {
                reporter::assert_echoes(stream, 3000);
            }
        }
        let any: IpAddr = if service.is_ipv4() { [0; 4].into() } else { [0; 16].into() };
        let socket = run_in(client.sandbox.namespace(), || UdpSocket::bind((any, 0))).unwrap();
        let socket = socket.expect("a socket");
        socket.set_read_timeout(Some(PATIENCE)).expect("a timeout");
        for to in [direct, service, direct, service, direct] {
            socket.send_to(b"request", to).expect("a route");
            let (_, from) = socket.recv_from(&mut [0; 100]).expect("a reply");
            assert_eq!(from, to);
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_udp_flow_stays_with_its_backend_until_that_leaves_the_service() {
    let fixture = Fixture::new().await;
    let mut first = fixture.backend(1, "first");
    let service = fixture.service()[0];
    fixture.client.reaches(service, &["first"]).await;
    let socket = reporter::udp_socket(fixture.client.sandbox.namespace(), service);
    let ask = || reporter::udp(&socket, 64, ATTEMPT).ok().map(|report| report.server);
    eventually("the flow starts", async || ask()).await;
    let _second = fixture.backend(1, "second");
    fixture.client.reaches(service, &["first", "second"]).await;
    assert!((0..30).all(|_| ask().is_none_or(|server| server == "first")));
    first.server = None;
    eventually("the flow moves", async || ask().filter(|server| server == "second")).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_connecting_client_reaches_another_backend_when_it_retransmits() {
    let fixture = Fixture::new().await;
    let mut first = fixture.backend(1, "first");
    let service = fixture.service()[0];
    fixture.client.reaches(service, &["first"]).await;
    let rule = "type filter hook input priority 0; iifname eth0 tcp dport 80 drop";
    sh(&first.sandbox, &format!("nft 'table inet wall {{ chain c {{ {rule}; }}; }}'"));
    let namespace = fixture.client.sandbox.namespace().try_clone().unwrap();
    let connecting = std::thread::spawn(move || reporter::tcp(&namespace, service, PATIENCE * 2));
    let _second = fixture.backend(1, "second");
    first.server = None;
    assert_eq!(connecting.join().unwrap().expect("a connection").server, "second");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_direct_connection_that_is_older_than_the_service_keeps_its_port() {
    let fixture = Fixture::new().await;
    let (client, backend) = (&fixture.client, fixture.backend(1, "far"));
    let direct = client.connect(5000, (backend.addresses[0], PORT).into());
    let service = fixture.service()[0];
    client.reaches(service, &["far"]).await;
    let balanced = client.connect(5000, service);
    for stream in [&direct, &balanced] {
        reporter::assert_echoes(stream, 3000);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn overlapping_udp_requests_get_replies_from_the_addresses_that_they_went_to() {
    let fixture = Fixture::new().await;
    let (client, backend) = (&fixture.client, fixture.backend(1, "far"));
    let service = fixture.service()[0];
    client.reaches(service, &["far"]).await;
    let bind = |at: &Container| run_in(at.sandbox.namespace(), || UdpSocket::bind("0.0.0.0:7946"));
    let [near, far] = [client, &backend].map(|at| bind(at).unwrap().expect("a free port"));
    let targets = [backend.addresses[0], service.ip()].map(|ip| SocketAddr::new(ip, 7946));
    let receive = |socket: &UdpSocket| {
        socket.set_read_timeout(Some(PATIENCE)).expect("a timeout");
        socket.recv_from(&mut [0; 8]).expect("a datagram").1
    };
    let sources = targets.map(|to| {
        near.send_to(b"request", to).expect("a route");
        receive(&far)
    });
    for (source, to) in sources.into_iter().zip(targets) {
        far.send_to(b"reply", source).expect("a route");
        assert_eq!(receive(&near), to);
    }
}

mod tier_long {
    use std::time::Duration;

    use super::*;

    #[tokio::test(flavor = "multi_thread")]
    async fn a_direct_connection_can_reuse_the_port_of_an_ended_connection_to_the_service() {
        /// Longer than the load balancer reserves the port of a closed connection.
        const PORT_RESERVATION: Duration = Duration::from_secs(62);
        let fixture = Fixture::new().await;
        let (client, backend) = (&fixture.client, fixture.backend(1, "far"));
        for service in fixture.service() {
            client.reaches(service, &["far"]).await;
            reporter::assert_echoes(&client.connect(5000, service), 3000);
        }
        tokio::time::sleep(PORT_RESERVATION).await;
        for service in fixture.service() {
            let direct = SocketAddr::new(backend.address_like(service), PORT);
            let stream = reporter::open(client.sandbox.namespace(), 5000, direct, ATTEMPT);
            let report = reporter::report_of(&stream.expect("the first SYN succeeds"));
            assert_eq!(report.expect("a report").server, "far");
        }
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn idle_connections_outlive_a_flood_of_other_flows() {
        let mut fixture = Fixture::new().await;
        let (client, backend) = (&fixture.client, fixture.backend(1, "far"));
        let service = fixture.service()[0];
        client.reaches(service, &["far"]).await;
        let server = backend.sandbox.namespace();
        let listener =
            run_in(server, || TcpListener::bind(("0.0.0.0", PORT + 1))).unwrap().unwrap();
        let connect = || {
            let to = (service.ip(), PORT + 1).into();
            let stream = reporter::open(client.sandbox.namespace(), 0, to, PATIENCE).unwrap();
            (stream, listener.accept().unwrap().0)
        };
        // The server sends first, because the client's segment would restore an evicted flow.
        let assert_open = |(client, server): &mut (TcpStream, TcpStream)| {
            server.write_all(b"push").expect("the connection is open");
            client.read_exact(&mut [0; 4]).expect("the data arrives");
        };
        let mut idle = connect();
        let heavy = fixture.testbed.container(0, "heavy", "blue");
        reporter::reaches(heavy.namespace(), service).await;
        let hold = |ports| connections::hold(heavy.namespace(), ports, service.ip(), server);
        // Even without an agent, more connections than the table holds leave room for other
        // clients.
        fixture.testbed.hosts[0].freeze();
        hold(2000..35_000);
        let mut late = connect();
        hold(35_000..41_000);
        assert_open(&mut late);
        fixture.testbed.hosts[0].thaw();
        fixture.testbed.hosts[0].finds("services", "container `heavy` in `blue`").await;
        assert_open(&mut idle);
        assert_open(&mut late);
    }
}
