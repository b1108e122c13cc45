//! What a host reaches without us it goes on reaching, whatever pools networks have, and endpoints
//! have their way out all the same.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::process::Command;

use weft_overlay::netlink::namespace::{make_anonymous, run_in};
use weft_overlay::netlink::{
    Connection, Namespace, address, blocking_routes, exempt_addresses, link, route, uplink, veth,
};
use weft_overlay::op::{KernelOp, Route};

use crate::bed::{Bed, Endpoint, Host, NETWORK, Underlay, net};
use crate::egress::outside;
use crate::wire::{is_silent, pings, tcp_round_trip};

const OUTSIDE: IpAddr = IpAddr::V4(std::net::Ipv4Addr::new(203, 0, 113, 9));
/// Within the pools 10.77.0.0/16 and fd77::/64.
const LAN: [(&str, &str); 2] =
    [("10.77.50.1/24", "10.77.50.9/24"), ("fd77::50:1/112", "fd77::50:9/112")];

struct Scene {
    bed: Bed,
    endpoint: Endpoint,
    outside: Namespace,
}

impl Scene {
    async fn new() -> Self {
        let mut bed = Bed::new(1, Underlay::V4).await;
        let outside = outside(&bed).await;
        let host = &mut bed.hosts[0];
        host.build().await;
        let endpoint = host.join(10).await;
        Self { bed, endpoint, outside }
    }

    fn host(&mut self) -> &mut Host {
        &mut self.bed.hosts[0]
    }

    async fn lead_out(&mut self) {
        let way = self.host().way_out();
        let op = KernelOp::EnsureWayOut { namespace: NETWORK.to_owned(), way };
        self.host().apply(vec![op]).await;
    }

    async fn route(&mut self, to: &str) {
        lead_outside(&self.host().namespace, to).await;
    }
}

/// Routes a prefix to whom `outside` made.
pub(crate) async fn lead_outside(host: &Namespace, to: &str) {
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
async fn a_lan_within_a_pool_stays_the_hosts_whichever_came_first() {
    for lan_first in [true, false] {
        let mut scene = Scene::new().await;
        let mut lan = None;
        if lan_first {
            lan = Some(neighbour(&scene.host().namespace).await);
        }
        scene.lead_out().await;
        let lan = match lan {
            Some(lan) => lan,
            None => neighbour(&scene.host().namespace).await,
        };
        for (own, beyond) in LAN {
            assert!(pings(&scene.host().namespace, net(beyond).ip()), "{beyond}, {lan_first}");
            assert!(pings(&lan, net(own).ip()), "{own}, {lan_first}");
        }
        assert!(pings(&scene.endpoint.sandbox, OUTSIDE));
        tcp_round_trip(&scene.endpoint.sandbox, &scene.outside, OUTSIDE).unwrap();
        let endpoint = scene.endpoint.v4;
        assert!(pings(&scene.host().namespace, endpoint), "beside the LAN the pool is reached");
    }
}

#[tokio::test]
async fn a_routed_prefix_stays_the_hosts_and_endpoints_find_back() {
    let mut scene = Scene::new().await;
    scene.lead_out().await;
    let endpoint = scene.endpoint.v4;
    assert!(pings(&scene.host().namespace, endpoint));
    scene.route("10.0.0.0/8").await;
    assert!(is_silent(&scene.host().namespace, endpoint), "the host's own route wins");
    assert!(pings(&scene.endpoint.sandbox, OUTSIDE));
    tcp_round_trip(&scene.endpoint.sandbox, &scene.outside, OUTSIDE).unwrap();
    // The host itself answers, too: its answers are of a connection that an endpoint began.
    assert!(pings(&scene.endpoint.sandbox, [203, 0, 113, 1].into()));
}

#[tokio::test]
async fn two_halves_of_everything_count_as_a_default_route() {
    let mut scene = Scene::new().await;
    scene.lead_out().await;
    scene.route("0.0.0.0/1").await;
    scene.route("128.0.0.0/1").await;
    let endpoint = scene.endpoint.v4;
    assert!(pings(&scene.host().namespace, endpoint));
    assert!(pings(&scene.endpoint.sandbox, OUTSIDE));
}

#[tokio::test]
async fn single_addresses_are_spared_though_a_default_route_leads_there() {
    let mut scene = Scene::new().await;
    scene.lead_out().await;
    scene.route("0.0.0.0/0").await;
    let peer: IpAddr = [10, 77, 99, 9].into();
    let mut there = Connection::open(&scene.outside).await.unwrap();
    let index = link::get(&mut there, "eth0").await.unwrap().index;
    address::add(&mut there, index, net("10.77.99.9/32")).await.unwrap();
    assert!(is_silent(&scene.host().namespace, peer), "the pool has it");

    let mut here = Connection::open(&scene.host().namespace).await.unwrap();
    let wanted = BTreeSet::from([peer, "fd77::99".parse().unwrap()]);
    for _ in 0..2 {
        exempt_addresses::set(&mut here, &wanted).await.unwrap();
        assert!(pings(&scene.host().namespace, peer));
    }
    exempt_addresses::set(&mut here, &BTreeSet::new()).await.unwrap();
    assert!(is_silent(&scene.host().namespace, peer));
}

#[tokio::test]
async fn a_route_of_the_host_that_leads_nowhere_bars_no_pool() {
    let mut scene = Scene::new().await;
    scene.lead_out().await;
    let (v4, v6) = (scene.endpoint.v4, scene.endpoint.v6);
    let reached = |scene: &Scene, to| pings(&scene.bed.hosts[0].namespace, to);
    let mut here = Connection::open(&scene.host().namespace).await.unwrap();
    for route in ["-4 route add blackhole 10.0.0.0/8", "-6 route add unreachable default"] {
        let ran =
            run_in(&scene.host().namespace, || Command::new("ip").args(route.split(' ')).status())
                .unwrap();
        assert!(ran.unwrap().success(), "{route}");
    }
    assert!(is_silent(&scene.host().namespace, v4), "the kernel's search ends there");
    for _ in 0..2 {
        blocking_routes::open(&mut here).await.unwrap();
        assert!(reached(&scene, v4) && reached(&scene, v6));
    }
    assert!(pings(&scene.endpoint.sandbox, OUTSIDE));
    tcp_round_trip(&scene.endpoint.sandbox, &scene.outside, OUTSIDE).unwrap();
    let reach = uplink::reach(&mut here).await.unwrap();
    assert!(!reach.routed.contains(&net("10.77.0.0/16")), "a pool is no route of the host's");

    // In its place one that leads somewhere: that wins.
    scene.route("10.0.0.0/8").await;
    blocking_routes::open(&mut here).await.unwrap();
    assert!(is_silent(&scene.host().namespace, v4));
}

#[tokio::test]
async fn what_is_on_a_link_is_told_from_what_is_routed() {
    let mut scene = Scene::new().await;
    let _lan = neighbour(&scene.host().namespace).await;
    scene.lead_out().await;
    scene.route("10.0.0.0/8").await;
    let mut here = Connection::open(&scene.host().namespace).await.unwrap();
    let reach = uplink::reach(&mut here).await.unwrap();
    assert!(reach.on_link.contains(&net("10.77.50.0/24")), "{reach:?}");
    assert!(reach.on_link.contains(&net("fd77::50:0/112")), "{reach:?}");
    assert_eq!(reach.routed, BTreeSet::from([net("10.0.0.0/8")]));
}
