//! Large packets on paths that carry less than the containers' MTU.

use std::net::{IpAddr, Ipv4Addr, SocketAddr, UdpSocket};

use weft_tests::testbed::reporter::{self, ATTEMPT, Reporter};
use weft_tests::testbed::{
    Fault, Internet, PATIENCE, Sandbox, Site, Stack, Testbed, addresses, bind_in, eventually,
    knows, transfer,
};

use super::fixture::{found, has_silent_doctor, home};
use super::paths::has_path;

const NETWORK: &str = "dual";
const PORT: u16 = 80;
/// Fits the containers' MTU, but not the paths'.
const UNFRAGMENTED_BYTES: usize = 1290;
/// The sending container fragments this by itself.
const FRAGMENTED_BYTES: usize = 5000;

/// Forms a cluster of a public host and mesh nodes, with a dual-stack multicast network.
async fn form(testbed: &mut Testbed) {
    found(testbed).await;
    let create = ["network", "create", NETWORK, "--multicast", "--subnet=10.84.0.0/24"];
    testbed.hosts[0].weft(&[&create[..], &["--subnet=fd84::/64"]].concat()).done();
    for host in 1..testbed.hosts.len() {
        testbed.invite_and_join(0, host, &["--mesh"]).done();
    }
}

/// Two new containers, which have not learned a path's MTU yet.
struct Ends {
    client: Sandbox,
    server: Sandbox,
    /// The server's, IPv4 first.
    addresses: Vec<IpAddr>,
}

impl Ends {
    async fn new(testbed: &Testbed, [from, to]: [usize; 2], name: &str) -> Self {
        for host in [from, to] {
            knows(&testbed.hosts[host].client, NETWORK).await;
        }
        let (client, _) = testbed.attach(from, NETWORK, &format!("{name}-{from}-{to}-a")).await;
        let (server, endpoint) =
            testbed.attach(to, NETWORK, &format!("{name}-{from}-{to}-b")).await;
        let addresses = addresses(&endpoint);
        client.reaches(&addresses).await;
        Self { client, server, addresses }
    }

    async fn exchange_tcp(&self) {
        for to in &self.addresses {
            let sent = transfer(&self.client, &self.server, *to, "data", 1 << 18, PATIENCE).await;
            sent.unwrap_or_else(|error| panic!("TCP to {to}: {error}"));
        }
    }

    /// It retries, because path MTU discovery costs a datagram in each direction.
    async fn exchange_udp(&self, bytes: usize) {
        let _server = Reporter::start(self.server.namespace(), "server", PORT);
        for to in &self.addresses {
            let socket = reporter::udp_socket(self.client.namespace(), (*to, PORT).into());
            let reply = async || reporter::udp(&socket, bytes, ATTEMPT).ok();
            eventually(&format!("{to} returns a datagram of {bytes} bytes"), reply).await;
        }
    }

    async fn send_multicast(&self, bytes: usize) {
        const GROUP: Ipv4Addr = Ipv4Addr::new(239, 1, 2, 3);
        let bind = || UdpSocket::bind((Ipv4Addr::UNSPECIFIED, PORT));
        let [sender, receiver] =
            [&self.client, &self.server].map(|it| bind_in(it.namespace(), bind));
        receiver.join_multicast_v4(&GROUP, &Ipv4Addr::UNSPECIFIED).unwrap();
        receiver.set_read_timeout(Some(ATTEMPT)).unwrap();
        eventually(&format!("a multicast datagram of {bytes} bytes arrives"), async || {
            sender.send_to(&vec![0; bytes], SocketAddr::from((GROUP, PORT))).unwrap();
            receiver.recv(&mut vec![0; bytes]).ok().filter(|length| *length == bytes)
        })
        .await;
    }
}

async fn carries_everything(testbed: &Testbed, hosts: [usize; 2]) {
    Ends::new(testbed, hosts, "tcp").await.exchange_tcp().await;
    let ends = Ends::new(testbed, hosts, "udp").await;
    for bytes in [FRAGMENTED_BYTES, UNFRAGMENTED_BYTES] {
        ends.exchange_udp(bytes).await;
        ends.send_multicast(bytes).await;
    }
}

mod tier_long {
    use super::*;

    /// The first line leaves too little for an ICMP error about IPv6, and the second about IPv4.
    #[tokio::test(flavor = "multi_thread")]
    async fn tcp_udp_and_multicast_cross_narrow_lines_that_drop_fragments() {
        for (line, direct, relayed) in [(1400, 1262, 1198), (600, 462, 398)] {
            let (mut testbed, internet) = Internet::build(&[Site::public(), home(), home()]).await;
            internet.set_faults(&[Fault::Mtu(2, line)]);
            form(&mut testbed).await;
            has_path(&testbed.hosts[0], "h3", ("mtu", direct)).await;
            has_path(&testbed.hosts[1], "h3", ("mtu", relayed)).await;
            carries_everything(&testbed, [0, 2]).await;
            carries_everything(&testbed, [1, 2]).await;
        }
    }

    /// The path passes fragments, but the containers of the first host accept only 1,310 bytes.
    #[tokio::test(flavor = "multi_thread")]
    async fn a_path_is_no_wider_than_the_peers_uplink() {
        let (mut testbed, internet) = Internet::build(&[Site::public(), home()]).await;
        testbed.hosts[0].run("ip", &["link", "set", "eth0", "mtu", "1420"]);
        let route = format!("route add {} via 192.168.1.1 mtu 1420", internet.public_address(0));
        testbed.hosts[1].run("ip", &Vec::from_iter(route.split(' ')));
        form(&mut testbed).await;
        has_path(&testbed.hosts[1], "h1", ("mtu", 1310)).await;
        let ends = Ends::new(&testbed, [1, 0], "udp").await;
        ends.exchange_udp(UNFRAGMENTED_BYTES).await;
        ends.exchange_udp(FRAGMENTED_BYTES).await;
        ends.exchange_tcp().await;
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn doctor_and_trace_fail_for_a_path_that_is_too_narrow_for_an_ipv6_cluster() {
        let sites = [Site::public(), home(), home()].map(|site| site.stack(Stack::V6));
        let (mut testbed, internet) = Internet::build(&sites).await;
        internet.set_faults(&[Fault::Between(1, 2), Fault::Mtu(2, 1440)]);
        form(&mut testbed).await;
        has_path(&testbed.hosts[0], "h3", ("mtu", 1290)).await;
        testbed.hosts[1].finds("path h3", "needs MTU 1280").await;
        let ends = Ends::new(&testbed, [1, 2], "web").await;
        let trace = testbed.hosts[1].weft(&["trace", "web-1-2-a", &ends.addresses[1].to_string()]);
        assert_eq!(trace.code, 1, "{trace:?}");

        internet.set_faults(&[Fault::Between(1, 2)]);
        has_path(&testbed.hosts[1], "h3", ("mtu", 1290)).await;
        has_path(&testbed.hosts[2], "h2", ("mtu", 1290)).await;
        has_silent_doctor(&testbed.hosts[1]).await;
        Ends::new(&testbed, [1, 2], "tcp").await.exchange_tcp().await;
    }
}
