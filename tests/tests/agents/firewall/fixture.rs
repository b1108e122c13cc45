//! One host with two networks, and a machine on its LAN.

use std::net::{IpAddr, SocketAddr, UdpSocket};
use std::process::Command;
use std::time::Duration;

use weft_api::control::{CheckStatus, NetworkCreate};
use weft_datapath::kernel::namespace::{Namespace, run_in};
use weft_tests::testbed::{Host, Sandbox, Testbed, addresses, eventually, with_subnets};

pub(super) const PORT: u16 = 5000;

pub(super) struct Container {
    pub(super) sandbox: Sandbox,
    pub(super) addresses: Vec<IpAddr>,
    /// The name of the network namespace that contains the Weft network's bridge. The host's veth
    /// to that namespace has the same name.
    pub(super) network: String,
}

pub(super) struct Fixture {
    pub(super) blue: Container,
    pub(super) green: Container,
    pub(super) testbed: Testbed,
}

impl Fixture {
    pub(super) async fn new() -> Self {
        Self::on(Testbed::cluster(1).await).await
    }

    pub(super) async fn on(mut testbed: Testbed) -> Self {
        testbed.add_host().await;
        let blue = container(&testbed, "blue", ["10.61.0.0/24", "fd00:61::/64"]).await;
        let green = container(&testbed, "green", ["10.62.0.0/24", "fd00:62::/64"]).await;
        assert!(!testbed.hosts[0].log().contains("recreated an nftables table"));
        Self { blue, green, testbed }
    }

    pub(super) fn host(&self) -> &Host {
        &self.testbed.hosts[0]
    }

    pub(super) fn lan(&self) -> &Host {
        &self.testbed.hosts[1]
    }

    /// Doctor's findings about the host's firewall and routing.
    pub(super) fn problems(&self) -> Vec<String> {
        let topics = ["firewall", "routing", "repairs"];
        let found = self.host().doctor().checks.into_iter().filter(|check| {
            check.status != CheckStatus::Ok && topics.iter().any(|one| check.check.starts_with(one))
        });
        found.map(|check| format!("{}: {}", check.check, check.detail)).collect()
    }
}

async fn container(testbed: &Testbed, name: &str, subnets: [&str; 2]) -> Container {
    let request = NetworkCreate { ipv6: true, ..with_subnets(name, &subnets) };
    let network = testbed.hosts[0].client.create_network(&request).await.expect("a network");
    let (sandbox, endpoint) = testbed.attach(0, name, name).await;
    sandbox.reaches(&testbed.hosts[1].addresses()).await;
    let network = weft_planner::names::namespace(network.id);
    Container { sandbox, addresses: addresses(&endpoint), network }
}

/// Runs a shell script that has to succeed, and returns its output.
pub(super) fn sh(namespace: &Namespace, script: &str) -> String {
    let run = || Command::new("sh").args(["-ec", script]).output();
    let ran = run_in(namespace, run).expect("the namespace").expect("sh starts");
    assert!(ran.status.success(), "{script}: {}", String::from_utf8_lossy(&ran.stderr));
    String::from_utf8_lossy(&ran.stdout).into_owned()
}

pub(super) fn route_by_default(from: &Host, router: &Host) {
    for ip in router.addresses() {
        sh(&from.namespace, &format!("ip route add default via {ip}"));
    }
}

/// A non-blocking socket; `::` stands for both address families.
pub(super) fn udp(namespace: &Namespace, ip: &str, port: u16) -> UdpSocket {
    let socket = run_in(namespace, || UdpSocket::bind((ip, port)));
    let socket = socket.expect("the namespace").expect("a socket");
    socket.set_nonblocking(true).expect("a socket option");
    socket
}

/// Sends one datagram to each address. Returns the source of each datagram that `receiver` got.
pub(super) async fn exchange(
    sender: &UdpSocket,
    to: &[IpAddr],
    receiver: &UdpSocket,
) -> Vec<IpAddr> {
    let port = receiver.local_addr().expect("an address").port();
    for ip in to {
        // Ignore send errors, because the sender's own routes may reject the destination.
        drop(sender.send_to(b"marker", SocketAddr::new(*ip, port)));
    }
    tokio::time::sleep(Duration::from_millis(50)).await;
    let received = std::iter::from_fn(|| receiver.recv_from(&mut [0; 64]).ok());
    received.map(|(_, from)| from.ip().to_canonical()).collect()
}

pub(super) async fn arrives(sender: &UdpSocket, to: &[IpAddr], receiver: &UdpSocket) {
    for ip in to {
        let arrived = async || exchange(sender, &[*ip], receiver).await.pop();
        eventually(&format!("a datagram arrives at {ip}"), arrived).await;
    }
}

pub(super) async fn never_arrives(sender: &UdpSocket, to: &[IpAddr], receiver: &UdpSocket) {
    for _ in 0..6 {
        let sources = exchange(sender, to, receiver).await;
        assert!(sources.is_empty(), "datagrams for {to:?} arrived from {sources:?}");
    }
}

/// Waits until datagrams no longer arrive.
pub(super) async fn stops(sender: &UdpSocket, to: &[IpAddr], receiver: &UdpSocket) {
    let is_lost = async || exchange(sender, to, receiver).await.is_empty().then_some(());
    eventually(&format!("no datagram arrives at {to:?}"), is_lost).await;
    never_arrives(sender, to, receiver).await;
}
