//! Two versions in one cluster: a rolling upgrade under traffic, and a rollback.

use std::net::IpAddr;
use std::path::Path;

use ipnetwork::IpNetwork;
use serde_json::Value;
use weft_tests::testbed::{Host, Release, Sandbox, Testbed, Underlay, eventually, weft_binary};

const HOSTS: usize = 3;
/// The index of the host whose agent is killed instead of stopped.
const KILLED: usize = 1;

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
        for (index, host) in testbed.hosts[..HOSTS].iter().enumerate() {
            host.weft(&["detach", &format!("on-{index}")]).done();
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
        // Kill one host's agent, because operators often switch versions after a crash.
        if host == KILLED {
            testbed.hosts[host].kill();
        } else {
            testbed.hosts[host].stop();
        }
        testbed.hosts[host].install(weft);
        testbed.hosts[host].start(&[]);
        settled(testbed).await;
        exercise(testbed, host, &format!("{round}-{host}")).await;
        for ping in pings {
            ping.lost_nothing().await;
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn rolling_upgrade_and_rollback_lose_no_packets() {
    let (today, before) = (weft_binary(), Release::Last.binary());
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
    // The rollback must also keep the containers that the current version has attached.
    for host in 0..HOSTS {
        let late = attach(&testbed, host, "lasting", &format!("late-{host}"));
        late.0.reaches(&all).await;
        ends.push(late);
    }
    replace(&mut testbed, &before, "back", &ends).await;
}

/// The last release uses a feature only if every member announces it.
#[tokio::test(flavor = "multi_thread")]
async fn the_last_release_keeps_its_features_beside_this_one() {
    let mut testbed = Testbed::cluster_of_last_release(HOSTS).await;
    testbed.replace_agent(0, &weft_binary()).await;
    let old = &testbed.hosts[1];
    let weft = |line: &str| old.weft(&Vec::from_iter(line.split(' '))).done();
    weft("network create blue");
    for host in &testbed.hosts {
        knows(host, "blue").await;
        assert_eq!(ask(host, &["network", "names", "blue"])["mode"], "project", "{}", host.name);
    }
    let _db = testbed.container(1, "db", "blue");
    weft("service create db --network blue --single -p 9000-9099:9000-9099");
    let rule = "{from: name:web*, to: all, same: label:project}";
    old.enforce(&format!("network: blue\nisolate: {{ingress: all}}\nallow: [{rule}]"));
    old.apply_policy("network: later\nisolate: {ingress: all}", &["--before-network"]).done();
    weft("network encrypt --all");
    let needs_upgrade = |check: &&Value| {
        let code = check["code"].as_str().unwrap_or_default();
        ["unsupported", "needs_upgrade", "release_refused"].iter().any(|it| code.contains(it))
    };
    let report: Value =
        serde_json::from_str(&old.weft(&["doctor", "--json"]).stdout).expect("JSON");
    assert_eq!(report["checks"].as_array().expect("checks").iter().find(needs_upgrade), None);

    // A cluster that encrypts by default admits only nodes that announce that feature.
    testbed.replace_agent(0, &weft_binary()).await;
    settled(&testbed).await;
}
