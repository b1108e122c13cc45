//! Connectivity and isolation between the endpoints of real agents.

use std::net::{IpAddr, UdpSocket};
use std::process::Command;
use std::time::Duration;

use weft_api::control::{AddedAddress, NetworkCreate, Reach};
use weft_datapath::kernel::namespace::run_in;
use weft_tests::testbed::router::{assert_fast_path_use, can_encapsulate};
use weft_tests::testbed::{Sandbox, Testbed, Underlay, addresses, knows, with_subnets};

struct Attached {
    network: &'static str,
    sandbox: Sandbox,
    addresses: Vec<IpAddr>,
}

/// Attaches one endpoint on each host to each network.
async fn attach_everywhere(testbed: &Testbed, networks: &[&'static str]) -> Vec<Attached> {
    let mut places = Vec::new();
    for host in 0..testbed.hosts.len() {
        for network in networks {
            let (sandbox, endpoint) = testbed.attach(host, network, &format!("e{host}")).await;
            places.push(Attached { network, sandbox, addresses: addresses(&endpoint) });
        }
    }
    places
}

/// Checks that only endpoints of the same network reach each other, also with MTU-sized packets.
async fn expect_pairs(places: &[Attached], mtu: u32) {
    for from in places {
        let others = |same: bool| {
            let chosen = places.iter().filter(move |to| (to.network == from.network) == same);
            chosen.flat_map(|to| to.addresses.clone()).collect::<Vec<_>>()
        };
        from.sandbox.reaches(&others(true)).await;
        from.sandbox.reaches_in_full(&others(true), mtu).await;
        from.sandbox.reaches_none_of(&others(false)).await;
    }
}

fn dual_stack(name: &str) -> NetworkCreate {
    NetworkCreate { ipv6: true, ..NetworkCreate::named(name) }
}

#[tokio::test(flavor = "multi_thread")]
async fn dual_stack_endpoints_reach_only_their_own_network() {
    let testbed = Testbed::cluster(3).await;
    testbed.hosts[0].client.create_network(&dual_stack("blue")).await.expect("blue");
    testbed.hosts[1].client.create_network(&dual_stack("green")).await.expect("green");
    let places = attach_everywhere(&testbed, &["blue", "green"]).await;
    let all: std::collections::BTreeSet<_> = places.iter().flat_map(|p| &p.addresses).collect();
    assert_eq!(all.len(), 12, "each endpoint has an address of each family, none twice");
    expect_pairs(&places, 1450).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn an_ipv6_underlay_carries_both_families() {
    let testbed = Testbed::cluster_on(Underlay::V6, 2).await;
    testbed.hosts[0].client.create_network(&dual_stack("blue")).await.expect("blue");
    testbed.hosts[1].client.create_network(&dual_stack("green")).await.expect("green");
    let places = attach_everywhere(&testbed, &["blue", "green"]).await;
    expect_pairs(&places, 1430).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn only_internal_networks_have_no_egress() {
    let mut testbed = Testbed::cluster(2).await;
    let outside = testbed.add_host().await;
    let outside = testbed.hosts[outside].addresses();
    let shut = NetworkCreate { internal: true, ..dual_stack("shut") };
    testbed.hosts[0].client.create_network(&shut).await.expect("shut");
    testbed.hosts[0].client.create_network(&dual_stack("open")).await.expect("open");
    for host in 0..2 {
        knows(&testbed.hosts[host].client, "open").await;
        let (open, _) = testbed.attach(host, "open", &format!("o{host}")).await;
        open.reaches(&outside).await;
        knows(&testbed.hosts[host].client, "shut").await;
        let (shut, endpoint) = testbed.attach(host, "shut", &format!("s{host}")).await;
        let sandbox = endpoint.sandbox.expect("joined");
        assert_eq!((sandbox.gateway, sandbox.gateway_ipv6), (None, None));
        shut.reaches_none_of(&outside).await;
        shut.reaches_none_of(&testbed.hosts[host].addresses()).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn the_gateway_answers_on_a_partitioned_host() {
    let mut testbed = Testbed::cluster(2).await;
    testbed.hosts[0].client.create_network(&dual_stack("blue")).await.expect("blue");
    let (near, _) = testbed.attach(0, "blue", "near").await;
    let (far, endpoint) = testbed.attach(1, "blue", "far").await;
    let sandbox = endpoint.sandbox.expect("joined");
    let gateways = [sandbox.gateway.expect("IPv4"), sandbox.gateway_ipv6.expect("IPv6")];
    near.reaches(&gateways).await;
    testbed.cut_off(1).await;
    far.reaches(&gateways).await;
}

fn inside(sandbox: &Sandbox, arguments: &[&str]) {
    let run = || Command::new("ip").args(arguments).status();
    let done = run_in(sandbox.namespace(), run).expect("the sandbox").expect("ip starts");
    assert!(done.success(), "ip {arguments:?}: {done}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_multicast_network_carries_broadcasts_and_moving_addresses() {
    let testbed = Testbed::cluster(3).await;
    let blue = ["--multicast", "--subnet", "10.63.0.0/24", "--ip-range", "10.63.0.0/25"];
    let created = [&["network", "create", "blue"], blue.as_slice()].concat();
    testbed.hosts[0].weft(&created).line();
    assert!(testbed.hosts[0].weft(&["network", "ls"]).stdout.contains("multicast"));
    let places = attach_everywhere(&testbed, &["blue"]).await;
    expect_pairs(&places, 1450).await;

    let listen = || UdpSocket::bind("0.0.0.0:5353");
    let receivers: Vec<UdpSocket> = places[1..]
        .iter()
        .map(|place| run_in(place.sandbox.namespace(), listen).expect("inside").expect("a port"))
        .collect();
    let sender = || UdpSocket::bind("0.0.0.0:0");
    let sender = run_in(places[0].sandbox.namespace(), sender).expect("inside").expect("a socket");
    sender.set_broadcast(true).expect("broadcast");
    sender.send_to(b"who is there?", "10.63.0.255:5353").expect("sent");
    for receiver in &receivers {
        receiver.set_read_timeout(Some(Duration::from_secs(5))).expect("a time");
        let mut received = [0; 32];
        let (length, from) = receiver.recv_from(&mut received).expect("the other hosts receive it");
        assert_eq!(
            (&received[..length], from.ip()),
            (b"who is there?".as_slice(), places[0].addresses[0])
        );
    }

    let moving: IpAddr = "10.63.0.200".parse().expect("an address");
    for taker in [1, 2] {
        inside(&places[taker].sandbox, &["addr", "add", "10.63.0.200/24", "dev", "eth0"]);
        places[0].sandbox.reaches(&[moving]).await;
        inside(&places[taker].sandbox, &["addr", "del", "10.63.0.200/24", "dev", "eth0"]);
        // As on any LAN, the neighbour cache still has the MAC address of the endpoint that just
        // gave up the address, so flush the cache.
        inside(&places[0].sandbox, &["neigh", "flush", "dev", "eth0"]);
    }
    assert!(testbed.hosts[1].doctor().checks.iter().all(|c| !c.detail.contains("added inside")));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_floating_address_is_reachable_from_other_hosts() {
    let testbed = Testbed::cluster(2).await;
    let red = ["--floating", "--subnet", "10.64.0.0/24", "--ip-range", "10.64.0.0/25"];
    testbed.hosts[0].weft(&[&["network", "create", "red"], red.as_slice()].concat()).line();
    let places = attach_everywhere(&testbed, &["red"]).await;
    let (near, far) = (&places[0], &places[1]);
    for taken in ["10.64.0.200/24", "10.64.0.1/24"] {
        inside(&far.sandbox, &["addr", "add", taken, "dev", "eth0"]);
    }
    near.sandbox.reaches(&["10.64.0.200".parse().expect("an address")]).await;

    let seen = testbed.hosts[1].client.endpoint(None, "e1").await.expect("an endpoint").added;
    let floats = AddedAddress { address: [10, 64, 0, 200].into(), reach: Reach::AllHosts };
    let gateway = AddedAddress { address: [10, 64, 0, 1].into(), reach: Reach::Nobody };
    assert_eq!(seen, [gateway, floats]);
    let said: Vec<String> =
        testbed.hosts[1].doctor().checks.into_iter().map(|check| check.detail).collect();
    for (address, why) in [("10.64.0.200", "all hosts"), ("10.64.0.1 ", "duplicate address")] {
        assert!(said.iter().any(|s| s.starts_with(address) && s.contains(why)), "{said:?}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn packets_take_the_fast_path_unless_it_is_disabled() {
    let testbed = Testbed::cluster(2).await;
    testbed.hosts[0].client.create_network(&dual_stack("blue")).await.expect("blue");
    let places = attach_everywhere(&testbed, &["blue"]).await;
    expect_pairs(&places, 1450).await;
    for host in &testbed.hosts {
        assert_fast_path_use(host).await;
    }
    let report = testbed.hosts[0].doctor();
    let found = report.checks.iter().find(|check| check.check == "shortcut").expect("the check");
    let state = if can_encapsulate() {
        "on (1 local, 1 remote containers)"
    } else {
        "on for 1 local containers, but not to other hosts: that needs Linux 6.1"
    };
    assert_eq!(found.detail, format!("eBPF fast path: {state}"));
    let counter = if can_encapsulate() { "fast_path_to_hosts" } else { "fast_path_from_hosts" };
    for (command, name) in [("doctor --verbose", "  fast path  "), ("status", counter)] {
        let text = testbed.hosts[0].weft(&Vec::from_iter(command.split(' '))).stdout;
        assert!(text.contains(name) && !text.contains("shortcut"), "{text}");
    }

    let testbed = Testbed::configured(2, "fast_path = false\n").await;
    testbed.hosts[0].client.create_network(&dual_stack("blue")).await.expect("blue");
    expect_pairs(&attach_everywhere(&testbed, &["blue"]).await, 1450).await;
    let counters = testbed.hosts[0].client.status().await.expect("a status").counters;
    assert!(counters.keys().all(|name| !name.starts_with("shortcut")));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_waiting_neighbour_lookup_is_answered_when_the_endpoint_appears() {
    let testbed = Testbed::cluster(2).await;
    let network = weft_tests::testbed::with_subnets("blue", &["10.84.0.0/24", "fd84::/64"]);
    testbed.hosts[0].client.create_network(&network).await.expect("a network");
    weft_tests::testbed::knows(&testbed.hosts[1].client, "blue").await;
    let (client, _) = testbed.attach(0, "blue", "client").await;
    // Each lookup sends a single request within the time of this test.
    let rarely = ["ipv4", "ipv6"].map(|ip| (format!("{ip}/neigh/eth0/retrans_time_ms"), "600000"));
    weft_datapath::kernel::sysctl::write_all(client.namespace(), &rarely).expect("settings");
    let addresses = ["10.84.0.77", "fd84::77"];
    let parsed = addresses.map(|address| address.parse().expect("an address"));
    client.reaches_none_of(&parsed).await;
    let (server, [v4, v6]) = (testbed.sandbox("server"), addresses);
    let attach = ["attach", "blue", "--netns", server.text(), "--ip", v4, "--ip", v6];
    testbed.hosts[1].weft(&attach).done();
    client.reaches(&parsed).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn endpoints_of_all_subnets_of_a_network_reach_each_other() {
    let testbed = Testbed::cluster(2).await;
    let subnets = ["10.61.0.0/24", "10.62.0.0/24", "fd00:61::/64", "fd00:62::/64"];
    testbed.hosts[0].client.create_network(&with_subnets("wide", &subnets)).await.expect("wide");
    let mut places = Vec::new();
    for (host, subnet) in [(0, 1), (0, 2), (1, 1), (1, 2)] {
        let sandbox = testbed.sandbox(&format!("w{host}{subnet}"));
        let v4 = format!("10.6{subnet}.0.{}", 10 + host);
        let ran =
            testbed.hosts[host].weft(&["attach", "wide", "--netns", sandbox.text(), "--ip", &v4]);
        ran.line();
        let v6 = testbed.hosts[host]
            .client
            .endpoints(Some("wide"), &Default::default())
            .await
            .expect("endpoints")
            .into_iter()
            .find(|endpoint| addresses(endpoint).contains(&v4.parse().expect("an address")))
            .and_then(|endpoint| endpoint.address_ipv6)
            .expect("the segment's other family")
            .ip();
        assert!(v6.to_string().starts_with(&format!("fd00:6{subnet}::")), "{v6} beside {v4}");
        places.push((sandbox, [v4.parse().expect("an address"), v6]));
    }
    let all: Vec<IpAddr> = places.iter().flat_map(|(_, addresses)| *addresses).collect();
    for (sandbox, _) in &places {
        sandbox.reaches(&all).await;
    }
}
