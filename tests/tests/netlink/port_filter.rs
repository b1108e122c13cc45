//! Endpoints cannot send with the addresses of other endpoints or of the gateway.

use std::collections::BTreeSet;
use std::io::Read;
use std::net::IpAddr;
use std::time::Duration;

use socket2::{Domain, Protocol, Socket, Type};
use weft_api::Mac;
use weft_datapath::kernel::namespace::run_in;
use weft_planner::op::{Flooded, KernelOp, Limit, Limits, Place};

use super::bed::{Endpoint, Host, NETWORK, Underlay, joined_hosts, mac, remove_ops, sh, v4, v6};
use weft_tests::frames::{self, UDP, ethernet, ip, octets, udp};

const MARKER: &[u8] = b"frame number";
const ICMPV6: u8 = 58;
const DESTINATION_OPTIONS: u8 = 60;

/// The source MAC, IPv4 and IPv6 addresses that a sender puts into its frames.
type Identity = (Mac, IpAddr, IpAddr);

fn identity(host: u8, number: u8) -> Identity {
    (mac(host, number), v4(host, number), v6(host, number))
}

/// Builds frames that claim the given source addresses: one frame for each field in which a source
/// address can appear.
fn claims(from: &Endpoint, to: &Endpoint, (mac, v4, v6): Identity) -> Vec<(&'static str, Vec<u8>)> {
    let frame = |packet: Vec<u8>| ethernet(from.mac, to.mac, &packet);
    let datagram = |source, destination| ip(source, destination, UDP, &udp(9, &[]));
    let arp = |mac: Mac, ip| {
        [&[8, 6, 0, 1, 8, 0, 6, 4, 0, 2][..], &mac.octets(), &octets(ip), &[0; 10]].concat()
    };
    let tagged = |tags| [[0x81, 0, 0, 0].repeat(tags), datagram(v4, to.v4)].concat();
    let advert =
        [vec![136, 0, 0, 0, 0x20, 0, 0, 0], octets(v6), vec![2, 1], from.mac.octets().into()]
            .concat();
    let padded = [&[ICMPV6, 0, 1, 4, 0, 0, 0, 0][..], &advert].concat();
    let [a, b, c, d, e, f] = mac.octets();
    let link_local = IpAddr::from([0xfe, 0x80, 0, 0, 0, 0, 0, 0, a ^ 2, b, c, 0xff, 0xfe, d, e, f]);
    vec![
        ("MAC", ethernet(mac, to.mac, &datagram(from.v4, to.v4))),
        ("IPv4", frame(datagram(v4, to.v4))),
        ("IPv6", frame(datagram(v6, to.v6))),
        ("link-local IPv6", frame(datagram(link_local, to.v6))),
        ("ARP sender IP", frame(arp(from.mac, v4))),
        ("ARP sender MAC", frame(arp(mac, from.v4))),
        ("one VLAN tag", frame(tagged(1))),
        ("three VLAN tags", frame(tagged(3))),
        ("advertisement", frame(ip(from.v6, to.v6, ICMPV6, &advert))),
        ("advertisement after options", frame(ip(from.v6, to.v6, DESTINATION_OPTIONS, &padded))),
    ]
}

/// Sends the frames that `claims` builds with the source addresses `claimed`. Checks that all
/// arrive if `allowed`, and none otherwise.
#[track_caller]
fn check(from: &Endpoint, to: &Endpoint, claimed: Identity, allowed: bool) {
    let all_protocols = Protocol::from(i32::from(3_u16.to_be()));
    let open = || Socket::new(Domain::PACKET, Type::RAW, Some(all_protocols));
    let capture = run_in(&to.sandbox, open).unwrap().unwrap();
    let mut cases = claims(from, to, claimed);
    cases.push(("control", ethernet(from.mac, to.mac, &ip(from.v4, to.v4, UDP, &udp(9, &[])))));
    let marked = cases.iter().zip(0..).map(|((_, frame), n)| [frame, MARKER, &[n]].concat());
    frames::send(&from.sandbox, "eth0", &marked.collect::<Vec<_>>());
    let names = cases.iter().map(|(name, _)| *name);
    let expected: BTreeSet<_> = names.filter(|name| allowed || *name == "control").collect();
    let (mut arrived, mut buffer) = (BTreeSet::new(), [0; 2048]);
    loop {
        let wait = if arrived.is_superset(&expected) { 30 } else { 5000 };
        capture.set_read_timeout(Some(Duration::from_millis(wait))).unwrap();
        let Ok(length) = (&capture).read(&mut buffer) else { break };
        if buffer[..length - 1].ends_with(MARKER) {
            arrived.insert(cases[usize::from(buffer[length - 1])].0);
        }
    }
    assert_eq!(arrived, expected, "as {claimed:?}");
}

async fn adopt(host: &mut Host, number: u8, endpoint: &Endpoint) {
    let link = host.endpoint_link(number, &endpoint.sandbox);
    host.apply(vec![KernelOp::EnsureEndpoint { namespace: NETWORK.to_owned(), link }]).await;
}

#[tokio::test]
async fn only_sources_of_other_endpoints_and_the_gateway_are_dropped() {
    for floods in [Flooded::Nothing, Flooded::Addresses, Flooded::Everything] {
        let (mut bed, endpoints) = joined_hosts(2, Underlay::V4, floods).await;
        let (host, sender, remote) = (&mut bed.hosts[0], &endpoints[0], &endpoints[1]);
        let (receiver, _owner) = (host.join(11).await, host.join(12).await);
        for to in [&receiver, remote] {
            for allocated in [identity(0, 1), identity(1, 12), identity(2, 10)] {
                check(sender, to, allocated, false);
            }
        }
        let routed = (sender.mac, [203, 0, 113, 7].into(), "2001:db8:7::7".parse().unwrap());
        let floating = (sender.mac, v4(9, 9), v6(9, 9));
        for free in [identity(1, 10), routed, floating] {
            check(sender, &receiver, free, true);
        }
    }
}

#[tokio::test]
async fn released_addresses_are_free_again() {
    let (mut bed, endpoints) = joined_hosts(2, Underlay::V4, Flooded::Nothing).await;
    let (host, sender, remote) = (&mut bed.hosts[0], &endpoints[0], &endpoints[1]);
    let (receiver, _owner) = (host.join(11).await, host.join(12).await);
    let place = Place::Network(NETWORK.to_owned());
    for (released, ops) in [
        (identity(1, 12), vec![KernelOp::RemoveLink { place, name: "p12".to_owned() }]),
        (identity(2, 10), remove_ops(remote.mac, remote.vtep, &[remote.v4, remote.v6])),
    ] {
        check(sender, &receiver, released, false);
        host.apply(ops).await;
        check(sender, &receiver, released, true);
    }
}

#[tokio::test]
async fn limits_and_filter_share_a_port_through_changes_and_restarts() {
    let (mut bed, endpoints) = joined_hosts(2, Underlay::V4, Flooded::Nothing).await;
    let (host, sender) = (&mut bed.hosts[0], &endpoints[0]);
    let receiver = host.join(11).await;
    let filtered = || {
        check(sender, &receiver, identity(1, 11), false);
        check(sender, &receiver, identity(2, 10), false);
    };
    // The `tc` commands with which release 0.2.0 limits the bandwidth of a bridge port.
    let earlier_release = "tc qdisc del dev p10 parent ffff:fff1; tc qdisc add dev p10 ingress
        tc filter add dev p10 ingress prio 1 u32 match u32 0 0 \
            action mirred egress redirect dev wip10";
    for (megabytes, change) in (1..).zip(["", "ip link del wip10", earlier_release, ""]) {
        sh(&host.network(), change);
        let limit = Some(Limit { rate_bytes_s: megabytes << 20, burst_bytes: 1 << 20 });
        let limits = Limits { ingress: limit, egress: limit };
        let (namespace, port, shaper) = (NETWORK.into(), "p10".into(), "wip10".into());
        adopt(host, 10, sender).await;
        host.apply(vec![KernelOp::EnsureLimits { namespace, port, shaper, limits }]).await;
        if change != earlier_release {
            // Spoofed frames must already be dropped at this point, when the agent has restored the
            // sender's bridge port but not yet the receiver's.
            filtered();
        }
        adopt(host, 11, &receiver).await;
        host.executor.migrate().await.unwrap();
        filtered();
        let observed = host.executor.observe().await.unwrap();
        assert_eq!(observed.namespaces[NETWORK].rates["p10"], limits.rates());
        sh(&host.network(), "tc -s qdisc show dev wip10 | grep -q 'Sent [1-9]'");
        host.restart().await;
        host.build().await;
        filtered();
    }
}

#[tokio::test]
async fn filter_learns_new_addresses_after_a_restart_and_is_repaired() {
    let (mut bed, endpoints) = joined_hosts(1, Underlay::V4, Flooded::Nothing).await;
    let (host, sender) = (&mut bed.hosts[0], &endpoints[0]);
    host.restart().await;
    host.build().await;
    adopt(host, 10, sender).await;
    let receiver = host.join(11).await;
    check(sender, &receiver, identity(1, 11), false);
    for damage in ["tc filter del dev p10 ingress", "tc qdisc del dev p10 parent ffff:fff1"] {
        sh(&host.network(), damage);
        check(sender, &receiver, identity(1, 11), true);
        host.executor.observe().await.unwrap();
        check(sender, &receiver, identity(1, 11), false);
    }
}
