//! Agents that are killed, stopped and restarted under traffic.

use std::net::IpAddr;
use std::path::Path;
use std::process::Command;
use std::time::Duration;

use weft_agent_daemon::control::HeldByEngine;
use weft_agent_daemon::core::store::Store;
use weft_api::control::{AttachRequest, EndpointState, MemberState, NetworkCreate};
use weft_api::{EndpointId, NodeId, Space, Write};
use weft_datapath::kernel::namespace::run_in;
use weft_tests::testbed::{
    Host, Kernel, Sandbox, Testbed, addresses, eventually, eventually_within, knows,
};

/// How long a test pauses to let background traffic run.
const TRAFFIC_TIME: Duration = Duration::from_millis(500);

#[derive(Clone, Copy)]
enum Termination {
    Kill,
    Stop,
}

/// Restarts each of two agents in turn, while pings run in both directions.
async fn traffic_outlives(end: Termination) {
    let mut testbed = Testbed::cluster(2).await;
    let network = NetworkCreate { ipv6: true, ..NetworkCreate::named("blue") };
    testbed.hosts[0].client.create_network(&network).await.expect("blue");
    let (here, one) = testbed.attach(0, "blue", "one").await;
    let (there, two) = testbed.attach(1, "blue", "two").await;
    let (one, two) = (addresses(&one), addresses(&two));
    here.reaches(&two).await;
    there.reaches(&one).await;
    for host in 0..2 {
        let before = testbed.hosts[host].kernel().await;
        let eth0 = [here.link("eth0").await.index, there.link("eth0").await.index];
        let pings = [here.stream_to(two[0]), there.stream_to(one[1])];
        match end {
            Termination::Kill => testbed.hosts[host].kill(),
            Termination::Stop => testbed.hosts[host].stop(),
        }
        tokio::time::sleep(TRAFFIC_TIME).await;
        assert_eq!(testbed.hosts[host].kernel().await, before, "the kernel is left as it is");
        testbed.hosts[host].finds("agent", "no agent runs here").await;
        testbed.hosts[host].start(&[]);
        testbed.hosts[host].answers().await;
        testbed.settled().await;
        tokio::time::sleep(TRAFFIC_TIME).await;
        for ping in pings {
            ping.lost_nothing().await;
        }
        assert_eq!(testbed.hosts[host].kernel().await, before, "all is adopted, not recreated");
        assert_eq!([here.link("eth0").await.index, there.link("eth0").await.index], eth0);
        let name = if host == 0 { "one" } else { "two" };
        let found = testbed.hosts[host].client.endpoint(None, name).await.expect("endpoint");
        assert_eq!(found.state, EndpointState::Joined);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn kill_9_and_restart_lose_no_packet_and_recreate_nothing() {
    traffic_outlives(Termination::Kill).await;
}

/// Waits until a host's kernel state satisfies `as_wanted`.
async fn kernel_becomes(
    testbed: &Testbed,
    host: usize,
    what: &str,
    as_wanted: impl Fn(&Kernel) -> bool,
) {
    eventually(what, async || as_wanted(&testbed.hosts[host].kernel().await).then_some(())).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_restarted_agent_catches_up_with_changes() {
    let mut testbed = Testbed::cluster(3).await;
    for name in ["blue", "gone"] {
        testbed.hosts[0].client.create_network(&NetworkCreate::named(name)).await.expect(name);
    }
    let (near, _) = testbed.attach(2, "blue", "near").await;
    let (_peer, peer) = testbed.attach(0, "blue", "peer").await;
    let (_stay, stay) = testbed.attach(1, "blue", "stay").await;
    near.reaches(&addresses(&peer)).await;
    near.reaches(&addresses(&stay)).await;
    knows(&testbed.hosts[2].client, "gone").await;
    let (vanishing, _) = testbed.attach(2, "blue", "vanishing").await;
    testbed.hosts[2].kill();
    // While the agent is down, a peer endpoint is removed, a local sandbox is deleted, an endpoint
    // is added and a network is deleted.
    testbed.hosts[0].detach("peer").await;
    vanishing.vanish();
    let (_late, late) = testbed.attach(0, "blue", "late").await;
    eventually("the killed one is declared failed", async || {
        let members = testbed.hosts[0].client.members().await.ok()?;
        let member = members.into_iter().find(|member| member.name == "h3")?;
        (member.state == MemberState::Failed).then_some(())
    })
    .await;
    near.reaches(&addresses(&stay)).await;
    testbed.hosts[0].client.delete_network("gone", HeldByEngine::Refuse).await.expect("delete");
    testbed.hosts[2].start(&[]);
    testbed.hosts[2].answers().await;
    testbed.settled().await;
    near.reaches(&addresses(&stay)).await;
    near.reaches(&addresses(&late)).await;
    let client = &testbed.hosts[2].client;
    eventually("the deleted network is not known any more", async || {
        client
            .network("gone", weft_agent_daemon::control::Detail::Plain)
            .await
            .is_err()
            .then_some(())
    })
    .await;
    let stale = client.endpoint(None, "vanishing").await.expect("endpoint");
    assert_eq!(stale.state, EndpointState::Stale);
    let mac = peer.mac.expect("a MAC");
    kernel_becomes(&testbed, 2, "the gone peer's entries go", |kernel| {
        let mut vxlans = kernel.observed.namespaces.values().flat_map(|ns| ns.vxlans.values());
        vxlans.all(|vxlan| vxlan.fdb.iter().all(|entry| entry.mac != mac))
    })
    .await;
    testbed.hosts[2].detach("vanishing").await;
}

/// Returns a sandbox's neighbour entry for an address, as `ip neighbour` prints it.
fn neighbour_entry(sandbox: &Sandbox, address: IpAddr) -> String {
    let address = address.to_string();
    let show = || Command::new("ip").args(["neighbour", "show", &address]).output();
    let shown = run_in(sandbox.namespace(), show).expect("the namespace").expect("ip");
    String::from_utf8_lossy(&shown.stdout).into_owned()
}

/// Simulates a crash between two commits: deletes the endpoint's record but keeps its entries.
fn lose_endpoint(data_dir: &Path, id: EndpointId) {
    let store = Store::open(&data_dir.join("weft.redb")).expect("the state file");
    let records = store.load(Space::Controller).expect("records");
    let keys = records.into_iter().map(|(key, _)| key).filter(|key| key.ends_with(id.as_bytes()));
    let removals: Vec<Write> =
        keys.map(|key| Write { space: Space::Controller, key, value: None }).collect();
    assert_eq!(removals.len(), 1, "the endpoint has one record");
    store.commit(&removals).expect("a commit");
}

/// Waits until a host has rejoined with a new node id and reports a rollback or clone.
async fn rejoins_with_new_id(host: &Host, old: NodeId) {
    eventually_within(Duration::from_secs(60), "it joins as another node", async || {
        let status = host.client.status().await.ok()?;
        (status.node? != old && status.members.alive > 1).then_some(())
    })
    .await;
    host.finds("alarm", "was rolled back or cloned").await;
}

async fn node_of(host: &Host) -> Option<NodeId> {
    host.client.status().await.ok()?.node
}

mod tier_ci {
    use super::*;

    #[tokio::test(flavor = "multi_thread")]
    async fn containers_keep_their_interfaces_until_their_network_can_be_restored() {
        let mut testbed = Testbed::cluster(1).await;
        let blue = NetworkCreate { mtu: Some(1450), ..NetworkCreate::named("blue") };
        for network in [blue, NetworkCreate::named("green")] {
            testbed.hosts[0].client.create_network(&network).await.unwrap();
        }
        let (_other, _) = testbed.attach(0, "green", "other").await;
        let green = testbed.hosts[0].kernel().await.pins.remove(0);
        let (here, _) = testbed.attach(0, "blue", "one").await;
        let (_there, two) = testbed.attach(0, "blue", "two").await;
        let pins = testbed.hosts[0].kernel().await.pins;
        let blue = pins.into_iter().find(|name| *name != green).unwrap();
        let eth0 = here.link("eth0").await.index;
        testbed.hosts[0].kill();
        // The MTU of `blue` no longer fits, so its restore fails.
        testbed.hosts[0].run("ip", &["link", "set", "eth0", "mtu", "1400"]);
        testbed.hosts[0].start(&[]);
        testbed.settled().await;
        let host = &testbed.hosts[0];
        let egress_returns = async |link: &str| {
            eventually(&format!("{link} is recreated"), async || {
                host.kernel().await.links.iter().any(|(_, name)| name == link).then_some(())
            })
            .await;
        };
        // The scan that repairs `green` also removes all orphans.
        host.run("ip", &["link", "del", &green]);
        egress_returns(&green).await;
        assert_eq!(here.link("eth0").await.index, eth0);
        here.reaches(&addresses(&two)).await;

        host.run("ip", &["link", "del", &blue]);
        host.run("ip", &["link", "set", "eth0", "mtu", "1500"]);
        egress_returns(&blue).await;
        assert_eq!(here.link("eth0").await.index, eth0);
        here.reaches(&addresses(&two)).await;
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_node_with_a_rolled_back_disk_rejoins_with_a_new_id() {
        let mut testbed = Testbed::cluster(2).await;
        testbed.hosts[0].client.create_network(&NetworkCreate::named("blue")).await.expect("blue");
        let (near, _) = testbed.attach(0, "blue", "near").await;
        knows(&testbed.hosts[1].client, "blue").await;
        let old = node_of(&testbed.hosts[1]).await.expect("a node");
        testbed.hosts[1].stop();
        let file = testbed.hosts[1].data_dir().join("weft.redb");
        let older = std::fs::read(&file).expect("the state file");
        testbed.hosts[1].start(&[]);
        testbed.hosts[1].answers().await;
        testbed.settled().await;
        let (_later, later) = testbed.attach(1, "blue", "later").await;
        near.reaches(&addresses(&later)).await;
        testbed.hosts[1].stop();
        std::fs::write(&file, older).expect("a file");
        testbed.hosts[1].start(&[]);
        testbed.hosts[1].answers().await;
        rejoins_with_new_id(&testbed.hosts[1], old).await;
        let (_anew, anew) = testbed.attach(1, "blue", "anew").await;
        near.reaches(&addresses(&anew)).await;
        testbed.hosts[1].detach("anew").await;
    }
}

mod tier_long {
    use super::*;

    #[tokio::test(flavor = "multi_thread")]
    async fn a_graceful_restart_loses_no_packet_and_recreates_nothing() {
        traffic_outlives(Termination::Stop).await;
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_mac_that_changed_while_the_agent_was_down_is_announced_after_the_restart() {
        // Shorten the reuse delay of addresses, which is one minute by default.
        let mut testbed = Testbed::configured(2, "rest_seconds = 1\n").await;
        let network = NetworkCreate { ipv6: true, ..NetworkCreate::named("blue") };
        testbed.hosts[0].client.create_network(&network).await.expect("blue");
        let (near, _) = testbed.attach(0, "blue", "near").await;
        let (_before, peer) = testbed.attach(1, "blue", "before").await;
        near.reaches(&addresses(&peer)).await;
        testbed.hosts[0].kill();
        testbed.hosts[1].detach("before").await;
        let after = testbed.sandbox("blue-after");
        let mac = "02:42:00:00:00:99";
        let request = AttachRequest {
            network: "blue".to_owned(),
            name: Some("after".to_owned()),
            addresses: addresses(&peer),
            mac: Some(mac.parse().expect("a MAC")),
            netns: after.text().to_owned(),
            ifname: None,
            options: Default::default(),
        };
        eventually("the same addresses are free again", async || {
            testbed.hosts[1].client.attach(&request).await.ok()
        })
        .await;
        testbed.hosts[0].start(&[]);
        testbed.hosts[0].answers().await;
        for address in addresses(&peer) {
            assert!(
                !neighbour_entry(&near, address).is_empty(),
                "the test needs a neighbour entry"
            );
            eventually(&format!("{address} is announced with its new MAC"), async || {
                neighbour_entry(&near, address).contains(mac).then_some(())
            })
            .await;
        }
        near.reaches(&addresses(&peer)).await;
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn orphaned_entries_are_deleted_and_their_name_is_free_at_once() {
        let mut testbed = Testbed::cluster(2).await;
        testbed.hosts[0].client.create_network(&NetworkCreate::named("blue")).await.expect("blue");
        let (near, _) = testbed.attach(0, "blue", "near").await;
        knows(&testbed.hosts[1].client, "blue").await;
        let (lost, left) = testbed.attach(1, "blue", "web").await;
        near.reaches(&addresses(&left)).await;
        testbed.hosts[1].stop();
        lose_endpoint(&testbed.hosts[1].data_dir(), left.id);
        lost.vanish();
        testbed.hosts[1].start(&[]);
        testbed.hosts[1].answers().await;

        let sandbox = testbed.sandbox("blue-web-again");
        let again = testbed.hosts[1].attach("blue", "web", &sandbox).await;
        near.reaches(&addresses(&again)).await;
        let peers = async || {
            let client = &testbed.hosts[0].client;
            let entries = client.entries("blue", weft_planner::PEER_TABLE).await.ok()?;
            Some(entries.into_iter().map(|entry| entry.key).collect::<Vec<String>>())
        };
        // The agent deletes an orphaned entry only after it has synchronised its tables with the
        // peer.
        eventually_within(Duration::from_secs(40), "the orphaned entry is deleted", async || {
            (!peers().await?.contains(&left.id.to_string())).then_some(())
        })
        .await;
        assert!(peers().await.expect("entries").contains(&again.id.to_string()));
        near.reaches(&addresses(&again)).await;
        testbed.hosts[1].detach("web").await;
        testbed.hosts[0].detach("near").await;
        testbed.hosts[0].client.delete_network("blue", HeldByEngine::Refuse).await.expect("delete");
        testbed.ends_clean().await;
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn one_of_two_cloned_nodes_rejoins_with_a_new_id() {
        let mut testbed = Testbed::cluster(2).await;
        let copy = testbed.add_host().await;
        let old = node_of(&testbed.hosts[1]).await.expect("a node");
        testbed.hosts[1].stop();
        let state = |host: &Host| host.data_dir().join("weft.redb");
        std::fs::create_dir_all(testbed.hosts[copy].data_dir()).expect("a directory");
        std::fs::copy(state(&testbed.hosts[1]), state(&testbed.hosts[copy])).expect("a copy");
        for host in [1, copy] {
            testbed.hosts[host].start(&[]);
            testbed.hosts[host].answers().await;
        }
        let changed =
            eventually_within(Duration::from_secs(60), "the node ids differ", async || {
                let nodes =
                    [node_of(&testbed.hosts[1]).await?, node_of(&testbed.hosts[copy]).await?];
                (nodes[0] != nodes[1]).then_some(if nodes[0] == old { copy } else { 1 })
            })
            .await;
        rejoins_with_new_id(&testbed.hosts[changed], old).await;
        eventually("all three are alive", async || {
            let status = testbed.hosts[0].client.status().await.ok()?;
            (status.members.alive == 3).then_some(())
        })
        .await;
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_restarted_agent_keeps_the_path_to_containers_of_a_stopped_peer() {
        // The third node stays up, but has no container in the network. It therefore has no
        // endpoint records that the restarted first agent could fetch while the second agent is
        // down.
        let mut testbed = Testbed::cluster(3).await;
        testbed.hosts[0].client.create_network(&NetworkCreate::named("blue")).await.unwrap();
        let (here, _) = testbed.attach(0, "blue", "one").await;
        let (_there, two) = testbed.attach(1, "blue", "two").await;
        here.reaches(&addresses(&two)).await;
        testbed.hosts[..2].iter_mut().for_each(Host::kill);
        // Add a kernel entry that belongs to no endpoint. The restarted agent removes it only after
        // it has stopped waiting for other nodes' endpoint records, so the test can wait for that
        // removal.
        let network = format!("--net={}", testbed.hosts[0].network_namespace().display());
        let in_network = |script: &str| {
            let ran = Command::new("nsenter").args([&network, "sh", "-ec", script]).status();
            ran.unwrap().success()
        };
        let device = "$(ip -br link | grep -o '^wx[0-9]*')";
        let orphan = "02:00:00:00:00:99";
        assert!(in_network(&format!("ip neigh add 192.0.2.9 lladdr {orphan} dev {device}")));
        let pings = here.stream_to(addresses(&two)[0]);
        testbed.hosts[0].start(&[]);
        let is_removed =
            async || (!in_network(&format!("ip neigh | grep -q {orphan}"))).then_some(());
        eventually_within(Duration::from_secs(90), "the orphan is removed", is_removed).await;
        tokio::time::sleep(TRAFFIC_TIME).await;
        pings.lost_nothing().await;
    }
}
