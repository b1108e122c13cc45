//! `weft trace` on real agents: what is well is called so, and each fault is named with its host,
//! from both ends.

use std::collections::BTreeMap;
use std::process::Command;
use std::time::Instant;

use ipnetwork::IpNetwork;
use weft_api::Definition;
use weft_api::control::{
    AttachmentAdd, AttachmentAddresses, AttachmentKey, Bandwidth, HopState, NetworkCreate,
    TraceReport,
};
use weft_overlay::names;
use weft_overlay::netlink::namespace::run_in;
use weft_overlay::netlink::{Namespace, wireguard};
use weft_tests::testbed::{
    Cut, Host, PATIENCE, Sandbox, Testbed, Underlay, addresses, eventually, knows, with_subnets,
};

/// How hosts reach each other, and how their agents are configured.
const KINDS: [(Underlay, &str); 3] =
    [(Underlay::V4, ""), (Underlay::V4, "shortcut = false\n"), (Underlay::V6, "")];
/// A MAC that nobody has, for an entry of `ip neigh`.
const WRONG: &str = "lladdr 02:00:00:00:00:99 nud permanent";

fn dual_stack(name: &str) -> NetworkCreate {
    NetworkCreate { ipv6: true, ..NetworkCreate::named(name) }
}

fn trace(host: &Host, from: &str, to: &str) -> (i32, TraceReport) {
    let ran = host.weft_there(&["trace", from, to, "--json"]);
    let report = serde_json::from_str(&ran.stdout);
    (ran.code, report.unwrap_or_else(|error| panic!("{error}: {ran:?}")))
}

/// Checks that nothing is found on the way, from wherever it is asked.
async fn all_is_well(testbed: &Testbed, pairs: &[(&str, &str)]) {
    for host in testbed.hosts.iter().filter(|host| host.runs()) {
        for (from, to) in pairs {
            eventually(&format!("{} knows {from} and {to}", host.name), async || {
                let known = host.client.containers(&Default::default()).await.ok()?;
                let is_known = |name| known.iter().any(|one| one.name == name);
                (is_known(*from) && is_known(*to)).then_some(())
            })
            .await;
            let (code, report) = trace(host, from, to);
            let amiss: Vec<_> = report.hops.iter().filter(|h| h.state != HopState::Ok).collect();
            assert!(amiss.is_empty(), "{} {from} {to}: {amiss:#?}", host.name);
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
struct Ground {
    testbed: Testbed,
    far: Sandbox,
    far_addresses: Vec<IpNetwork>,
    near: Sandbox,
    _beside: Sandbox,
    /// The network's namespace on each host, and there the bridge, the tunnel and far's port.
    networks: Vec<Namespace>,
    bridge: String,
    tunnel: String,
    port: String,
    near_mac: String,
}

impl Ground {
    async fn lay(testbed: Testbed) -> Self {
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

    /// Waits until nothing is found any more.
    async fn is_mended(&self) {
        eventually("nothing is found on the way", async || {
            let (code, _) = trace(&self.testbed.hosts[0], "near", "far");
            (code == 0).then_some(())
        })
        .await;
    }

    /// Plants a fault, and checks that it is named from both ends, and with it a host that it
    /// may be on.
    async fn names(&self, hosts: &[&str], hop: &str, plant: impl Fn()) {
        self.is_mended().await;
        for (asked, from, to) in [(0, "near", "far"), (1, "far", "near")] {
            let mut said = Vec::new();
            // The agent may repair the fault before the trace sees it.
            let deadline = Instant::now() + PATIENCE;
            let is_named = (0..).take_while(|_| Instant::now() < deadline).any(|_| {
                plant();
                let (code, report) = trace(&self.testbed.hosts[asked], from, to);
                let fault = report.fault.as_ref();
                let is_named =
                    fault.is_some_and(|fault| hosts.contains(&&*fault.host) && fault.hop == hop);
                assert!(!is_named || code == 1, "{report:#?}");
                said.push(report.verdict);
                is_named
            });
            assert!(is_named, "`{hop}` on {hosts:?} from `{from}`: {said:#?}");
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn pairs_without_a_fault_have_none_on_one_host_and_across_in_all_kinds_of_networks() {
    let own = Namespace::current().expect("a namespace");
    let can_encrypt = wireguard::try_out(&own, 51820).await.is_ok();
    for (underlay, config) in KINDS {
        let testbed = Testbed::configured_on(underlay, 2, config).await;
        let internal = NetworkCreate { internal: true, ..dual_stack("inner") };
        let options = BTreeMap::from([("multicast".to_owned(), "true".to_owned())]);
        let wire = NetworkCreate { options, ..dual_stack("wire") };
        let driver = Definition::ENCRYPTED_OVERLAY.to_owned();
        let sealed = can_encrypt.then(|| NetworkCreate { driver, ..dual_stack("sealed") });
        let networks = [dual_stack("blue"), internal, wire].into_iter().chain(sealed);
        let mut sandboxes = Vec::new();
        for network in networks {
            testbed.hosts[0].client.create_network(&network).await.expect("a network");
            knows(&testbed.hosts[1].client, &network.name).await;
            let name = |end: &str| format!("{}-{end}", network.name);
            for (host, end) in [(0, "near"), (0, "beside"), (1, "far")] {
                sandboxes.push(testbed.attach(host, &network.name, &name(end)).await);
            }
            let [near, beside, far] = ["near", "beside", "far"].map(name);
            all_is_well(&testbed, &[(&near, &far), (&far, &near), (&near, &beside)]).await;
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn endpoints_with_limits_and_of_two_subnets_have_no_fault_either() {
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
    let rates = Bandwidth { ingress_rate: 2_000_000, egress_rate: 2_000_000, ..Default::default() };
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
async fn each_fault_is_named_from_both_ends() {
    for config in ["", "shortcut = false\n"] {
        let ground = Ground::lay(Testbed::configured(2, config).await).await;
        faults_of_the_host(&ground).await;
        faults_of_containers(&ground).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn each_fault_of_a_host_is_named_where_hosts_speak_ipv6() {
    let ground = Ground::lay(Testbed::cluster_on(Underlay::V6, 2).await).await;
    faults_of_the_host(&ground).await;
}

/// What Weft keeps as it should be.
async fn faults_of_the_host(ground: &Ground) {
    let Ground { testbed, networks, bridge, tunnel, port, near_mac, .. } = ground;
    let there = |line: String| inside(&networks[1], &line);
    ground.names(&["h2"], "port", || there(format!("ip link set {port} nomaster"))).await;
    ground.names(&["h2"], "bridge", || there(format!("ip link set {bridge} down"))).await;
    ground.names(&["h2"], "tunnel", || there(format!("ip link set {tunnel} down"))).await;
    let host = testbed.hosts[0].address();
    let entry = format!("{near_mac} dev {tunnel} dst {host} self");
    let plant = || {
        // What is gone already cannot be removed.
        there(format!("bridge fdb replace {entry} permanent"));
        there(format!("bridge fdb del {entry}"));
    };
    ground.names(&["h2"], "tunnel fdb", plant).await;
    let plant = || there(format!("ip neigh flush dev {tunnel} nud permanent"));
    ground.names(&["h2"], "tunnel neighbour", plant).await;
    let wrong = format!("{} {WRONG} dev {tunnel}", ground.far_addresses[0].ip());
    let plant = || inside(&networks[0], &format!("ip neigh replace {wrong}"));
    ground.names(&["h1"], "tunnel neighbour", plant).await;
}

/// What is a container's own, and nobody mends.
async fn faults_of_containers(ground: &Ground) {
    let (near, far) = (ground.near.namespace(), ground.far.namespace());
    let address = ground.far_addresses[0];
    let wrong = format!("ip neigh replace {} {WRONG} dev eth0", address.ip());
    ground.names(&["h1"], "neighbour", || inside(near, &wrong)).await;
    inside(near, &format!("ip neigh del {} dev eth0", address.ip()));
    ground.names(&["h1"], "route", || inside(near, "ip -4 route flush dev eth0")).await;
    let subnet = format!("{}/{}", address.network(), address.prefix());
    inside(near, &format!("ip route add {subnet} dev eth0"));
    ground.names(&["h2"], "address", || inside(far, "ip -4 addr flush dev eth0")).await;
    inside(far, &format!("ip addr add {address} dev eth0"));
    let wall = "table inet wall { chain in { type filter hook input priority 0; drop; }; }";
    ground.names(&["h2"], "firewall", || inside_words(far, &["nft", "add", wall])).await;
    inside(far, "nft delete table inet wall");
    ground.names(&["h2"], "interface", || inside(far, "ip link set eth0 down")).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn what_is_between_hosts_is_named_from_both_ends() {
    let mut ground = Ground::lay(Testbed::cluster(2).await).await;
    let either = ["h1", "h2"];
    let nft = |rules: &str| ground.testbed.hosts[1].run("nft", &[rules]);
    let wall = "add table inet wall { chain in { type filter hook input priority 0; udp dport 4789 \
                drop; }; }";
    ground.names(&either, "underlay", || nft(wall)).await;
    nft("delete table inet wall");
    ground.names(&either, "underlay", || ground.testbed.cut(&[Cut::Longer(1, 1400)])).await;
    ground.testbed.cut(&[]);
    ground.is_mended().await;

    ground.testbed.hosts[1].kill();
    let (code, report) = trace(&ground.testbed.hosts[0], "near", "far");
    let fault = report.fault.as_ref().expect("an agent that is away");
    assert_eq!((code, &*fault.host, &*fault.hop), (1, "h2", "agent"), "{report:#?}");
    assert_eq!(report.passes, Some(true), "{report:#?}");
    // With a fault behind it: it cannot be seen, but where to look is said.
    inside(ground.far.namespace(), "ip link set eth0 down");
    let (_, report) = trace(&ground.testbed.hosts[0], "near", "far");
    let fault = report.fault.as_ref().expect("an agent that is away");
    assert_eq!((&*fault.host, report.passes), ("h2", Some(false)), "{report:#?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_way_that_loses_and_a_host_that_is_cut_off_unheard_or_stands_still_are_named() {
    let mut ground = Ground::lay(Testbed::cluster(2).await).await;
    for (cut, hop, words) in [
        (Cut::Loss(30), "underlay", "the hosts lose their own"),
        (Cut::Mute(1), "agent", "it runs, and"),
        (Cut::From(1), "underlay", "nothing comes back"),
        (Cut::Both(1), "underlay", "nothing comes back"),
    ] {
        ground.names(&["h1", "h2"], hop, || ground.testbed.cut(&[cut])).await;
        let says = async || trace(&ground.testbed.hosts[0], "near", "far").1.verdict.find(words);
        eventually(words, says).await;
        ground.testbed.cut(&[]);
    }
    ground.is_mended().await;
    ground.testbed.hosts[1].freeze();
    for host in &ground.testbed.hosts {
        let (_, report) = trace(host, "far", "near");
        let fault = report.fault.as_ref().expect("an agent that stands still");
        assert_eq!((&*fault.host, &*fault.hop, report.passes), ("h2", "agent", Some(true)));
    }
    ground.testbed.hosts[1].thaw();
}

#[tokio::test(flavor = "multi_thread")]
async fn a_host_without_its_agent_tells_its_own_part() {
    let mut ground = Ground::lay(Testbed::cluster(2).await).await;
    let _next = ground.testbed.attach(1, "blue", "next").await;
    all_is_well(&ground.testbed, &[("far", "near")]).await;
    ground.testbed.hosts[0].weft(&["service", "create", "beside", "--network", "blue"]).line();
    eventually("the service is known", async || {
        let all = ground.testbed.hosts[1].client.containers(&Default::default()).await.ok()?;
        all.iter().any(|one| !one.serves.is_empty()).then_some(())
    })
    .await;
    ground.is_mended().await;
    ground.testbed.hosts[1].kill();
    let Ground { testbed, networks, bridge, tunnel, port, near_mac, far, .. } = &ground;
    let (host, other) = (&testbed.hosts[1], testbed.hosts[0].address().to_string());
    let state = || std::fs::read(host.data_dir().join("weft.redb")).expect("its state");
    let before = state();
    for (from, to) in [("far", "near"), ("near", "far"), ("far", "next"), ("far", &other)] {
        let (code, report) = trace(host, from, to);
        let amiss = report.hops.iter().filter(|hop| hop.host == "h2" && hop.state != HopState::Ok);
        assert!(amiss.map(|hop| &hop.hop).eq(["agent"]), "{report:#?}");
        assert_eq!((code, report.passes), (1, Some(true)), "{report:#?}");
    }
    for name in ["near", "beside"] {
        assert_eq!(trace(host, "far", name).1.to.host.as_deref(), Some("h1"), "{name}");
    }
    host.weft(&["trace", "far", "near"]).fails(1, "another network namespace");
    host.weft_there(&["trace", "far", "nobody"]).fails(1, "`nobody` is not found");
    host.weft_there(&["trace", "near", "beside"]).fails(1, "neither");
    let names = |hop: &str| {
        let (_, report) = trace(host, "far", "near");
        let fault = report.fault.as_ref().expect("a fault");
        assert_eq!((&*fault.host, &*fault.hop), ("h2", hop), "{report:#?}");
    };
    testbed.cut(&[Cut::Port(4789)]);
    names("packets");
    testbed.cut(&[Cut::Both(0)]);
    names("underlay");
    // Nobody mends them, so each is nearer to the container than the last.
    for (hop, namespace, line) in [
        ("tunnel fdb", &networks[1], format!("bridge fdb del {near_mac} dev {tunnel} self")),
        ("tunnel neighbour", &networks[1], format!("ip neigh flush dev {tunnel} nud permanent")),
        ("tunnel", &networks[1], format!("ip link set {tunnel} down")),
        ("bridge", &networks[1], format!("ip link set {bridge} down")),
        ("port", &networks[1], format!("ip link set {port} nomaster")),
        ("address", far.namespace(), "ip -4 addr flush dev eth0".to_owned()),
        ("interface", far.namespace(), "ip link set eth0 down".to_owned()),
    ] {
        inside(namespace, &line);
        names(hop);
    }
    assert!(state() == before, "the state file is only read");
}

#[tokio::test(flavor = "multi_thread")]
async fn the_way_out_is_followed_and_a_firewall_in_it_is_named() {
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
        assert!(report.verdict.ends_with("begins was not tried"), "{report:#?}");
    }
    let nft = |rules: &str| testbed.hosts[0].run("nft", &[rules]);
    nft("add table inet wall");
    nft("add chain inet wall on { type filter hook forward priority 10; }");
    nft("add rule inet wall on drop");
    let (code, report) = trace(&testbed.hosts[0], "near", &outside[0]);
    let fault = report.fault.as_ref().expect("a firewall");
    assert_eq!((code, &*fault.hop), (1, "firewall"), "{report:#?}");
    nft("delete table inet wall");
    let (_, report) = trace(&testbed.hosts[0], "near", "198.18.7.250");
    assert_eq!(report.fault.expect("nobody is there").hop, "outside");
}

#[tokio::test(flavor = "multi_thread")]
async fn who_is_not_there_or_in_another_network_is_said() {
    let testbed = Testbed::cluster_on(Underlay::V6, 1).await;
    let host = &testbed.hosts[0];
    for network in ["blue", "green"] {
        host.client.create_network(&dual_stack(network)).await.expect("a network");
    }
    let (_web, _) = testbed.attach(0, "blue", "web").await;
    let (_db, _) = testbed.attach(0, "green", "db").await;
    host.weft(&["trace", "web", "nobody"]).fails(1, "nothing is called `nobody`");
    host.weft(&["trace", "web", "web"]).fails(1, "one container");
    host.weft(&["trace", "192.0.2.1", "192.0.2.2"]).fails(1, "neither");
    let address = host.weft(&["service", "create", "cache", "--network", "blue"]).line();
    let unserved = "no container takes the connections of `cache`";
    for service in ["cache", address.split([' ', ',', '\n']).next().expect("an address")] {
        host.weft(&["trace", "web", service]).fails(1, unserved);
    }
    assert!(host.weft(&["doctor"]).stdout.contains(unserved));
    let (code, report) = trace(host, "web", "db");
    assert_eq!((code, &*report.fault.expect("two networks").hop), (1, "network"));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_name_that_nobody_has_is_not_taken_for_the_beginning_of_an_id() {
    let testbed = Testbed::cluster(1).await;
    let host = &testbed.hosts[0];
    host.client.create_network(&dual_stack("blue")).await.expect("blue");
    let (_web, _) = testbed.attach(0, "blue", "web").await;
    let (_other, other) = testbed.attach(0, "blue", "other").await;
    let id = other.id.short();
    host.weft(&["trace", "web", &id[..2]]).fails(1, "nothing is called");
    assert_eq!(trace(host, "web", &id).1.to.name, "other");
}

#[tokio::test(flavor = "multi_thread")]
async fn an_internal_network_is_named_as_what_keeps_packets_in() {
    let testbed = Testbed::cluster(1).await;
    let host = &testbed.hosts[0];
    let internal = NetworkCreate { internal: true, ..dual_stack("inner") };
    host.client.create_network(&internal).await.expect("inner");
    let (_web, _) = testbed.attach(0, "inner", "web").await;
    let (_, report) = trace(host, "web", &host.address().to_string());
    assert_eq!(report.fault.expect("no way out").hop, "way out");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_firewall_that_lets_in_answers_alone_ends_one_direction() {
    let ground = Ground::lay(Testbed::cluster(2).await).await;
    ground.is_mended().await;
    let wall = "table ip wall { chain in { type filter hook input priority 0; policy drop; \
                iif lo accept; ct state established accept; }; }";
    inside_words(ground.far.namespace(), &["nft", "add", wall]);
    for host in &ground.testbed.hosts {
        let (_, report) = trace(host, "near", "far");
        let fault = report.fault.as_ref().expect("a firewall");
        let found = (&*fault.host, &*fault.hop, report.passes);
        assert_eq!(found, ("h2", "firewall", Some(false)), "{report:#?}");
        assert_eq!(trace(host, "far", "near").1.fault, None);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_name_that_is_not_answered_and_a_container_that_is_gone_are_named() {
    let ground = Ground::lay(Testbed::cluster(2).await).await;
    ground.is_mended().await;
    let wall = "table ip wall { chain in { type filter hook input priority 0; iif lo drop; }; }";
    inside_words(ground.near.namespace(), &["nft", "add", wall]);
    for host in &ground.testbed.hosts {
        let (_, report) = trace(host, "near", "far");
        let fault = report.fault.as_ref().expect("no lookup");
        assert_eq!((&*fault.host, &*fault.hop, report.passes), ("h1", "name", Some(true)));
    }
    ground.far.vanish();
    let (_, report) = trace(&ground.testbed.hosts[1], "far", "near");
    assert_eq!(report.fault.expect("no namespace").hop, "container");
}
