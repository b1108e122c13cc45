//! Networks that flood broadcast and multicast traffic, and so form one broadcast domain across all
//! hosts.

use std::net::IpAddr;
use std::time::{Duration, Instant};

use weft_datapath::kernel::namespace::Namespace;
use weft_planner::op::Flooded;

use crate::bed::{Underlay, joined_hosts, remove_ops, replace_ops, sh, v4};
use crate::wire::{Listener, TIMEOUT, pings, send_broadcast, tcp_round_trip};

const GROUPS: [&str; 2] = ["10.77.255.255", "224.0.0.251"];
/// An unallocated address of the network, used as a floating IP.
const FLOATING_IP: [u8; 4] = [10, 77, 9, 9];

fn delivered(listener: &Listener, from: &Namespace) -> usize {
    for group in GROUPS {
        send_broadcast(from, group.parse().unwrap());
    }
    let end = Instant::now() + TIMEOUT;
    let mut delivered = 0;
    while delivered < GROUPS.len() && Instant::now() < end {
        delivered += listener.broadcasts();
    }
    delivered
}

#[tokio::test]
async fn broadcast_and_multicast_reach_the_endpoints_of_all_hosts_once() {
    for underlay in [Underlay::V4, Underlay::V6] {
        let (mut bed, endpoints) = joined_hosts(3, underlay, Flooded::Everything).await;
        for (from, to) in [(0, 1), (0, 2), (2, 1)] {
            let listener = Listener::in_namespace(&endpoints[to].sandbox);
            assert_eq!(
                delivered(&listener, &endpoints[from].sandbox),
                GROUPS.len(),
                "{from} to {to}"
            );
            assert_eq!(listener.broadcasts(), 0, "no duplicates arrive");
        }
        // Unicast to endpoints and the gateway works as on any network.
        assert!(pings(&endpoints[0].sandbox, endpoints[1].v4));
        assert!(pings(&endpoints[0].sandbox, endpoints[1].v6));
        assert!(pings(&endpoints[0].sandbox, v4(0, 1)));
        tcp_round_trip(&endpoints[0].sandbox, &endpoints[1].sandbox, endpoints[1].v4).unwrap();
        // A host receives flooded traffic only while it has endpoints.
        let (gone, host) = (&endpoints[1], &mut bed.hosts[0]);
        host.apply(remove_ops(gone.mac, gone.vtep, &[gone.v4])).await;
        let listener = Listener::in_namespace(&gone.sandbox);
        let other = Listener::in_namespace(&endpoints[2].sandbox);
        assert_eq!(delivered(&other, &endpoints[0].sandbox), GROUPS.len());
        assert_eq!(listener.broadcasts(), 0);
        host.restart().await;
        host.build().await;
        host.apply(replace_ops(gone.mac, gone.vtep, &[gone.v4])).await;
        assert_eq!(delivered(&listener, &endpoints[0].sandbox), GROUPS.len());
    }
}

#[tokio::test]
async fn floating_ip_is_reachable_after_it_moves() {
    for floods in [Flooded::Everything, Flooded::Addresses] {
        moves(floods).await;
    }
}

async fn moves(floods: Flooded) {
    let (_bed, endpoints) = joined_hosts(3, Underlay::V4, floods).await;
    let moving = IpAddr::from(FLOATING_IP);
    let mut holder = None;
    for taker in [&endpoints[1], &endpoints[2], &endpoints[1]] {
        if let Some(before) = holder.replace(taker) {
            sh(&before.sandbox, &format!("ip addr del {moving}/16 dev eth0"));
        }
        sh(&taker.sandbox, &format!("ip addr add {moving}/16 dev eth0"));
        // Send a gratuitous ARP, as keepalived does.
        sh(&taker.sandbox, &format!("busybox arping -U -c 1 -I eth0 {moving} >/dev/null || true"));
        let start = Instant::now();
        let reached = crate::wire::ping(&endpoints[0].sandbox, moving, 8, Duration::from_secs(1));
        reached.unwrap_or_else(|error| panic!("{moving} after {:?}: {error}", start.elapsed()));
        tcp_round_trip(&endpoints[0].sandbox, &taker.sandbox, moving).unwrap();
    }
}

#[tokio::test]
async fn address_flooding_keeps_other_broadcast_local() {
    let (mut bed, endpoints) = joined_hosts(2, Underlay::V4, Flooded::Addresses).await;
    let near = bed.hosts[0].join(11).await;
    let (here, far) = (&near.sandbox, &endpoints[1].sandbox);
    let (here, far) = (Listener::in_namespace(here), Listener::in_namespace(far));
    assert_eq!(delivered(&here, &endpoints[0].sandbox), GROUPS.len());
    assert_eq!(far.broadcasts(), 0);
    // An IPv6 address that Weft did not allocate is reachable too, because neighbour discovery's
    // multicast packets are flooded to other hosts.
    sh(&endpoints[1].sandbox, "ip addr add fd77::9:9/64 dev eth0 nodad");
    assert!(pings(&endpoints[0].sandbox, "fd77::9:9".parse().unwrap()));
}

/// How long the kernel ignores updates to a neighbour entry after the last one.
const NEIGHBOUR_LOCK_TIME: Duration = Duration::from_millis(1200);

#[tokio::test]
async fn allocated_address_cannot_be_stolen() {
    let (mut bed, endpoints) = joined_hosts(3, Underlay::V4, Flooded::Everything).await;
    let near = bed.hosts[0].join(11).await;
    for host in &mut bed.hosts {
        host.learn(&near).await;
    }
    let [from, owner, thief] = [&endpoints[0], &endpoints[1], &endpoints[2]];
    // Addresses of a remote endpoint, a local endpoint and the gateway.
    let (gateway, gateway_v6) = (v4(0, 1), "fd77::1".parse().unwrap());
    let given = [owner.v4, owner.v6, near.v4, near.v6, gateway, gateway_v6];
    for thief in [thief, &near] {
        let wanted = given.iter().filter(|ip| ![thief.v4, thief.v6].contains(ip));
        assert!(given.iter().all(|ip| pings(&from.sandbox, *ip)));
        tokio::time::sleep(NEIGHBOUR_LOCK_TIME).await;
        sh(&thief.sandbox, "sysctl -qw net.ipv6.conf.eth0.ndisc_notify=1");
        for ip in wanted.clone() {
            let (prefix, claim) = match ip {
                IpAddr::V4(_) => (16, format!("busybox arping -U -c 1 -I eth0 {ip} || true")),
                IpAddr::V6(_) => (64, "true".to_owned()),
            };
            sh(&thief.sandbox, &format!("ip addr add {ip}/{prefix} dev eth0 nodad 2>/dev/null"));
            sh(&thief.sandbox, &format!("{{ {claim}; }} >/dev/null"));
        }
        let cut = "ip link set eth0 down";
        // Take the spoofing endpoint's link down, so that any address it stole becomes unreachable.
        sh(&thief.sandbox, cut);
        for ip in wanted {
            assert!(pings(&from.sandbox, *ip), "{ip} was taken");
        }
        sh(&thief.sandbox, "ip link set eth0 up");
    }
}

#[tokio::test]
async fn virtual_mac_in_a_container_is_reachable() {
    let (_bed, endpoints) = joined_hosts(2, Underlay::V4, Flooded::Everything).await;
    // VRRP puts the address on a separate device with a virtual MAC.
    let inside = "ip link add vrrp link eth0 address 00:00:5e:00:01:33 type macvlan mode bridge; \
                  ip addr add 10.77.9.9/32 dev vrrp; ip link set vrrp up; \
                  sysctl -qw net.ipv4.conf.eth0.arp_ignore=1 net.ipv4.conf.all.rp_filter=0 \
                  net.ipv4.conf.vrrp.rp_filter=0";
    sh(&endpoints[1].sandbox, inside);
    assert!(pings(&endpoints[0].sandbox, FLOATING_IP.into()));
}

#[tokio::test]
async fn spoofed_neighbour_advertisement_does_not_steal_an_ipv6_address() {
    let (_bed, endpoints) = joined_hosts(3, Underlay::V4, Flooded::Everything).await;
    let [from, owner, thief] = [&endpoints[0], &endpoints[1], &endpoints[2]];
    let (address, mac) = (owner.v6, owner.mac);
    sh(&thief.sandbox, &format!("ip addr add {address}/64 dev eth0 nodad"));
    for _ in 0..5 {
        sh(&from.sandbox, "ip neigh flush dev eth0");
        assert!(pings(&from.sandbox, address));
        tokio::time::sleep(std::time::Duration::from_millis(200)).await;
        sh(&from.sandbox, &format!("ip neigh show {address} dev eth0 | grep -q {mac}"));
    }
}

#[tokio::test]
async fn floating_ipv6_address_follows_advertisements() {
    for floods in [Flooded::Everything, Flooded::Addresses] {
        let (_bed, endpoints) = joined_hosts(3, Underlay::V4, floods).await;
        let moving: IpAddr = "fd77::9:9".parse().unwrap();
        for taker in &endpoints[1..] {
            sh(&taker.sandbox, "sysctl -qw net.ipv6.conf.eth0.ndisc_notify=1");
            sh(&taker.sandbox, &format!("ip addr add {moving}/64 dev eth0 nodad"));
            // Set the link's MAC address to its current value. With `ndisc_notify`, this makes the
            // kernel send a neighbour advertisement for each of the link's addresses.
            sh(&taker.sandbox, &format!("ip link set eth0 address {}", taker.mac));
            assert!(pings(&endpoints[0].sandbox, moving), "{floods:?}");
            tcp_round_trip(&endpoints[0].sandbox, &taker.sandbox, moving).unwrap();
            sh(&taker.sandbox, &format!("ip addr del {moving}/64 dev eth0"));
        }
    }
}
