//! `weft doctor` and `weft ping` detect faults that block container traffic between hosts. Their
//! probes take the same path, so they need no container or network.

use weft_api::control::{CheckStatus, NetworkCreate};
use weft_tests::testbed::{Cut, Host, Testbed, Underlay, addresses, eventually, with_subnets};

/// Waits until doctor reaches all members with full-size packets and reports no tunnel fault.
async fn all_tunnels_carry(host: &Host, members: usize) {
    let all = format!("{members} of {members} tunnels carry");
    eventually(&format!("{} reaches all with full packets", host.name), async || {
        let checks = host.doctor().checks;
        let carries = checks.iter().any(|c| c.check == "tunnels" && c.detail.contains(&all));
        let faults = checks.iter().filter(|c| c.check.starts_with("tunnel ")).count();
        (carries && faults == 0).then_some(())
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn ping_reports_round_trip_times_and_refuses_invalid_targets() {
    let testbed = Testbed::cluster(2).await;
    all_tunnels_carry(&testbed.hosts[0], 1).await;
    let ping = testbed.hosts[0].weft(&["ping", "h2", "--count", "3", "--json"]);
    let ping: serde_json::Value = ping.json();
    assert_eq!(
        (&ping["name"], &ping["size"], &ping["sent"]),
        (&"h2".into(), &1450.into(), &3.into())
    );
    assert!(ping["answered"].as_u64() >= Some(1) && ping["avg_us"].as_u64() > Some(0), "{ping}");
    testbed.hosts[0].weft(&["ping", "h9"]).fails(1, "`h9`");
    testbed.hosts[0].weft(&["ping", "h1"]).fails(1, "`h1` is this node");
    let with_port = testbed.hosts[0].weft(&["ping", "h2:8080", "--count", "3"]);
    assert!(with_port.code == 0 && with_port.stderr.contains("port is ignored"), "{with_port:?}");
    let listed = format!("{}:7950", testbed.hosts[1].address());
    let by_address = testbed.hosts[0].weft(&["ping", &listed, "--count", "3", "--json"]);
    assert_eq!(by_address.json::<serde_json::Value>()["name"], "h2");
    let report = testbed.hosts[0].doctor();
    let port = report.checks.iter().find(|check| check.check == "port vxlan").expect("a check");
    assert_eq!(port.status, CheckStatus::Ok);
    testbed.ends_clean().await;
}

mod tier_ci {
    use super::*;

    #[tokio::test(flavor = "multi_thread")]
    async fn the_suggested_firewall_commands_admit_only_the_members() {
        let testbed = Testbed::cluster(2).await;
        let [one, two] = &testbed.hosts[..] else { panic!("two hosts") };
        two.run("iptables", &["-A", "INPUT", "-p", "udp", "--dport", "4789", "-j", "DROP"]);
        let hint = one.weft(&["ping", "h2", "--count", "1"]).stderr;
        let commands = || hint.split('`').skip(1).step_by(2).filter(|code| code.contains("4789"));
        assert!(commands().count() == 3 && commands().all(|code| code.contains("$ip")), "{hint}");
        assert!(hint.contains("before a new host joins"), "{hint}");
        let (header, _) = commands().find_map(|code| code.split_once("; do ")).expect("a loop");
        let rule = commands().find(|code| code.starts_with("iptables")).expect("a rule");
        let script = format!("weft() {{ \"$0\" \"$@\"; }}; {header}; do {rule}; done; iptables -S");
        let mut shell = std::process::Command::new("sh");
        shell.args(["-ec", &script]).arg(two.command(&[]).get_program());
        shell.env("WEFT_SOCKET", two.client.socket());
        let rules = two.run_there(shell).stdout;
        let accepts = |rule: &&str| rule.ends_with("--dport 4789 -j ACCEPT");
        let mut sources: Vec<_> =
            rules.lines().filter(accepts).filter_map(|rule| rule.split(' ').nth(3)).collect();
        sources.sort_unstable();
        assert_eq!(sources, [one, two].map(|host| format!("{}/32", host.address())), "{rules}");
        all_tunnels_carry(one, 1).await;
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_blocked_vxlan_port_is_reported_even_without_a_network() {
        let mut testbed = Testbed::cluster(3).await;
        for host in &testbed.hosts {
            all_tunnels_carry(host, 2).await;
        }
        // Block only the VXLAN port, so that gossip still works.
        let nft = |rules: &str| testbed.hosts[1].run("nft", &[rules]);
        nft("add table inet wall");
        nft("add chain inet wall in { type filter hook input priority 0; }");
        nft("add rule inet wall in udp dport 4789 drop");
        for host in [0, 2] {
            testbed.hosts[host].finds("tunnel h2", "the path is blocked").await;
            testbed.hosts[host].finds_well("peer h2").await;
            testbed.hosts[host].finds_well("tunnel h1").await;
        }
        testbed.hosts[1].finds("tunnel h1", "UDP port 4789").await;
        let ping = testbed.hosts[0].weft(&["ping", "h2", "--count", "1"]);
        assert_eq!(ping.code, 1, "{ping:?}");
        ping.refuses(&["the path is blocked", "hint: ", "port 4789 proto udp"]);
        // A firewall that rejects instead of dropping.
        nft("flush chain inet wall in");
        nft("add rule inet wall in udp dport 4789 reject with icmpx type admin-prohibited");
        testbed.hosts[0].finds("tunnel h2", "a firewall rejects").await;
        nft("delete table inet wall");
        for host in &testbed.hosts {
            all_tunnels_carry(host, 2).await;
        }
        // The probe responder stops with its agent, and works again after a restart.
        testbed.hosts[1].kill();
        testbed.hosts[1].start(&[]);
        testbed.hosts[1].answers().await;
        testbed.settled().await;
        all_tunnels_carry(&testbed.hosts[0], 2).await;
        testbed.ends_clean().await;
    }
}

mod tier_long {
    use super::*;

    #[tokio::test(flavor = "multi_thread")]
    async fn a_restarted_peer_that_cannot_receive_probes_yet_is_not_reported_as_blocked() {
        let mut testbed = Testbed::cluster(2).await;
        all_tunnels_carry(&testbed.hosts[0], 1).await;
        testbed.hosts[1].stop();
        // This device has the same effect as the stopped agent's, which the kernel can delete late.
        let create = "for try in $(seq 300); do
        ip link add old up type vxlan id 0 dstport 4789 nolearning && exit; sleep 0.1
    done; exit 1";
        testbed.hosts[1].run("sh", &["-c", create]);
        testbed.hosts[1].start(&[]);
        testbed.settled().await;
        let checks = testbed.hosts[0].doctor().checks;
        let tunnel = checks.iter().find(|check| check.check == "tunnel h2").expect("a check");
        assert_eq!(tunnel.status, CheckStatus::Warn, "{tunnel:?}");
        testbed.hosts[1].finds("tunnels", "not probed").await;
        testbed.hosts[1].run("ip", &["link", "delete", "old"]);
        all_tunnels_carry(&testbed.hosts[0], 1).await;
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_small_path_mtu_is_reported_with_its_size() {
        for (underlay, around) in [(Underlay::V4, 50), (Underlay::V6, 70)] {
            let testbed = Testbed::cluster_on(underlay, 2).await;
            all_tunnels_carry(&testbed.hosts[0], 1).await;
            testbed.cut(&[Cut::Longer(1, 1400)]);
            for (host, other) in [(0, "h2"), (1, "h1")] {
                let words = format!(
                    "up to {} bytes pass, but containers send {}",
                    1400 - around,
                    1500 - around
                );
                testbed.hosts[host].finds(&format!("tunnel {other}"), &words).await;
            }
            let ping = testbed.hosts[0].weft(&["ping", "h2", "--count", "1"]);
            assert_eq!(ping.code, 1, "{ping:?}");
            ping.refuses(&["larger packets are lost", "lower the MTU of `eth0`"]);
            let small = testbed.hosts[0].weft(&["ping", "h2", "--size", "1300", "--count", "2"]);
            assert!(small.line().contains("1300 bytes to h2"), "{small:?}");
            // The path's reduced MTU is large enough for a network with an MTU of 1280.
            let mtu = Some(1280);
            let modest = NetworkCreate { mtu, ..NetworkCreate::named("modest") };
            testbed.hosts[0].client.create_network(&modest).await.expect("a network");
            testbed.hosts[0].finds_well("tunnel h2").await;
            testbed.cut(&[]);
            testbed.ends_clean().await;
        }
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn mismatched_vxlan_ports_are_reported() {
        let mut testbed = Testbed::new(Underlay::V4).await;
        for _ in 0..2 {
            testbed.add_host().await;
        }
        testbed.hosts[0].start(&[]);
        testbed.hosts[1].start(&["--vxlan-port", "4790"]);
        for host in &mut testbed.hosts {
            host.answers().await;
        }
        testbed.hosts[0].client.init(&weft_tests::testbed::unencrypted()).await.expect("init");
        testbed.join(1).await;
        testbed.settled().await;
        testbed.hosts[0].finds("tunnel h2", "VXLAN port 4790, and this node 4789").await;
        testbed.hosts[1].finds("tunnel h1", "VXLAN port 4789, and this node 4790").await;
        testbed.hosts[1].stop();
        testbed.hosts[1].start(&[]);
        testbed.hosts[1].answers().await;
        testbed.settled().await;
        all_tunnels_carry(&testbed.hosts[0], 1).await;
        testbed.ends_clean().await;
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_host_behind_nat_works_like_any_other() {
        let mut testbed = Testbed::cluster(2).await;
        let behind = testbed.add_host().await;
        let own = testbed.translate(behind).await;
        testbed.hosts[behind]
            .run_agent(&mut testbed.hosts[behind].agent_command(&[]))
            .refuses(&["is not assigned to any interface", "local_address"]);
        let config = testbed.path("translated.toml");
        std::fs::write(&config, format!("local_address = \"{own}\"\n")).expect("a file");
        testbed.hosts[behind].start(&["--config", config.to_str().expect("a path")]);
        testbed.hosts[behind].answers().await;
        testbed.join(behind).await;
        testbed.settled().await;
        testbed.hosts[0]
            .client
            .create_network(&with_subnets("blue", &["10.71.0.0/24"]))
            .await
            .expect("a network");
        let mut ends = Vec::new();
        for host in 0..3 {
            ends.push(testbed.attach(host, "blue", &format!("on-{host}")).await);
        }
        let all: Vec<_> = ends.iter().flat_map(|(_, endpoint)| addresses(endpoint)).collect();
        for (sandbox, _) in &ends {
            sandbox.reaches(&all).await;
        }
        testbed.hosts[0].weft(&["ping", "h3"]).done();
    }
}
