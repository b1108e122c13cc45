//! Packets between a network and its host. The second host stands for the outside.

use std::net::IpAddr;

use weft_planner::op::KernelOp;
use weft_tests::frames::{self, UDP, ethernet, ip, udp};
use weft_tests::testbed::router::forwarded_in;

use super::{Fixture, PLAIN_UPLINK, assert_same, configure};
use crate::bed::{Endpoint, Host, NETWORK, Underlay, mac, sh};
use crate::wire::{pings, tcp_round_trip, udp_seen};

fn as_endpoint(host: &Host) -> Endpoint {
    let (sandbox, vtep) = (host.namespace.try_clone().unwrap(), host.vtep);
    Endpoint { sandbox, v4: vtep, v6: vtep, mac: mac(host.number, 0), vtep }
}

/// Also returns the sender's address in the underlay's family.
async fn with_egress(underlay: Underlay, uplink: &str, fast: bool) -> (Fixture, IpAddr) {
    let mut fixture = Fixture::new(underlay, uplink, fast).await;
    let (host, sender) = (&mut fixture.bed.hosts[0], &fixture.sender);
    let egress = KernelOp::EnsureWayOut { namespace: NETWORK.to_owned(), way: host.way_out() };
    host.apply(vec![egress]).await;
    let outside = (fixture.remote.vtep, 53).into();
    assert!((0..5).any(|_| pings(&sender.sandbox, fixture.remote.vtep)));
    let network = host.network();
    let before = forwarded_in(&network);
    udp_seen((&sender.sandbox, outside), (&fixture.bed.hosts[1].namespace, outside)).unwrap();
    assert_eq!(forwarded_in(&network) - before, if fast { 0 } else { 2 }, "{underlay:?}");
    let address = if underlay == Underlay::V4 { sender.v4 } else { sender.v6 };
    (fixture, address)
}

#[tokio::test]
async fn datagrams_and_streams_in_both_directions() {
    let uplink = "address wire; ethtool -K wire tx off rx off gro on >/dev/null 2>&1";
    for underlay in [Underlay::V4, Underlay::V6] {
        let mut counts = Vec::new();
        for fast in [false, true] {
            let (mut fixture, address) = with_egress(underlay, uplink, fast).await;
            let [host, outside] = [0, 1].map(|index| as_endpoint(&fixture.bed.hosts[index]));
            let mut receivers = Vec::new();
            for to in [&host, &outside] {
                receivers.extend(fixture.send_datagrams(to, to.vtep, true));
                tcp_round_trip(&fixture.sender.sandbox, &to.sandbox, to.vtep).unwrap();
            }
            let container = std::mem::replace(&mut fixture.sender, host);
            receivers.extend(fixture.send_datagrams(&container, address, true));
            counts.push(fixture.collect(receivers));
        }
        assert_same(&format!("{underlay:?}"), &counts[0], &counts[1]);
    }
}

#[tokio::test]
async fn packets_that_the_namespace_drops_do_not_reach_the_hosts_firewall() {
    let v4 = (["198.18.0.9", "10.78.255.255"], ["127.0.0.1", "169.254.237.254", "224.0.1.1"]);
    let v6 = (["fd78::9", "fe80::9"], ["::1", "fe80::7765:6674:1", "ff0e::1"]);
    for (underlay, (sources, destinations), ttl) in
        [(Underlay::V4, v4, "ip ttl 63"), (Underlay::V6, v6, "ip6 hoplimit 254")]
    {
        for fast in [false, true] {
            let (Fixture { bed, sender, .. }, own) =
                with_egress(underlay, PLAIN_UPLINK, fast).await;
            let counters = format!(
                "nft 'table inet t {{ chain c {{ type filter hook prerouting priority -500;
                   iifname wf-a udp dport 7 {ttl} counter drop
                   iifname wf-a meta l4proto udp counter accept; }}; }}'"
            );
            configure(&bed, 0, &counters);
            let host = sender.vtep;
            let packet = |from, to, port| ip(from, to, UDP, &udp(port, b"text"));
            let mut packets = vec![packet(own, host, 4789)];
            packets.extend(sources.map(|from| packet(from.parse().unwrap(), host, 9)));
            packets.extend(destinations.map(|to| packet(own, to.parse().unwrap(), 9)));
            packets.push(packet(own, host, 7));
            let mut all = vec![ethernet(sender.mac, mac(9, 9), &packet(own, host, 9))];
            all.extend(packets.iter().map(|it| ethernet(sender.mac, mac(0, 1), it)));
            frames::send(&sender.sandbox, "eth0", &all);
            assert!(pings(&sender.sandbox, host));
            for wanted in ["packets 1 .* drop", "packets 0 .* accept"] {
                let check = format!("nft list table inet t | grep -q '{wanted}' # {own} {fast}");
                sh(&bed.hosts[0].namespace, &check);
            }
        }
    }
}
