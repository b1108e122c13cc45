//! Which packets take the eBPF fast path, and that all others still arrive. The other modules check
//! its correctness, because they run both with and without it.

use weft_datapath::programs::fast_path::{LocalVtep, Obstacle, Packets, Status};
use weft_planner::op::{KernelOp, Limit, Limits};
use weft_tests::testbed::router::{can_change_family, can_encapsulate};

use crate::bed::{Endpoint, Host, NETWORK, Testbed, Underlay, remove_ops, sh, v4};
use crate::wire::{TIMEOUT, is_silent, ping, pings, tcp_round_trip, udp_round_trip};

fn own(host: &Host) -> LocalVtep {
    LocalVtep { address: host.vtep, port: 4789 }
}

/// Two hosts with the fast path enabled, regardless of `WEFT_FAST_PATH`.
async fn two_hosts(underlay: Underlay) -> (Testbed, Vec<Endpoint>) {
    two_hosts_and_others(0, underlay).await
}

/// Like `two_hosts`, plus `others` hosts without endpoints on the same switch.
async fn two_hosts_and_others(others: u8, underlay: Underlay) -> (Testbed, Vec<Endpoint>) {
    let mut bed = Testbed::new(2 + others, underlay).await;
    let mut endpoints = Vec::new();
    for host in &mut bed.hosts[..2] {
        let own = own(host);
        host.executor.start_fast_path(Some(own)).await.unwrap();
        host.build().await;
        endpoints.push(host.join(10).await);
    }
    bed.hosts[0].learn(&endpoints[1]).await;
    bed.hosts[1].learn(&endpoints[0]).await;
    (bed, endpoints)
}

fn status(host: &Host) -> Status {
    host.executor.filters().fast_path_status().expect("the fast path was started")
}

/// How many of these packets for other hosts take the fast path on this kernel.
fn encapsulated(packets: u64) -> u64 {
    if can_encapsulate() { packets } else { 0 }
}

/// Runs a closure, and returns the increase of the host's fast path counters with its result.
fn counted<T>(host: &Host, action: impl FnOnce() -> T) -> (Packets, T) {
    let before = status(host).packets;
    let done = action();
    let after = status(host).packets;
    let packets = Packets {
        within_host: after.within_host - before.within_host,
        to_hosts: after.to_hosts - before.to_hosts,
        from_hosts: after.from_hosts - before.from_hosts,
    };
    (packets, done)
}

#[tokio::test]
async fn both_families_use_the_fast_path_in_both_directions() {
    for underlay in [Underlay::V4, Underlay::V6] {
        let (bed, endpoints) = two_hosts(underlay).await;
        let (a, b) = (&endpoints[0], &endpoints[1]);
        let traffic = || bed.hosts[0].executor.filters().fast_path_traffic(bed.hosts[1].vtep);
        for to in [b.v4, b.v6] {
            // The first datagram triggers neighbour resolution.
            udp_round_trip(&a.sandbox, &b.sandbox, to, 100).unwrap();
            let before = traffic();
            let (packets, ()) = counted(&bed.hosts[0], || {
                for length in (1..1300).step_by(99) {
                    udp_round_trip(&a.sandbox, &b.sandbox, to, length).unwrap();
                }
                tcp_round_trip(&a.sandbox, &b.sandbox, to).unwrap();
                assert!(pings(&a.sandbox, to));
            });
            if to.is_ipv4() != a.vtep.is_ipv4() && !can_change_family() {
                assert_eq!((packets.to_hosts >= 19, packets.from_hosts), (can_encapsulate(), 0));
                continue;
            }
            let to_hosts = packets.to_hosts;
            assert!(
                to_hosts >= encapsulated(19) && packets.from_hosts > 18,
                "{to} {underlay:?}: {packets:?}"
            );
            assert_eq!(packets.within_host, 0);
            let after = traffic();
            for (before, after, packets) in [
                (before.received, after.received, packets.from_hosts),
                (before.sent, after.sent, to_hosts),
            ] {
                assert_eq!((after.packets - before.packets, after.dropped), (packets, 0));
                assert!(after.bytes - before.bytes > 8_000 || packets == 0, "{after:?}");
            }
        }
    }
}

/// Packets on a route with a low MTU must take the bridge path, because the eBPF fast path can
/// neither fragment packets nor report the MTU to the sender.
#[tokio::test]
async fn low_mtu_route_uses_the_bridge_path() {
    for underlay in [Underlay::V4, Underlay::V6] {
        low_mtu_route(underlay).await;
    }
}

async fn low_mtu_route(underlay: Underlay) {
    let (mut bed, endpoints) = two_hosts(underlay).await;
    let (a, b) = (&endpoints[0], &endpoints[1]);
    let there = bed.hosts[1].vtep;
    assert!(pings(&a.sandbox, b.v4));
    let host = &mut bed.hosts[0];
    for (change, to_hosts) in [("replace", 0), ("del", encapsulated(1))] {
        sh(&host.namespace, &format!("ip route {change} {there} dev uplink mtu 1400"));
        host.executor.observe().await.unwrap();
        let (packets, _) = counted(host, || {
            udp_round_trip(&a.sandbox, &b.sandbox, b.v4, 64).unwrap();
        });
        assert_eq!(packets.to_hosts, to_hosts, "ip route {change}");
    }
}

/// Checks the checksums that the fast path sends on an IPv6 underlay. The receiving host uses the
/// bridge path, on which the kernel verifies checksums.
#[tokio::test]
async fn checksums_on_an_ipv6_underlay_are_valid() {
    let (mut bed, endpoints) = two_hosts(Underlay::V6).await;
    let (a, b) = (&endpoints[0], &endpoints[1]);
    bed.hosts[1].executor.start_fast_path(None).await.unwrap();
    bed.hosts[1].build().await;
    bed.hosts[1].learn(a).await;
    // Disable checksum offload. With offload, computing checksums is left to the last link, and
    // they are never verified.
    sh(&a.sandbox, "ethtool -K eth0 tx off >/dev/null");
    for to in [b.v4, b.v6] {
        assert!(pings(&a.sandbox, to));
        let (packets, ()) = counted(&bed.hosts[0], || {
            // Include odd lengths, because checksums are computed over 16-bit words.
            for length in (1..1300).step_by(99) {
                ping(&a.sandbox, to, length, TIMEOUT).unwrap();
                udp_round_trip(&a.sandbox, &b.sandbox, to, length).unwrap();
            }
            tcp_round_trip(&a.sandbox, &b.sandbox, to).unwrap();
        });
        assert!(packets.to_hosts >= encapsulated(29), "{to}: {packets:?}");
        // Fragments have no transport checksum of their own, so they take the bridge path.
        let (packets, answer) = counted(&bed.hosts[0], || ping(&a.sandbox, to, 4_000, TIMEOUT));
        answer.unwrap();
        assert_eq!(packets.to_hosts, 0, "{to}");
    }
}

#[tokio::test]
async fn local_endpoints_use_the_fast_path_unless_rate_limited() {
    let (mut bed, endpoints) = two_hosts(Underlay::V4).await;
    let near = bed.hosts[0].join(11).await;
    let there_and_back = || udp_round_trip(&near.sandbox, &endpoints[0].sandbox, v4(1, 10), 64);
    there_and_back().unwrap();
    let (packets, _) = counted(&bed.hosts[0], || there_and_back().unwrap());
    assert_eq!(packets.within_host, 2);
    let limit = Limit { rate_bytes_s: 1 << 30, burst_bytes: 1 << 20 };
    for limits in [
        Limits { ingress: Some(limit), egress: None },
        Limits { ingress: Some(limit), egress: Some(limit) },
    ] {
        let (port, shaper) = ("p11".to_owned(), "i11".to_owned());
        let namespace = NETWORK.to_owned();
        let op = KernelOp::EnsureLimits { namespace, port, shaper, limits };
        bed.hosts[0].apply(vec![op]).await;
        let observed = bed.hosts[0].executor.observe().await.unwrap();
        assert!(observed.namespaces[NETWORK].rates.contains_key("p11"));
        let (packets, _) = counted(&bed.hosts[0], || there_and_back().unwrap());
        assert_eq!(packets, Packets::default(), "{limits:?}");
    }
}

#[tokio::test]
async fn traffic_survives_an_agent_stop_and_a_restart_without_the_fast_path() {
    let (mut bed, endpoints) = two_hosts(Underlay::V4).await;
    let (a, b) = (&endpoints[0], &endpoints[1]);
    assert!(pings(&a.sandbox, b.v4));
    let (packets, ()) = counted(&bed.hosts[1], || {
        udp_round_trip(&a.sandbox, &b.sandbox, b.v4, 64).unwrap();
    });
    assert_eq!((packets.from_hosts, packets.to_hosts), (1, encapsulated(1)));
    // An agent that stops moves all traffic to the bridge path. The fast path's transit veth can
    // then be deleted without packet loss.
    let host = &mut bed.hosts[0];
    host.executor.filters_mut().disable_fast_path();
    sh(&host.namespace, "ip link del ws7777");
    let (packets, _) = counted(host, || {
        udp_round_trip(&a.sandbox, &b.sandbox, b.v4, 64).unwrap();
    });
    assert_eq!(packets, Packets::default());
    // A restart with the fast path disabled must remove the previous agent's programs.
    let host = &mut bed.hosts[0];
    host.restart().await;
    host.executor.start_fast_path(None).await.unwrap();
    assert!(pings(&a.sandbox, b.v4));
    host.build().await;
    sh(
        &host.network(),
        "! tc filter show dev p10 ingress | grep weft_from && ! ip link | grep wt7777",
    );
    sh(
        &host.namespace,
        "! tc filter show dev uplink ingress | grep weft_; ! ip link | grep ws7777",
    );
    assert!(pings(&a.sandbox, b.v4) && pings(&b.sandbox, a.v4));
    let (packets, _) = counted(&bed.hosts[1], || {
        udp_round_trip(&a.sandbox, &b.sandbox, b.v4, 64).unwrap();
    });
    assert_eq!(
        (packets.from_hosts, packets.to_hosts),
        (1, encapsulated(1)),
        "the other host still uses it"
    );
}

#[tokio::test]
async fn traffic_passes_while_the_fast_path_is_half_removed() {
    let (bed, endpoints) = two_hosts(Underlay::V4).await;
    let (host, a, b) = (&bed.hosts[0], &endpoints[0], &endpoints[1]);
    assert!(pings(&a.sandbox, b.v4));
    // Run the steps with which release 0.2.0 removes the fast path, and stop where its veth pair is
    // down but not deleted yet. Traffic must still pass.
    sh(&host.namespace, "tc filter del dev uplink ingress prio 7950");
    sh(&host.network(), "tc filter del dev p10 ingress prio 7950");
    sh(&host.namespace, "ip link set ws7777 down");
    sh(&host.network(), "ip link set wt7777 down");
    udp_round_trip(&b.sandbox, &a.sandbox, a.v4, 64).unwrap();
}

#[tokio::test]
async fn external_damage_is_repaired() {
    let (mut bed, endpoints) = two_hosts(Underlay::V4).await;
    let (a, b) = (&endpoints[0], &endpoints[1]);
    let host = &mut bed.hosts[0];
    host.executor.observe().await.unwrap();
    assert_eq!(status(host).repairs, 0, "nothing is broken yet");
    for (inside, command) in [
        (true, "tc qdisc del dev p10 clsact"),
        (true, "ip link del wt7777"),
        (false, "tc filter del dev uplink ingress"),
        (false, "tc filter del dev uplink ingress prio 7950"),
        (false, "ip link set ws7777 down"),
        (true, "ip link del vx0"),
    ] {
        let at = if inside { host.network() } else { host.namespace.try_clone().unwrap() };
        sh(&at, command);
        host.executor.observe().await.unwrap();
        if command.ends_with("vx0") {
            // Rebuild the deleted VXLAN device and its entries, as the agent would.
            host.build().await;
            host.learn(b).await;
        }
        assert!(pings(&a.sandbox, b.v4), "after `{command}`");
        let (packets, _) = counted(host, || {
            udp_round_trip(&a.sandbox, &b.sandbox, b.v4, 64).unwrap();
        });
        assert_eq!(
            (packets.to_hosts, packets.from_hosts),
            (encapsulated(1), 1),
            "after `{command}`"
        );
    }
    assert!(status(host).repairs > 0);
}

#[tokio::test]
async fn fast_path_works_across_routers_and_without_ip_forwarding() {
    let (bed, endpoints) = two_hosts_and_others(1, Underlay::V4).await;
    let (a, b) = (&endpoints[0], &endpoints[1]);
    // The only route between the two hosts is through a third host on the switch.
    let router = &bed.hosts[2];
    sh(&router.namespace, "sysctl -qw net.ipv4.ip_forward=1 net.ipv4.conf.all.send_redirects=0");
    for (host, other) in [(&bed.hosts[0], &bed.hosts[1]), (&bed.hosts[1], &bed.hosts[0])] {
        let (other, router) = (other.vtep, router.vtep);
        sh(&host.namespace, &format!("ip route replace {other}/32 via {router}"));
    }
    for forwarding in ["1", "0"] {
        for host in &bed.hosts[..2] {
            sh(&host.namespace, &format!("sysctl -qw net.ipv4.ip_forward={forwarding}"));
        }
        assert!(pings(&a.sandbox, b.v4), "with ip_forward={forwarding}");
        let (packets, _) = counted(&bed.hosts[0], || {
            udp_round_trip(&a.sandbox, &b.sandbox, b.v4, 64).unwrap();
        });
        assert_eq!(packets.to_hosts, encapsulated(1));
    }
}

#[tokio::test]
async fn vpn_routes_firewalls_and_ipsec_force_the_bridge_path() {
    let (mut bed, endpoints) = two_hosts(Underlay::V4).await;
    let (a, b) = (&endpoints[0], &endpoints[1]);
    let kernel = (!can_encapsulate()).then_some(Obstacle::Kernel);
    assert_eq!(status(&bed.hosts[0]).obstacle, kernel);
    // A route through another link, such as a VPN, is left to the bridge path.
    let there = bed.hosts[1].vtep;
    let host = &mut bed.hosts[0];
    sh(&host.namespace, "ip link add vpn type bridge; ip link set vpn up");
    for (change, to_hosts) in [("replace", 0), ("del", encapsulated(1))] {
        sh(&host.namespace, &format!("ip route {change} {there}/32 dev vpn"));
        host.executor.observe().await.unwrap();
        let (packets, _) = counted(host, || {
            let _ = udp_round_trip(&a.sandbox, &b.sandbox, b.v4, 64);
        });
        assert_eq!(packets.to_hosts, to_hosts, "ip route {change}");
    }
    // The fast path must not bypass a firewall that filters outgoing VXLAN packets.
    let guard = "nft 'table inet keep { chain output { type filter hook output priority 0; \
                 udp dport 4789 oifname != \"uplink\" drop; }; }'";
    sh(&host.namespace, guard);
    host.executor.observe().await.unwrap();
    assert_eq!(status(host).obstacle, kernel.or(Some(Obstacle::Firewall)));
    sh(&host.namespace, "nft delete table inet keep");
    sh(
        &bed.hosts[0].namespace,
        "ip xfrm policy add dir out dst 198.51.100.1 tmpl proto esp mode transport",
    );
    bed.hosts[0].executor.observe().await.unwrap();
    assert_eq!(status(&bed.hosts[0]).obstacle, Some(Obstacle::Ipsec));
    let (packets, _) = counted(&bed.hosts[0], || {
        udp_round_trip(&a.sandbox, &b.sandbox, b.v4, 64).unwrap();
    });
    assert_eq!((packets.to_hosts, packets.from_hosts), (0, 0), "neither direction uses it");
}

#[tokio::test]
async fn dockers_rules_for_encrypted_overlays_keep_the_fast_path() {
    let (mut bed, endpoints) = two_hosts(Underlay::V4).await;
    let (a, b, host) = (&endpoints[0], &endpoints[1], &mut bed.hosts[0]);
    // Engine 29's nftables backend has such a table on every Swarm node.
    let table = "nft 'table ip docker-overlay {
        set encrypted-vnis { typeof @th,96,24; }
        chain enc-out {
            type route hook output priority mangle
            udp dport 4789 @th,96,24 @encrypted-vnis meta mark set 0xd0c4e3
        }
    }'";
    sh(&host.namespace, table);
    host.executor.observe().await.unwrap();
    assert!(pings(&a.sandbox, b.v4));
    let (packets, _) = counted(host, || {
        udp_round_trip(&a.sandbox, &b.sandbox, b.v4, 64).unwrap();
    });
    assert_eq!((packets.to_hosts, packets.from_hosts), (encapsulated(1), 1));
    sh(&host.namespace, "nft list table inet weft-tunnels >/dev/null");
}

#[tokio::test]
async fn non_member_does_not_bypass_the_host_firewall() {
    let (mut bed, endpoints) = two_hosts(Underlay::V4).await;
    let (a, c) = (&endpoints[0], &endpoints[1]);
    let host = &mut bed.hosts[0];
    sh(
        &host.namespace,
        "nft 'table ip f { chain in { type filter hook input priority 0; \
           ip saddr 192.0.2.2 udp dport 4789 drop; }; }'",
    );
    let asked = |host: &Host| counted(host, || is_silent(&c.sandbox, a.v4)).0.from_hosts;
    assert!(asked(host) > 0, "the fast path accepts packets from a peer");
    host.apply(remove_ops(c.mac, c.vtep, &[])).await;
    assert_eq!(asked(host), 0, "the host is no longer a known peer");
}

#[tokio::test]
async fn oversized_packets_skip_the_fast_path() {
    let (bed, endpoints) = two_hosts(Underlay::V4).await;
    let (a, b) = (&endpoints[0], &endpoints[1]);
    assert!(pings(&a.sandbox, b.v4));
    // A container may set its interface's MTU above the network's.
    sh(&a.sandbox, "ip link set eth0 mtu 1500");
    ping(&a.sandbox, b.v4, 1400, TIMEOUT).unwrap();
    let (packets, _) = counted(&bed.hosts[0], || is_silent(&a.sandbox, b.v4));
    assert!(packets.to_hosts >= encapsulated(1));
    let (packets, _) = counted(&bed.hosts[0], || {
        ping(&a.sandbox, b.v4, 1460, std::time::Duration::from_millis(200))
    });
    assert_eq!(packets.to_hosts, 0, "oversized packets skip the fast path");
}

#[tokio::test]
async fn endpoints_of_an_earlier_release_stay_on_the_bridge_path() {
    let (mut bed, endpoints) = two_hosts(Underlay::V4).await;
    let host = &mut bed.hosts[0];
    // Simulate kernel state left by a release that had no eBPF fast path.
    host.restart().await;
    host.executor.start_fast_path(None).await.unwrap();
    sh(&host.network(), "tc qdisc del dev p10 clsact");
    sh(&host.namespace, "tc qdisc del dev uplink clsact");
    let own = own(host);
    host.executor.start_fast_path(Some(own)).await.unwrap();
    host.executor.observe().await.unwrap();
    host.build().await;
    host.join_again(&endpoints[0]).await;
    let newer = host.join(11).await;
    bed.hosts[1].learn(&newer).await;
    let far = &endpoints[1];
    for (from, packets) in [(&endpoints[0], 0), (&newer, encapsulated(1))] {
        assert!(pings(&from.sandbox, far.v4));
        let (taken, _) = counted(&bed.hosts[0], || {
            udp_round_trip(&from.sandbox, &far.sandbox, far.v4, 64).unwrap();
        });
        assert_eq!((taken.to_hosts, taken.from_hosts), (packets, 0));
    }
    // Adding the qdisc for the eBPF programs briefly pauses the uplink's traffic. On a host that
    // lacks the qdisc, Weft therefore attaches the programs only once no container is left.
    let host = &mut bed.hosts[0];
    host.apply(vec![KernelOp::RemoveNamespace { name: NETWORK.to_owned() }]).await;
    host.executor.observe().await.unwrap();
    sh(&host.namespace, "tc filter show dev uplink ingress | grep -q weft_from_host");
}

/// Deleting the fast path's transit veth must be safe, because release 0.1.0 deletes that veth when
/// it starts after an agent was killed.
#[tokio::test]
async fn without_an_agent_deleting_the_transit_veth_falls_back_to_the_bridge_path() {
    let (mut bed, endpoints) = two_hosts(Underlay::V4).await;
    let (a, b) = (&endpoints[0], &endpoints[1]);
    assert!(pings(&a.sandbox, b.v4));
    let (host, network) = (bed.hosts[0].namespace.try_clone().unwrap(), bed.hosts[0].network());
    drop(bed.hosts.remove(0));
    let shut = "add table ip f { chain c { type filter hook input priority 0; drop; }; }";
    sh(&host, &format!("nft '{shut}'"));
    assert!(pings(&a.sandbox, b.v4), "the fast path works while the bridge path is blocked");
    sh(&host, "nft delete table ip f");
    sh(&network, "ip link del wt7777");
    assert!(pings(&a.sandbox, b.v4) && pings(&b.sandbox, a.v4));
}

#[tokio::test]
async fn host_dnat_of_vxlan_packets_still_applies() {
    let (mut bed, endpoints) = two_hosts(Underlay::V4).await;
    let (a, b) = (&endpoints[0], &endpoints[1]);
    let (private, public) = (bed.hosts[1].vtep, "198.18.9.9");
    sh(&bed.hosts[1].namespace, &format!("ip addr add {public} dev uplink"));
    let host = &mut bed.hosts[0];
    sh(&host.namespace, &format!("ip route add {public} dev uplink"));
    sh(&host.namespace, &format!("ip neigh replace {private} lladdr 02:00:00:00:00:99 dev uplink"));
    sh(
        &host.namespace,
        &format!("iptables-nft -t nat -A OUTPUT -d {private} -j DNAT --to {public}"),
    );
    host.executor.observe().await.unwrap();
    assert!(pings(&a.sandbox, b.v4));
}
