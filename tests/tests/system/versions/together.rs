//! Two versions in one cluster: a rolling upgrade under traffic, and a rollback.
//!
//! `WEFT_BEFORE` is the path of a released binary, which CI builds. Without it, both versions are
//! the current build: the test is then a rolling restart, which validates the test itself.

use std::net::IpAddr;
use std::path::{Path, PathBuf};

use ipnetwork::IpNetwork;
use serde_json::Value;
use weft_overlay::netlink::wireguard;
use weft_overlay::op::Origin;
use weft_tests::testbed::{Host, Sandbox, Testbed, Underlay, eventually, weft_binary};

const HOSTS: usize = 3;
/// The index of the host whose agent is killed instead of stopped.
const KILLED: usize = 1;
/// The most pings that may be lost when a killed agent is rolled back to release 0.1.0.
const LOST_MAX: u64 = 10;

/// Queries a host through its own version's CLI, because the control socket's protocol may differ
/// between versions.
fn ask(host: &Host, arguments: &[&str]) -> Value {
    host.weft(&[arguments, &["--json"]].concat()).json()
}

async fn answers(host: &Host) {
    eventually(&format!("the agent of {} answers", host.name), async || {
        (host.weft(&["status"]).code == 0).then_some(())
    })
    .await;
}

/// Waits until every agent is ready and sees all members as alive.
async fn settled(testbed: &Testbed) {
    for host in &testbed.hosts {
        eventually(&format!("{} knows {HOSTS} members", host.name), async || {
            let asked = host.weft(&["status", "--json"]);
            let status: Value = serde_json::from_str(&asked.stdout).ok()?;
            (status["state"] == "ready" && status["members"]["alive"] == HOSTS).then_some(())
        })
        .await;
    }
}

fn lists(host: &Host, network: &str) -> bool {
    let networks = ask(host, &["network", "ls"]);
    networks.as_array().expect("networks").iter().any(|one| one["name"] == network)
}

async fn knows(host: &Host, network: &str) {
    let what = format!("{} knows `{network}`", host.name);
    eventually(&what, async || lists(host, network).then_some(())).await;
}

/// Attaches a new sandbox, and returns it with its addresses, IPv4 first.
fn attach(testbed: &Testbed, host: usize, network: &str, name: &str) -> (Sandbox, Vec<IpAddr>) {
    let sandbox = testbed.sandbox(&format!("{network}-{name}"));
    let host = &testbed.hosts[host];
    host.weft(&["attach", network, "--netns", sandbox.text(), "--name", name]).done();
    let endpoints = ask(host, &["endpoint", "ls"]);
    let mut endpoints = endpoints.as_array().expect("endpoints").iter();
    let found = endpoints.find(|one| one["name"] == name && one["network"] == network);
    let address = |family: &str| -> IpAddr {
        let address = found.expect("the endpoint")[family].as_str().expect("an address");
        address.parse::<IpNetwork>().expect("an address").ip()
    };
    (sandbox, vec![address("address"), address("address_ipv6")])
}

/// Exercises the cluster: one node creates a network, all nodes use it, and another node removes
/// it. The creator is first the host whose agent was replaced, then the next host.
async fn exercise(testbed: &Testbed, replaced: usize, round: &str) {
    for maker in [replaced, (replaced + 1) % HOSTS] {
        let network = format!("{round}-{maker}");
        testbed.hosts[maker].weft(&["network", "create", &network, "--ipv6"]).done();
        let mut ends = Vec::new();
        for host in 0..HOSTS {
            knows(&testbed.hosts[host], &network).await;
            ends.push(attach(testbed, host, &network, &format!("on-{host}")));
        }
        let all: Vec<IpAddr> = ends.iter().flat_map(|(_, addresses)| addresses.clone()).collect();
        for (sandbox, _) in &ends {
            sandbox.reaches(&all).await;
        }
        for host in 0..HOSTS {
            testbed.hosts[host].weft(&["detach", &format!("on-{host}")]).done();
        }
        let remover = &testbed.hosts[(maker + 1) % HOSTS];
        eventually(&format!("`{network}` is not in use any more"), async || {
            (remover.weft(&["network", "rm", &network]).code == 0).then_some(())
        })
        .await;
        for host in &testbed.hosts {
            let what = format!("`{network}` is gone on {}", host.name);
            eventually(&what, async || (!lists(host, &network)).then_some(())).await;
        }
    }
    testbed.hosts[replaced].weft(&["key", "rotate"]).done();
}

/// Replaces the agents one at a time under continuous pings, and exercises the cluster after each.
async fn replace(testbed: &mut Testbed, weft: &Path, round: &str, ends: &[(Sandbox, Vec<IpAddr>)]) {
    for host in 0..HOSTS {
        // Each endpoint pings the next, alternating between IPv4 and IPv6.
        let ping = |from: usize| ends[from].0.stream_to(ends[(from + 1) % HOSTS].1[from % 2]);
        let pings: Vec<_> = (0..ends.len()).map(ping).collect();
        let mut transit_veths = testbed.hosts[host].kernel().await.links;
        transit_veths.retain(|(_, name)| name.starts_with("ws"));
        // Kill one host's agent, because operators often switch versions after a crash.
        if host == KILLED {
            testbed.hosts[host].kill();
        } else {
            testbed.hosts[host].stop();
        }
        testbed.hosts[host].install(weft);
        testbed.hosts[host].start(&[]);
        settled(testbed).await;
        // A rollback to release 0.1.0 after a kill may lose pings, because that release deletes the
        // eBPF fast path's veths. Later releases recreate the fast path under the same link names.
        let is_back_after_kill =
            host == KILLED && testbed.hosts[host].weft(&["--version"]).line().contains(" 0.1.0");
        if is_back_after_kill {
            let are_deleted = async || {
                let links = testbed.hosts[host].kernel().await.links;
                links.is_disjoint(&transit_veths).then_some(())
            };
            eventually("the killed agent's transit veths are deleted", are_deleted).await;
        }
        exercise(testbed, host, &format!("{round}-{host}")).await;
        for ping in pings {
            if is_back_after_kill {
                // Allow a few lost pings: release 0.1.0 deletes the fast path's transit veth while
                // packets still use it.
                let seen = ping.end().await;
                assert!(seen.sent - seen.answered <= LOST_MAX, "{seen:?}");
            } else {
                ping.lost_nothing().await;
            }
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn rolling_upgrade_and_rollback_lose_no_packets() {
    let today = weft_binary();
    let before = std::env::var_os("WEFT_BEFORE").map_or_else(|| today.clone(), PathBuf::from);
    let mut testbed = Testbed::new(Underlay::V4).await;
    for host in 0..HOSTS {
        testbed.add_host().await;
        testbed.hosts[host].install(&before);
        testbed.hosts[host].start(&[]);
        answers(&testbed.hosts[host]).await;
    }
    let first = &testbed.hosts[0];
    first.weft(&["init"]).done();
    let token = testbed.path("token").display().to_string();
    first.weft(&["token", "-o", &token]).done();
    for host in &testbed.hosts[1..] {
        host.weft(&["join", "--token-file", &token, &first.address().to_string()]).done();
    }
    settled(&testbed).await;
    first.weft(&["network", "create", "lasting", "--ipv6"]).done();
    let mut ends = Vec::new();
    for host in 0..HOSTS {
        knows(&testbed.hosts[host], "lasting").await;
        ends.push(attach(&testbed, host, "lasting", &format!("end-{host}")));
    }
    let all: Vec<IpAddr> = ends.iter().flat_map(|(_, addresses)| addresses.clone()).collect();
    for (sandbox, _) in &ends {
        sandbox.reaches(&all).await;
    }
    replace(&mut testbed, &today, "up", &ends).await;
    // Attach more containers, so that the rollback also covers the eBPF fast path. Only containers
    // that the current version attached use the fast path.
    for host in 0..HOSTS {
        let late = attach(&testbed, host, "lasting", &format!("late-{host}"));
        late.0.reaches(&all).await;
        ends.push(late);
    }
    replace(&mut testbed, &before, "back", &ends).await;
}

/// Counts the host's VXLAN devices that bypass WireGuard.
async fn unencrypted_tunnels(host: &Host) -> usize {
    let observed = host.kernel().await.observed;
    let devices = observed.namespaces.values().flat_map(|there| there.vxlans.values());
    devices.filter(|vxlan| vxlan.shape.origin != Origin::Wireguard).count()
}

/// Release 0.1.0 lacks the driver for encrypted networks. Later releases either encrypt the
/// network, or refuse to attach to it on a kernel without WireGuard.
#[tokio::test(flavor = "multi_thread")]
async fn a_release_that_cannot_encrypt_never_builds_an_encrypted_network() {
    let other = std::env::var_os("WEFT_BEFORE").map(PathBuf::from);
    let mut testbed = Testbed::cluster(1).await;
    let old = testbed.add_host().await;
    if let Some(before) = &other {
        testbed.hosts[old].install(before);
    }
    testbed.hosts[old].start(&[]);
    answers(&testbed.hosts[old]).await;
    let token = testbed.path("token");
    let token = token.to_str().expect("a path");
    testbed.hosts[0].weft(&["token", "-o", token]).done();
    let seed = testbed.hosts[0].address().to_string();
    testbed.hosts[old].weft(&["join", "--token-file", token, &seed]).done();
    testbed.hosts[0].weft(&["network", "create", "secret", "--encrypted"]).done();
    knows(&testbed.hosts[old], "secret").await;
    let sandbox = testbed.sandbox("web");
    let attach = ["attach", "secret", "--netns", sandbox.text(), "--name", "web"];
    let attached = testbed.hosts[old].weft(&attach);
    let is_first_release = testbed.hosts[old].weft(&["--version"]).line().contains(" 0.1.0");
    if is_first_release {
        attached.refuses(&["driver `overlay-encrypted` is not on this node"]);
    } else if wireguard::try_out(&testbed.hosts[old].namespace, 0).await.is_ok() {
        attached.done();
    } else {
        attached.refuses(&["this kernel has no WireGuard"]);
    }
    assert_eq!(unencrypted_tunnels(&testbed.hosts[old]).await, 0);
    // Release 0.1.0 ignores the unknown option `encrypted`, so it creates an unencrypted network. A
    // later request to encrypt that network fails.
    let plain = ["network", "create", "plain"];
    let option = ["--opt", "encrypted=true"];
    let options = if is_first_release { &option[..] } else { &[] };
    testbed.hosts[old].weft(&[&plain[..], options].concat()).done();
    knows(&testbed.hosts[0], "plain").await;
    testbed.hosts[0].weft(&["network", "create", "plain", "--encrypted"]).fails(1, "plain");
    let network = ask(&testbed.hosts[0], &["network", "inspect", "plain"]);
    assert_eq!(network["type"], "overlay");
    // As a control, check that `unencrypted_tunnels` detects an unencrypted tunnel of that release.
    let control = testbed.sandbox("db");
    testbed.hosts[old].weft(&["attach", "plain", "--netns", control.text(), "--name", "db"]).done();
    assert_eq!(unencrypted_tunnels(&testbed.hosts[old]).await, 1);
    if is_first_release {
        testbed.hosts[0].finds("network plain", "is not encrypted").await;
        for option in ["--multicast", "--floating"] {
            testbed.hosts[0]
                .weft(&["network", "create", "wire", option])
                .refuses(&["`h2` runs 0.1.0"]);
        }
        let events = testbed.hosts[0].weft(&["events"]).stdout;
        assert!(events.contains("h2 sent no events"), "{events}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_too_old_for_access_from_hosts_is_named() {
    let mut testbed = Testbed::cluster(HOSTS).await;
    testbed.hosts[0].weft(&["network", "create", "blue"]).done();
    // Run `weft expose` and `weft unexpose`, which leave records in the state file. The earlier
    // release must still start with that file.
    knows(&testbed.hosts[2], "blue").await;
    for command in ["expose", "unexpose"] {
        testbed.hosts[2].weft(&[command, "blue"]).done();
    }
    testbed.hosts[2].stop();
    testbed.hosts[2].install(&weft_tests::testbed::released_binary());
    testbed.hosts[2].start(&[]);
    settled(&testbed).await;
    let is_old = testbed.hosts[2].weft(&["expose", "--help"]).code != 0;
    for command in ["expose blue", "service create web --network blue -p 8080:80"] {
        let ran = testbed.hosts[0].weft(&command.split(' ').collect::<Vec<_>>());
        if is_old { ran.refuses(&["node `h3`", "older release"]) } else { ran.done() }
    }
}
