//! The port filter must not break routers, floating addresses or hosts without eBPF.

use std::net::IpAddr;
use std::path::PathBuf;
use std::process::Command;

use weft_datapath::kernel::namespace::run_in;
use weft_tests::testbed::{Sandbox, Testbed, addresses, knows, weft_binary};

/// An address that a container uses although it is not allocated to that container.
const FLOATING: &str = "10.71.0.200";
/// An address behind the router, outside the network's subnet.
const ROUTED: &str = "192.0.2.50";

fn sh(sandbox: &Sandbox, script: &str) {
    let status = run_in(sandbox.namespace(), || Command::new("sh").args(["-ec", script]).status());
    assert!(status.expect("the namespace").expect("sh starts").success(), "{script}");
}

/// Builds a program that runs `weft` with the `bpf` system call disabled.
pub(super) fn launcher_without_bpf(testbed: &Testbed) -> PathBuf {
    compile_launcher(testbed, include_str!("port_filter/without_bpf.c"))
}

/// Compiles a C program that runs the agent, whose path it gets in the macro `WEFT`.
pub(super) fn compile_launcher(testbed: &Testbed, code: &str) -> PathBuf {
    let (source, launcher) = (testbed.path("launcher.c"), testbed.path("weft"));
    std::fs::write(&source, code).expect("a file");
    let define = format!("-DWEFT=\"{}\"", weft_binary().display());
    let compiled = Command::new("cc").args([&define, "-o"]).args([&launcher, &source]).status();
    assert!(compiled.expect("cc starts").success());
    launcher
}

/// A client container on the first host, and a router container on the second host. The router also
/// has a floating address.
struct Fixture {
    client: Sandbox,
    targets: [IpAddr; 3],
    _router: Sandbox,
}

impl Fixture {
    async fn attach(testbed: &Testbed) -> Self {
        let create = "network create blue --floating --subnet 10.71.0.0/24";
        testbed.hosts[0].weft(&create.split(' ').collect::<Vec<_>>()).done();
        knows(&testbed.hosts[1].client, "blue").await;
        let (client, _) = testbed.attach(0, "blue", "client").await;
        let (router, endpoint) = testbed.attach(1, "blue", "router").await;
        let allocated = addresses(&endpoint)[0];
        sh(&router, &format!("ip addr add {FLOATING}/24 dev eth0; ip addr add {ROUTED} dev lo"));
        sh(&client, &format!("ip route add {ROUTED} via {allocated}"));
        let [floating, routed] = [FLOATING, ROUTED].map(|ip| ip.parse().expect("an address"));
        let targets = [allocated, floating, routed];
        client.reaches(&targets).await;
        Self { client, targets, _router: router }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn networks_and_bandwidth_limits_work_without_ebpf() {
    let mut testbed = Testbed::cluster(2).await;
    let launcher = launcher_without_bpf(&testbed);
    testbed.upgrade_to(&launcher).await;

    let fixture = Fixture::attach(&testbed).await;
    let (host, limited) = (&testbed.hosts[0], testbed.sandbox("limited"));
    let limit = "weft.endpoint.egress_rate=20000000";
    host.weft(&["attach", "blue", "--netns", limited.text(), "-o", limit]).done();
    limited.reaches(&[fixture.targets[0], testbed.hosts[1].address()]).await;
    assert!(host.log().contains("port filter"), "no warning: {}", host.log());
}

mod tier_ci {
    use super::*;

    #[tokio::test(flavor = "multi_thread")]
    async fn routers_and_floating_addresses_lose_nothing_in_an_upgrade() {
        let mut testbed = Testbed::cluster_of_last_release(2).await;
        let fixture = Fixture::attach(&testbed).await;
        let streams = fixture.targets.map(|target| fixture.client.stream_to(target));
        testbed.upgrade_to(&weft_binary()).await;
        for stream in streams {
            stream.lost_nothing().await;
        }
        // Flush the neighbour cache, to check that ARP also passes the port filter.
        sh(&fixture.client, "ip neigh flush all");
        fixture.client.reaches(&fixture.targets).await;
    }
}
