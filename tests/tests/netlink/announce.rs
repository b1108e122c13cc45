//! When an address gets a new MAC, Weft announces the change to update endpoints' neighbour caches.

use std::net::IpAddr;

use weft_api::Mac;
use weft_datapath::kernel::namespace::make_anonymous;
use weft_planner::op::{KernelOp, Neighbour, Place};

use crate::bed::{
    BRIDGE, Endpoint, Host, NETWORK, Underlay, mac, remove_ops, replace_ops, three_hosts,
};
use crate::wire::{Listener, is_silent, pings};

fn announce(ports: &[&str], ips: [IpAddr; 2], mac: Mac) -> Vec<KernelOp> {
    let op = |ip| KernelOp::Announce {
        namespace: NETWORK.to_owned(),
        bridge: BRIDGE.to_owned(),
        ports: ports.iter().map(|port| (*port).to_owned()).collect(),
        entry: Neighbour { ip, mac },
    };
    ips.map(op).to_vec()
}

/// Restarts an endpoint as an engine does: with the same addresses, a new sandbox and a new MAC.
async fn restart(host: &mut Host, number: u8, old: &Endpoint, mac: Mac) -> Endpoint {
    let (namespace, place) = (NETWORK.to_owned(), Place::Network(NETWORK.to_owned()));
    let sandbox = make_anonymous().unwrap();
    let mut link = host.endpoint_link(number, &sandbox);
    link.mac = mac;
    let gone = KernelOp::RemoveLink { place, name: link.port.clone() };
    host.apply(vec![gone, KernelOp::EnsureEndpoint { namespace, link }]).await;
    Endpoint { sandbox, mac, ..*old }
}

#[tokio::test]
async fn announcement_updates_the_cached_mac_of_a_remote_endpoint() {
    let (mut bed, endpoints) = three_hosts(Underlay::V4).await;
    let near = bed.hosts[0].join(11).await;
    bed.hosts[1].learn(&near).await;
    let (callers, old) = ([&endpoints[0], &near], &endpoints[1]);
    let ips = [old.v4, old.v6];
    for (caller, ip) in callers.into_iter().flat_map(|caller| ips.map(|ip| (caller, ip))) {
        assert!(pings(&caller.sandbox, ip), "{} to {ip}", caller.v4);
    }
    let new = restart(&mut bed.hosts[1], 10, old, mac(2, 99)).await;
    bed.hosts[0].apply(replace_ops(new.mac, new.vtep, &ips)).await;
    bed.hosts[0].apply(remove_ops(old.mac, old.vtep, &[])).await;
    for ip in ips {
        assert!(is_silent(&endpoints[0].sandbox, ip), "the stale entry blocks traffic to {ip}");
    }
    bed.hosts[0].apply(announce(&["p10", "p11"], ips, new.mac)).await;
    for (caller, ip) in callers.into_iter().flat_map(|caller| ips.map(|ip| (caller, ip))) {
        assert!(pings(&caller.sandbox, ip), "{} to {ip}", caller.v4);
    }
}

#[tokio::test]
async fn announcement_updates_the_gateways_cache_too() {
    let (mut bed, endpoints) = three_hosts(Underlay::V4).await;
    let host = &mut bed.hosts[0];
    let old = host.join(11).await;
    let (caller, gateway) = (&endpoints[0].sandbox, host.network());
    let ips = [old.v4, old.v6];
    for (from, ip) in [caller, &gateway].into_iter().flat_map(|from| ips.map(|ip| (from, ip))) {
        assert!(pings(from, ip), "{ip}");
    }
    let new = restart(host, 11, &old, mac(1, 99)).await;
    for (from, ip) in [caller, &gateway].into_iter().flat_map(|from| ips.map(|ip| (from, ip))) {
        assert!(is_silent(from, ip), "the stale entry blocks traffic to {ip}");
    }
    host.apply(announce(&["p10"], ips, new.mac)).await;
    for (from, ip) in [caller, &gateway].into_iter().flat_map(|from| ips.map(|ip| (from, ip))) {
        assert!(pings(from, ip), "{ip}");
    }
}

#[tokio::test]
async fn announcement_reaches_only_the_listed_ports() {
    let (mut bed, endpoints) = three_hosts(Underlay::V4).await;
    let near = bed.hosts[0].join(11).await;
    bed.hosts[1].learn(&near).await;
    let recipient = Listener::in_namespace(&endpoints[0].sandbox);
    let others = [
        Listener::in_namespace(&near.sandbox),
        Listener::in_namespace(&endpoints[1].sandbox),
        Listener::in_namespace(&bed.hosts[0].namespace),
    ];
    let inside = Listener::in_namespace(&bed.hosts[0].network());
    let (addresses, new) = ([endpoints[1].v4, endpoints[1].v6], mac(9, 9));
    bed.hosts[0].apply(announce(&["p10"], addresses, new)).await;
    // These pings take the same paths as the announcements. Once the pings are answered, any
    // announcement that was sent to the wrong place has arrived too.
    assert!(pings(&near.sandbox, endpoints[1].v4) && pings(&near.sandbox, endpoints[0].v4));
    assert_eq!(recipient.frames_about(new), 2, "one per address family");
    assert_eq!(others.map(|listener| listener.frames_about(new)), [0; 3]);
    assert_eq!(inside.frames_about(new), 2, "on the port, not on the bridge or the tunnel");
}

#[tokio::test]
async fn announcement_succeeds_without_port_bridge_or_namespace() {
    let (mut bed, endpoints) = three_hosts(Underlay::V4).await;
    let host = &mut bed.hosts[0];
    let ips = [endpoints[1].v4, endpoints[1].v6];
    host.apply(announce(&["p77"], ips, mac(9, 9))).await;
    host.apply(vec![KernelOp::RemoveLink {
        place: Place::Network(NETWORK.to_owned()),
        name: BRIDGE.to_owned(),
    }])
    .await;
    host.apply(announce(&["p10"], ips, mac(9, 9))).await;
    host.apply(vec![KernelOp::RemoveNamespace { name: NETWORK.to_owned() }]).await;
    host.apply(announce(&["p10"], ips, mac(9, 9))).await;
}
