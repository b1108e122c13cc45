//! The fast path delivers what the bridge path delivers. Every scenario runs once on each path,
//! with the same packets, which are counted at the receiver.

mod gateway;

use std::collections::BTreeMap;
use std::net::{IpAddr, UdpSocket};
use std::time::{Duration, Instant};

use nix::sys::socket::{setsockopt, sockopt};
use weft_datapath::kernel::connection::Connection;
use weft_datapath::kernel::namespace::run_in;
use weft_datapath::kernel::veth;
use weft_datapath::programs::fast_path::LocalVtep;

use super::bed::{Endpoint, Testbed, Underlay, mac, sh, v4};
use super::wire::{pings, tcp_round_trip, udp_seen};
use weft_tests::frames::{self, UDP, ethernet, ip, udp};
use weft_tests::testbed::router::can_encapsulate;

const DEADLINE: Duration = Duration::from_secs(5);
/// How long receivers keep listening for packets that must not arrive.
const GRACE: Duration = Duration::from_millis(100);
const PLAIN_UPLINK: &str = "address wire";

/// Datagrams received, or exchanges completed, by case.
type Counts = BTreeMap<String, usize>;

/// Two hosts joined by a veth pair called `wire`. Only `remote` is on the second host.
struct Fixture {
    bed: Testbed,
    sender: Endpoint,
    local: Endpoint,
    remote: Endpoint,
}

/// Runs a shell script on a host. The script can call `address LINK`, which gives a link the host's
/// underlay address and so makes it the uplink.
fn configure(bed: &Testbed, host: usize, script: &str) {
    let (own, peer) = (bed.hosts[host].vtep, bed.hosts[1 - host].vtep);
    let (flag, family, prefix) =
        if own.is_ipv4() { ("-4", "ip", "24") } else { ("-6", "ip6", "64 nodad") };
    let script = format!(
        "own={own} peer={peer} ip='ip {flag}' family={family}
         address() {{ ip link set $1 up; ip addr add dev $1 {own}/{prefix}; }}
         {script}"
    );
    sh(&bed.hosts[host].namespace, &script);
}

impl Fixture {
    async fn new(underlay: Underlay, uplink: &str, fast: bool) -> Self {
        let mut bed = Testbed::new(2, underlay).await;
        let end = |host| veth::End { mac: Some(mac(host, 0)), ..veth::End::named("wire") };
        let mut first = Connection::open(&bed.hosts[0].namespace).await.unwrap();
        veth::create(&mut first, &end(1), &end(2), &bed.hosts[1].namespace, 1500).await.unwrap();
        let prepare = "ip link del uplink
            sysctl -qw net.ipv4.ip_forward=1 net.ipv6.conf.all.forwarding=1 \
                net.ipv6.conf.default.accept_dad=0 net.ipv6.conf.wire.accept_dad=0
            ip link set wire up";
        for script in [prepare, uplink] {
            (0..2).for_each(|host| configure(&bed, host, script));
        }
        for host in &mut bed.hosts {
            let own = LocalVtep { address: host.vtep, port: 4789 };
            host.executor.start_fast_path(fast.then_some(own)).await.unwrap();
            host.build().await;
        }
        let (sender, local) = (bed.hosts[0].join(10).await, bed.hosts[0].join(11).await);
        let remote = bed.hosts[1].join(10).await;
        bed.hosts[0].learn(&remote).await;
        bed.hosts[1].learn(&sender).await;
        for to in [local.v4, local.v6, remote.v4, remote.v6] {
            assert!((0..5).any(|_| pings(&sender.sandbox, to)), "{to}, fast path {fast}: {uplink}");
        }
        Self { bed, sender, local, remote }
    }

    /// Sends datagrams of sizes around the MTU, fragmented ones, and GSO batches.
    fn send_datagrams(&self, to: &Endpoint, address: IpAddr, arrive: bool) -> Vec<Receiver> {
        let (source, headers) =
            if address.is_ipv4() { (self.sender.v4, 28) } else { (self.sender.v6, 48) };
        let full = self.bed.hosts[0].mtu() as usize - headers;
        let single = [1, 63, full - 1, full, full + 1, 20_000].map(|size| (size, 1));
        let send = |(size, segments): (usize, usize)| {
            let case = format!("{segments} x {size} bytes to {address}");
            let expected = if arrive { 2 * segments } else { 0 };
            let receiver = Receiver::new(case, (to, address), size, expected);
            let socket = bind(&self.sender, source);
            if segments > 1 {
                setsockopt(&socket, sockopt::UdpGsoSegment, &size.try_into().unwrap()).unwrap();
            }
            // Send twice, because only a flow's second packet uses the fast path's next-hop cache.
            for _ in 0..2 {
                let batch = receiver.payload.repeat(segments);
                socket.send_to(&batch, (address, receiver.port())).unwrap();
            }
            receiver
        };
        single.into_iter().chain([(100, 3), (1200, 10), (full, 2)]).map(send).collect()
    }

    fn exchange(&self, connected: bool) -> Counts {
        let (mut counts, mut receivers) = (Counts::new(), Vec::new());
        for (to, arrive) in [(&self.local, true), (&self.remote, connected)] {
            for address in [to.v4, to.v6] {
                receivers.extend(self.send_datagrams(to, address, arrive));
                if arrive {
                    let done = tcp_round_trip(&self.sender.sandbox, &to.sandbox, address);
                    counts.insert(format!("TCP to {address}"), done.is_ok().into());
                }
            }
        }
        counts.extend(self.collect(receivers));
        if connected {
            counts.insert("service".to_owned(), self.reaches_service().into());
        }
        counts
    }

    /// Returns whether the sender reaches the remote endpoint through a virtual IP. As for a real
    /// service, the DNAT rule is in the client, whose conntrack must see the replies.
    fn reaches_service(&self) -> bool {
        let (service, backend) = (v4(9, 9), self.remote.v4);
        let hook = "type nat hook output priority 0";
        let chain = format!("chain c {{ {hook}; ip daddr {service} dnat to {backend}; }}");
        sh(&self.sender.sandbox, &format!("nft 'table ip t {{ {chain}; }}'"));
        let client = (&self.sender.sandbox, (service, 80).into());
        udp_seen(client, (&self.remote.sandbox, (backend, 80).into())).is_ok()
    }

    fn collect(&self, mut receivers: Vec<Receiver>) -> Counts {
        let deadline = Instant::now() + DEADLINE;
        loop {
            std::thread::sleep(GRACE);
            receivers.iter_mut().for_each(Receiver::drain);
            if receivers.iter().all(|r| r.received >= r.expected) || Instant::now() > deadline {
                break;
            }
        }
        // Also check the bridge path's counts, because two paths that both deliver nothing would
        // compare as equal.
        if self.bed.hosts[0].executor.filters().fast_path_status().is_none() {
            for Receiver { case, received, expected, .. } in &receivers {
                assert_eq!(received, expected, "bridge path: {case}");
            }
        }
        receivers.into_iter().map(|receiver| (receiver.case, receiver.received)).collect()
    }
}

fn bind(at: &Endpoint, address: IpAddr) -> UdpSocket {
    run_in(&at.sandbox, || UdpSocket::bind((address, 0))).unwrap().unwrap()
}

struct Receiver {
    case: String,
    socket: UdpSocket,
    payload: Vec<u8>,
    expected: usize,
    received: usize,
}

impl Receiver {
    fn new(case: String, (at, ip): (&Endpoint, IpAddr), size: usize, expected: usize) -> Self {
        let socket = bind(at, ip);
        socket.set_nonblocking(true).unwrap();
        let payload = (0..251).cycle().take(size).collect();
        Self { case, socket, payload, expected, received: 0 }
    }

    fn port(&self) -> u16 {
        self.socket.local_addr().unwrap().port()
    }

    fn drain(&mut self) {
        let mut buffer = vec![0; 1 << 16];
        while let Ok(length) = self.socket.recv(&mut buffer) {
            assert!(buffer[..length] == self.payload, "{}: corrupt datagram", self.case);
            self.received += 1;
        }
    }
}

fn assert_same(scenario: &str, bridge: &Counts, fast: &Counts) {
    let different = bridge.iter().filter(|(case, count)| fast[*case] != **count);
    let lines = different.map(|(case, n)| format!("{case}: bridge {n}, fast {}", fast[case]));
    let lines: Vec<_> = lines.collect();
    assert!(lines.is_empty(), "{scenario}\n{}", lines.join("\n"));
}

/// The expected outcome for traffic between the hosts.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Expect {
    /// Traffic passes, and the fast path carries some in each direction.
    Accelerated,
    Connected,
    /// Traffic passes, and the fast path receives nothing from the uplink.
    ReceivedByBridge,
    Blocked,
}

/// Checks that the eBPF fast path and the bridge path deliver the same packets. The shell script
/// `uplink` runs on both hosts before the network is built, and `change` on the sender's host
/// after.
async fn compare(uplink: &str, change: &str, expect: Expect) {
    for underlay in [Underlay::V4, Underlay::V6] {
        let scenario = format!("{underlay:?} underlay\n{uplink}\n{change}");
        let mut counts = Vec::new();
        for fast in [false, true] {
            let mut fixture = Fixture::new(underlay, uplink, fast).await;
            configure(&fixture.bed, 0, change);
            fixture.bed.hosts[0].executor.observe().await.unwrap();
            let packets = || {
                fixture.bed.hosts[0]
                    .executor
                    .filters()
                    .fast_path_status()
                    .unwrap_or_default()
                    .packets
            };
            let before = packets();
            counts.push(fixture.exchange(expect != Expect::Blocked));
            let after = packets();
            let sent = after.to_hosts > before.to_hosts || !can_encapsulate();
            let used = sent && after.from_hosts > before.from_hosts;
            assert!(used || !fast || expect != Expect::Accelerated, "not used: {scenario}");
            if expect == Expect::ReceivedByBridge {
                assert_eq!(after.from_hosts, before.from_hosts, "{scenario}");
            }
        }
        assert_same(&scenario, &counts[0], &counts[1]);
    }
}

#[tokio::test]
async fn uplink_that_passes_gso_packets_whole() {
    compare(PLAIN_UPLINK, "", Expect::Accelerated).await;
}

#[tokio::test]
async fn uplink_with_software_segmentation_and_gro() {
    for gro in ["gro off", "gro on", "gro on rx-udp-gro-forwarding on", "gro on rx-gro-list on"] {
        let uplink = format!("address wire; ethtool -K wire tx off {gro} >/dev/null 2>&1");
        compare(&uplink, "", Expect::Accelerated).await;
    }
}

#[tokio::test]
async fn bridge_uplink_with_conntrack() {
    let uplink = "ip link add lan type bridge; ip link set wire master lan; address lan
        nft 'table inet t { chain c { type filter hook forward priority 0; ct state new; }; }'";
    // If the fast path wrongly received from this uplink, packets would be lost only on older
    // kernels. So also check that the bridge path receives them, which detects the bug on any
    // kernel.
    compare(uplink, "", Expect::ReceivedByBridge).await;
}

#[tokio::test]
async fn macvlan_uplink() {
    compare("ip link add lan link wire type macvlan; address lan", "", Expect::Accelerated).await;
}

#[tokio::test]
async fn uplink_that_is_a_tunnel() {
    let uplink = "n=${own##*[.:]}; ip link set wire mtu 1600; ip addr add 198.18.0.$n/24 dev wire
        ip link add vpn mtu 1500 type vxlan id 1 dstport 8472 remote 198.18.0.$((3 - n))
        address vpn";
    compare(uplink, "", Expect::Connected).await;
}

#[tokio::test]
async fn policy_routing_for_local_traffic_only() {
    let change = "$ip route add $peer dev wire table 100
        $ip rule add pref 100 iif lo lookup 100; $ip rule add pref 101 to $peer prohibit";
    compare(PLAIN_UPLINK, change, Expect::Accelerated).await;
}

#[tokio::test]
async fn policy_routing_that_prohibits_the_tunnel() {
    let change = "$ip rule add pref 100 iif lo from $own ipproto 17 dport 4789 prohibit
        $ip route add $peer dev wire";
    compare(PLAIN_UPLINK, change, Expect::Blocked).await;
}

#[tokio::test]
async fn output_firewall() {
    for (rules, expect) in [
        ("policy drop; meta l4proto 58 accept; udp dport 7950 accept", Expect::Blocked),
        ("$family daddr $peer udp dport 4000-5000 drop", Expect::Blocked),
        ("tcp dport 25 drop", Expect::Accelerated),
    ] {
        let chain = format!("chain c {{ type filter hook output priority 0; {rules}; }}");
        compare(PLAIN_UPLINK, &format!("nft \"table inet t {{ {chain}; }}\""), expect).await;
    }
}

#[tokio::test]
async fn ipsec_block_policy() {
    let change = "ip xfrm policy add dir out dst $peer proto udp action block";
    compare(PLAIN_UPLINK, change, Expect::Blocked).await;
}

#[tokio::test]
async fn other_tc_filters_on_the_uplink_see_tunnel_packets() {
    let fixture = Fixture::new(Underlay::V4, PLAIN_UPLINK, true).await;
    let mirror = "ip link add copy up type ifb
        tc filter add dev wire ingress protocol ip u32 match ip dport 4789 0xffff \
            action mirred egress mirror dev copy";
    configure(&fixture.bed, 1, mirror);
    assert!(pings(&fixture.sender.sandbox, fixture.remote.v4));
    configure(&fixture.bed, 1, "tc -s filter show dev wire ingress | grep -q 'Sent [1-9]'");
}

#[tokio::test]
async fn malformed_and_misdirected_frames() {
    let mut counts = Vec::new();
    for fast in [false, true] {
        let fixture = Fixture::new(Underlay::V4, "address wire; ip link set wire mtu 1600", fast);
        let fixture = fixture.await;
        let Fixture { bed, sender, local, remote } = &fixture;
        let mut receivers = Vec::new();
        let mut frame_to = |case: &str, to: &Endpoint, size| {
            let expected = case.starts_with("valid").into();
            let receiver = Receiver::new(case.to_owned(), (to, to.v4), size, expected);
            let packet = ip(v4(9, 9), to.v4, UDP, &udp(receiver.port(), &receiver.payload));
            receivers.push(receiver);
            ethernet(sender.mac, to.mac, &packet)
        };
        for (case, size, flipped_byte) in [
            ("valid tunnel packet", 100, None),
            ("larger than the network's MTU", 1480, None),
            ("for another host's MAC", 100, Some(5)),
            ("wrong outer IP checksum", 100, Some(24)),
            ("wrong outer UDP length", 100, Some(38)),
            ("reserved VXLAN flag", 100, Some(44)),
            ("reserved bit after the VNI", 100, Some(49)),
            ("multicast inner source MAC", 100, Some(56)),
        ] {
            let inner = frame_to(case, remote, size);
            let vxlan = [&[8, 0, 0, 0][..], &(7777_u32 << 8).to_be_bytes(), &inner].concat();
            let packet = ip(sender.vtep, remote.vtep, UDP, &udp(4789, &vxlan));
            let mut frame = ethernet(mac(1, 0), mac(2, 0), &packet);
            if let Some(at) = flipped_byte {
                frame[at] ^= 1;
            }
            frames::send(&bed.hosts[0].namespace, "wire", &[frame]);
        }
        let mut zero_source = frame_to("zero source MAC", local, 100);
        zero_source[6..12].fill(0);
        let (valid, hairpin) = (frame_to("valid", local, 100), frame_to("hairpin", sender, 100));
        frames::send(&sender.sandbox, "eth0", &[zero_source, hairpin, valid]);
        counts.push(fixture.collect(receivers));
    }
    assert_same("raw frames", &counts[0], &counts[1]);
}
