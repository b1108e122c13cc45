//! Which packets take the shortcut, and that all others arrive as well. That those which take it
//! are right is what all other tests here say, which run with it and without.

use weft_overlay::netlink::fast_path::{LocalVtep, Obstacle, Packets, Status};
use weft_overlay::op::{KernelOp, Limit, Limits};

use crate::bed::{Bed, Endpoint, Host, NETWORK, Underlay, remove_ops, sh, v4};
use crate::wire::{PATIENCE, is_silent, ping, pings, tcp_round_trip, udp_round_trip};

fn own(host: &Host) -> LocalVtep {
    LocalVtep { address: host.vtep, port: 4789 }
}

/// Two hosts that use it, whatever the environment says.
async fn scene(underlay: Underlay) -> (Bed, Vec<Endpoint>) {
    scene_beside(0, underlay).await
}

/// The same, with other hosts on their switch that have no endpoints.
async fn scene_beside(others: u8, underlay: Underlay) -> (Bed, Vec<Endpoint>) {
    let mut bed = Bed::new(2 + others, underlay).await;
    let mut endpoints = Vec::new();
    for host in &mut bed.hosts[..2] {
        let own = own(host);
        host.executor.start_shortcut(Some(own)).await.unwrap();
        host.build().await;
        endpoints.push(host.join(10).await);
    }
    bed.hosts[0].learn(&endpoints[1]).await;
    bed.hosts[1].learn(&endpoints[0]).await;
    (bed, endpoints)
}

fn status(host: &Host) -> Status {
    host.executor.shortcut().expect("it was started")
}

/// What a host has counted while something was done.
fn counted<T>(host: &Host, doing: impl FnOnce() -> T) -> (Packets, T) {
    let before = status(host).packets;
    let done = doing();
    let after = status(host).packets;
    let packets = Packets {
        within_host: after.within_host - before.within_host,
        to_hosts: after.to_hosts - before.to_hosts,
        from_hosts: after.from_hosts - before.from_hosts,
    };
    (packets, done)
}

#[tokio::test]
async fn packets_of_both_families_take_it_each_way() {
    for underlay in [Underlay::V4, Underlay::V6] {
        let (bed, endpoints) = scene(underlay).await;
        let (a, b) = (&endpoints[0], &endpoints[1]);
        let traffic = || bed.hosts[0].executor.shortcut_traffic(bed.hosts[1].vtep);
        for to in [b.v4, b.v6] {
            // The first datagram asks for the neighbour.
            udp_round_trip(&a.sandbox, &b.sandbox, to, 100).unwrap();
            let before = traffic();
            let (packets, ()) = counted(&bed.hosts[0], || {
                for length in (1..1300).step_by(99) {
                    udp_round_trip(&a.sandbox, &b.sandbox, to, length).unwrap();
                }
                tcp_round_trip(&a.sandbox, &b.sandbox, to).unwrap();
                assert!(pings(&a.sandbox, to));
            });
            let to_hosts = packets.to_hosts;
            assert!(to_hosts > 18 && packets.from_hosts > 18, "{to} {underlay:?}: {packets:?}");
            assert_eq!(packets.within_host, 0);
            let after = traffic();
            for (before, after, packets) in [
                (before.received, after.received, packets.from_hosts),
                (before.sent, after.sent, to_hosts),
            ] {
                assert_eq!((after.packets - before.packets, after.dropped), (packets, 0));
                assert!(after.bytes - before.bytes > 8_000, "{after:?}");
            }
        }
    }
}

/// Only the plain way cuts packets, or tells their senders.
#[tokio::test]
async fn a_narrow_way_is_left_to_the_plain_way() {
    for underlay in [Underlay::V4, Underlay::V6] {
        narrow_way(underlay).await;
    }
}

async fn narrow_way(underlay: Underlay) {
    let (mut bed, endpoints) = scene(underlay).await;
    let (a, b) = (&endpoints[0], &endpoints[1]);
    let there = bed.hosts[1].vtep;
    assert!(pings(&a.sandbox, b.v4));
    let host = &mut bed.hosts[0];
    for (way, to_hosts) in [("replace", 0), ("del", 1)] {
        sh(&host.namespace, &format!("ip route {way} {there} dev uplink mtu 1400"));
        host.executor.observe().await.unwrap();
        let (packets, _) = counted(host, || {
            udp_round_trip(&a.sandbox, &b.sandbox, b.v4, 64).unwrap();
        });
        assert_eq!(packets.to_hosts, to_hosts, "ip route {way}");
    }
}

/// Over IPv6 a host looks at the checksum of what takes the plain way in.
#[tokio::test]
async fn checksums_over_ipv6_are_what_other_hosts_expect() {
    let (mut bed, endpoints) = scene(Underlay::V6).await;
    let (a, b) = (&endpoints[0], &endpoints[1]);
    bed.hosts[1].executor.start_shortcut(None).await.unwrap();
    bed.hosts[1].build().await;
    bed.hosts[1].learn(a).await;
    // Without this the last link is to write them, and nobody looks.
    sh(&a.sandbox, "ethtool -K eth0 tx off >/dev/null");
    for to in [b.v4, b.v6] {
        assert!(pings(&a.sandbox, to));
        let (packets, ()) = counted(&bed.hosts[0], || {
            // Odd ones, too, as checksums are by pairs of octets.
            for length in (1..1300).step_by(99) {
                ping(&a.sandbox, to, length, PATIENCE).unwrap();
                udp_round_trip(&a.sandbox, &b.sandbox, to, length).unwrap();
            }
            tcp_round_trip(&a.sandbox, &b.sandbox, to).unwrap();
        });
        assert!(packets.to_hosts > 28, "{to}: {packets:?}");
        // What is in pieces has no checksum of its own in each.
        let (packets, answer) = counted(&bed.hosts[0], || ping(&a.sandbox, to, 4_000, PATIENCE));
        answer.unwrap();
        assert_eq!(packets.to_hosts, 0, "{to}");
    }
}

#[tokio::test]
async fn endpoints_of_one_host_take_it_unless_they_are_limited() {
    let (mut bed, endpoints) = scene(Underlay::V4).await;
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
async fn it_outlives_the_agent_and_the_next_one_may_end_it() {
    let (mut bed, endpoints) = scene(Underlay::V4).await;
    let (a, b) = (&endpoints[0], &endpoints[1]);
    assert!(pings(&a.sandbox, b.v4));
    let (packets, ()) = counted(&bed.hosts[1], || {
        udp_round_trip(&a.sandbox, &b.sandbox, b.v4, 64).unwrap();
    });
    assert_eq!((packets.from_hosts, packets.to_hosts), (1, 1));
    // One that is stopped leads all the plain way, whatever becomes of the programs' passage.
    let host = &mut bed.hosts[0];
    host.executor.rest_shortcut();
    sh(&host.namespace, "ip link del ws7777");
    let (packets, _) = counted(host, || {
        udp_round_trip(&a.sandbox, &b.sandbox, b.v4, 64).unwrap();
    });
    assert_eq!(packets, Packets::default());
    // Another start, with the option off: the first one's programs must not stay.
    let host = &mut bed.hosts[0];
    host.restart().await;
    host.executor.start_shortcut(None).await.unwrap();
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
    assert_eq!((packets.from_hosts, packets.to_hosts), (1, 1), "the other host goes on");
}

#[tokio::test]
async fn what_somebody_breaks_is_mended() {
    let (mut bed, endpoints) = scene(Underlay::V4).await;
    let (a, b) = (&endpoints[0], &endpoints[1]);
    let host = &mut bed.hosts[0];
    host.executor.observe().await.unwrap();
    assert_eq!(status(host).repairs, 0, "nothing is broken yet");
    for (inside, command) in [
        (true, "tc qdisc del dev p10 clsact"),
        (true, "ip link del wt7777"),
        (false, "tc filter del dev uplink ingress"),
        (false, "ip link set ws7777 down"),
        (true, "ip link del vx0"),
    ] {
        let at = if inside { host.network() } else { host.namespace.try_clone().unwrap() };
        sh(&at, command);
        host.executor.observe().await.unwrap();
        if command.ends_with("vx0") {
            // What the planner does about it.
            host.build().await;
            host.learn(b).await;
        }
        assert!(pings(&a.sandbox, b.v4), "after `{command}`");
        let (packets, _) = counted(host, || {
            udp_round_trip(&a.sandbox, &b.sandbox, b.v4, 64).unwrap();
        });
        assert_eq!((packets.to_hosts, packets.from_hosts), (1, 1), "after `{command}`");
    }
    assert!(status(host).repairs > 0);
}

#[tokio::test]
async fn routers_may_lie_between_hosts_and_forwarding_be_off() {
    let (bed, endpoints) = scene_beside(1, Underlay::V4).await;
    let (a, b) = (&endpoints[0], &endpoints[1]);
    // A third host on the switch is the only way between the two.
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
        assert_eq!(packets.to_hosts, 1);
    }
}

#[tokio::test]
async fn what_the_host_itself_has_a_say_in_takes_the_plain_way() {
    let (mut bed, endpoints) = scene(Underlay::V4).await;
    let (a, b) = (&endpoints[0], &endpoints[1]);
    assert_eq!(status(&bed.hosts[0]).obstacle, None);
    // A way that leads elsewhere, as a VPN's does, is not for the programs to judge.
    let there = bed.hosts[1].vtep;
    let host = &mut bed.hosts[0];
    sh(&host.namespace, "ip link add vpn type bridge; ip link set vpn up");
    for (change, to_hosts) in [("replace", 0), ("del", 1)] {
        sh(&host.namespace, &format!("ip route {change} {there}/32 dev vpn"));
        host.executor.observe().await.unwrap();
        let (packets, _) = counted(host, || {
            let _ = udp_round_trip(&a.sandbox, &b.sandbox, b.v4, 64);
        });
        assert_eq!(packets.to_hosts, to_hosts, "ip route {change}");
    }
    // A firewall that minds what tunnels send is not passed by.
    let guard = "nft 'table inet keep { chain output { type filter hook output priority 0; \
                 udp dport 4789 oifname != \"uplink\" drop; }; }'";
    sh(&host.namespace, guard);
    host.executor.observe().await.unwrap();
    assert_eq!(status(host).obstacle, Some(Obstacle::Firewall));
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
    assert_eq!((packets.to_hosts, packets.from_hosts), (0, 0), "nor does what comes in");
}

#[tokio::test]
async fn who_is_no_member_does_not_get_past_the_hosts_firewall() {
    let (mut bed, endpoints) = scene(Underlay::V4).await;
    let (a, c) = (&endpoints[0], &endpoints[1]);
    let host = &mut bed.hosts[0];
    sh(
        &host.namespace,
        "nft 'table ip f { chain in { type filter hook input priority 0; \
           ip saddr 192.0.2.2 udp dport 4789 drop; }; }'",
    );
    let asked = |host: &Host| counted(host, || is_silent(&c.sandbox, a.v4)).0.from_hosts;
    assert!(asked(host) > 0, "a member is let in by what the agents agreed on");
    host.apply(remove_ops(c.mac, c.vtep, &[])).await;
    assert_eq!(asked(host), 0, "nobody is known to be there any more");
}

#[tokio::test]
async fn packets_that_do_not_fit_are_not_sent_this_way() {
    let (bed, endpoints) = scene(Underlay::V4).await;
    let (a, b) = (&endpoints[0], &endpoints[1]);
    assert!(pings(&a.sandbox, b.v4));
    // A container may have set its own interface to more than the network carries.
    sh(&a.sandbox, "ip link set eth0 mtu 1500");
    ping(&a.sandbox, b.v4, 1400, PATIENCE).unwrap();
    let (packets, _) = counted(&bed.hosts[0], || is_silent(&a.sandbox, b.v4));
    assert!(packets.to_hosts > 0);
    let (packets, _) = counted(&bed.hosts[0], || {
        ping(&a.sandbox, b.v4, 1460, std::time::Duration::from_millis(200))
    });
    assert_eq!(packets.to_hosts, 0, "what does not fit is not sent this way");
}

#[tokio::test]
async fn endpoints_of_an_earlier_release_lose_nothing_and_stay_on_the_plain_way() {
    let (mut bed, endpoints) = scene(Underlay::V4).await;
    let host = &mut bed.hosts[0];
    // As it was before there was a shortcut.
    host.restart().await;
    host.executor.start_shortcut(None).await.unwrap();
    sh(&host.network(), "tc qdisc del dev p10 clsact");
    sh(&host.namespace, "tc qdisc del dev uplink clsact");
    let own = own(host);
    host.executor.start_shortcut(Some(own)).await.unwrap();
    host.executor.observe().await.unwrap();
    host.build().await;
    host.join_again(&endpoints[0]).await;
    let newer = host.join(11).await;
    bed.hosts[1].learn(&newer).await;
    let far = &endpoints[1];
    for (from, packets) in [(&endpoints[0], 0), (&newer, 1)] {
        assert!(pings(&from.sandbox, far.v4));
        let (taken, _) = counted(&bed.hosts[0], || {
            udp_round_trip(&from.sandbox, &far.sandbox, far.v4, 64).unwrap();
        });
        assert_eq!((taken.to_hosts, taken.from_hosts), (packets, 0));
    }
    // The uplink is stopped for no container: it has its programs once there is none.
    let host = &mut bed.hosts[0];
    host.apply(vec![KernelOp::RemoveNamespace { name: NETWORK.to_owned() }]).await;
    host.executor.observe().await.unwrap();
    sh(&host.namespace, "tc filter show dev uplink ingress | grep -q weft_from_host");
}

/// Release 0.1.0 deletes it, when it follows an agent that was killed.
#[tokio::test]
async fn without_an_agent_packets_take_the_passage_until_it_is_deleted_and_then_the_plain_way() {
    let (mut bed, endpoints) = scene(Underlay::V4).await;
    let (a, b) = (&endpoints[0], &endpoints[1]);
    assert!(pings(&a.sandbox, b.v4));
    let (host, network) = (bed.hosts[0].namespace.try_clone().unwrap(), bed.hosts[0].network());
    drop(bed.hosts.remove(0));
    let shut = "add table ip f { chain c { type filter hook input priority 0; drop; }; }";
    sh(&host, &format!("nft '{shut}'"));
    assert!(pings(&a.sandbox, b.v4), "the plain way is shut");
    sh(&host, "nft delete table ip f");
    sh(&network, "ip link del wt7777");
    assert!(pings(&a.sandbox, b.v4) && pings(&b.sandbox, a.v4));
}

#[tokio::test]
async fn a_host_that_sends_tunnels_to_another_address_goes_on_doing_so() {
    let (mut bed, endpoints) = scene(Underlay::V4).await;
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
