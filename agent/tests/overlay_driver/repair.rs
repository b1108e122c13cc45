//! Tests that kernel notifications trigger repairs. The periodic scan never runs in these tests.

use std::process::Command;
use std::time::{Duration, Instant};

use weft_datapath::kernel::namespace::{Namespace, make_anonymous, run_in};
use weft_planner::names;

use super::bed::{Fixture, NETWORK, eid};
use super::published::{connect_to_port, path_of, publish, tcp};

const TIMEOUT: Duration = Duration::from_secs(40);
/// How long to wait after a repair for the scans that it triggered to finish. Otherwise such a scan
/// could repair the test's next change and hide a missing notification.
const QUIET: Duration = Duration::from_millis(600);

fn sh(namespace: &Namespace, script: &str) {
    let run = || Command::new("sh").args(["-ec", script]).status();
    assert!(run_in(namespace, run).unwrap().unwrap().success(), "{script}");
}

#[tokio::test(flavor = "multi_thread")]
async fn rules_routes_and_links_are_repaired_without_the_periodic_scan() {
    let bed = Fixture::open().await;
    let run = bed.run_scanning_every(Duration::from_secs(3600)).await;
    let sandbox = make_anonymous().unwrap();
    run.join(1, &path_of(&sandbox), &[]).await.unwrap();
    publish(&run, 1, tcp(80, 8080)).await.unwrap();
    run.driver.set_restored().await;
    let (host, network) = (&bed.host, &bed.network());
    let (link, port) = (names::host_link(NETWORK), names::port(eid(1)));
    let repairs = async || run.driver.status().await.unwrap().repairs;
    for (namespace, change) in [
        (host, "nft flush ruleset"),
        (host, "nft flush chain inet weft published"),
        (host, "nft flush chain inet weft ports-8080"),
        (host, "ip rule del priority 7948"),
        (host, "ip route flush table 7950"),
        (host, "ip route flush table 7951"),
        (host, "sysctl -qw net.ipv4.ip_forward=0"),
        (host, &format!("ip address flush dev {link}")),
        (host, &format!("ip link set {link} down")),
        (host, &format!("ip link del {link}")),
        (network, "ip route del default"),
        (network, "ip -4 address flush dev wb6600"),
        (network, "ip link set wb6600 down"),
        (network, "ip link del wx6600"),
        (network, &format!("ip link set {port} nomaster")),
        (network, &format!("ip link del {port}")),
    ] {
        tokio::time::sleep(QUIET).await;
        let before = repairs().await;
        sh(namespace, change);
        let deadline = Instant::now() + TIMEOUT;
        while repairs().await == before || connect_to_port(&bed, &sandbox, 8080).is_err() {
            assert!(Instant::now() < deadline, "no repair after `{change}`");
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    }
    for change in ["iptables-nft -P FORWARD DROP", "iptables-nft -F FORWARD"] {
        tokio::time::sleep(QUIET).await;
        let accepts = format!("until iptables-nft -S | grep -q {link}; do sleep 0.02; done");
        sh(host, &format!("{change}; timeout {} sh -c '{accepts}'", TIMEOUT.as_secs()));
    }
    run.end().await;
}
