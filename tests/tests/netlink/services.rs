//! Virtual addresses: connections of a sandbox to one go to whoever stands behind it.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr, TcpListener, TcpStream, UdpSocket};
use std::thread;

use weft_overlay::netlink::namespace::run_in;
use weft_overlay::netlink::nft::services::{ServiceBackends, Services};

use crate::bed::{Endpoint, Underlay, sh, three_hosts, v4, v6};
use crate::egress::listed;
use crate::wire::PATIENCE;

const PORT: u16 = 80;

/// Accepts streams in an endpoint, and sends each the address that it came from and its own number.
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

/// Connects some times; who answered, and which addresses they saw.
fn connects(from: &Endpoint, to: IpAddr, times: usize) -> (BTreeSet<String>, BTreeSet<String>) {
    let connect = || {
        let address = SocketAddr::new(to, PORT);
        let answers = (0..times).map(|_| {
            let mut stream = TcpStream::connect_timeout(&address, PATIENCE).unwrap();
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

fn behind(services: &[(IpAddr, &[IpAddr])]) -> ServiceBackends {
    services.iter().map(|(address, all)| (*address, all.iter().copied().collect())).collect()
}

#[tokio::test(flavor = "multi_thread")]
async fn a_virtual_address_leads_to_all_behind_it_and_clients_keep_theirs() {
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
    services.serve(&behind(&all)).await.unwrap();
    for (address, own) in [(virtual4, client.v4), (virtual6, client.v6)] {
        let (answered, seen) = connects(client, address, 40);
        assert_eq!(answered, ["1", "2"].map(str::to_owned).into());
        assert_eq!(seen, [own.to_string()].into());
    }
    // One of them leaves, and the client itself comes.
    services.serve(&behind(&[(virtual4, &[client.v4, two.v4])])).await.unwrap();
    let (answered, seen) = connects(client, virtual4, 40);
    assert_eq!(
        (answered, seen),
        (["0", "2"].map(str::to_owned).into(), [client.v4.to_string()].into())
    );
    // Others behind the same address, with the table there and with it taken away.
    for (behind_it, answers) in [(&[one.v4][..], ["1"]), (&[two.v4][..], ["2"])] {
        services.serve(&behind(&[(virtual4, behind_it)])).await.unwrap();
        assert_eq!(connects(client, virtual4, 10).0, answers.map(str::to_owned).into());
        run_in(&client.sandbox, || {
            std::process::Command::new("nft").args(["flush", "ruleset"]).status()
        })
        .unwrap()
        .unwrap();
    }
    services.serve(&behind(&[(virtual4, &[client.v4, two.v4])])).await.unwrap();
    // Whoever writes next, and knows of nothing, replaces it.
    drop(services);
    connects(client, virtual4, 1);
    let mut services = Services::open(&client.sandbox).await.unwrap();
    services.serve(&behind(&[(virtual4, &[one.v4])])).await.unwrap();
    assert_eq!(connects(client, virtual4, 10).0, ["1".to_owned()].into());
    // A connection stays when nobody is led any more, also where nothing else tracks it.
    let address = SocketAddr::new(virtual4, PORT);
    let open = || TcpStream::connect_timeout(&address, PATIENCE);
    let mut stream = run_in(&client.sandbox, open).unwrap().unwrap();
    stream.set_read_timeout(Some(PATIENCE)).unwrap();
    services.serve(&BTreeMap::new()).await.unwrap();
    assert!(!services.stand().await.unwrap());
    std::io::Write::write_all(&mut stream, b"more").unwrap();
    stream.shutdown(std::net::Shutdown::Write).unwrap();
    let mut answer = String::new();
    std::io::Read::read_to_string(&mut stream, &mut answer).unwrap();
    assert_eq!(answer, format!("1 {}", client.v4));
    services.remove().await.unwrap();
    assert!(!listed(&client.sandbox, "list ruleset").contains("weft-services"));
}

#[tokio::test(flavor = "multi_thread")]
async fn datagrams_of_one_socket_do_not_go_on_to_who_is_gone() {
    let (_bed, endpoints) = three_hosts(Underlay::V4).await;
    let [client, one, two] = &endpoints[..] else { panic!("three endpoints") };
    serve(one, 1);
    serve(two, 2);
    let virtual4 = v4(9, 9);
    let mut services = Services::open(&client.sandbox).await.unwrap();
    services.serve(&behind(&[(virtual4, &[one.v4])])).await.unwrap();
    let socket = run_in(&client.sandbox, || UdpSocket::bind("0.0.0.0:0")).unwrap().unwrap();
    socket.set_read_timeout(Some(PATIENCE)).unwrap();
    let asks = || {
        let mut answer = [0];
        socket.send_to(b"who", (virtual4, PORT)).unwrap();
        socket.recv_from(&mut answer).unwrap();
        answer[0]
    };
    assert_eq!((asks(), asks()), (1, 1));
    services.serve(&behind(&[(virtual4, &[one.v4, two.v4])])).await.unwrap();
    assert_eq!(asks(), 1, "who is there keeps his clients");
    services.serve(&behind(&[(virtual4, &[two.v4])])).await.unwrap();
    assert!(services.any_waits());
    services.end_waiting().await.unwrap();
    assert_eq!((asks(), services.any_waits()), (2, false));
    // Who asks while nobody is there is heard by the next.
    services.serve(&BTreeMap::new()).await.unwrap();
    services.end_waiting().await.unwrap();
    socket.send_to(b"who", (virtual4, PORT)).unwrap();
    services.serve(&behind(&[(virtual4, &[one.v4])])).await.unwrap();
    services.end_waiting().await.unwrap();
    assert_eq!(asks(), 1);
}

#[tokio::test(flavor = "multi_thread")]
async fn who_is_behind_a_container_that_routes_reaches_virtual_addresses_too() {
    let (_bed, endpoints) = three_hosts(Underlay::V4).await;
    let [client, router, server] = &endpoints[..] else { panic!("three endpoints") };
    serve(server, 2);
    let address = v4(9, 9);
    sh(&client.sandbox, &format!("ip route add {address} via {}", router.v4));
    sh(&router.sandbox, "sysctl -qw net.ipv4.ip_forward=1");
    let hides =
        "add table ip vpn { chain c { type nat hook postrouting priority 0; masquerade; }; }";
    listed(&router.sandbox, hides);
    let mut services = Services::open(&router.sandbox).await.unwrap();
    services.serve(&behind(&[(address, &[server.v4])])).await.unwrap();
    assert_eq!(connects(client, address, 1).0, ["2".to_owned()].into());
}
