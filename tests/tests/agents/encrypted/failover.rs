//! The selection of backends in an encrypted network.

mod tier_long {
    use std::collections::BTreeSet;
    use std::net::{Ipv4Addr, UdpSocket};

    use weft_datapath::kernel::namespace;
    use weft_tests::encrypted::wire::WIREGUARD_PORT;
    use weft_tests::failover::{OUTSIDE, PORT, PUBLISHED, Scenario};
    use weft_tests::testbed::reporter::{self, ATTEMPT};
    use weft_tests::testbed::{Cut, Testbed, Underlay, eventually};

    /// Waits until a virtual IP and the published port lead to exactly these backends.
    async fn selects(scenario: &Scenario, servers: &[&str]) {
        let hosts = &scenario.testbed.hosts;
        for (from, to) in [
            (scenario.client.namespace(), (scenario.virtual_ips[0], PORT).into()),
            (&hosts[OUTSIDE].namespace, (hosts[0].address(), PUBLISHED).into()),
        ] {
            eventually(&format!("{to} leads to {servers:?}"), async || {
                let ask = |_| Some(reporter::tcp(from, to, ATTEMPT).ok()?.server);
                let reached: BTreeSet<_> = (0..25).map(ask).collect::<Option<_>>()?;
                reached.iter().eq(servers).then_some(())
            })
            .await;
        }
    }

    /// Only the WireGuard port fails, and the VXLAN port is closed throughout.
    #[tokio::test(flavor = "multi_thread")]
    async fn new_connections_avoid_a_host_behind_a_dead_tunnel() {
        for underlay in [Underlay::V4, Underlay::V6] {
            let testbed = Testbed::cluster_on(underlay, 3).await;
            testbed.cut(&[Cut::Port(4789)]);
            let mut scenario = Scenario::on(testbed, "--encrypted", "").await;
            let rule = format!("udp dport {WIREGUARD_PORT} drop");
            let chain = format!("chain in {{ type filter hook input priority 0; {rule}; }}");
            scenario.testbed.hosts[2].run("nft", &[&format!("table inet wall {{ {chain}; }}")]);
            selects(&scenario, &["0", "1"]).await;
            scenario.testbed.hosts[0].finds("encrypted tunnel h3", "no reply").await;
            scenario.testbed.hosts[2].run("nft", &["delete table inet wall"]);
            selects(&scenario, &["0", "1", "2"]).await;
            // The backends of a majority of silent agents stay in use, if their hosts respond.
            scenario.testbed.hosts[1].stop();
            scenario.stop_agent_until_it_has_failed(2).await;
            selects(&scenario, &["0", "1", "2"]).await;
        }
    }

    /// Gossip passes throughout, so only the probes inside WireGuard can show the fault.
    #[tokio::test(flavor = "multi_thread")]
    async fn failover_needs_no_vxlan_probe_device() {
        let mut testbed = Testbed::cluster(3).await;
        testbed.hosts[0].stop();
        let _blocker = eventually("another program has the VXLAN port", async || {
            let bind = || UdpSocket::bind((Ipv4Addr::UNSPECIFIED, 4789));
            namespace::run_in(&testbed.hosts[0].namespace, bind).ok()?.ok()
        })
        .await;
        testbed.hosts[0].start(&[]);
        testbed.settled().await;
        testbed.hosts[0].finds("tunnels", "not probed").await;
        let scenario = Scenario::on(testbed, "--encrypted", "").await;
        let rule = format!("udp dport {WIREGUARD_PORT} drop");
        let chain = format!("chain in {{ type filter hook input priority 0; {rule}; }}");
        scenario.testbed.hosts[2].run("nft", &[&format!("table inet wall {{ {chain}; }}")]);
        selects(&scenario, &["0", "1"]).await;
    }
}
