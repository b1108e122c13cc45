//! Published ports: DNAT from host ports to endpoints.

mod connections;

use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr, TcpListener, TcpStream, UdpSocket};

use weft_api::EndpointId;
use weft_datapath::kernel::error::NetlinkError;
use weft_datapath::kernel::namespace::{Namespace, make_anonymous, run_in};
use weft_datapath::kernel::sysctl;
use weft_planner::op::{KernelOp, Route};
use weft_planner::publish::{HostPort, PortRequest, Protocol, PublishedPort};
use weft_tests::testbed::{bind_in, rule_count};

use crate::bed::{Endpoint, Host, NETWORK, Testbed, Underlay, net};
use crate::egress::{listed, nft, outside};
use crate::own_routes::route_to_outside;
use crate::wire::{TIMEOUT, is_closed, is_silent, tcp_seen, udp_seen};

const ID: EndpointId = EndpointId::from_bytes([10; 16]);
const OTHER: EndpointId = EndpointId::from_bytes([11; 16]);

/// Two hosts on one underlay. The first has the network with egress, one endpoint, and an external
/// host on its second interface.
struct Fixture {
    bed: Testbed,
    endpoint: Endpoint,
    outside: Namespace,
}

impl Fixture {
    async fn new() -> Self {
        let mut bed = Testbed::new(2, Underlay::V4).await;
        let outside = outside(&bed).await;
        let host = &mut bed.hosts[0];
        host.build().await;
        let endpoint = host.join(10).await;
        let way = host.way_out();
        host.apply(vec![KernelOp::EnsureWayOut { namespace: NETWORK.to_owned(), way }]).await;
        Self { bed, endpoint, outside }
    }

    fn host(&mut self) -> &mut Host {
        &mut self.bed.hosts[0]
    }

    /// Returns the (host address, endpoint address) pairs that publish a port on all IPv4 and IPv6
    /// addresses of the host.
    fn everywhere(&self) -> Vec<(IpAddr, IpAddr)> {
        vec![(ip("0.0.0.0"), self.endpoint.v4), (ip("::"), self.endpoint.v6)]
    }

    async fn publish(&mut self, protocol: Protocol, host_port: HostPort) -> Vec<PublishedPort> {
        let addresses = self.everywhere();
        let requests = [PortRequest { protocol, addresses, host_port, port: 80 }];
        self.publish_all(&requests).await
    }

    async fn publish_all(&mut self, requests: &[PortRequest]) -> Vec<PublishedPort> {
        let ports = self.host().executor.choose_ports(ID, requests).unwrap();
        let all = ports.iter().copied().collect();
        self.host().apply(vec![KernelOp::EnsurePublished { endpoint: ID, ports: all }]).await;
        ports
    }

    /// Returns the endpoint's namespace, and its address with port 80. The address is IPv4 or IPv6,
    /// matching `asked`.
    fn served(&self, asked: SocketAddr) -> (&Namespace, SocketAddr) {
        let own = if asked.is_ipv4() { self.endpoint.v4 } else { self.endpoint.v6 };
        (&self.endpoint.sandbox, SocketAddr::new(own, 80))
    }

    fn tcp(&self, from: &Namespace, ask: &str) -> std::io::Result<IpAddr> {
        let ask = ask.parse().unwrap();
        tcp_seen((from, ask), self.served(ask)).map(|seen| seen.ip())
    }

    fn udp(&self, from: &Namespace, ask: &str) -> std::io::Result<IpAddr> {
        let ask = ask.parse().unwrap();
        udp_seen((from, ask), self.served(ask)).map(|seen| seen.ip())
    }
}

fn ip(text: &str) -> IpAddr {
    text.parse().unwrap()
}

fn one(port: u16) -> HostPort {
    HostPort::FirstOf(port..=port)
}

#[tokio::test]
async fn external_client_reaches_the_endpoint_with_its_own_address() {
    let mut fixture = Fixture::new().await;
    fixture.publish(Protocol::Tcp, one(8080)).await;
    let neighbour = &fixture.bed.hosts[1].namespace;
    assert_eq!(fixture.tcp(neighbour, "192.0.2.1:8080").unwrap(), ip("192.0.2.2"));
    assert_eq!(fixture.tcp(&fixture.outside, "203.0.113.1:8080").unwrap(), ip("203.0.113.9"));
    let seen = fixture.tcp(&fixture.outside, "[2001:db8:9::1]:8080").unwrap();
    assert_eq!(seen, ip("2001:db8:9::9"));
    assert!(is_closed(neighbour, "192.0.2.1:80".parse().unwrap()), "port 80 is not published");
}

#[tokio::test]
async fn packets_traverse_no_more_rules_with_more_ports() {
    let mut costs = Vec::new();
    for first in [8200, 8000] {
        let mut fixture = Fixture::new().await;
        let requests = Vec::from_iter((first..=8200).map(|port| PortRequest {
            protocol: Protocol::Udp,
            addresses: fixture.everywhere(),
            host_port: one(port),
            port: 80,
        }));
        fixture.publish_all(&requests).await;
        let host = &fixture.bed.hosts[0].namespace;
        let paths = [(8200, &fixture.endpoint.sandbox), (80, host)]
            .map(|(port, server)| (&fixture.outside, (ip("203.0.113.1"), port).into(), server));
        costs.push(rule_count::traversed(host, &paths));
    }
    assert_eq!(costs[0], costs[1]);
}

#[tokio::test]
async fn udp_is_forwarded_like_tcp() {
    let mut fixture = Fixture::new().await;
    fixture.publish(Protocol::Udp, one(5353)).await;
    let neighbour = &fixture.bed.hosts[1].namespace;
    assert_eq!(fixture.udp(neighbour, "192.0.2.1:5353").unwrap(), ip("192.0.2.2"));
    let seen = fixture.udp(&fixture.outside, "[2001:db8:9::1]:5353").unwrap();
    assert_eq!(seen, ip("2001:db8:9::9"));
    assert_eq!(fixture.udp(&fixture.outside, "203.0.113.1:5353").unwrap(), ip("203.0.113.9"));
}

#[tokio::test]
async fn the_host_itself_reaches_a_published_port_by_any_of_its_addresses() {
    let mut fixture = Fixture::new().await;
    fixture.publish(Protocol::Tcp, one(8080)).await;
    let host = &fixture.bed.hosts[0].namespace;
    for ask in ["192.0.2.1:8080", "203.0.113.1:8080", "[2001:db8:9::1]:8080", "127.0.0.1:8080"] {
        fixture.tcp(host, ask).unwrap_or_else(|error| panic!("{ask}: {error}"));
    }
    let loopback = "[::1]:8080".parse().unwrap();
    let refused = run_in(host, || TcpStream::connect_timeout(&loopback, TIMEOUT)).unwrap();
    let refused = refused.expect_err("the kernel cannot forward packets from ::1");
    assert_eq!(refused.kind(), std::io::ErrorKind::ConnectionRefused, "refused, not timed out");
}

#[tokio::test]
async fn endpoints_of_the_host_reach_a_published_port_too() {
    let mut fixture = Fixture::new().await;
    fixture.publish(Protocol::Tcp, one(8080)).await;
    let sibling = fixture.host().join(11).await;
    let (other_sandbox, _) = other_network(fixture.host()).await;
    for ask in ["192.0.2.1:8080", "203.0.113.1:8080"] {
        fixture.tcp(&fixture.endpoint.sandbox, ask).unwrap();
        fixture.tcp(&sibling.sandbox, ask).unwrap();
        fixture.tcp(&other_sandbox, ask).unwrap();
    }
    fixture.tcp(&sibling.sandbox, "[2001:db8:9::1]:8080").unwrap();
    assert!(is_silent(&other_sandbox, fixture.endpoint.v4), "no direct access");
    let direct = SocketAddr::new(fixture.endpoint.v4, 80);
    assert!(tcp_seen((&other_sandbox, direct), fixture.served(direct)).is_err());
}

/// Creates a second network on the host, with egress and one endpoint.
async fn other_network(host: &mut Host) -> (Namespace, IpAddr) {
    let other = "net-b".to_owned();
    let mut bridge = host.bridge();
    bridge.addresses = vec![net("10.78.0.1/16")];
    let mut vxlan = host.vxlan();
    vxlan.vni = weft_api::Vni::new(7778).unwrap();
    let sandbox = make_anonymous().unwrap();
    let mut link = host.endpoint_link(20, &sandbox);
    link.addresses = vec![net("10.78.0.20/16")];
    link.routes = vec![Route { to: net("0.0.0.0/0"), via: Some(ip("10.78.0.1")) }];
    let mut way = host.way_out();
    way.host_link = "wf-b".to_owned();
    way.pools = vec![net("10.78.0.0/16")];
    host.apply(vec![
        KernelOp::EnsureNamespace { name: other.clone() },
        KernelOp::EnsureBridge { namespace: other.clone(), bridge },
        KernelOp::EnsureVxlan { namespace: other.clone(), vxlan },
        KernelOp::EnsureEndpoint { namespace: other.clone(), link },
        KernelOp::EnsureWayOut { namespace: other, way },
    ])
    .await;
    (sandbox, ip("10.78.0.20"))
}

#[tokio::test]
async fn published_ports_pass_a_forward_policy_of_drop() {
    let mut fixture = Fixture::new().await;
    let host = fixture.host();
    for family in ["ip", "ip6"] {
        nft(&host.namespace, &format!("add table {family} filter"));
        let chain = format!(
            "add chain {family} filter FORWARD {{ type filter hook forward priority 0; policy \
             drop; }}"
        );
        assert!(nft(&host.namespace, &chain).status.success());
    }
    let way = host.way_out();
    host.apply(vec![KernelOp::EnsureWayOut { namespace: NETWORK.to_owned(), way }]).await;
    fixture.publish(Protocol::Tcp, one(8080)).await;
    fixture.tcp(&fixture.outside, "203.0.113.1:8080").unwrap();
    fixture.tcp(&fixture.outside, "[2001:db8:9::1]:8080").unwrap();
}

#[tokio::test]
async fn port_published_on_one_address_is_closed_on_others() {
    let mut fixture = Fixture::new().await;
    let addresses = vec![(ip("192.0.2.1"), fixture.endpoint.v4)];
    let (protocol, host_port) = (Protocol::Tcp, one(8080));
    fixture.publish_all(&[PortRequest { protocol, addresses, host_port, port: 80 }]).await;
    fixture.tcp(&fixture.bed.hosts[1].namespace, "192.0.2.1:8080").unwrap();
    assert!(is_closed(&fixture.outside, "203.0.113.1:8080".parse().unwrap()));
    assert!(is_closed(&fixture.outside, "[2001:db8:9::1]:8080".parse().unwrap()));
}

#[tokio::test]
async fn published_port_is_reserved_and_conflicts_are_reported() {
    let mut fixture = Fixture::new().await;
    fixture.publish(Protocol::Tcp, one(8080)).await;
    fixture.publish(Protocol::Udp, one(5353)).await;
    let host = fixture.bed.hosts[0].namespace.try_clone().unwrap();
    let taken = run_in(&host, || UdpSocket::bind("0.0.0.0:5353")).unwrap().unwrap_err();
    assert_eq!(taken.kind(), std::io::ErrorKind::AddrInUse);
    // The second call publishes something else instead, which releases this port.
    let _released = bind_in(&host, || TcpListener::bind("192.0.2.1:8080"));
    fixture.publish(Protocol::Tcp, one(8081)).await;
    for address in ["0.0.0.0:8081", "192.0.2.1:8081", "[::]:8081"] {
        let taken = run_in(&host, || TcpListener::bind(address)).unwrap().unwrap_err();
        assert_eq!(taken.kind(), std::io::ErrorKind::AddrInUse, "{address}");
    }
    let other = PortRequest {
        protocol: Protocol::Tcp,
        addresses: vec![(ip("192.0.2.1"), fixture.endpoint.v4)],
        host_port: one(8081),
        port: 80,
    };
    let taken = fixture.host().executor.choose_ports(OTHER, &[other]).unwrap_err();
    assert!(matches!(taken, NetlinkError::PortTaken { .. }), "{taken}");
    fixture.publish(Protocol::Udp, one(5353)).await;

    let _program = run_in(&host, || TcpListener::bind("0.0.0.0:9090")).unwrap().unwrap();
    let addresses = fixture.everywhere();
    let request = |protocol, port| {
        let addresses = addresses.clone();
        [PortRequest { protocol, addresses, host_port: one(port), port: 80 }]
    };
    let executor = &mut fixture.bed.hosts[0].executor;
    let by_program = executor.choose_ports(ID, &request(Protocol::Tcp, 9090)).unwrap_err();
    assert!(matches!(by_program, NetlinkError::PortTaken { .. }));
    assert_eq!(by_program.to_string(), "tcp port `0.0.0.0:9090` of this host is in use");
    let by_endpoint = executor.choose_ports(OTHER, &request(Protocol::Udp, 5353)).unwrap_err();
    assert_eq!(by_endpoint.to_string(), "udp port `0.0.0.0:5353` of this host is in use");
    let ports = BTreeSet::from([PublishedPort {
        protocol: Protocol::Udp,
        host: ip("192.0.2.1"),
        host_port: 5353,
        to: fixture.endpoint.v4,
        port: 53,
    }]);
    let op = KernelOp::EnsurePublished { endpoint: OTHER, ports };
    let failures = executor.apply(vec![op]).await;
    assert!(matches!(failures[0].1, NetlinkError::PortTaken { .. }), "{failures:?}");
}

#[tokio::test]
async fn the_first_free_port_of_a_range_is_taken() {
    let mut fixture = Fixture::new().await;
    let host = fixture.bed.hosts[0].namespace.try_clone().unwrap();
    let _v4 = run_in(&host, || TcpListener::bind("0.0.0.0:9000")).unwrap().unwrap();
    let _v6 = run_in(&host, || TcpListener::bind("[2001:db8:9::1]:9001")).unwrap().unwrap();
    let ports = fixture.publish(Protocol::Tcp, HostPort::FirstOf(9000..=9005)).await;
    assert_eq!(ports.iter().map(|port| port.host_port).collect::<Vec<_>>(), [9002, 9002]);
    fixture.tcp(&fixture.outside, "203.0.113.1:9002").unwrap();
    let again = fixture.publish(Protocol::Tcp, HostPort::FirstOf(9000..=9005)).await;
    assert_eq!(again, ports, "a repeated request keeps the port");
}

#[tokio::test]
async fn automatic_port_is_ephemeral_and_stable() {
    let mut fixture = Fixture::new().await;
    let host = fixture.bed.hosts[0].namespace.try_clone().unwrap();
    let range = [("ipv4/ip_local_port_range".to_owned(), "40000 40009")];
    sysctl::write_all(&host, &range).unwrap();
    let addresses = fixture.everywhere();
    let request = |port| PortRequest {
        protocol: Protocol::Tcp,
        addresses: addresses.clone(),
        host_port: HostPort::Any,
        port,
    };
    let ports = fixture.publish_all(&[request(80), request(81)]).await;
    assert_eq!(ports.len(), 4);
    assert!(ports.iter().all(|port| (40000..=40009).contains(&port.host_port)), "{ports:?}");
    assert_eq!(ports[0].host_port, ports[1].host_port, "one port for both families");
    assert_ne!(ports[0].host_port, ports[2].host_port);
    assert_eq!(fixture.publish_all(&[request(80), request(81)]).await, ports);
    let ask = format!("192.0.2.1:{}", ports[0].host_port);
    fixture.tcp(&fixture.bed.hosts[1].namespace, &ask).unwrap();
}

#[tokio::test]
async fn unpublishing_removes_rules_and_frees_the_port() {
    let mut fixture = Fixture::new().await;
    let host = fixture.bed.hosts[0].namespace.try_clone().unwrap();
    let before = listed(&host, "list ruleset");
    fixture.publish(Protocol::Tcp, one(8080)).await;
    assert_ne!(listed(&host, "list ruleset"), before);
    let remove = || vec![KernelOp::RemovePublished { endpoint: ID }];
    fixture.host().apply(remove()).await;
    assert_eq!(listed(&host, "list ruleset"), before);
    assert!(is_closed(&fixture.outside, "203.0.113.1:8080".parse().unwrap()));
    assert!(fixture.host().executor.observe().await.unwrap().published.is_empty());
    bind_in(&host, || TcpListener::bind("0.0.0.0:8080"));
    fixture.host().apply(remove()).await;
}

#[tokio::test]
async fn unpublishing_keeps_the_ports_of_other_endpoints() {
    let mut fixture = Fixture::new().await;
    fixture.publish(Protocol::Tcp, one(8080)).await;
    let ports = BTreeSet::from([PublishedPort {
        protocol: Protocol::Tcp,
        host: ip("0.0.0.0"),
        host_port: 9090,
        to: fixture.endpoint.v4,
        port: 80,
    }]);
    let host = fixture.host();
    host.apply(vec![KernelOp::EnsurePublished { endpoint: OTHER, ports: ports.clone() }]).await;
    host.apply(vec![KernelOp::RemovePublished { endpoint: ID }]).await;
    let published = host.executor.observe().await.unwrap().published;
    assert_eq!(published.into_iter().collect::<Vec<_>>(), [(OTHER, ports)]);
    assert!(is_closed(&fixture.outside, "203.0.113.1:8080".parse().unwrap()));
    fixture.tcp(&fixture.outside, "203.0.113.1:9090").unwrap();
}

#[tokio::test]
async fn restarted_executor_adopts_published_ports_unchanged() {
    let mut fixture = Fixture::new().await;
    let ports = fixture.publish(Protocol::Tcp, one(8080)).await;
    let host = fixture.bed.hosts[0].namespace.try_clone().unwrap();
    let before = listed(&host, "-a list table inet weft");
    fixture.host().restart().await;
    fixture.tcp(&fixture.outside, "203.0.113.1:8080").expect("rules outlive the agent");
    let all: BTreeSet<_> = ports.iter().copied().collect();
    let observed = fixture.host().executor.observe().await.unwrap().published;
    assert_eq!(observed[&ID], all);
    fixture.host().apply(vec![KernelOp::EnsurePublished { endpoint: ID, ports: all }]).await;
    assert_eq!(listed(&host, "-a list table inet weft"), before, "no rule was recreated");
    let taken = run_in(&host, || TcpListener::bind("0.0.0.0:8080")).unwrap();
    assert!(taken.is_err(), "the port is held again");
}

#[tokio::test]
async fn lost_rules_of_published_ports_are_detected_and_restored() {
    let mut fixture = Fixture::new().await;
    let ports = fixture.publish(Protocol::Tcp, one(8080)).await;
    let all: BTreeSet<_> = ports.into_iter().collect();
    let ensure = || vec![KernelOp::EnsurePublished { endpoint: ID, ports: all.clone() }];
    let host = fixture.bed.hosts[0].namespace.try_clone().unwrap();
    for (disturbance, left) in [
        ("flush chain inet weft published", None),
        ("add element inet weft ports { 9 : accept }", Some(BTreeSet::new())),
        ("flush chain inet weft incoming", Some(BTreeSet::new())),
        ("flush chain inet weft ports-8080", Some(BTreeSet::new())),
        ("flush map inet weft ports", Some(BTreeSet::new())),
        ("flush chain inet weft turning", Some(BTreeSet::new())),
    ] {
        assert!(nft(&host, disturbance).status.success(), "{disturbance}");
        let published = fixture.host().executor.observe().await.unwrap().published;
        assert_eq!(published.get(&ID), left.as_ref(), "{disturbance}");
        fixture.host().apply(ensure()).await;
        let published = fixture.host().executor.observe().await.unwrap().published;
        assert_eq!(published[&ID], all, "{disturbance}");
        fixture.tcp(&fixture.outside, "203.0.113.1:8080").unwrap();
    }
    let rules = listed(&host, "list chain inet weft published");
    assert!(rules.contains("dnat ip to 10.77.1.10:80"), "{rules}");
    assert!(rules.contains("dnat ip6 to [fd77::1:a]:80"), "{rules}");

    // A port that nothing publishes closes, although the list no longer has it.
    assert!(nft(&host, "flush chain inet weft published").status.success());
    let observed = fixture.host().executor.observe().await.unwrap();
    fixture.host().executor.restore_rules(&observed, Vec::new()).await;
    assert!(!listed(&host, "list table inet weft").contains("8080"));
}

#[tokio::test]
async fn published_port_works_when_a_host_route_covers_the_pool() {
    let mut fixture = Fixture::new().await;
    fixture.publish(Protocol::Tcp, one(8080)).await;
    let host = fixture.host().namespace.try_clone().unwrap();
    route_to_outside(&host, "10.0.0.0/8").await;
    let endpoint = fixture.endpoint.v4;
    assert!(is_silent(&host, endpoint), "the host's own route wins");
    fixture.tcp(&fixture.outside, "203.0.113.1:8080").unwrap();
    fixture.tcp(&host, "203.0.113.1:8080").unwrap();
}

#[tokio::test]
async fn many_ports_are_published_at_once() {
    let mut fixture = Fixture::new().await;
    let (endpoint, v4) = (ID, fixture.endpoint.v4);
    let port = |n: u16| PublishedPort {
        protocol: Protocol::Udp,
        host: ip("0.0.0.0"),
        host_port: 20000 + n,
        to: v4,
        port: 1 + n,
    };
    let ports: BTreeSet<_> = (0..300).map(port).collect();
    fixture.host().apply(vec![KernelOp::EnsurePublished { endpoint, ports: ports.clone() }]).await;
    assert_eq!(fixture.host().executor.observe().await.unwrap().published[&ID], ports);
}
