//! Doctor reports what the host routes besides Weft's traffic, and routes that cut off egress.

use std::net::IpAddr;

use weft_agent_client::views::Finding;
use weft_api::control::CheckStatus;
use weft_tests::testbed::{Sandbox, eventually};

use super::fixture::{Fixture, PORT, arrives, never_arrives, route_by_default, sh, stops, udp};

const KEYS: [&str; 2] = ["ipv4/ip_forward", "ipv6/conf/all/forwarding"];
const PRIVATE: [&str; 2] = ["10.99.0.2", "fd00:99::2"];

fn warning(fixture: &Fixture) -> Option<Finding> {
    fixture.host().doctor().checks.into_iter().find(|check| check.check == "forwarding")
}

/// Connects the host to a machine in a second LAN.
fn private_lan(fixture: &Fixture) -> Sandbox {
    let machine = fixture.testbed.sandbox("private");
    let link = format!("ip link add lan type veth peer eth0 netns {}", machine.text());
    let configure = |name, last| {
        format!(
            "ip address add 10.99.0.{last}/24 dev {name}
             ip address add fd00:99::{last}/64 dev {name} nodad; ip link set {name} up"
        )
    };
    sh(&fixture.host().namespace, &format!("{link}; {}", configure("lan", 1)));
    let routes = "ip route add default via 10.99.0.1; ip route add default via fd00:99::1";
    sh(machine.namespace(), &format!("{}; {routes}", configure("eth0", 2)));
    route_by_default(fixture.lan(), fixture.host());
    machine
}

/// Returns the command in backticks that starts with `program`.
fn command<'a>(check: &'a Finding, program: &str) -> &'a str {
    let mut parts = check.hint.as_deref().expect("a hint").split('`');
    parts.find(|part| part.starts_with(program)).expect("a command")
}

#[tokio::test(flavor = "multi_thread")]
async fn doctor_warns_while_wefts_forwarding_connects_the_hosts_own_networks() {
    let fixture = Fixture::new().await;
    let (host, lan) = (&fixture.host().namespace, fixture.lan());
    let set =
        |value| sh(host, &KEYS.map(|it| format!("echo {value} >/proc/sys/net/{it}\n")).concat());
    set(2);
    let container = fixture.testbed.sandbox("container");
    let bridge = format!(
        "ip link add podman0 up type bridge; ip address add 10.88.0.1/16 dev podman0
         ip link add port up master podman0 type veth peer eth0 netns {}",
        container.text()
    );
    sh(host, &bridge);
    sh(container.namespace(), "ip link set eth0 up");
    assert_eq!(warning(&fixture), None, "one interface, and a bridge for containers");

    let machine = private_lan(&fixture);
    let private = PRIVATE.map(|ip| ip.parse::<IpAddr>().expect("an address"));
    let count = "nft 'table inet seen { chain in { type filter hook prerouting priority 0; \
        tcp sport 65432 counter; }; }'";
    sh(machine.namespace(), count);
    // A probe that left the host would need no neighbour resolution.
    sh(host, "ip neighbour add 10.99.0.127 lladdr ff:ff:ff:ff:ff:ff dev lan");
    let [outer, inner] = [&lan.namespace, machine.namespace()].map(|it| udp(it, "::", PORT));
    arrives(&outer, &private, &inner).await;
    arrives(&inner, &lan.addresses(), &outer).await;
    let check = warning(&fixture).expect("a warning");
    assert_eq!(check.status, CheckStatus::Warn);
    assert!(check.detail.ends_with("from `eth0` to `lan`, from `lan` to `eth0`"), "{check:?}");
    assert!(sh(machine.namespace(), "nft list table inet seen").contains("packets 0 "));

    sh(host, command(&check, "sysctl"));
    assert_eq!(warning(&fixture), None);
    arrives(&outer, &private, &inner).await;

    set(2);
    sh(host, command(&check, "nft"));
    stops(&outer, &private, &inner).await;
    never_arrives(&inner, &lan.addresses(), &outer).await;
    assert_eq!(warning(&fixture), None);
    fixture.blue.sandbox.reaches(&[lan.addresses(), private].concat()).await;
    let (backend, _) = fixture.testbed.attach(0, "blue", "web").await;
    let create = ["service", "create", "web", "--network", "blue", "-p", "5000:5000/udp"];
    fixture.host().weft(&create).done();
    let server = udp(backend.namespace(), "::", PORT);
    arrives(&udp(&lan.namespace, "::", 0), &fixture.host().addresses(), &server).await;
    let mut problems = fixture.problems();
    problems.retain(|problem| !problem.starts_with("repairs"));
    assert_eq!(problems, [""; 0]);
}

#[tokio::test(flavor = "multi_thread")]
async fn doctor_reports_a_default_route_that_a_network_manager_added_to_wefts_link() {
    let fixture = Fixture::new().await;
    let (host, lan) = (fixture.host(), fixture.lan());
    let internet = [IpAddr::from([203, 0, 113, 7])];
    sh(&lan.namespace, "ip address add 203.0.113.7/32 dev lo");
    sh(&host.namespace, &format!("ip route add default via {} metric 100", lan.address()));
    fixture.blue.sandbox.reaches(&internet).await;
    let add =
        |metric| format!("ip route replace default dev {} metric {metric}", fixture.green.network);
    sh(&host.namespace, &add(200));
    let is_silent = || !fixture.problems().iter().any(|problem| problem.starts_with("routing"));
    assert!(is_silent(), "the route is not preferred");
    eventually("doctor reports the route", async || {
        sh(&host.namespace, &add(0));
        let check = host.doctor().checks.into_iter().find(|check| check.check == "routing")?;
        assert!(check.detail.contains(&fixture.green.network), "{check:?}");
        assert!(check.hint?.contains("`weft-*`, `ws*`"));
        Some(())
    })
    .await;
    fixture.blue.sandbox.reaches_none_of(&internet).await;
    sh(&host.namespace, "ip route delete default metric 0");
    fixture.blue.sandbox.reaches(&internet).await;
    assert!(is_silent());
}
