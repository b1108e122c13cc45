//! What the listings, doctor and trace report about encrypted tunnels.

use weft_agent_daemon::control::Detail;
use weft_api::control::TraceRequest;
use weft_tests::encrypted::wire::WIREGUARD_PORT;
use weft_tests::encrypted::{Pair, SECRET, cluster};
use weft_tests::testbed::{Cut, eventually};

mod tier_ci {
    use super::*;

    #[tokio::test(flavor = "multi_thread")]
    async fn tunnels_are_reported() {
        let testbed = cluster(3).await;
        let secret = Pair::attach(&testbed, SECRET).await;
        secret.talk().await;
        let members = testbed.hosts[0].client.members().await.expect("members");
        let tunnel = members.into_iter().find(|one| one.name == "h2").and_then(|one| one.encrypted);
        let tunnel = tunnel.expect("a tunnel to the second host");
        assert!(tunnel.last_handshake_s.is_some() && tunnel.received_bytes > 0, "{tunnel:?}");
        let shown =
            testbed.hosts[0].client.network(SECRET, Detail::Verbose).await.expect("a network");
        let mut nodes = shown.detail.expect("details").nodes.into_iter();
        assert!(nodes.any(|node| node.encrypted.as_ref().is_some_and(|one| one.sent_bytes > 0)));
        // A host that attaches while the WireGuard port is blocked cannot complete a handshake,
        // and its `weft doctor` reports the tunnel to the peer.
        testbed.cut(&[Cut::Port(WIREGUARD_PORT)]);
        let (_late, _) = testbed.attach(2, SECRET, "late").await;
        testbed.hosts[2].finds("encrypted tunnel h1", "UDP port 7951").await;
        testbed.cut(&[]);
        testbed.hosts[2].finds_well("encrypted tunnel h1").await;
        testbed.hosts[2].detach("late").await;
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn trace_reports_encryption() {
        let testbed = cluster(3).await;
        let secret = Pair::attach(&testbed, SECRET).await;
        secret.talk().await;
        let trace = async |host: usize, to: &str| {
            let request = TraceRequest { from: "secret-near".to_owned(), to: to.to_owned() };
            let known = async || {
                testbed.hosts[host].client.trace(&request).await.ok().map(|trace| trace.report)
            };
            eventually("both ends are known", known).await
        };
        for host in [0, 1] {
            let report = trace(host, "secret-far").await;
            assert_eq!((report.passes, &report.fault), (Some(true), &None), "{report:#?}");
            assert!(report.hops.iter().any(|hop| hop.hop.id() == "encryption"), "{report:#?}");
        }
        // Block the WireGuard port. A host that attaches afterwards gets no session, and the
        // existing sessions of other hosts deliver no packets.
        testbed.cut(&[Cut::Port(WIREGUARD_PORT)]);
        let (_late, _) = testbed.attach(2, SECRET, "late").await;
        for (host, to) in [(0, "late"), (2, "late"), (0, "secret-far")] {
            let report = trace(host, to).await;
            let fault = report.fault.as_ref().expect("a closed port");
            assert_eq!(fault.hop.id(), "encryption", "{report:#?}");
        }
        testbed.cut(&[]);
        testbed.hosts[2].finds_well("encrypted tunnel h1").await;
        testbed.hosts[2].detach("late").await;
    }
}
