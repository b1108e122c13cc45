//! Service load balancing: a sandbox's connections to a virtual IP go to its backends.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr, TcpListener, TcpStream, UdpSocket};
use std::sync::mpsc::{self, TryRecvError};
use std::thread;

use weft_datapath::firewall::services::{ServiceBackends, Services};
use weft_datapath::kernel::namespace::run_in;

use crate::bed::{Endpoint, Underlay, sh, three_hosts, v4, v6};
use crate::egress::listed;
use crate::wire::TIMEOUT;

const PORT: u16 = 80;

/// Runs TCP and UDP servers in an endpoint. Both respond with `number`, and TCP adds the client's
/// address.
fn serve(endpoint: &Endpoint, number: u8) {
    let any = SocketAddr::new("::".parse().unwrap(), PORT);
    let listener = run_in(&endpoint.sandbox, || TcpListener::bind(any)).unwrap().unwrap();
    let socket = run_in(&endpoint.sandbox, || UdpSocket::bind(any)).unwrap().unwrap();
    thread::spawn(move || {
        for stream in listener.incoming() {
            let mut stream = stream.unwrap();
            std::io::Read::read_to_end(&mut stream, &mut Vec::new()).unwrap();
            let from = stream.peer_addr().unwrap().ip().to_canonical();
            std::io::Write::write_all(&mut stream, format!("{number} {from}").as_bytes()).unwrap();
        }
    });
    thread::spawn(move || {
        while let Ok((_, from)) = socket.recv_from(&mut [0; 8]) {
            socket.send_to(&[number], from).unwrap();
        }
    });
}

/// Connects `times` times. Returns the backends' numbers and the client addresses that they saw.
fn connects(from: &Endpoint, to: IpAddr, times: usize) -> (BTreeSet<String>, BTreeSet<String>) {
    let connect = || {
        let address = SocketAddr::new(to, PORT);
        let answers = (0..times).map(|_| {
            let mut stream = TcpStream::connect_timeout(&address, TIMEOUT).unwrap();
            stream.shutdown(std::net::Shutdown::Write).unwrap();
            let mut text = String::new();
            std::io::Read::read_to_string(&mut stream, &mut text).unwrap();
            let (number, seen) = text.split_once(' ').unwrap();
            (number.to_owned(), seen.to_owned())
        });
        answers.unzip()
    };
    run_in(&from.sandbox, connect).unwrap()
}

fn backends(services: &[(IpAddr, &[IpAddr])]) -> ServiceBackends {
    services.iter().map(|(address, all)| (*address, all.iter().copied().collect())).collect()
}

#[tokio::test(flavor = "multi_thread")]
async fn virtual_ip_reaches_all_backends_and_preserves_the_client_address() {
    let (_bed, endpoints) = three_hosts(Underlay::V4).await;
    let [client, one, two] = &endpoints[..] else { panic!("three endpoints") };
    for (number, endpoint) in (0..).zip(&endpoints) {
        serve(endpoint, number);
    }
    let (virtual4, virtual6) = (v4(9, 9), v6(9, 9));
    let mut services = Services::open(&client.sandbox).await.unwrap();
    services.serve(&BTreeMap::new()).await.unwrap();
    assert!(!listed(&client.sandbox, "list ruleset").contains("weft-services"));
    let all = [(virtual4, &[one.v4, two.v4][..]), (virtual6, &[one.v6, two.v6][..])];
    services.serve(&backends(&all)).await.unwrap();
    for (address, own) in [(virtual4, client.v4), (virtual6, client.v6)] {
        let (answered, seen) = connects(client, address, 40);
        assert_eq!(answered, ["1", "2"].map(str::to_owned).into());
        assert_eq!(seen, [own.to_string()].into());
    }
    // One backend is removed, and the client itself becomes a backend.
    services.serve(&backends(&[(virtual4, &[client.v4, two.v4])])).await.unwrap();
    let (answered, seen) = connects(client, virtual4, 40);
    assert_eq!(
        (answered, seen),
        (["0", "2"].map(str::to_owned).into(), [client.v4.to_string()].into())
    );
    // Replace the backends, first while the table exists and then after it was flushed.
    for (replacement, answers) in [(&[one.v4][..], ["1"]), (&[two.v4][..], ["2"])] {
        services.serve(&backends(&[(virtual4, replacement)])).await.unwrap();
        assert_eq!(connects(client, virtual4, 10).0, answers.map(str::to_owned).into());
        run_in(&client.sandbox, || {
            std::process::Command::new("nft").args(["flush", "ruleset"]).status()
        })
        .unwrap()
        .unwrap();
    }
    services.serve(&backends(&[(virtual4, &[client.v4, two.v4])])).await.unwrap();
    // A new `Services` instance, which knows nothing of the existing nftables table, replaces the
    // table.
    drop(services);
    connects(client, virtual4, 1);
    let mut services = Services::open(&client.sandbox).await.unwrap();
    services.serve(&backends(&[(virtual4, &[one.v4])])).await.unwrap();
    assert_eq!(connects(client, virtual4, 10).0, ["1".to_owned()].into());
    // An open connection survives the removal of all services, even if no other rule enables
    // conntrack.
    let address = SocketAddr::new(virtual4, PORT);
    let open = || TcpStream::connect_timeout(&address, TIMEOUT);
    let mut stream = run_in(&client.sandbox, open).unwrap().unwrap();
    stream.set_read_timeout(Some(TIMEOUT)).unwrap();
    services.serve(&BTreeMap::new()).await.unwrap();
    assert!(!services.is_installed().await.unwrap());
    std::io::Write::write_all(&mut stream, b"more").unwrap();
    stream.shutdown(std::net::Shutdown::Write).unwrap();
    let mut answer = String::new();
    std::io::Read::read_to_string(&mut stream, &mut answer).unwrap();
    assert_eq!(answer, format!("1 {}", client.v4));
    services.remove().await.unwrap();
    assert!(!listed(&client.sandbox, "list ruleset").contains("weft-services"));
}

#[tokio::test(flavor = "multi_thread")]
async fn no_connection_misses_the_rules_while_other_services_change() {
    let (_bed, endpoints) = three_hosts(Underlay::V4).await;
    let client = &endpoints[0];
    let all = [(v4(9, 9), &[client.v4][..]), (v4(9, 10), &[client.v4][..])];
    let mut services = Services::open(&client.sandbox).await.unwrap();
    services.serve(&backends(&all)).await.unwrap();
    let (running, stop) = mpsc::channel::<()>();
    let connect = move || {
        let listener = TcpListener::bind(("0.0.0.0", PORT))?;
        let mut opened = 0;
        while stop.try_recv() == Err(TryRecvError::Empty) {
            let stream = TcpStream::connect_timeout(&(v4(9, 9), PORT).into(), TIMEOUT)?;
            // A reset frees the client's port at once.
            socket2::SockRef::from(&stream).set_linger(Some(std::time::Duration::ZERO))?;
            drop((stream, listener.accept()?));
            opened += 1;
        }
        std::io::Result::Ok(opened)
    };
    let sandbox = client.sandbox.try_clone().unwrap();
    let connections = thread::spawn(move || run_in(&sandbox, connect).unwrap());
    for round in 0..2000 {
        services.serve(&backends(&all[..=round % 2])).await.unwrap();
    }
    drop(running);
    assert!(connections.join().unwrap().expect("every connection opens") > 100);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_table_that_another_program_changed_is_recreated() {
    let (_bed, endpoints) = three_hosts(Underlay::V4).await;
    let client = &endpoints[0];
    serve(client, 0);
    for damage in [
        "add table ip weft-services { chain output-first { type filter hook input priority 0; }; }",
        "add table ip weft-services { flags dormant; }",
    ] {
        listed(&client.sandbox, damage);
        let mut services = Services::open(&client.sandbox).await.unwrap();
        services.serve(&backends(&[(v4(9, 9), &[client.v4])])).await.unwrap();
        assert_eq!(connects(client, v4(9, 9), 1).0, ["0".to_owned()].into(), "{damage}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn udp_flow_leaves_a_removed_backend() {
    let (_bed, endpoints) = three_hosts(Underlay::V4).await;
    let [client, one, two] = &endpoints[..] else { panic!("three endpoints") };
    serve(one, 1);
    serve(two, 2);
    let virtual4 = v4(9, 9);
    let mut services = Services::open(&client.sandbox).await.unwrap();
    services.serve(&backends(&[(virtual4, &[one.v4])])).await.unwrap();
    let socket = run_in(&client.sandbox, || UdpSocket::bind("0.0.0.0:0")).unwrap().unwrap();
    socket.set_read_timeout(Some(TIMEOUT)).unwrap();
    let asks = || {
        let mut answer = [0];
        socket.send_to(b"who", (virtual4, PORT)).unwrap();
        socket.recv_from(&mut answer).unwrap();
        answer[0]
    };
    assert_eq!((asks(), asks()), (1, 1));
    services.serve(&backends(&[(virtual4, &[one.v4, two.v4])])).await.unwrap();
    assert_eq!(asks(), 1, "an existing backend keeps its flows");
    services.serve(&backends(&[(virtual4, &[two.v4])])).await.unwrap();
    assert!(services.any_waits());
    services.end_waiting().await.unwrap();
    assert_eq!((asks(), services.any_waits()), (2, false));
    // A UDP client that sends while the service has no backend reaches the backend that is added
    // next.
    services.serve(&BTreeMap::new()).await.unwrap();
    services.end_waiting().await.unwrap();
    socket.send_to(b"who", (virtual4, PORT)).unwrap();
    services.serve(&backends(&[(virtual4, &[one.v4])])).await.unwrap();
    services.end_waiting().await.unwrap();
    assert_eq!(asks(), 1);
}

#[tokio::test(flavor = "multi_thread")]
async fn client_behind_a_router_container_reaches_virtual_ips() {
    let (_bed, endpoints) = three_hosts(Underlay::V4).await;
    let [client, router, server] = &endpoints[..] else { panic!("three endpoints") };
    serve(server, 2);
    let address = v4(9, 9);
    sh(&client.sandbox, &format!("ip route add {address} via {}", router.v4));
    sh(&router.sandbox, "sysctl -qw net.ipv4.ip_forward=1");
    let masquerade =
        "add table ip vpn { chain c { type nat hook postrouting priority 0; masquerade; }; }";
    listed(&router.sandbox, masquerade);
    let mut services = Services::open(&router.sandbox).await.unwrap();
    services.serve(&backends(&[(address, &[server.v4])])).await.unwrap();
    assert_eq!(connects(client, address, 1).0, ["2".to_owned()].into());
}
