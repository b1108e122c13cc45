//! Two sites use the same LAN addresses, and Weft does not confuse their hosts.

use std::net::{IpAddr, SocketAddr, TcpStream, UdpSocket};
use std::time::Duration;

use weft_datapath::kernel::namespace::run_in;
use weft_tests::testbed::{Host, Internet, PATIENCE, Server, Site, bind_in, eventually};

use super::fixture::{Container, NETWORK, advertised, found, home};

fn connects(from: &Host, to: SocketAddr) -> bool {
    let connect = || TcpStream::connect_timeout(&to, Duration::from_secs(1));
    tokio::task::block_in_place(|| run_in(&from.namespace, connect)).expect("the namespace").is_ok()
}

async fn comes_to_connect(from: &Host, to: SocketAddr) {
    eventually(&format!("{} connects to {to}", from.name), async || {
        connects(from, to).then_some(())
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn hosts_with_one_address_stay_distinct_and_a_neighbour_is_no_host() {
    // Both sites have 192.168.1.2 and 192.168.1.3. The first has two nodes. The second has one, and
    // a machine that has the address of a node.
    let sites = [Site::public(), home().hosts(2), home().hosts(2)];
    let (mut testbed, _internet) = Internet::build(&sites).await;
    found(&mut testbed).await;
    for host in 1..=3 {
        testbed.invite_and_join(0, host, &["--mesh"]).done();
    }
    let [public, one, node, other, neighbour] = &testbed.hosts[..] else { panic!("five hosts") };
    assert_eq!([one.address(), node.address()], [other.address(), neighbour.address()]);
    let server = Container::on(&testbed, 0, "web").await;
    let _listener = Server::tcp(server.sandbox.namespace(), "0.0.0.0:80");
    for host in [one, node, other] {
        host.weft(&["expose", NETWORK]).done();
        comes_to_connect(host, (server.address, 80).into()).await;
    }

    // Both hosts send from the same address and port before the server replies to either.
    let socket = bind_in(server.sandbox.namespace(), || UdpSocket::bind("0.0.0.0:53"));
    socket.set_read_timeout(Some(PATIENCE)).unwrap();
    let mut clients = Vec::new();
    for host in [one, other] {
        let client = bind_in(&host.namespace, || UdpSocket::bind((host.address(), 5000)));
        client.send_to(b"?", (server.address, 53)).unwrap();
        let source = socket.recv_from(&mut [0; 8]).unwrap().1;
        assert_eq!(source.ip(), advertised(host).await);
        clients.push((host, client, source));
    }
    for (host, client, source) in clients {
        socket.send_to(host.name.as_bytes(), source).unwrap();
        client.set_read_timeout(Some(PATIENCE)).unwrap();
        let mut reply = [0; 8];
        let length = client.recv(&mut reply).unwrap();
        assert_eq!(&reply[..length], host.name.as_bytes());
    }

    let service = ["service", "create", "web", "--network", NETWORK, "--publish", "8080:80"];
    public.weft(&service).done();
    let port = |at: IpAddr| SocketAddr::new(at, 8080);
    comes_to_connect(neighbour, port(other.address())).await;
    public.enforce(
        "network: blue\nisolate: {ingress: name:web}\nallow:\n- {from: host, to: name:web}\n",
    );
    assert!(!connects(neighbour, port(other.address())), "a neighbour passes for a node");
    for host in [one, node, other] {
        comes_to_connect(host, (server.address, 80).into()).await;
        comes_to_connect(host, port(host.address())).await;
    }
}
