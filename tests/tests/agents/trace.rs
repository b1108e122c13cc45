//! `weft trace` on real agents: a healthy path has no fault, and each fault is reported with its
//! host, from both ends.

use std::collections::BTreeMap;
use std::process::Command;
use std::time::Instant;

use ipnetwork::IpNetwork;
use weft_agent_client::views::PathReport;
use weft_api::Definition;
use weft_api::control::{
    AttachmentAdd, AttachmentAddresses, AttachmentKey, Bandwidth, HopState, NetworkCreate,
};
use weft_datapath::kernel::namespace::{Namespace, run_in};
use weft_planner::names;
use weft_tests::testbed::{
    Cut, Host, PATIENCE, Sandbox, Testbed, Underlay, addresses, eventually, knows, with_subnets,
};

/// The combinations of underlay and agent configuration to test.
const KINDS: [(Underlay, &str); 3] =
    [(Underlay::V4, ""), (Underlay::V4, "shortcut = false\n"), (Underlay::V6, "")];
/// Arguments of `ip neigh` for an entry with an unused MAC address.
const WRONG: &str = "lladdr 02:00:00:00:00:99 nud permanent";

fn dual_stack(name: &str) -> NetworkCreate {
    NetworkCreate { ipv6: true, ..NetworkCreate::named(name) }
}

fn trace(host: &Host, from: &str, to: &str) -> (i32, PathReport) {
    let ran = host.weft_there(&["trace", from, to, "--json"]);
    let report = serde_json::from_str(&ran.stdout);
    (ran.code, report.unwrap_or_else(|error| panic!("{error}: {ran:?}")))
}

/// Checks that a trace of each pair finds no fault, from every running host.
async fn assert_no_faults(testbed: &Testbed, pairs: &[(&str, &str)]) {
    for host in testbed.hosts.iter().filter(|host| host.runs()) {
        for (from, to) in pairs {
            eventually(&format!("{} knows {from} and {to}", host.name), async || {
                let known = host.client.containers(&Default::default()).await.ok()?.items;
                let is_known = |name| known.iter().any(|one| one.name == name);
                (is_known(*from) && is_known(*to)).then_some(())
            })
            .await;
            let (code, report) = trace(host, from, to);
            let faulty: Vec<_> = report.hops.iter().filter(|h| h.state != HopState::Ok).collect();
            assert!(faulty.is_empty(), "{} {from} {to}: {faulty:#?}", host.name);
            assert_eq!((code, report.passes, &report.fault), (0, Some(true), &None), "{report:#?}");
        }
    }
}

/// Runs a program that has to succeed in a namespace.
fn inside(namespace: &Namespace, line: &str) {
    inside_words(namespace, &line.split(' ').collect::<Vec<_>>());
}

fn inside_words(namespace: &Namespace, words: &[&str]) {
    let mut command = Command::new(words[0]);
    command.args(&words[1..]);
    let ran = run_in(namespace, || command.output()).expect("the namespace").expect("it starts");
    assert!(ran.status.success(), "{words:?}: {}", String::from_utf8_lossy(&ran.stderr));
}

/// Two hosts, with `near` and `beside` on the first and `far` on the second, all in `blue`.
struct Fixture {
    testbed: Testbed,
    far: Sandbox,
    far_addresses: Vec<IpNetwork>,
    near: Sandbox,
    _beside: Sandbox,
    /// The namespace of the network `blue` on each host. The next fields name links in it: the
    /// bridge, the VXLAN device, and the bridge port of the container `far`.
    networks: Vec<Namespace>,
    bridge: String,
    tunnel: String,
    port: String,
    near_mac: String,
}

impl Fixture {
    async fn new(testbed: Testbed) -> Self {
        let network = testbed.hosts[0].client.create_network(&dual_stack("blue")).await;
        let network = network.expect("blue");
        knows(&testbed.hosts[1].client, "blue").await;
        let (near, of_near) = testbed.attach(0, "blue", "near").await;
        let (beside, _) = testbed.attach(0, "blue", "beside").await;
        let (far, endpoint) = testbed.attach(1, "blue", "far").await;
        near.reaches(&addresses(&endpoint)).await;
        let vni = network.subnets[0].vni;
        let opened = testbed.hosts.iter().take(2).map(|host| {
            let pinned = host.run_dir().join("netns").join(names::namespace(network.id));
            Namespace::open(pinned).expect("the network's namespace")
        });
        let networks = opened.collect();
        Self {
            networks,
            bridge: names::bridge(vni),
            tunnel: names::vxlan(vni),
            port: names::port(endpoint.id),
            near_mac: of_near.mac.expect("a MAC").to_string(),
            far_addresses: endpoint.address.into_iter().collect(),
            testbed,
            far,
            near,
            _beside: beside,
        }
    }

    /// Waits until a trace finds no fault.
    async fn wait_until_healthy(&self) {
        eventually("the trace finds no fault", async || {
            let (code, _) = trace(&self.testbed.hosts[0], "near", "far");
            (code == 0).then_some(())
        })
        .await;
    }

    /// Injects a fault, and checks that traces from both ends report it at `hop` on one of `hosts`.
    async fn reports(&self, hosts: &[&str], hop: &str, plant: impl Fn()) {
        self.wait_until_healthy().await;
        for (asked, from, to) in [(0, "near", "far"), (1, "far", "near")] {
            let mut said = Vec::new();
            // The agent may repair the fault before the trace sees it.
            let deadline = Instant::now() + PATIENCE;
            let is_named = (0..).take_while(|_| Instant::now() < deadline).any(|_| {
                plant();
                let (code, report) = trace(&self.testbed.hosts[asked], from, to);
                let fault = report.fault.as_ref();
                let is_named = fault
                    .is_some_and(|fault| hosts.contains(&&*fault.host) && fault.hop.id() == hop);
                assert!(!is_named || code == 1, "{report:#?}");
                said.push(report.verdict);
                is_named
            });
            assert!(is_named, "`{hop}` on {hosts:?} from `{from}`: {said:#?}");
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn healthy_local_and_remote_pairs_have_no_fault_in_any_network_type() {
    for (underlay, config) in KINDS {
        let testbed = Testbed::configured_on(underlay, 2, config).await;
        let internal = NetworkCreate { internal: true, ..dual_stack("inner") };
        let options = BTreeMap::from([("multicast".to_owned(), "true".to_owned())]);
        let wire = NetworkCreate { options, ..dual_stack("wire") };
        let driver = Definition::ENCRYPTED_OVERLAY.to_owned();
        let sealed = NetworkCreate { driver, ..dual_stack("sealed") };
        let networks = [dual_stack("blue"), internal, wire, sealed];
        let mut sandboxes = Vec::new();
        for network in networks {
            testbed.hosts[0].client.create_network(&network).await.expect("a network");
            knows(&testbed.hosts[1].client, &network.name).await;
            let name = |end: &str| format!("{}-{end}", network.name);
            for (host, end) in [(0, "near"), (0, "beside"), (1, "far")] {
                sandboxes.push(testbed.attach(host, &network.name, &name(end)).await);
            }
            let [near, beside, far] = ["near", "beside", "far"].map(name);
            assert_no_faults(&testbed, &[(&near, &far), (&far, &near), (&near, &beside)]).await;
        }
    }
}

/// Injects faults into kernel objects that the agent repairs.
async fn faults_of_the_host(fixture: &Fixture) {
    let Fixture { testbed, networks, bridge, tunnel, port, near_mac, .. } = fixture;
    let there = |line: String| inside(&networks[1], &line);
    fixture.reports(&["h2"], "port", || there(format!("ip link set {port} nomaster"))).await;
    fixture.reports(&["h2"], "bridge", || there(format!("ip link set {bridge} down"))).await;
    fixture.reports(&["h2"], "tunnel", || there(format!("ip link set {tunnel} down"))).await;
    let host = testbed.hosts[0].address();
    let entry = format!("{near_mac} dev {tunnel} dst {host} self");
    let plant = || {
        // Recreate the entry first, because deleting a missing entry fails.
        there(format!("bridge fdb replace {entry} permanent"));
        there(format!("bridge fdb del {entry}"));
    };
    fixture.reports(&["h2"], "tunnel fdb", plant).await;
    let plant = || there(format!("ip neigh flush dev {tunnel} nud permanent"));
    fixture.reports(&["h2"], "tunnel neighbour", plant).await;
    let wrong = format!("{} {WRONG} dev {tunnel}", fixture.far_addresses[0].ip());
    let plant = || inside(&networks[0], &format!("ip neigh replace {wrong}"));
    fixture.reports(&["h1"], "tunnel neighbour", plant).await;
    // If `near` sent an ARP request meanwhile, it would keep the wrong MAC for up to a minute.
    eventually("the entry is repaired", async || {
        inside(fixture.near.namespace(), "ip -4 neigh flush dev eth0");
        (trace(&testbed.hosts[0], "near", "far").0 == 0).then_some(())
    })
    .await;
}

/// Injects faults inside containers, which the agent does not repair.
async fn faults_of_containers(fixture: &Fixture) {
    let (near, far) = (fixture.near.namespace(), fixture.far.namespace());
    let address = fixture.far_addresses[0];
    let wrong = format!("ip neigh replace {} {WRONG} dev eth0", address.ip());
    fixture.reports(&["h1"], "neighbour", || inside(near, &wrong)).await;
    inside(near, &format!("ip neigh del {} dev eth0", address.ip()));
    fixture.reports(&["h1"], "route", || inside(near, "ip -4 route flush dev eth0")).await;
    let subnet = format!("{}/{}", address.network(), address.prefix());
    inside(near, &format!("ip route add {subnet} dev eth0"));
    fixture.reports(&["h2"], "address", || inside(far, "ip -4 addr flush dev eth0")).await;
    inside(far, &format!("ip addr add {address} dev eth0"));
    let wall = "table inet wall { chain in { type filter hook input priority 0; drop; }; }";
    fixture.reports(&["h2"], "firewall", || inside_words(far, &["nft", "add", wall])).await;
    inside(far, "nft delete table inet wall");
    fixture.reports(&["h2"], "interface", || inside(far, "ip link set eth0 down")).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn egress_is_traced_and_a_blocking_firewall_is_reported() {
    let mut testbed = Testbed::cluster(1).await;
    let outside = testbed.add_host().await;
    let outside = testbed.hosts[outside].addresses().map(|ip| ip.to_string());
    testbed.hosts[0].client.create_network(&dual_stack("blue")).await.expect("blue");
    let (near, _) = testbed.attach(0, "blue", "near").await;
    near.reaches(&[outside[0].parse().expect("an address")]).await;
    for ip in &outside {
        let (code, report) = trace(&testbed.hosts[0], "near", ip);
        assert_eq!((code, &report.fault), (0, &None), "{report:#?}");
        let (code, report) = trace(&testbed.hosts[0], ip, "near");
        assert_eq!((code, &report.fault, report.passes), (0, &None, None), "{report:#?}");
        assert!(report.verdict.ends_with("were not tested"), "{report:#?}");
    }
    let nft = |rules: &str| testbed.hosts[0].run("nft", &[rules]);
    nft("add table inet wall");
    nft("add chain inet wall on { type filter hook forward priority 10; }");
    nft("add rule inet wall on drop");
    let (code, report) = trace(&testbed.hosts[0], "near", &outside[0]);
    let fault = report.fault.as_ref().expect("a firewall");
    assert_eq!((code, fault.hop.id()), (1, "firewall"), "{report:#?}");
    nft("delete table inet wall");
    let (_, report) = trace(&testbed.hosts[0], "near", "198.18.7.250");
    assert_eq!(report.fault.expect("nobody is there").hop.id(), "outside");
}

#[tokio::test(flavor = "multi_thread")]
async fn invalid_targets_and_separate_networks_are_reported() {
    let testbed = Testbed::cluster_on(Underlay::V6, 1).await;
    let host = &testbed.hosts[0];
    for network in ["blue", "green"] {
        host.client.create_network(&dual_stack(network)).await.expect("a network");
    }
    let (_web, _) = testbed.attach(0, "blue", "web").await;
    let (_db, _) = testbed.attach(0, "green", "db").await;
    host.weft(&["trace", "web", "nobody"]).fails(1, "no container named `nobody`");
    host.weft(&["trace", "web", "web"]).fails(1, "the same container");
    host.weft(&["trace", "192.0.2.1", "192.0.2.2"]).fails(1, "neither");
    let address = host.weft(&["service", "create", "cache", "--network", "blue"]).line();
    let unserved = "service `cache` in `blue` has no healthy backend";
    for service in ["cache", address.split([' ', ',', '\n']).next().expect("an address")] {
        host.weft(&["trace", "web", service]).fails(1, unserved);
    }
    assert!(host.weft(&["doctor"]).stdout.contains(unserved));
    let (code, report) = trace(host, "web", "db");
    assert_eq!((code, report.fault.expect("two networks").hop.id()), (1, "network"));
}

#[tokio::test(flavor = "multi_thread")]
async fn an_unknown_name_does_not_match_a_short_id_prefix() {
    let testbed = Testbed::cluster(1).await;
    let host = &testbed.hosts[0];
    host.client.create_network(&dual_stack("blue")).await.expect("blue");
    let (_web, _) = testbed.attach(0, "blue", "web").await;
    let (_other, other) = testbed.attach(0, "blue", "other").await;
    let id = other.id.short();
    host.weft(&["trace", "web", &id[..2]]).fails(1, "no container named");
    assert_eq!(trace(host, "web", &id).1.to.name, "other");
}

#[tokio::test(flavor = "multi_thread")]
async fn an_internal_network_is_reported_as_blocking_egress() {
    let testbed = Testbed::cluster(1).await;
    let host = &testbed.hosts[0];
    let internal = NetworkCreate { internal: true, ..dual_stack("inner") };
    host.client.create_network(&internal).await.expect("inner");
    let (_web, _) = testbed.attach(0, "inner", "web").await;
    let (_, report) = trace(host, "web", &host.address().to_string());
    assert_eq!(report.fault.expect("no egress").hop.id(), "way out");
}

#[tokio::test(flavor = "multi_thread")]
async fn dns_failures_and_deleted_containers_are_reported() {
    let fixture = Fixture::new(Testbed::cluster(2).await).await;
    fixture.wait_until_healthy().await;
    let wall = "table ip wall { chain in { type filter hook input priority 0; iif lo drop; }; }";
    inside_words(fixture.near.namespace(), &["nft", "add", wall]);
    for host in &fixture.testbed.hosts {
        let (_, report) = trace(host, "near", "far");
        let fault = report.fault.as_ref().expect("no lookup");
        assert_eq!((&*fault.host, fault.hop.id(), report.passes), ("h1", "name", Some(true)));
    }
    fixture.far.vanish();
    let (_, report) = trace(&fixture.testbed.hosts[1], "far", "near");
    assert_eq!(report.fault.expect("no namespace").hop.id(), "container");
}

mod tier_long {
    use super::*;

    #[tokio::test(flavor = "multi_thread")]
    async fn bandwidth_limits_and_multiple_subnets_are_not_faults() {
        let testbed = Testbed::cluster(2).await;
        let wide = with_subnets("wide", &["10.61.0.0/24", "10.62.0.0/24"]);
        testbed.hosts[0].client.create_network(&wide).await.expect("wide");
        knows(&testbed.hosts[1].client, "wide").await;
        let ends = [(0, "10.61.0.10"), (0, "10.62.0.10"), (1, "10.62.0.11")];
        let sandboxes = ends.map(|(host, ip)| {
            let sandbox = testbed.sandbox(ip);
            let attach = ["attach", "wide", "--netns", sandbox.text(), "--ip", ip, "--name", ip];
            testbed.hosts[host].weft(&attach).done();
            sandbox
        });
        let slow = testbed.sandbox("slow");
        let rates =
            Bandwidth { ingress_rate: 2_000_000, egress_rate: 2_000_000, ..Default::default() };
        let add = AttachmentAdd {
            network: wide,
            key: AttachmentKey { container_id: "slow".to_owned(), ifname: "eth0".to_owned() },
            configuration: "test".to_owned(),
            netns: slow.text().to_owned(),
            addresses: AttachmentAddresses::default(),
            mac: None,
            bandwidth: Some(rates),
        };
        let slow = testbed.hosts[1].client.add_attachment(&add).await.expect("a limited one");
        let slow = addresses(&slow.endpoint)[0];
        sandboxes[0].reaches(&[slow, "10.62.0.11".parse().expect("an address")]).await;
        let slow = slow.to_string();
        for (from, to) in [(ends[0].1, ends[1].1), (ends[0].1, ends[2].1), (ends[1].1, &*slow)] {
            for (from, to) in [(from, to), (to, from)] {
                let (code, report) = trace(&testbed.hosts[0], from, to);
                assert_eq!((code, &report.fault), (0, &None), "{report:#?}");
            }
        }
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn each_host_fault_is_reported_on_an_ipv6_underlay() {
        let fixture = Fixture::new(Testbed::cluster_on(Underlay::V6, 2).await).await;
        faults_of_the_host(&fixture).await;
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn underlay_faults_are_reported_from_both_ends() {
        let mut fixture = Fixture::new(Testbed::cluster(2).await).await;
        let either = ["h1", "h2"];
        let nft = |rules: &str| fixture.testbed.hosts[1].run("nft", &[rules]);
        let wall = "add table inet wall { chain in { type filter hook input priority 0; \
                    udp dport 4789 drop; }; }";
        fixture.reports(&either, "underlay", || nft(wall)).await;
        nft("delete table inet wall");
        fixture.reports(&either, "underlay", || fixture.testbed.cut(&[Cut::Longer(1, 1400)])).await;
        fixture.testbed.cut(&[]);
        fixture.wait_until_healthy().await;

        fixture.testbed.hosts[1].kill();
        let (code, report) = trace(&fixture.testbed.hosts[0], "near", "far");
        let fault = report.fault.as_ref().expect("an unreachable agent");
        assert_eq!((code, &*fault.host, fault.hop.id()), (1, "h2", "agent"), "{report:#?}");
        assert_eq!(report.passes, Some(true), "{report:#?}");
        // If a host's agent is down, the trace cannot identify a fault on that host, but names the
        // host.
        inside(fixture.far.namespace(), "ip link set eth0 down");
        let (_, report) = trace(&fixture.testbed.hosts[0], "near", "far");
        let fault = report.fault.as_ref().expect("an unreachable agent");
        assert_eq!((&*fault.host, report.passes), ("h2", Some(false)), "{report:#?}");
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn packet_loss_partitions_and_stalled_agents_are_reported() {
        let mut fixture = Fixture::new(Testbed::cluster(2).await).await;
        for (cut, hop, words) in [
            (Cut::Loss(30), "underlay", "and so are pings between the hosts"),
            (Cut::Mute(1), "agent", "gossip port is blocked"),
            (Cut::From(1), "underlay", "neither its agent nor its kernel"),
            (Cut::Both(1), "underlay", "neither its agent nor its kernel"),
        ] {
            fixture.reports(&["h1", "h2"], hop, || fixture.testbed.cut(&[cut])).await;
            let says =
                async || trace(&fixture.testbed.hosts[0], "near", "far").1.verdict.find(words);
            eventually(words, says).await;
            fixture.testbed.cut(&[]);
        }
        fixture.wait_until_healthy().await;
        fixture.testbed.hosts[1].freeze();
        for host in &fixture.testbed.hosts {
            let (_, report) = trace(host, "far", "near");
            let fault = report.fault.as_ref().expect("a stalled agent");
            assert_eq!((&*fault.host, fault.hop.id(), report.passes), ("h2", "agent", Some(true)));
        }
        fixture.testbed.hosts[1].thaw();
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_host_without_an_agent_traces_its_local_hops() {
        let mut fixture = Fixture::new(Testbed::cluster(2).await).await;
        let _next = fixture.testbed.attach(1, "blue", "next").await;
        assert_no_faults(&fixture.testbed, &[("far", "near")]).await;
        fixture.testbed.hosts[0].weft(&["service", "create", "beside", "--network", "blue"]).line();
        eventually("the service is known", async || {
            let all =
                fixture.testbed.hosts[1].client.containers(&Default::default()).await.ok()?.items;
            all.iter().any(|one| !one.serves.is_empty()).then_some(())
        })
        .await;
        fixture.wait_until_healthy().await;
        fixture.testbed.hosts[1].kill();
        let Fixture { testbed, networks, bridge, tunnel, port, near_mac, far, .. } = &fixture;
        let (host, other) = (&testbed.hosts[1], testbed.hosts[0].address().to_string());
        let state = || std::fs::read(host.data_dir().join("weft.redb")).expect("its state");
        let before = state();
        for (from, to) in [("far", "near"), ("near", "far"), ("far", "next"), ("far", &other)] {
            let (code, report) = trace(host, from, to);
            let faulty =
                report.hops.iter().filter(|hop| hop.host == "h2" && hop.state != HopState::Ok);
            assert!(faulty.map(|hop| hop.hop.id()).eq(["agent"]), "{report:#?}");
            assert_eq!((code, report.passes), (1, Some(true)), "{report:#?}");
        }
        for name in ["near", "beside"] {
            assert_eq!(trace(host, "far", name).1.to.host.as_deref(), Some("h1"), "{name}");
        }
        host.weft(&["trace", "far", "near"]).fails(1, "different network namespace");
        host.weft_there(&["trace", "far", "nobody"]).fails(1, "cannot resolve `nobody`");
        host.weft_there(&["trace", "near", "beside"]).fails(1, "neither");
        let reports = |hop: &str| {
            let (_, report) = trace(host, "far", "near");
            let fault = report.fault.as_ref().expect("a fault");
            assert_eq!((&*fault.host, fault.hop.id()), ("h2", hop), "{report:#?}");
        };
        testbed.cut(&[Cut::Port(4789)]);
        reports("packets");
        testbed.cut(&[Cut::Both(0)]);
        reports("underlay");
        // No agent repairs these faults, so they accumulate. Each fault is therefore closer to the
        // container than the one before, which would otherwise hide it from the trace.
        for (hop, namespace, line) in [
            ("tunnel fdb", &networks[1], format!("bridge fdb del {near_mac} dev {tunnel} self")),
            (
                "tunnel neighbour",
                &networks[1],
                format!("ip neigh flush dev {tunnel} nud permanent"),
            ),
            ("tunnel", &networks[1], format!("ip link set {tunnel} down")),
            ("bridge", &networks[1], format!("ip link set {bridge} down")),
            ("port", &networks[1], format!("ip link set {port} nomaster")),
            ("address", far.namespace(), "ip -4 addr flush dev eth0".to_owned()),
            ("interface", far.namespace(), "ip link set eth0 down".to_owned()),
        ] {
            inside(namespace, &line);
            reports(hop);
        }
        assert!(state() == before, "the state file is only read");
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_stateful_firewall_blocks_only_one_direction() {
        let fixture = Fixture::new(Testbed::cluster(2).await).await;
        fixture.wait_until_healthy().await;
        let wall = "table ip wall { chain in { type filter hook input priority 0; policy drop; \
                    iif lo accept; ct state established accept; }; }";
        inside_words(fixture.far.namespace(), &["nft", "add", wall]);
        for host in &fixture.testbed.hosts {
            let (_, report) = trace(host, "near", "far");
            let fault = report.fault.as_ref().expect("a firewall");
            let found = (&*fault.host, fault.hop.id(), report.passes);
            assert_eq!(found, ("h2", "firewall", Some(false)), "{report:#?}");
            assert_eq!(trace(host, "far", "near").1.fault, None);
        }
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn each_fault_is_named_from_both_ends() {
        for config in ["", "shortcut = false\n"] {
            let fixture = Fixture::new(Testbed::configured(2, config).await).await;
            faults_of_the_host(&fixture).await;
            faults_of_containers(&fixture).await;
        }
    }
}
