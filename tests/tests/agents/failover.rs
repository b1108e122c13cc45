//! New connections avoid a host that the client's host cannot reach, and only such a host. They
//! prefer backends whose agent checks them.

pub(super) mod disturbances;
mod silent_agents;

use std::net::{SocketAddr, UdpSocket};
use std::thread;
use std::time::Duration;

use weft_agent_client::views::TraceStatus;
use weft_datapath::kernel::namespace::Namespace;
use weft_tests::failover::{Fault, OUTSIDE, PORT, PUBLISHED, Scenario, VICTIM};
use weft_tests::testbed::reporter::{self, ATTEMPT};
use weft_tests::testbed::{Cut, PATIENCE, Testbed, Underlay, eventually, eventually_within};

use crate::port_filter::launcher_without_bpf;

const ALL: [usize; 3] = [0, 1, 2];
const SURVIVORS: [usize; 2] = [0, 1];

/// The virtual IPs for the client container, and the published port for the outside machine.
fn entrances(scenario: &Scenario) -> Vec<(&Namespace, SocketAddr)> {
    let (hosts, client) = (&scenario.testbed.hosts, scenario.client.namespace());
    let inside = scenario.virtual_ips.iter().map(|ip| (client, (*ip, PORT).into()));
    let outside =
        hosts[0].addresses().map(|ip| (&hosts[OUTSIDE].namespace, (ip, PUBLISHED).into()));
    inside.chain(outside).collect()
}

async fn lists(scenario: &Scenario, command: &[&str], text: &str) {
    let host = &scenario.testbed.hosts[0];
    let lists = async || host.weft(command).stdout.contains(text).then_some(());
    eventually(&format!("{command:?} lists `{text}`"), lists).await;
}

/// Opens a UDP flow to the third host's backend.
async fn udp_flow_to_victim(from: &Namespace, to: SocketAddr) -> UdpSocket {
    eventually("a flow reaches the third host", async || {
        let socket = reporter::udp_socket(from, to);
        (reporter::udp(&socket, 1, ATTEMPT).ok()?.server == "2").then_some(socket)
    })
    .await
}

#[tokio::test(flavor = "multi_thread")]
async fn all_routes_avoid_a_host_whose_tunnel_is_down_and_return_to_it() {
    let mut scenario = Scenario::new().await;
    let mut flows = Vec::new();
    for (from, to) in entrances(&scenario) {
        flows.push(udp_flow_to_victim(from, to).await);
    }
    scenario.inject(Fault::BlockedPort);
    scenario.reaches(&SURVIVORS).await;
    for flow in &flows {
        eventually("the UDP flow moves", async || reporter::udp(flow, 1, ATTEMPT).ok()).await;
    }
    lists(&scenario, &["service", "ls"], "2/3").await;
    lists(&scenario, &["events"], "tunnel to h3 is down").await;
    scenario.testbed.settled().await;
    scenario.heal();
    scenario.reaches(&ALL).await;
    lists(&scenario, &["service", "ls"], "3/3").await;
}

mod tier_ci {
    use super::*;

    #[tokio::test(flavor = "multi_thread")]
    async fn a_repeated_syn_reaches_another_backend_while_the_clients_agent_is_down() {
        let mut scenario = Scenario::new().await;
        scenario.testbed.hosts[0].kill();
        scenario.inject(Fault::BlackHole);
        let entrances = entrances(&scenario);
        thread::scope(|scope| {
            // A published port selects at random, so a connection can meet the dead host again.
            for &(from, to) in entrances.iter().cycle().take(40) {
                scope.spawn(move || reporter::tcp(from, to, PATIENCE * 2).expect("a response"));
            }
        });
    }
}

mod tier_long {
    use super::*;

    #[tokio::test(flavor = "multi_thread")]
    async fn no_new_connection_fails_during_any_fault() {
        for underlay in [Underlay::V4, Underlay::V6] {
            let mut scenario = Scenario::on(Testbed::cluster_on(underlay, 3).await, "", "").await;
            for fault in Fault::ALL {
                scenario.reaches(&ALL).await;
                scenario.inject(fault);
                let load = scenario.load();
                scenario.reaches(&SURVIVORS).await;
                let mut failed = load.finish(PATIENCE);
                failed.retain(|it| it.route.is_tcp() && it.hosts.is_empty());
                assert!(failed.is_empty(), "{fault:?}: {failed:?}");
                scenario.heal();
                scenario.testbed.settled().await;
                // Another fault within 10 s would count as a flap.
                tokio::time::sleep(Duration::from_secs(12)).await;
            }
        }
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_verdict_never_removes_the_last_backend() {
        let mut scenario = Scenario::new().await;
        scenario.backends[0].server = None;
        // The second host is dead, and must not be used in place of the avoided one.
        scenario.stop_agent_until_it_has_failed(1).await;
        scenario.testbed.cut(&[Cut::Both(1)]);
        disturbances::drop_probes(&scenario.testbed.hosts[VICTIM], true);
        lists(&scenario, &["service", "ls"], "0/3").await;
        for (from, to) in entrances(&scenario).into_iter().cycle().take(40) {
            let socket = reporter::udp_socket(from, to);
            assert_eq!(reporter::udp(&socket, 1, PATIENCE).unwrap().server, "2");
        }
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_flapping_host_is_avoided_for_longer_and_doctor_says_so() {
        let mut scenario = Scenario::new().await;
        for _ in 0..4 {
            lists(&scenario, &["service", "ls"], "3/3").await;
            scenario.inject(Fault::BlockedPort);
            lists(&scenario, &["service", "ls"], "2/3").await;
            scenario.heal();
        }
        scenario.testbed.hosts[0].finds("tunnel h3", "has failed repeatedly").await;
        scenario.reaches(&ALL).await;
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_sticky_client_stays_after_a_lost_syn_and_returns_after_a_failure() {
        let mut scenario = Scenario::on(Testbed::cluster(3).await, "", "--sticky").await;
        let (from, to) = entrances(&scenario)[2];
        let from = from.try_clone().unwrap();
        let server =
            || reporter::tcp(&from, to, PATIENCE).unwrap().server.parse::<usize>().unwrap();
        // Without the local backend, the client's backend is on a host that can fail.
        scenario.backends[0].server = None;
        let has_left = async || {
            let rules = scenario.testbed.hosts[0].nft("list chain ip weft-access to-8080-tcp");
            let rules = rules.stdout.replace(',', " ");
            let has = |host: usize| format!("{} ", scenario.backends[host].addresses[0]);
            (ALL.map(|host| rules.contains(&has(host))) == [false, true, true]).then_some(())
        };
        eventually("the local backend has left the port", has_left).await;
        let own = server();
        let rule = "tcp flags syn numgen inc mod 2 == 0 drop";
        let chain = format!("chain lose {{ type filter hook forward priority 0; {rule}; }}");
        scenario.testbed.hosts[0].run("nft", &[&format!("table inet loss {{ {chain}; }}")]);
        assert_eq!([(); 5].map(|()| server()), [own; 5]);
        scenario.testbed.hosts[0].run("nft", &["delete table inet loss"]);
        scenario.testbed.cut(&[Cut::Both(own)]);
        assert_eq!(server(), 3 - own);
        scenario.testbed.cut(&[]);
        eventually("the client returns", async || (server() == own).then_some(())).await;
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_host_that_prefers_local_backends_fails_over_and_returns() {
        let mut scenario = Scenario::on(Testbed::cluster(3).await, "", "--prefer-local=all").await;
        let servers = async |scenario: &Scenario, expected: &str| {
            for (from, to) in entrances(scenario) {
                eventually(&format!("{to} leads only to {expected}"), async || {
                    let server = |_| reporter::tcp(from, to, ATTEMPT).ok().map(|it| it.server);
                    (0..20).map(server).all(|it| it.as_deref() == Some(expected)).then_some(())
                })
                .await;
            }
        };
        servers(&scenario, "0").await;
        scenario.backends[0].server = None;
        scenario.inject(Fault::Cut);
        servers(&scenario, "1").await;
        let local = &mut scenario.backends[0];
        local.server = Some(reporter::Reporter::start(local.sandbox.namespace(), "0", PORT));
        servers(&scenario, "0").await;
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_peer_whose_agent_answers_is_avoided_too_and_keeps_its_backend_during_a_stall() {
        // Without eBPF, the kernel answers no probes.
        let mut testbed = Testbed::cluster(3).await;
        let program = launcher_without_bpf(&testbed);
        testbed.hosts[VICTIM].stop();
        testbed.hosts[VICTIM].install(&program);
        testbed.hosts[VICTIM].start(&[]);
        testbed.settled().await;
        let (client, _) = {
            testbed.hosts[0].weft(&["network", "create", "blue"]).done();
            testbed.attach(0, "blue", "client").await
        };
        let mut servers = Vec::new();
        for host in [1, VICTIM] {
            weft_tests::testbed::knows(&testbed.hosts[host].client, "blue").await;
            let (sandbox, _) =
                weft_tests::failover::attach(&testbed, host, &format!("web{host}"), "web");
            let server = reporter::Reporter::start(sandbox.namespace(), &host.to_string(), PORT);
            servers.push((server, sandbox));
        }
        let create = ["service", "create", "web", "--network", "blue", "--json"];
        let service: weft_agent_client::views::ServiceView = testbed.hosts[0].weft(&create).json();
        let to = SocketAddr::new(service.addresses[0], PORT);
        let reaches_victim = || {
            let server = |_| reporter::tcp(client.namespace(), to, ATTEMPT).map(|it| it.server);
            let all: Result<Vec<_>, _> = (0..25).map(server).collect();
            all.ok().map(|all| all.iter().any(|server| server == "2"))
        };
        eventually("both answer", async || reaches_victim().filter(|it| *it)).await;
        testbed.hosts[VICTIM].freeze();
        tokio::time::sleep(Duration::from_secs(2)).await;
        assert_eq!(reaches_victim(), Some(true));
        testbed.hosts[VICTIM].thaw();
        testbed.cut(&[Cut::Tunnel(VICTIM)]);
        eventually("one answers", async || reaches_victim().filter(|it| !*it)).await;
        testbed.cut(&[]);
        eventually("both answer again", async || reaches_victim().filter(|it| *it)).await;
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn the_kernel_answers_only_members() {
        let mut scenario = Scenario::new().await;
        // Returns whether the third host sends probes or replies to the second one.
        let sends = |scenario: &Scenario| {
            let host = &scenario.testbed.hosts[VICTIM];
            let to = scenario.testbed.hosts[1].address();
            let rule = format!("ip daddr {to} udp dport 4789 @th,96,24 0 counter");
            let chain = format!("chain out {{ type filter hook output priority 0; {rule}; }}");
            host.run("nft", &[&format!("table inet count {{ {chain}; }}")]);
            thread::sleep(Duration::from_secs(2));
            let counted = host.nft("list table inet count").stdout;
            host.run("nft", &["delete table inet count"]);
            !counted.contains("packets 0 ")
        };
        assert!(sends(&scenario));
        // The second host never learns of its removal, and goes on probing.
        scenario.testbed.cut(&[Cut::Mute(1)]);
        let forgets = async || {
            (scenario.testbed.hosts[0].weft(&["forget", "h2", "--force"]).code == 0).then_some(())
        };
        eventually("the second host is removed", forgets).await;
        eventually("the replies end", async || (!sends(&scenario)).then_some(())).await;
        // Without the agent's filter of senders, only the probe device's entries decide.
        scenario.testbed.hosts[VICTIM].kill();
        scenario.testbed.hosts[VICTIM].run("nft", &["flush ruleset"]);
        assert!(!sends(&scenario));
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn doctor_and_trace_report_the_share_of_flows_that_a_dead_path_loses() {
        let scenario = Scenario::new().await;
        let host = &scenario.testbed.hosts[0];
        for quarter in 0..4 {
            scenario.testbed.cut(&[Cut::QuarterOfFlows(quarter)]);
            let checks = host.doctor().checks;
            let check = checks.iter().find(|check| check.check == "tunnel h3");
            let detail = &check.unwrap_or_else(|| panic!("{checks:#?}")).detail;
            let percent: u32 =
                detail.split(' ').nth(1).and_then(|it| it.parse().ok()).expect(detail);
            assert!((4..55).contains(&percent), "{detail}");
            let address = scenario.backends[VICTIM].addresses[0];
            for to in [address.to_string(), format!("{address}:{PORT}")] {
                let trace = host.trace("client", &to);
                assert_ne!(trace.status, TraceStatus::Ok, "{trace:#?}");
                assert!(trace.report.verdict.contains("% of flows are lost"), "{trace:#?}");
            }
        }
        // The background check sends only one full-size probe in ten seconds.
        let is_reported = async || host.weft(&["events"]).stdout.find("% of flows are lost");
        eventually_within(PATIENCE * 6, "an event reports the loss", is_reported).await;
        scenario.testbed.cut(&[Cut::Loss(5)]);
        for _ in 0..5 {
            let checks = host.doctor().checks;
            assert!(checks.iter().all(|it| !it.detail.contains("of flows")), "{checks:#?}");
        }
        scenario.testbed.cut(&[]);
        lists(&scenario, &["events"], "is up again").await;
    }
}
