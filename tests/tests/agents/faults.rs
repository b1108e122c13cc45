//! Fault injection on real agents: traffic keeps flowing where it must, `weft doctor` reports the
//! fault, and nothing leaks. See docs/contributing/testing.md.

use std::net::IpAddr;
use std::process::Command;
use std::time::Duration;

use weft_api::control::{CheckStatus, EndpointState, MemberState, NetworkCreate};
use weft_datapath::kernel::namespace::{Namespace, run_in, unpin};
use weft_tests::callers;
use weft_tests::testbed::{
    Clock, Cut, Host, Sandbox, SmallDisk, Testbed, Underlay, addresses, eventually, knows,
};
use weft_tests::transcript::Caller;

/// How long a test pauses to let background traffic run.
const TRAFFIC_TIME: Duration = Duration::from_millis(500);
/// Ten years, in seconds.
const TEN_YEARS: i64 = 10 * 366 * 86_400;

fn dual_stack(name: &str) -> NetworkCreate {
    NetworkCreate { ipv6: true, ..NetworkCreate::named(name) }
}

/// An endpoint's sandbox and addresses.
struct Container {
    sandbox: Sandbox,
    addresses: Vec<IpAddr>,
}

/// Creates the dual-stack network `blue` with one endpoint per host (`e0`, `e1`, ...), and checks
/// that all endpoints reach each other.
async fn blue_everywhere(testbed: &Testbed) -> Vec<Container> {
    testbed.hosts[0].client.create_network(&dual_stack("blue")).await.expect("blue");
    let mut containers = Vec::new();
    for host in 0..testbed.hosts.len() {
        knows(&testbed.hosts[host].client, "blue").await;
        let (sandbox, endpoint) = testbed.attach(host, "blue", &format!("e{host}")).await;
        containers.push(Container { sandbox, addresses: addresses(&endpoint) });
    }
    all_reach_all(&containers).await;
    containers
}

async fn all_reach_all(containers: &[Container]) {
    for from in containers {
        for to in containers {
            from.sandbox.reaches(&to.addresses).await;
        }
    }
}

/// Waits until `host` has declared the node `name` failed.
async fn wait_until_failed(host: &Host, name: &str) {
    eventually(&format!("{} declares {name} failed", host.name), async || {
        let members = host.client.members().await.ok()?;
        let member = members.into_iter().find(|member| member.name == name)?;
        (member.state == MemberState::Failed).then_some(())
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn traffic_flows_with_all_agents_dead_and_doctor_reports_them() {
    let mut testbed = Testbed::cluster(3).await;
    let containers = blue_everywhere(&testbed).await;
    let pings = [
        containers[0].sandbox.stream_to(containers[1].addresses[0]),
        containers[1].sandbox.stream_to(containers[2].addresses[1]),
    ];
    for host in &mut testbed.hosts {
        host.kill();
    }
    for host in &testbed.hosts {
        host.finds("agent", "no agent runs here").await;
    }
    // The endpoints still reach each other while no agent runs.
    containers[2].sandbox.reaches(&containers[0].addresses).await;
    for host in &mut testbed.hosts {
        host.start(&[]);
    }
    for host in &mut testbed.hosts {
        host.answers().await;
    }
    testbed.settled().await;
    tokio::time::sleep(TRAFFIC_TIME).await;
    for ping in pings {
        ping.lost_nothing().await;
    }
    testbed.hosts[2].client.create_network(&dual_stack("green")).await.expect("green");
    knows(&testbed.hosts[0].client, "green").await;
    testbed.ends_clean().await;
}

/// A corruption of a file.
#[derive(Debug, Clone, Copy)]
enum Damage {
    /// Truncates the file to this length.
    Cut(usize),
    /// Flips one bit of the byte at this offset.
    Flip(usize),
}

impl Damage {
    fn of(self, whole: &[u8]) -> Vec<u8> {
        let mut bytes = whole.to_vec();
        match self {
            Self::Cut(length) => bytes.truncate(length),
            Self::Flip(at) => bytes[at] ^= 0x10,
        }
        bytes
    }
}

/// Returns two truncations, and one bit flip for each page that contains data.
fn damages(whole: &[u8]) -> Vec<Damage> {
    let page = 4096;
    let flips = whole.chunks(page).enumerate().filter_map(|(number, bytes)| {
        let used = bytes.iter().rposition(|byte| *byte != 0)?;
        Some(Damage::Flip(number * page + used / 2))
    });
    [Damage::Cut(whole.len() / 2), Damage::Cut(whole.len() - 1)].into_iter().chain(flips).collect()
}

/// The years that an agent's log lines begin with.
fn years(log: &str) -> Vec<i64> {
    log.lines().filter_map(|line| line.get(..4)?.parse().ok()).collect()
}

/// Runs an iproute2 command in a namespace.
fn by_hand(namespace: &Namespace, line: &str) {
    let mut words = line.split(' ');
    let mut command = Command::new(words.next().expect("a program"));
    command.args(words);
    let ran = run_in(namespace, || command.output()).expect("the namespace").expect("it starts");
    assert!(ran.status.success(), "{line}: {}", String::from_utf8_lossy(&ran.stderr));
}

/// Returns the name and an open handle of the namespace of a host's only network.
async fn network_of(host: &Host) -> (String, Namespace) {
    let kernel = host.kernel().await;
    let [name] = &kernel.pins[..] else { panic!("one network: {kernel:?}") };
    let path = host.run_dir().join("netns").join(name);
    (name.clone(), Namespace::open(path).expect("a namespace"))
}

mod tier_ci {
    use super::*;

    #[tokio::test(flavor = "multi_thread")]
    async fn both_sides_of_a_partition_converge_after_it_heals() {
        let testbed = Testbed::cluster(3).await;
        let mut containers = blue_everywhere(&testbed).await;
        let (beside, near) = testbed.attach(2, "blue", "beside").await;
        let (_going, gone) = testbed.attach(2, "blue", "going").await;
        beside.reaches(&containers[2].addresses).await;
        let pings = [
            containers[0].sandbox.stream_to(containers[1].addresses[0]),
            containers[2].sandbox.stream_to(addresses(&near)[0]),
        ];
        testbed.cut(&[Cut::Both(2)]);
        containers[0].sandbox.reaches_none_of(&containers[2].addresses).await;
        for host in &testbed.hosts[..2] {
            host.finds("peer h3", "is unreachable").await;
        }
        testbed.hosts[2].finds("peers", "0 of 2 are reachable: this node is cut off").await;
        wait_until_failed(&testbed.hosts[0], "h3").await;
        // Both sides of the partition make changes.
        let (sandbox, late) = testbed.attach(0, "blue", "late").await;
        testbed.hosts[0].client.create_network(&dual_stack("green")).await.expect("green");
        testbed.hosts[2].detach("going").await;
        testbed.cut(&[]);
        testbed.settled().await;
        containers.push(Container { sandbox, addresses: addresses(&late) });
        all_reach_all(&containers).await;
        knows(&testbed.hosts[2].client, "green").await;
        let mac = gone.mac.expect("a MAC");
        eventually("the detached endpoint's FDB entry is removed", async || {
            let kernel = testbed.hosts[0].kernel().await;
            let mut vxlans = kernel.observed.namespaces.values().flat_map(|ns| ns.vxlans.values());
            vxlans.all(|vxlan| vxlan.fdb.iter().all(|entry| entry.mac != mac)).then_some(())
        })
        .await;
        for (host, peer) in [(0, "peer h3"), (2, "peers"), (2, "peer h1")] {
            testbed.hosts[host].finds_well(peer).await;
        }
        for ping in pings {
            ping.lost_nothing().await;
        }
        testbed.ends_clean().await;
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_full_disk_stops_the_agent_and_loses_no_acknowledged_write() {
        let mut testbed = Testbed::new(Underlay::V4).await;
        for _ in 0..2 {
            testbed.add_host().await;
        }
        let disk = SmallDisk::mount(&testbed.hosts[1].data_dir(), 8);
        testbed.found(&[]).await;
        let containers = blue_everywhere(&testbed).await;
        let ping = containers[0].sandbox.stream_to(containers[1].addresses[0]);
        disk.fill();
        testbed.hosts[1].finds("disk", "has 0 MiB left").await;
        let mut made = Vec::new();
        for start in ["first", "next"] {
            if start == "next" {
                testbed.hosts[1].start(&[]);
            }
            // The agent exits when a write fails, at startup or later, and leaves the data path
            // unchanged.
            let client = testbed.hosts[1].client.clone();
            let fill = async {
                loop {
                    let name = format!("n{}", made.len());
                    match client.create_network(&dual_stack(&name)).await {
                        Ok(_) => made.push(name),
                        Err(_) => tokio::time::sleep(Duration::from_millis(50)).await,
                    }
                }
            };
            tokio::select! {
                code = testbed.hosts[1].ends() => assert_eq!(code, Some(1)),
                () = fill => {}
            }
            // The file's unused pages determine whether a start gets past its own first write.
            let exit = if start == "first" { "exited: cannot store the state" } else { "exited: " };
            testbed.hosts[1].finds("agent", exit).await;
            testbed.hosts[1].finds("agent", "No space left on device").await;
        }
        // Without its unused pages, the file has no room even for the first write of a start.
        let host = &mut testbed.hosts[1];
        let file = host.data_dir().join("weft.redb");
        disk.empty();
        redb::Database::open(&file).unwrap().compact(redb::CompactionMode::Balanced).unwrap();
        host.run("fallocate", &["--dig-holes", file.to_str().unwrap()]);
        disk.fill();
        host.start(&[]);
        assert_eq!(host.ends().await, Some(1));
        let log = host.log();
        assert!(!log.contains("aside"), "the advice would discard intact state");
        assert_eq!(log.matches("hint: free some space").count(), 3);
        containers[1].sandbox.reaches(&containers[0].addresses).await;
        disk.empty();
        testbed.hosts[1].start(&[]);
        testbed.hosts[1].answers().await;
        testbed.settled().await;
        for name in &made {
            knows(&testbed.hosts[1].client, name).await;
        }
        testbed.hosts[1].finds_well("agent").await;
        ping.lost_nothing().await;
        testbed.ends_clean().await;
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn wall_clock_jumps_do_not_affect_a_running_or_starting_agent() {
        let mut testbed = Testbed::new(Underlay::V4).await;
        for _ in 0..2 {
            testbed.add_host().await;
        }
        let clock = Clock::make(&testbed.path("clock"));
        testbed.hosts[1].set_clock(&clock);
        testbed.found(&[]).await;
        let containers = blue_everywhere(&testbed).await;
        let ping = containers[0].sandbox.stream_to(containers[1].addresses[0]);
        for (number, offset_s) in [TEN_YEARS, -TEN_YEARS, 0].into_iter().enumerate() {
            clock.set(offset_s);
            for (host, name) in [(0, "near"), (1, "far")] {
                let name = format!("{name}{number}");
                testbed.hosts[host]
                    .client
                    .create_network(&dual_stack(&name))
                    .await
                    .expect("a network");
                knows(&testbed.hosts[1 - host].client, &name).await;
                let (sandbox, endpoint) = testbed.attach(host, "blue", &name).await;
                containers[1 - host].sandbox.reaches(&addresses(&endpoint)).await;
                drop(sandbox);
            }
            let status = testbed.hosts[0].client.status().await.expect("status");
            assert_eq!((status.members.alive, status.members.failed), (2, 0));
            let report = testbed.hosts[1].doctor();
            let check = report.checks.iter().find(|check| check.check == "clock").expect("a check");
            assert_eq!(check.status, CheckStatus::Ok, "{check:?}");
            assert!(check.detail.contains("timers fire"), "{check:?}");
            // The next clock jump happens while the agent is stopped.
            testbed.hosts[1].stop();
            clock.set(-offset_s);
            testbed.hosts[1].start(&[]);
            testbed.hosts[1].answers().await;
            testbed.settled().await;
        }
        ping.lost_nothing().await;
        let years = years(&testbed.hosts[1].log());
        let spread = years.iter().max().zip(years.iter().min()).map(|(last, first)| last - first);
        assert!(spread >= Some(19), "the clock jumped: {spread:?} years in the log");
        testbed.ends_clean().await;
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn deleted_entries_and_links_are_repaired_and_reported() {
        let testbed = Testbed::cluster(2).await;
        let containers = blue_everywhere(&testbed).await;
        let host = &testbed.hosts[1];
        host.finds_well("repairs").await;
        let (name, network) = network_of(host).await;
        let before = host.kernel().await;
        let there = &before.observed.namespaces[&name];
        for vxlan in there.vxlans.keys() {
            for entry in &there.vxlans[vxlan].fdb {
                let (mac, vtep) = (entry.mac, entry.vtep);
                by_hand(&network, &format!("bridge fdb del {mac} dev {vxlan} dst {vtep} self"));
            }
            by_hand(&network, &format!("ip neigh flush dev {vxlan} nud permanent"));
        }
        host.finds("repairs", "fdb missing").await;
        host.finds("repairs", "neighbour missing").await;
        all_reach_all(&containers).await;
        for vxlan in there.vxlans.keys() {
            by_hand(&network, &format!("ip link del {vxlan}"));
        }
        by_hand(&host.namespace, &format!("ip link del {name}"));
        host.finds("repairs", "vxlan missing").await;
        host.finds("repairs", "egress wrong").await;
        all_reach_all(&containers).await;
        containers[1].sandbox.reaches(&testbed.hosts[0].addresses()).await;
        // Delete one kind of link at a time, because the repair of a bridge would also recreate a
        // port that is deleted meanwhile.
        for link in there.bridges.keys() {
            by_hand(&network, &format!("ip link del {link}"));
        }
        host.finds("repairs", "bridge missing").await;
        all_reach_all(&containers).await;
        for link in there.ports.keys() {
            by_hand(&network, &format!("ip link del {link}"));
        }
        host.finds("repairs", "port missing").await;
        all_reach_all(&containers).await;
        eventually("the kernel is as before", async || {
            (host.kernel().await.observed == before.observed).then_some(())
        })
        .await;
        drop(network);
        testbed.ends_clean().await;
    }
}

mod tier_long {
    use super::*;

    #[tokio::test(flavor = "multi_thread")]
    async fn a_frozen_agent_loses_no_traffic_and_reports_the_stall() {
        let mut testbed = Testbed::cluster(2).await;
        let containers = blue_everywhere(&testbed).await;
        let (_old, old) = testbed.attach(0, "blue", "old").await;
        containers[1].sandbox.reaches(&addresses(&old)).await;
        let pings = [
            containers[0].sandbox.stream_to(containers[1].addresses[0]),
            containers[1].sandbox.stream_to(containers[0].addresses[1]),
        ];
        testbed.hosts[1].freeze();
        wait_until_failed(&testbed.hosts[0], "h2").await;
        testbed.hosts[0].finds("peer h2", "is unreachable").await;
        // The frozen agent processes requests and updates after it resumes.
        testbed.hosts[1].finds("agent", "did not respond in").await;
        testbed.hosts[0].detach("old").await;
        let (new, endpoint) = testbed.attach(0, "blue", "new").await;
        testbed.hosts[1].thaw();
        testbed.settled().await;
        testbed.hosts[1].finds("clock", "the agent stalled for").await;
        testbed.hosts[0].finds_well("peer h2").await;
        new.reaches(&containers[1].addresses).await;
        containers[1].sandbox.reaches(&addresses(&endpoint)).await;
        for ping in pings {
            ping.lost_nothing().await;
        }
        testbed.ends_clean().await;
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_host_whose_gossip_is_dropped_is_declared_failed_and_keeps_its_traffic() {
        let testbed = Testbed::cluster(3).await;
        let containers = blue_everywhere(&testbed).await;
        let pings = [
            containers[0].sandbox.stream_to(containers[2].addresses[0]),
            containers[2].sandbox.stream_to(containers[1].addresses[1]),
        ];
        testbed.cut(&[Cut::Mute(2)]);
        for host in &testbed.hosts[..2] {
            wait_until_failed(host, "h3").await;
            host.finds("peer h3", "is unreachable").await;
        }
        testbed.hosts[2].finds("peers", "0 of 2 are reachable").await;
        let (sandbox, late) = testbed.attach(1, "blue", "late").await;
        containers[0].sandbox.reaches(&addresses(&late)).await;
        testbed.cut(&[]);
        testbed.settled().await;
        for ping in pings {
            ping.lost_nothing().await;
        }
        sandbox.reaches(&containers[2].addresses).await;
        // Drop all packets from the third host, including those of its endpoints.
        let ping = containers[0].sandbox.stream_to(containers[1].addresses[0]);
        testbed.cut(&[Cut::From(2)]);
        containers[0].sandbox.reaches_none_of(&containers[2].addresses).await;
        testbed.hosts[0].finds("peer h3", "is unreachable").await;
        testbed.cut(&[]);
        testbed.settled().await;
        all_reach_all(&containers).await;
        testbed.hosts[0].finds_well("peer h3").await;
        ping.lost_nothing().await;
        testbed.ends_clean().await;
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn the_cluster_works_with_30_percent_loss_and_doctor_reports_lost_probes() {
        let testbed = Testbed::cluster(3).await;
        let mut containers = blue_everywhere(&testbed).await;
        testbed.cut(&[Cut::Loss(30)]);
        let ping = containers[0].sandbox.stream_to(containers[1].addresses[0]);
        for (host, name) in [(0, "one"), (1, "two"), (2, "three")] {
            let client = &testbed.hosts[host].client;
            // With packet loss, the cluster may not agree on the new network in time. Retry, as the
            // error message advises.
            eventually(&format!("network `{name}` is made"), async || {
                client.create_network(&dual_stack(name)).await.ok()
            })
            .await;
            let (sandbox, endpoint) = testbed.attach(host, "blue", name).await;
            containers.push(Container { sandbox, addresses: addresses(&endpoint) });
        }
        for host in &testbed.hosts {
            for name in ["one", "two", "three"] {
                knows(&host.client, name).await;
            }
        }
        all_reach_all(&containers).await;
        for host in &testbed.hosts {
            host.finds("probes", "probes got a reply").await;
        }
        let seen = ping.end().await;
        let share = seen.answered as f64 / seen.sent as f64;
        assert!((0.35..0.65).contains(&share), "about half of the round trips succeed: {seen:?}");
        testbed.cut(&[]);
        testbed.settled().await;
        testbed.ends_clean().await;
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_truncated_or_corrupted_state_file_is_detected() {
        let mut testbed = Testbed::cluster(2).await;
        let containers = blue_everywhere(&testbed).await;
        let ping = containers[0].sandbox.stream_to(containers[1].addresses[0]);
        testbed.hosts[1].stop();
        let file = testbed.hosts[1].data_dir().join("weft.redb");
        let mut whole = std::fs::read(&file).expect("the state file");
        let mut refused = 0;
        for round in 0..damages(&whole).len() {
            // An agent that starts rewrites the file, which may then be shorter.
            let Some(&damage) = damages(&whole).get(round) else { break };
            let bytes = damage.of(&whole);
            std::fs::write(&file, &bytes).expect("a file");
            let host = &mut testbed.hosts[1];
            host.start(&[]);
            let code = eventually("it runs or it ends", async || match host.ended() {
                Some(status) => Some(status.code()),
                None => host.client.status().await.ok().map(|_| Some(0)),
            })
            .await;
            if code == Some(0) {
                // The agent started, so the corrupted bit was in an unused part of the state file.
                // Check that the agent has lost no state.
                testbed.settled().await;
                let endpoint =
                    testbed.hosts[1].client.endpoint(None, "e1").await.expect("endpoint");
                assert_eq!(endpoint.state, EndpointState::Joined);
                assert_eq!(addresses(&endpoint), containers[1].addresses);
                testbed.hosts[1].stop();
                // Use the state file that the agent has just written for the next round. Given the
                // earlier file, the agent would conclude that its disk had been rolled back.
                whole = std::fs::read(&file).expect("the state file");
                continue;
            }
            refused += usize::from(matches!(damage, Damage::Flip(_)));
            assert_eq!(testbed.hosts[1].ends().await, Some(1));
            let left = std::fs::read(&file).expect("the state file");
            assert!(left == bytes, "a damaged file is not modified");
            testbed.hosts[1].finds("agent", "weft.redb` is damaged").await;
        }
        assert!(refused >= 2, "only {refused} flipped bits were refused");
        std::fs::write(&file, &whole).expect("a file");
        testbed.hosts[1].start(&[]);
        testbed.hosts[1].answers().await;
        testbed.settled().await;
        all_reach_all(&containers).await;
        ping.lost_nothing().await;
        testbed.ends_clean().await;
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn docker_reservations_expire_on_time_despite_wall_clock_jumps() {
        let mut testbed = Testbed::new(Underlay::V4).await;
        testbed.add_host().await;
        let clock = Clock::make(&testbed.path("clock"));
        testbed.hosts[0].set_clock(&clock);
        let file = testbed.path("h1/weft.toml");
        let config = |seconds: u32| {
            std::fs::write(&file, format!("docker_unused_seconds = {seconds}\n")).expect("a file");
        };
        config(3600);
        callers::start(&mut testbed, 0, "local");
        testbed.hosts[0].answers().await;
        testbed.hosts[0].client.init(&weft_tests::testbed::unencrypted()).await.expect("init");
        testbed.settled().await;
        let caller = Caller::new(callers::socket(&testbed, 0));
        let network = callers::engine_id(1);
        let pool = caller.whole_network(&network, "used", "10.84.0.0/24");
        let used = async || {
            let pools = testbed.hosts[0].client.ipam().await.expect("pools");
            let pool = pools.into_iter().find(|pool| pool.network_name.as_deref() == Some("used"));
            pool.expect("the network's pool").used
        };
        caller.address(&pool, "", "02:42:00:00:00:01");
        let claimed = used().await;
        // Move the wall clock forward, and request another address. Each request triggers a scan
        // for expired reservations.
        clock.set(TEN_YEARS);
        caller.address(&pool, "", "02:42:00:00:00:02");
        tokio::time::sleep(TRAFFIC_TIME).await;
        assert_eq!(used().await, claimed + 1, "no reservation has expired");
        // Move the wall clock back, so that the address reservations have timestamps in the future.
        // They must still expire, after the same time as new reservations.
        testbed.hosts[0].stop();
        clock.set(-TEN_YEARS);
        config(1);
        callers::start_again(&mut testbed, 0, "local").await;
        eventually("both addresses are released", async || {
            let pools = testbed.hosts[0].client.ipam().await.ok()?;
            let pool =
                pools.into_iter().find(|pool| pool.network_name.as_deref() == Some("used"))?;
            (pool.used == claimed - 1).then_some(())
        })
        .await;
        caller.remove_network(&network, &pool, &[]);
        testbed.ends_clean().await;
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn deleted_namespaces_are_recreated_or_reported() {
        let testbed = Testbed::cluster(2).await;
        let containers = blue_everywhere(&testbed).await;
        let (going, stale) = testbed.attach(1, "blue", "going").await;
        containers[0].sandbox.reaches(&addresses(&stale)).await;
        let host = &testbed.hosts[1];
        // Delete a container's namespace. The endpoint remains until it is detached, but other
        // hosts remove their entries for it.
        going.vanish();
        host.finds("endpoint going", "the container no longer exists").await;
        let found = host.client.endpoint(None, "going").await.expect("endpoint");
        assert_eq!(found.state, EndpointState::Stale);
        let mac = stale.mac.expect("a MAC");
        eventually("the stale endpoint's FDB entry is removed", async || {
            let kernel = testbed.hosts[0].kernel().await;
            let mut vxlans = kernel.observed.namespaces.values().flat_map(|ns| ns.vxlans.values());
            vxlans.all(|vxlan| vxlan.fdb.iter().all(|entry| entry.mac != mac)).then_some(())
        })
        .await;
        host.detach("going").await;
        host.finds_well("endpoint going").await;
        // Delete the network's namespace, with all its devices.
        let before = host.kernel().await;
        let [name] = &before.pins[..] else { panic!("one network: {before:?}") };
        unpin(host.run_dir().join("netns").join(name)).expect("a pin to remove");
        host.finds("repairs", "namespace missing").await;
        all_reach_all(&containers).await;
        containers[1].sandbox.reaches(&testbed.hosts[0].addresses()).await;
        eventually("the kernel is as before", async || {
            let now = host.kernel().await;
            (now.observed == before.observed && now.pins == before.pins).then_some(())
        })
        .await;
        testbed.ends_clean().await;
    }
}
