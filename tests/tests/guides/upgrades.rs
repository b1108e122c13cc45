//! The upgrade guide, and upgrades of a Swarm from the last release's package and full plugin.

use serde_json::{Value, json};
use weft_tests::testbed::{Machines, Release, eventually};

use crate::page::{blocks, for_architecture, in_package_directory, install, install_release};
use crate::shell::{paste, run, run_check};
use crate::swarm::{ENTRY, PLUGIN_REFERENCE, Swarm};

const GUIDE: &str = "docs/guides/upgrade.md";

async fn form_a_cluster(machines: &Machines, weft: &str) {
    let are_two = format!("{weft} members | grep -c alive | grep 2");
    let succeeds = async || (machines.sh(0, &are_two).code == 0).then_some(());
    eventually("the cluster has two members", succeeds).await;
}

fn start_pings(machines: &Machines) {
    machines.sh(0, "docker run -d --name target --network blue busybox sleep inf").done();
    machines.sh(1, "docker run --rm --network blue busybox ping -c 1 -w 30 target").done();
    machines.sh(1, "docker run -d --name ping --network blue busybox ping -i 0.02 target").done();
}

fn assert_no_ping_was_lost(machines: &Machines) {
    let replies = machines.sh(1, "docker logs ping | grep -o 'seq=[0-9]*'").stdout;
    let expected: String = (0..replies.lines().count()).map(|n| format!("seq={n}\n")).collect();
    assert!(!replies.is_empty() && replies == expected, "pings were lost");
    machines.sh(1, "docker exec ping ping -c 1 -w 30 target").done();
}

#[tokio::test(flavor = "multi_thread")]
async fn the_guide_upgrades_each_node_and_rolls_one_back_under_traffic() {
    let machines = Machines::boot(2).await;
    (0..2).for_each(|node| install_release(&machines, node));
    let [cluster] = blocks("docs/guides/install.md", "Create the cluster", "sh");
    paste(&machines, 0, &cluster);
    run(&machines, 0, "weft network create blue --docker");
    start_pings(&machines);
    let [check] = blocks(GUIDE, "Check the node", "sh");
    let old_version = run_check(&machines, 0, &check);

    let [upgrade] = blocks(GUIDE, "Upgrade a node", "sh");
    for node in 0..2 {
        run(&machines, node, &in_package_directory(&upgrade));
        let printed = run(&machines, node, &check);
        assert!(printed.starts_with(concat!("weft ", env!("CARGO_PKG_VERSION"))), "{printed}");
    }

    let [roll_back] = blocks(GUIDE, "Roll back a node", "sh");
    let roll_back = for_architecture(&roll_back);
    let file = roll_back.split_whitespace().last().expect("a file name");
    let package = Release::Last.packages().join("weft.deb");
    // `apt` asks before a downgrade.
    run(&machines, 1, &format!("cp {} {file}; echo y | {roll_back}", package.display()));
    assert!(run(&machines, 1, &check).starts_with(&old_version));
    assert_no_ping_was_lost(&machines);
}

#[tokio::test(flavor = "multi_thread")]
async fn the_last_package_upgrades_under_traffic_and_then_serves_the_swarm() {
    let swarm = Swarm::of(2, 0).await;
    let machines = &swarm.0;
    let [enable] = blocks(PLUGIN_REFERENCE, "Enable the plugin", "sh");
    let [create] = blocks(PLUGIN_REFERENCE, "Networks that Docker creates", "sh");
    for node in 0..2 {
        install_release(machines, node);
        machines.sh(node, &enable).done();
    }
    machines.sh(0, "weft init; weft token -o token").done();
    machines.copy("token", 0, 1);
    machines.sh(1, &format!("weft join --token-file token {}", swarm.address(0))).done();
    form_a_cluster(machines, "weft").await;
    (0..2).for_each(|node| machines.sh(node, &create).done());
    start_pings(machines);

    for node in 0..2 {
        install(machines, node);
        machines.sh(node, "weft swarm setup").done();
    }
    let [network] = blocks(PLUGIN_REFERENCE, "Networks in a stack file", "yaml");
    swarm.deploy(&network, "shop_default").await;
    assert_no_ping_was_lost(machines);
}

#[tokio::test(flavor = "multi_thread")]
async fn the_last_full_plugin_migrates_to_the_package_without_losing_a_request() {
    let mut swarm = Swarm::of(2, 0).await;
    let plugin = Release::Last.packages().join("plugin").display().to_string();
    let weft = format!("{plugin}/rootfs/bin/weft");
    let enable = |node, settings: &str| {
        let create = format!("docker plugin create weft {plugin}");
        let set = format!("docker plugin set weft {settings}");
        swarm.0.sh(node, &format!("{create}; {set}; docker plugin enable weft")).done();
    };
    enable(0, "WEFT_INIT=true");
    let token = async || (swarm.0.sh(0, &format!("{weft} token -o token")).code == 0).then_some(());
    eventually("the cluster exists", token).await;
    swarm.0.copy("token", 0, 1);
    enable(1, &format!("WEFT_JOIN={} token.source=/root/token", swarm.address(0)));
    form_a_cluster(&swarm.0, &weft).await;
    let [network] = blocks(PLUGIN_REFERENCE, "Networks in a stack file", "yaml");
    swarm
        .deploy(&format!("{network}    ipam: {{driver: \"weft:latest\"}}\n"), "shop_default")
        .await;

    // The plugin's resolver dies with the plugin, and loses the queries that it has not answered.
    // The application waits only 2 s, so it must repeat a query sooner than the default 5 s.
    let retry = "sh -c 'echo options timeout:1 >>/etc/resolv.conf'";
    for node in 0..2 {
        swarm.0.sh(node, &format!("docker exec $(docker ps -qf name=shop_web) {retry}")).done();
    }
    let calls = swarm.keep_calling();
    let [migrate] = blocks("CHANGELOG.md", "Migrate from the full plugin", "sh");
    for node in 0..2 {
        let id = |weft: &str| swarm.0.sh(node, &format!("{weft} status --json")).json::<Value>();
        let before = id(&weft)["node"].clone();
        install(&swarm.0, node);
        swarm.0.sh(node, &migrate).done();
        assert_eq!(id("weft")["node"], before);
        let repeated = swarm.0.sh(node, "weft swarm migrate --json").json::<Value>();
        assert_eq!(repeated, json!({"steps": []}));
    }
    swarm.serves(2).await;
    calls.all_succeeded();

    swarm.0.power_off(ENTRY);
    swarm.0.power_on(ENTRY).await;
    swarm.serves(2).await;
}
