//! The simulated internet behaves as its description says. Tests of NAT traversal rely on that.

use std::net::{IpAddr, SocketAddr, UdpSocket};
use std::time::Duration;

use weft_tests::testbed::{
    Fault, Host, Internet, Nat, PATIENCE, Site, Stack, Testbed, bind_in, transfer_between,
};

/// How long a test waits for a packet that must not arrive.
const SILENCE: Duration = Duration::from_millis(300);
const PORT: u16 = 4000;

fn bind(host: &Host) -> UdpSocket {
    bind_in(&host.namespace, || UdpSocket::bind(("::", PORT)))
}

fn receive(socket: &UdpSocket, timeout: Duration) -> Option<SocketAddr> {
    socket.set_read_timeout(Some(timeout)).unwrap();
    let from = socket.recv_from(&mut [0; 4000]).ok()?.1;
    Some(SocketAddr::new(from.ip().to_canonical(), from.port()))
}

/// Sends a datagram that must arrive, and returns its source as the receiver sees it.
#[track_caller]
fn passes(from: &UdpSocket, to: impl Into<SocketAddr>, receiver: &UdpSocket) -> SocketAddr {
    from.send_to(b"hello", to.into()).unwrap();
    receive(receiver, PATIENCE).expect("the datagram arrives")
}

#[track_caller]
fn is_dropped(from: &UdpSocket, to: impl Into<SocketAddr>, receiver: &UdpSocket, bytes: usize) {
    from.send_to(&vec![0; bytes], to.into()).unwrap();
    assert_eq!(receive(receiver, SILENCE), None);
}

fn sockets<const N: usize>(testbed: &Testbed) -> [UdpSocket; N] {
    std::array::from_fn(|host| bind(&testbed.hosts[host]))
}

#[tokio::test(flavor = "multi_thread")]
async fn each_kind_of_nat_maps_and_filters_as_described() {
    let kinds = [Nat::PortPreserving, Nat::Double, Nat::Symmetric, Nat::OneToOne];
    let sites = [&[Site::public(); 2][..], &kinds.map(Site::behind)].concat();
    let (testbed, mut internet) = Internet::build(&sites).await;
    let all: [UdpSocket; 6] = sockets(&testbed);
    let [one, other] = [0, 1].map(|host| (internet.public_address(host), PORT));
    is_dropped(&all[0], (testbed.hosts[5].address(), PORT), &all[5], 1);
    for (host, nat) in (2..).zip(kinds) {
        let seen = passes(&all[host], one, &all[0]);
        assert_eq!(seen.ip(), internet.public_address(host));
        passes(&all[0], seen, &all[host]);
        if nat == Nat::OneToOne {
            passes(&all[1], seen, &all[host]);
            continue;
        }
        is_dropped(&all[1], seen, &all[host], 1);
        let ports = [seen.port(), passes(&all[host], other, &all[1]).port()];
        assert_eq!(ports == [PORT; 2], nat != Nat::Symmetric, "{nat:?}");
        internet.expire_mappings(host);
        is_dropped(&all[0], seen, &all[host], 1);
    }

    // Hole punching: the first packet opens the sender's NAT for the second.
    is_dropped(&all[2], (internet.public_address(3), PORT), &all[3], 1);
    passes(&all[3], (internet.public_address(2), PORT), &all[2]);

    internet.forward_port(3, 5000, PORT);
    for host in [1, 3, 5] {
        let (old, new) = (internet.public_address(host), internet.renumber(host));
        is_dropped(&all[0], (old, PORT), &all[host], 1);
        assert_eq!(passes(&all[host], one, &all[0]).ip(), new);
    }
    passes(&all[4], (internet.public_address(3), 5000), &all[3]);
}

#[tokio::test(flavor = "multi_thread")]
async fn only_a_router_with_hairpinning_connects_its_hosts_at_their_public_addresses() {
    for nat in [Nat::PortPreserving, Nat::Double, Nat::OneToOne] {
        let site = Site::behind(nat).hosts(2);
        let (testbed, internet) =
            Internet::build(&[Site::public(), site, site.hairpinning()]).await;
        let all: [UdpSocket; 5] = sockets(&testbed);
        let server = (internet.public_address(0), PORT);
        let seen = [1, 2, 3, 4].map(|host| passes(&all[host], server, &all[0]));
        is_dropped(&all[2], seen[0], &all[1], 1);
        is_dropped(&all[1], seen[1], &all[2], 1);
        if nat == Nat::Double {
            // The carrier's router returns the packet, and the home router accepts only replies.
            is_dropped(&all[4], seen[2], &all[3], 1);
        }
        assert_eq!(passes(&all[3], seen[3], &all[4]).ip(), seen[2].ip());
        assert_eq!(testbed.hosts[2].address(), testbed.hosts[4].address());
        let neighbour = (testbed.hosts[2].address(), PORT);
        passes(&all[1], neighbour, &all[2]);
        internet.set_faults(&[Fault::Down(2)]);
        is_dropped(&all[1], neighbour, &all[2], 1);
        passes(&all[1], server, &all[0]);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn faults_and_captures_apply_to_both_families() {
    let home = Site::behind(Nat::Double).stack(Stack::Dual);
    let sites = [Site::public().stack(Stack::Dual), home, home.stack(Stack::V6)];
    let (testbed, mut internet) = Internet::build(&sites).await;
    let all: [UdpSocket; 3] = sockets(&testbed);
    let ends = [1, 0].map(|host| &testbed.hosts[host].namespace);
    for to in [internet.public_address(0), internet.public_ipv6(0)] {
        for fault in [Fault::Down(0), Fault::Down(1), Fault::BlockUdp(1), Fault::Between(0, 1)] {
            internet.set_faults(&[fault]);
            is_dropped(&all[1], (to, PORT), &all[0], 1);
        }
        internet.set_faults(&[Fault::Mtu(1, 1400)]);
        let capture = internet.capture();
        transfer_between(ends, to, "open", 1 << 20, PATIENCE).await.unwrap();
        for bytes in [1400, 3000] {
            is_dropped(&all[1], (to, PORT), &all[0], bytes);
        }
        let captured = capture.end();
        assert!(captured.labels.iter().eq(["open"]) && captured.fragments > 0, "{captured:?}");
    }
    let address: IpAddr = internet.renumber(2);
    is_dropped(&all[0], (address, PORT), &all[2], 1);
    assert_eq!(passes(&all[2], (internet.public_ipv6(0), PORT), &all[0]).ip(), address);

    internet.set_name("home.example", &[address]);
    let mut lookup = std::process::Command::new("getent");
    lookup.args(["hosts", "home.example"]);
    assert!(testbed.hosts[0].run_there(lookup).line().starts_with(&address.to_string()));
}
