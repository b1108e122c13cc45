//! The host's own routes take precedence over overlapping pools, and endpoints keep their egress.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::process::Command;

use weft_datapath::kernel::connection::Connection;
use weft_datapath::kernel::namespace::{Namespace, make_anonymous, run_in};
use weft_datapath::kernel::{address, link, route, veth};
use weft_datapath::routing::{blocking_routes, exempt_addresses, uplink};
use weft_planner::op::{KernelOp, Route};

use crate::bed::{Endpoint, Host, NETWORK, Testbed, Underlay, net};
use crate::egress::outside;
use crate::wire::{is_silent, pings, tcp_round_trip};

const OUTSIDE: IpAddr = IpAddr::V4(std::net::Ipv4Addr::new(203, 0, 113, 9));
/// The addresses of the host and its neighbour on a second LAN, for IPv4 and IPv6. They lie within
/// the network's pools, 10.77.0.0/16 and fd77::/64.
const LAN: [(&str, &str); 2] =
    [("10.77.50.1/24", "10.77.50.9/24"), ("fd77::50:1/112", "fd77::50:9/112")];

struct Fixture {
    bed: Testbed,
    endpoint: Endpoint,
    outside: Namespace,
}

impl Fixture {
    async fn new() -> Self {
        let mut bed = Testbed::new(1, Underlay::V4).await;
        let outside = outside(&bed).await;
        let host = &mut bed.hosts[0];
        host.build().await;
        let endpoint = host.join(10).await;
        Self { bed, endpoint, outside }
    }

    fn host(&mut self) -> &mut Host {
        &mut self.bed.hosts[0]
    }

    async fn add_egress(&mut self) {
        let way = self.host().way_out();
        let op = KernelOp::EnsureWayOut { namespace: NETWORK.to_owned(), way };
        self.host().apply(vec![op]).await;
    }

    async fn route(&mut self, to: &str) {
        route_to_outside(&self.host().namespace, to).await;
    }
}

/// Routes a prefix through the external host that `outside` created.
pub(crate) async fn route_to_outside(host: &Namespace, to: &str) {
    let mut here = Connection::open(host).await.unwrap();
    let link = link::get(&mut here, "wan").await.unwrap().index;
    let route = Route { to: net(to), via: Some(OUTSIDE) };
    let entry = route::Entry { route, link, table: route::MAIN, onlink: route::Onlink::No };
    route::replace(&mut here, &entry).await.unwrap();
}

/// A neighbour on a second LAN of the host, whose prefixes lie in the network's pools.
async fn neighbour(host: &Namespace) -> Namespace {
    let there = make_anonymous().unwrap();
    let (mut near, mut far) =
        (Connection::open(host).await.unwrap(), Connection::open(&there).await.unwrap());
    let ends = (veth::End::named("lan"), veth::End::named("eth0"));
    veth::create(&mut near, &ends.0, &ends.1, &there, 1500).await.unwrap();
    for (here, beyond) in LAN {
        for (connection, name, own) in [(&mut near, "lan", here), (&mut far, "eth0", beyond)] {
            link::set_up(connection, name).await.unwrap();
            let index = link::get(connection, name).await.unwrap().index;
            address::add(connection, index, net(own)).await.unwrap();
        }
    }
    there
}

#[tokio::test]
async fn lan_inside_a_pool_stays_reachable_in_either_order() {
    for lan_first in [true, false] {
        let mut fixture = Fixture::new().await;
        let mut lan = None;
        if lan_first {
            lan = Some(neighbour(&fixture.host().namespace).await);
        }
        fixture.add_egress().await;
        let lan = match lan {
            Some(lan) => lan,
            None => neighbour(&fixture.host().namespace).await,
        };
        for (own, beyond) in LAN {
            assert!(pings(&fixture.host().namespace, net(beyond).ip()), "{beyond}, {lan_first}");
            assert!(pings(&lan, net(own).ip()), "{own}, {lan_first}");
        }
        assert!(pings(&fixture.endpoint.sandbox, OUTSIDE));
        tcp_round_trip(&fixture.endpoint.sandbox, &fixture.outside, OUTSIDE).unwrap();
        let endpoint = fixture.endpoint.v4;
        assert!(pings(&fixture.host().namespace, endpoint), "beside the LAN the pool is reached");
    }
}

#[tokio::test]
async fn host_route_wins_and_replies_still_reach_endpoints() {
    let mut fixture = Fixture::new().await;
    fixture.add_egress().await;
    let endpoint = fixture.endpoint.v4;
    assert!(pings(&fixture.host().namespace, endpoint));
    fixture.route("10.0.0.0/8").await;
    assert!(is_silent(&fixture.host().namespace, endpoint), "the host's own route wins");
    assert!(pings(&fixture.endpoint.sandbox, OUTSIDE));
    tcp_round_trip(&fixture.endpoint.sandbox, &fixture.outside, OUTSIDE).unwrap();
    // The endpoint also receives the host's replies, because they belong to a connection that the
    // endpoint opened.
    assert!(pings(&fixture.endpoint.sandbox, [203, 0, 113, 1].into()));
}

#[tokio::test]
async fn two_slash_1_routes_count_as_a_default_route() {
    let mut fixture = Fixture::new().await;
    fixture.add_egress().await;
    fixture.route("0.0.0.0/1").await;
    fixture.route("128.0.0.0/1").await;
    let endpoint = fixture.endpoint.v4;
    assert!(pings(&fixture.host().namespace, endpoint));
    assert!(pings(&fixture.endpoint.sandbox, OUTSIDE));
}

#[tokio::test]
async fn exempt_addresses_use_the_default_route() {
    let mut fixture = Fixture::new().await;
    fixture.add_egress().await;
    fixture.route("0.0.0.0/0").await;
    let peer: IpAddr = [10, 77, 99, 9].into();
    let mut there = Connection::open(&fixture.outside).await.unwrap();
    let index = link::get(&mut there, "eth0").await.unwrap().index;
    address::add(&mut there, index, net("10.77.99.9/32")).await.unwrap();
    assert!(is_silent(&fixture.host().namespace, peer), "the pool's route wins");

    let mut here = Connection::open(&fixture.host().namespace).await.unwrap();
    let wanted = BTreeSet::from([peer, "fd77::99".parse().unwrap()]);
    for _ in 0..2 {
        exempt_addresses::set(&mut here, &wanted).await.unwrap();
        assert!(pings(&fixture.host().namespace, peer));
    }
    exempt_addresses::set(&mut here, &BTreeSet::new()).await.unwrap();
    assert!(is_silent(&fixture.host().namespace, peer));
}

#[tokio::test]
async fn blackhole_and_unreachable_routes_do_not_block_pools() {
    let mut fixture = Fixture::new().await;
    fixture.add_egress().await;
    let (v4, v6) = (fixture.endpoint.v4, fixture.endpoint.v6);
    let reached = |fixture: &Fixture, to| pings(&fixture.bed.hosts[0].namespace, to);
    let mut here = Connection::open(&fixture.host().namespace).await.unwrap();
    for route in ["-4 route add blackhole 10.0.0.0/8", "-6 route add unreachable default"] {
        let ran = run_in(&fixture.host().namespace, || {
            Command::new("ip").args(route.split(' ')).status()
        })
        .unwrap();
        assert!(ran.unwrap().success(), "{route}");
    }
    assert!(is_silent(&fixture.host().namespace, v4), "the route lookup ends at the blackhole");
    for _ in 0..2 {
        blocking_routes::open(&mut here).await.unwrap();
        assert!(reached(&fixture, v4) && reached(&fixture, v6));
    }
    assert!(pings(&fixture.endpoint.sandbox, OUTSIDE));
    tcp_round_trip(&fixture.endpoint.sandbox, &fixture.outside, OUTSIDE).unwrap();
    let reach = uplink::reach(&mut here).await.unwrap();
    assert!(!reach.routed.contains(&net("10.77.0.0/16")), "a pool is no route of the host's");

    // If a unicast route replaces the blackhole route, the unicast route takes precedence over the
    // network's pool.
    fixture.route("10.0.0.0/8").await;
    blocking_routes::open(&mut here).await.unwrap();
    assert!(is_silent(&fixture.host().namespace, v4));
}

#[tokio::test]
async fn on_link_and_routed_prefixes_are_distinguished() {
    let mut fixture = Fixture::new().await;
    let _lan = neighbour(&fixture.host().namespace).await;
    fixture.add_egress().await;
    fixture.route("10.0.0.0/8").await;
    let mut here = Connection::open(&fixture.host().namespace).await.unwrap();
    let reach = uplink::reach(&mut here).await.unwrap();
    assert!(reach.on_link.contains(&net("10.77.50.0/24")), "{reach:?}");
    assert!(reach.on_link.contains(&net("fd77::50:0/112")), "{reach:?}");
    assert_eq!(reach.routed, BTreeSet::from([net("10.0.0.0/8")]));
}
