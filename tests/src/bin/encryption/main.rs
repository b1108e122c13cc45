//! Tests encrypted networks with real agents, on a kernel that has WireGuard. `scripts/guest
//! encryption` runs it in a guest. Needs root, `weft` and `nft`.
//!
//! The checks capture a host's underlay traffic. An unencrypted network next to the encrypted one
//! shows that the capture would detect a leak.
//!
//! Usage: `encryption [--long] [--set-clock] [CHECK...]`. `--long` keeps the agents down until
//! session keys have been renewed. `--set-clock` adds the check that changes the system clock, and
//! is meant for guests only.

mod access;
mod isolation;
mod live;
mod sessions;
mod wire;

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr, UdpSocket};
use std::panic::AssertUnwindSafe;
use std::path::Path;
use std::process::ExitCode;
use std::time::{Duration, Instant};

use futures_util::FutureExt;
use weft_agent::control::Detail;
use weft_api::Definition;
use weft_api::control::{
    EndpointResource, ForgetRequest, LeaveRequest, NetworkCreate, RotateRequest, TraceRequest,
};
use weft_overlay::netlink::{Connection, Executor, Namespace, address, link, namespace};
use weft_overlay::op::KernelOp;
use weft_overlay::wireguard::{DEVICE, Encryption, NAMESPACE, Peer, PublicKey, Secret, Wireguard};
use weft_tests::failover::{OUTSIDE, PORT, PUBLISHED, Scenario};
use weft_tests::testbed::reporter::{self, ATTEMPT};
use weft_tests::testbed::{
    Cut, Host, Sandbox, Testbed, Underlay, addresses, eventually, with_subnets,
};
use wire::{Capture, WIREGUARD_PORT};

/// The name of the encrypted network.
const SECRET: &str = "secret";
/// The name of the unencrypted network.
const PLAIN: &str = "plain";
/// How long traffic runs without agents if `--long` is given. It exceeds the 120 seconds after
/// which WireGuard renews its session keys.
const LONG: Duration = Duration::from_secs(200);

/// Two containers of one network, on the first two hosts.
struct Pair {
    near: (Sandbox, EndpointResource),
    far: (Sandbox, EndpointResource),
}

impl Pair {
    async fn attach(testbed: &Testbed, network: &str) -> Self {
        let near = testbed.attach(0, network, &format!("{network}-near")).await;
        let far = testbed.attach(1, network, &format!("{network}-far")).await;
        Self { near, far }
    }

    fn far(&self) -> Vec<IpAddr> {
        addresses(&self.far.1)
    }

    async fn talk(&self) {
        self.near.0.reaches(&self.far()).await;
    }

    /// Returns the round-trip times of the first and second packet to the far container.
    async fn answers_within(&self) -> [Duration; 2] {
        // Wait until the first host has received the second container's FDB and neighbour entries.
        tokio::time::sleep(Duration::from_secs(1)).await;
        let mut took = [Duration::ZERO; 2];
        for took in &mut took {
            *took = self.near.0.round_trip(self.far()[0]).await;
        }
        took
    }

    async fn are_silent(&self) {
        self.near.0.reaches_none_of(&self.far()).await;
    }
}

fn encrypted(name: &str, subnets: &[&str]) -> NetworkCreate {
    let driver = Definition::ENCRYPTED_OVERLAY.to_owned();
    NetworkCreate { driver, ..with_subnets(name, subnets) }
}

/// Waits until a virtual IP and the published port lead to exactly these backends. The requests are
/// sequential, because an emulated host cannot sustain the scenario's load.
async fn selects(scenario: &Scenario, servers: &[&str]) {
    let hosts = &scenario.testbed.hosts;
    for (from, to) in [
        (scenario.client.namespace(), (scenario.virtual_ips[0], PORT).into()),
        (&hosts[OUTSIDE].namespace, (hosts[0].address(), PUBLISHED).into()),
    ] {
        eventually(&format!("{to} leads to {servers:?}"), async || {
            let ask = |_| Some(reporter::tcp(from, to, ATTEMPT).ok()?.server);
            let reached: BTreeSet<_> = (0..25).map(ask).collect::<Option<_>>()?;
            reached.iter().eq(servers).then_some(())
        })
        .await;
    }
    eprintln!("encryption: new connections reach the hosts {servers:?}");
}

/// Only the WireGuard port fails, and the VXLAN port is closed throughout.
async fn new_connections_avoid_a_host_behind_a_dead_tunnel() {
    for underlay in [Underlay::V4, Underlay::V6] {
        let testbed = Testbed::cluster_on(underlay, 3).await;
        testbed.cut(&[Cut::Port(4789)]);
        let mut scenario = Scenario::on(testbed, "--encrypted", "").await;
        let rule = format!("udp dport {WIREGUARD_PORT} drop");
        let chain = format!("chain in {{ type filter hook input priority 0; {rule}; }}");
        scenario.testbed.hosts[2].run("nft", &[&format!("table inet wall {{ {chain}; }}")]);
        selects(&scenario, &["0", "1"]).await;
        scenario.testbed.hosts[0].finds("encrypted tunnel h3", "no reply").await;
        scenario.testbed.hosts[2].run("nft", &["delete table inet wall"]);
        selects(&scenario, &["0", "1", "2"]).await;
        // The backends of a majority of silent agents stay in use, if their kernels answer probes.
        scenario.testbed.hosts[1].stop();
        scenario.stop_agent_until_it_has_failed(2).await;
        selects(&scenario, &["0", "1", "2"]).await;
    }
}

/// Gossip passes throughout, so only the probes inside WireGuard can show the fault.
async fn failover_needs_no_vxlan_probe_device() {
    let mut testbed = Testbed::cluster(3).await;
    testbed.hosts[0].stop();
    let _blocker = eventually("another program has the VXLAN port", async || {
        let bind = || UdpSocket::bind((Ipv4Addr::UNSPECIFIED, 4789));
        namespace::run_in(&testbed.hosts[0].namespace, bind).ok()?.ok()
    })
    .await;
    testbed.hosts[0].start(&[]);
    testbed.settled().await;
    let scenario = Scenario::on(testbed, "--encrypted", "").await;
    scenario.testbed.hosts[0].finds("tunnels", "not probed").await;
    let rule = format!("udp dport {WIREGUARD_PORT} drop");
    let chain = format!("chain in {{ type filter hook input priority 0; {rule}; }}");
    scenario.testbed.hosts[2].run("nft", &[&format!("table inet wall {{ {chain}; }}")]);
    selects(&scenario, &["0", "1"]).await;
}

async fn policies_agree_with_a_model() {
    weft_tests::policy_suite::agrees(&Testbed::cluster(2).await, &["--encrypted"], 0..4).await;
}

/// Both hosts' routes prefer a second address, from which the peer accepts nothing.
async fn packets_leave_from_the_advertised_address() {
    for (underlay, family, others, route) in [
        (Underlay::V4, "ip", ["198.18.7.101", "198.18.7.102"], "198.18.7.0/25"),
        (Underlay::V6, "ip6", ["fd00:77::1", "fd00:77::2"], "fd00:198:18:7::/80"),
    ] {
        let testbed = Testbed::cluster_on(underlay, 2).await;
        for (host, other) in testbed.hosts.iter().zip(others) {
            let ip = |line: String| host.run("ip", &line.split(' ').collect::<Vec<_>>());
            // BusyBox has no `nodad`.
            host.run("sh", &["-c", "cd /proc/sys/net/ipv6/conf; echo 0 | tee */accept_dad"]);
            ip(format!("address add {other} dev eth0"));
            let mut route = format!("route add {route} dev eth0 src {other}");
            route.insert_str(0, if underlay == Underlay::V6 { "-6 " } else { "" });
            ip(route);
            let rule = format!("{family} saddr {{ {} }} meta l4proto udp drop", others.join(","));
            let chain = format!("chain in {{ type filter hook input priority 0; {rule}; }}");
            host.run("nft", &[&format!("table inet wall {{ {chain}; }}")]);
        }
        let network = encrypted(SECRET, &["10.81.0.0/24"]);
        testbed.hosts[0].client.create_network(&network).await.expect("a network");
        weft_tests::testbed::knows(&testbed.hosts[1].client, SECRET).await;
        let pair = Pair::attach(&testbed, SECRET).await;
        pair.talk().await;
        pair.near.0.reaches_in_full(&pair.far(), 1300).await;
    }
}

#[tokio::main]
async fn main() -> ExitCode {
    let (flags, names): (Vec<_>, Vec<_>) =
        std::env::args().skip(1).partition(|argument| argument.starts_with("--"));
    let has_flag = |flag: &str| flags.iter().any(|given| given == flag);
    let mut checks = vec![
        ("lifecycle", lifecycle(has_flag("--long")).boxed_local()),
        ("flush", isolation::endpoint_is_closed_to_the_lan_after_a_ruleset_flush().boxed_local()),
        ("dns", isolation::dns_prefers_the_shared_encrypted_network().boxed_local()),
        ("detach", isolation::encrypted_subnet_never_takes_the_default_route().boxed_local()),
        ("access", access::hosts_and_outside_clients_reach_a_container().boxed_local()),
        ("failover", new_connections_avoid_a_host_behind_a_dead_tunnel().boxed_local()),
        ("probe-device", failover_needs_no_vxlan_probe_device().boxed_local()),
        ("policy", policies_agree_with_a_model().boxed_local()),
        ("source", packets_leave_from_the_advertised_address().boxed_local()),
        ("live", live::a_running_network_is_encrypted_although_agents_are_killed().boxed_local()),
        ("rotation", sessions::peer_stays_routable_during_key_rotation().boxed_local()),
    ];
    if has_flag("--set-clock") {
        checks.push(("clock", sessions::host_reconnects_after_its_clock_went_back().boxed_local()));
    }
    for name in &names {
        assert!(checks.iter().any(|(known, _)| known == name), "unknown check `{name}`");
    }
    checks.retain(|(name, _)| names.is_empty() || names.iter().any(|given| given == name));
    let mut code = ExitCode::SUCCESS;
    for (name, check) in checks {
        let start = Instant::now();
        // Continue after a failed check. Booting a VM is slow, so one run must report every
        // failure.
        if AssertUnwindSafe(check).catch_unwind().await.is_ok() {
            eprintln!("encryption: {name}: ok in {} s", start.elapsed().as_secs());
        } else {
            eprintln!("encryption: {name}: FAILED");
            code = ExitCode::FAILURE;
        }
    }
    code
}

/// Takes one cluster through faults, restarts, address changes and a key rotation.
async fn lifecycle(is_long: bool) {
    let start = Instant::now();
    let said = |what: &str| eprintln!("encryption: {what}, after {} s", start.elapsed().as_secs());
    let mut testbed = Testbed::cluster(3).await;
    said("three hosts are one cluster");
    let [first, ..] = &testbed.hosts[..] else { panic!("three hosts") };
    let made = first.client.create_network(&encrypted(SECRET, &["10.61.0.0/24"])).await;
    made.expect("an encrypted network");
    let made = first.client.create_network(&with_subnets(PLAIN, &["10.62.0.0/24"])).await;
    made.expect("an unencrypted network");
    let secret = Pair::attach(&testbed, SECRET).await;
    let plain = Pair::attach(&testbed, PLAIN).await;
    let [first, next] = secret.answers_within().await;
    said(&format!(
        "the first packet took {first:?}, including the handshake, and the next {next:?}"
    ));
    only_ciphertext_is_on_the_wire(&testbed, &secret, &plain).await;
    said("only ciphertext is on the wire, in full packets");
    tunnels_are_reported(&testbed).await;
    said("members, networks and doctor report the tunnels");
    trace_reports_encryption(&testbed).await;
    said("trace follows the path and reports a failed handshake");
    forged_packets_do_not_arrive(&testbed, &secret, &plain).await;
    said("forged packets do not arrive");
    nothing_leaks_without_the_device(&mut testbed, &secret, &plain).await;
    said("nothing leaks without the WireGuard device, and the device is repaired");
    traffic_outlives_agents(&mut testbed, &secret, if is_long { LONG } else { SHORT }).await;
    said("traffic outlives agents");
    hosts_move(&mut testbed, &secret).await;
    said("hosts change addresses and keys, and one is behind NAT");
    keys_are_rotated(&mut testbed, &secret).await;
    said("key rotation loses no packets, and a forgotten node is cut off");
    uplinks_change(&testbed, &secret).await;
    said("endpoints follow the uplink's MTU");
    drop((secret, plain, testbed));
    it_works_over_ipv6().await;
    said("it works over IPv6");
    let took = a_thousand_peers_are_set().await;
    said(&format!("a thousand peers are set in {} ms, over IPv6", took.as_millis()));
}

/// Configures the peers of a large cluster and reads them back. Returns the time to configure them.
async fn a_thousand_peers_are_set() -> Duration {
    let directory = tempfile::tempdir().expect("a directory");
    let host = namespace::make_anonymous().expect("a namespace");
    let mut executor = Executor::new_in(host, directory.path()).expect("an executor");
    let peer = |n: u16| {
        let vtep = IpAddr::from([0xfd00, 0, 0, 0, 0, 0, 0, n + 2]);
        let endpoint = (vtep, 51820).into();
        let mut key = [9; 32];
        key[..2].copy_from_slice(&n.to_be_bytes());
        let preshared = Secret::from_bytes([5; 32]);
        (PublicKey::from_bytes(key), Peer { vtep, endpoint, preshared })
    };
    // This key is already clamped for Curve25519, so the kernel stores it unchanged.
    let private = Secret::from_bytes([0x40; 32]);
    let encryption = Encryption { private, port: 51820, peers: (0..1000).map(peer).collect() };
    let vtep = IpAddr::from([0xfd00, 0, 0, 0, 0, 0, 0, 1]);
    let device = Box::new(Wireguard { vtep, mtu: 1420, encryption });
    let start = Instant::now();
    let set = KernelOp::EnsureWireguard { device: device.clone(), moved: BTreeSet::new() };
    let failures = executor.apply(vec![set]).await;
    assert!(failures.is_empty(), "{failures:?}");
    let took = start.elapsed();
    let found = executor.observe().await.expect("the kernel can be read").wireguard;
    assert_eq!(found.expect("the device").device, *device);
    let failures = executor.apply(vec![KernelOp::RemoveWireguard]).await;
    assert!(failures.is_empty(), "{failures:?}");
    took
}

/// How long traffic runs without agents, unless `--long` is given.
const SHORT: Duration = Duration::from_secs(3);

async fn only_ciphertext_is_on_the_wire(testbed: &Testbed, secret: &Pair, plain: &Pair) {
    eventually("a capture includes a background probe", async || {
        let capture = Capture::on(&testbed.hosts[0]);
        secret.talk().await;
        secret.near.0.reaches_in_full(&secret.far(), 1390).await;
        tokio::time::sleep(Duration::from_secs(1)).await;
        let seen = capture.end();
        assert_eq!(seen.plain, 0, "cleartext packets of an encrypted network");
        assert!(seen.encrypted > 0);
        (seen.probes > 0).then_some(())
    })
    .await;
    assert_eq!(secret.near.0.link("eth0").await.mtu, 1390);
    let capture = Capture::on(&testbed.hosts[0]);
    plain.talk().await;
    plain.near.0.reaches_in_full(&plain.far(), 1450).await;
    assert!(capture.end().plain > 0, "the capture contains cleartext packets");
}

async fn tunnels_are_reported(testbed: &Testbed) {
    let members = testbed.hosts[0].client.members().await.expect("members");
    let tunnel = members.into_iter().find(|one| one.name == "h2").and_then(|one| one.encrypted);
    let tunnel = tunnel.expect("a tunnel to the second host");
    assert!(tunnel.last_handshake_s.is_some() && tunnel.received_bytes > 0, "{tunnel:?}");
    let shown = testbed.hosts[0].client.network(SECRET, Detail::Verbose).await.expect("a network");
    let mut nodes = shown.detail.expect("details").nodes.into_iter();
    assert!(nodes.any(|node| node.encrypted.as_ref().is_some_and(|one| one.sent_bytes > 0)));
    // A host that attaches while the WireGuard port is blocked cannot complete a handshake, and its
    // `weft doctor` reports the tunnel to the peer.
    testbed.cut(&[Cut::Port(WIREGUARD_PORT)]);
    let (_late, _) = testbed.attach(2, SECRET, "late").await;
    testbed.hosts[2].finds("encrypted tunnel h1", "UDP port 51820").await;
    testbed.cut(&[]);
    testbed.hosts[2].finds_well("encrypted tunnel h1").await;
    testbed.hosts[2].detach("late").await;
}

async fn trace_reports_encryption(testbed: &Testbed) {
    let trace = async |host: usize, to: &str| {
        let request = TraceRequest { from: "secret-near".to_owned(), to: to.to_owned() };
        let known = async || testbed.hosts[host].client.trace(&request).await.ok();
        eventually("both ends are known", known).await
    };
    for host in [0, 1] {
        let report = trace(host, "secret-far").await;
        assert_eq!((report.passes, &report.fault), (Some(true), &None), "{report:#?}");
        assert!(report.hops.iter().any(|hop| hop.hop == "encryption"), "{report:#?}");
    }
    // Block the WireGuard port. A host that attaches afterwards gets no session, and the existing
    // sessions of other hosts deliver no packets.
    testbed.cut(&[Cut::Port(WIREGUARD_PORT)]);
    let (_late, _) = testbed.attach(2, SECRET, "late").await;
    for (host, to) in [(0, "late"), (2, "late"), (0, "secret-far")] {
        let report = trace(host, to).await;
        let fault = report.fault.as_ref().expect("a closed port");
        assert_eq!(fault.hop, "encryption", "{report:#?}");
    }
    testbed.cut(&[]);
    testbed.hosts[2].finds_well("encrypted tunnel h1").await;
    testbed.hosts[2].detach("late").await;
}

async fn forged_packets_do_not_arrive(testbed: &Testbed, secret: &Pair, plain: &Pair) {
    let victim = &testbed.hosts[0];
    for (pair, network, arrives) in [(secret, SECRET, false), (plain, PLAIN, true)] {
        let known = victim.client.network(network, Detail::Plain).await.expect("the network");
        let (sandbox, endpoint) = &pair.near;
        let arrived =
            wire::forge(&testbed.hosts[2], victim, known.subnets[0].vni, endpoint, sandbox);
        assert_eq!(arrived, arrives, "a forged packet to {network}");
    }
}

/// The namespace with the WireGuard device of a host.
fn place(host: &Host) -> Namespace {
    Namespace::open(host.run_dir().join("netns").join(NAMESPACE)).expect("the device's namespace")
}

async fn nothing_leaks_without_the_device(testbed: &mut Testbed, secret: &Pair, plain: &Pair) {
    let host = &mut testbed.hosts[0];
    for fault in ["down", "gone", "without its namespace"] {
        let capture = Capture::on(host);
        // Freeze the agent, because it could otherwise repair the fault at any moment.
        host.freeze();
        {
            let place = place(host);
            let mut inside = Connection::open(&place).await.expect("netlink");
            match fault {
                "down" => link::set_down(&mut inside, DEVICE).await.expect("a device"),
                "gone" => link::remove(&mut inside, DEVICE).await.expect("a device"),
                _ => {
                    let pin = host.run_dir().join("netns").join(NAMESPACE);
                    link::remove(&mut inside, DEVICE).await.expect("a device");
                    namespace::unpin(pin).expect("a pin");
                }
            }
        }
        secret.are_silent().await;
        host.thaw();
        plain.talk().await;
        secret.talk().await;
        let seen = capture.end();
        assert_eq!(seen.plain_of(&secret.far()), 0, "with the device {fault}");
        assert!(seen.plain > 0, "the capture contains cleartext packets");
    }
}

async fn traffic_outlives_agents(testbed: &mut Testbed, secret: &Pair, time: Duration) {
    let ping = secret.near.0.stream_to(secret.far()[0]);
    for host in 0..2 {
        testbed.hosts[host].kill();
    }
    tokio::time::sleep(time).await;
    for host in 0..2 {
        testbed.hosts[host].start(&[]);
        testbed.hosts[host].answers().await;
    }
    testbed.settled().await;
    ping.lost_nothing().await;
}

async fn hosts_move(testbed: &mut Testbed, secret: &Pair) {
    // Restart the agent with another address.
    let (host, moved) = (&mut testbed.hosts[1], "198.18.7.102");
    let mut connection = Connection::open(&host.namespace).await.expect("netlink");
    let uplink = link::get(&mut connection, "eth0").await.expect("an uplink").index;
    let address = format!("{moved}/24").parse().expect("an address");
    address::add(&mut connection, uplink, address).await.expect("an address");
    host.stop();
    host.start(&["--advertise", moved]);
    host.answers().await;
    secret.talk().await;
    // Rejoin as a new node on the same host, with new keys.
    testbed.hosts[2].client.leave(&LeaveRequest::default()).await.expect("a leave");
    testbed.join(2).await;
    let (third, _) = testbed.attach(2, SECRET, "third").await;
    third.reaches(&secret.far()).await;
    testbed.hosts[2].detach("third").await;
    testbed.hosts[2].client.leave(&LeaveRequest::default()).await.expect("a leave");
    testbed.hosts[2].stop();
    let own = testbed.translate(2).await;
    let config = testbed.path("translated.toml");
    std::fs::write(&config, format!("local_address = \"{own}\"\n")).expect("a file");
    testbed.hosts[2].start(&["--config", config.to_str().expect("a path")]);
    testbed.hosts[2].answers().await;
    testbed.join(2).await;
    let (behind, endpoint) = testbed.attach(2, SECRET, "behind").await;
    behind.reaches(&secret.far()).await;
    secret.near.0.reaches(&addresses(&endpoint)).await;
    testbed.hosts[2].detach("behind").await;
}

async fn keys_are_rotated(testbed: &mut Testbed, secret: &Pair) {
    let thief = testbed.attach(2, SECRET, "thief").await;
    thief.0.reaches(&secret.far()).await;
    let ping = secret.near.0.stream_to(secret.far()[0]);
    testbed.hosts[0].client.rotate_key(&RotateRequest::default()).await.expect("a new key");
    ping.lost_nothing().await;
    // Remove a node with `weft forget` after killing only its agent. Its WireGuard tunnel and its
    // container keep running.
    let forgotten = testbed.hosts[2].client.status().await.expect("a status").node;
    testbed.hosts[2].kill();
    let request = ForgetRequest {
        nodes: vec![forgotten.expect("a member").to_string()],
        ..ForgetRequest::default()
    };
    eventually("the third host is forgotten", async || {
        testbed.hosts[0].client.forget(&request).await.ok()
    })
    .await;
    eventually("one peer is left", async || {
        let device = testbed.hosts[1].kernel().await.observed.wireguard?;
        (device.device.encryption.peers.len() == 1).then_some(())
    })
    .await;
    thief.0.reaches_none_of(&secret.far()).await;
    secret.talk().await;
}

async fn uplinks_change(testbed: &Testbed, secret: &Pair) {
    for (mtu, inside) in [(1400, 1290), (1500, 1390)] {
        for host in &testbed.hosts[..2] {
            let mut connection = Connection::open(&host.namespace).await.expect("netlink");
            link::set_mtu(&mut connection, "eth0", mtu).await.expect("an uplink");
        }
        for (sandbox, _) in [&secret.near, &secret.far] {
            eventually("the container's interface follows", async || {
                (sandbox.link("eth0").await.mtu == inside).then_some(())
            })
            .await;
        }
        secret.near.0.reaches_in_full(&secret.far(), inside).await;
    }
}

async fn it_works_over_ipv6() {
    let testbed = Testbed::cluster_on(Underlay::V6, 2).await;
    let network = encrypted(SECRET, &["10.61.0.0/24", "fd61::/64"]);
    testbed.hosts[0].client.create_network(&network).await.expect("an encrypted network");
    let secret = Pair::attach(&testbed, SECRET).await;
    secret.near.0.reaches_in_full(&secret.far(), 1350).await;
    assert!(Path::new("/sys/module/wireguard").exists());
}
