//! The agent as a systemd unit: stopped, killed and restarted under continuous traffic.

use weft_api::control::MemberState;
use weft_tests::testbed::{Systemd, Testbed, Underlay, addresses, eventually};

#[tokio::test(flavor = "multi_thread")]
async fn a_booted_test_host_accepts_systemctl_at_once() {
    let mut testbed = Testbed::new(Underlay::V4).await;
    for _ in 0..3 {
        let number = testbed.add_host().await;
        let systemd = Systemd::boot_for_packages(&testbed.hosts[number]);
        systemd.systemctl(&["start", "basic.target"]).done();
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_unit_that_is_restarted_killed_or_stopped_loses_no_packet() {
    let mut testbed = Testbed::cluster(1).await;
    let number = testbed.add_host().await;
    let [near, far, fresh] = ["near", "far", "fresh"].map(|name| testbed.sandbox(name));
    let host = &testbed.hosts[number];
    let systemd = Systemd::boot(host);
    let is_active = ["is-active", "--quiet", "weft.service"];
    let active = || (systemd.systemctl(&is_active).code == 0).then_some(());
    eventually("systemd reports the unit as active", async || active()).await;
    assert!(host.client.status().await.is_ok(), "a ready agent responds");
    testbed.join(number).await;
    host.is_one_of(2).await;
    testbed.hosts[0].weft(&["network", "create", "blue"]).done();
    let here = testbed.hosts[0].attach("blue", "near", &near).await;
    let there = host.attach("blue", "far", &far).await;
    near.reaches(&addresses(&there)).await;
    let pings = [near.stream_to(addresses(&there)[0]), far.stream_to(addresses(&here)[0])];

    let first = systemd.property("MainPID");
    systemd.systemctl(&["restart", "weft.service"]).done();
    host.is_one_of(2).await;
    let second = systemd.property("MainPID");
    assert_ne!(first, second);

    systemd.systemctl(&["kill", "--kill-who=main", "--signal=KILL", "weft.service"]).done();
    eventually("systemd starts the agent again", async || {
        let third = systemd.property("MainPID");
        (third != second && third != "0").then_some(())
    })
    .await;
    eventually("the agent is ready again", async || active()).await;
    host.is_one_of(2).await;

    systemd.systemctl(&["stop", "weft.service"]).done();
    assert_eq!(systemd.property("Result"), "success", "{}", host.log());
    systemd.systemctl(&["start", "weft.service"]).done();
    host.is_one_of(2).await;

    for ping in pings {
        ping.lost_nothing().await;
    }
    // The unit's restrictions also allow the agent to create new endpoints.
    let late = host.attach("blue", "fresh", &fresh).await;
    near.reaches(&addresses(&late)).await;
}

mod tier_long {
    use super::*;

    #[tokio::test(flavor = "multi_thread")]
    async fn a_slow_start_outlasts_the_start_timeout() {
        let mut testbed = Testbed::cluster(1).await;
        let number = testbed.add_host().await;
        let host = &testbed.hosts[number];
        Systemd::add_unit(host, "weft.service.d/timeout.conf", "[Service]\nTimeoutStartSec=5\n");
        let systemd = Systemd::boot(host);
        eventually("the agent responds", async || host.client.status().await.ok()).await;
        testbed.join(number).await;
        // The agent reads its catalog from a pipe, which stays open beyond the timeout.
        let script = "systemctl stop weft; cd /run/weft; rm catalog.jsonl; mkfifo catalog.jsonl
        sleep 7 >catalog.jsonl &
        systemctl start weft";
        systemd.sh(script).done();
        host.is_one_of(2).await;
        assert_eq!(systemd.property("NRestarts"), "0");
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_disposable_host_leaves_at_power_off_but_not_at_a_reboot() {
        let mut testbed = Testbed::cluster(1).await;
        let number = testbed.add_host().await;
        let sandbox = testbed.sandbox("web");
        let (peer, host) = (&testbed.hosts[0], &testbed.hosts[number]);
        let unit = include_str!("../../../dist/weft-leave.service");
        let socket = host.client.socket().display();
        let unit = format!("{unit}[Service]\nEnvironment=WEFT_SOCKET={socket}\n");
        Systemd::add_unit(host, "weft-leave.service", &unit);
        // These targets stop all services, as the real ones do, but leave systemd running.
        let target =
            "[Unit]\nDefaultDependencies=no\nRequires=shutdown.target\nAfter=shutdown.target\n";
        for name in ["reboot.target", "poweroff.target"] {
            Systemd::add_unit(host, name, target);
        }
        let systemd = Systemd::boot(host);
        eventually("the agent responds", async || host.client.status().await.ok()).await;
        testbed.join(number).await;
        host.weft(&["network", "create", "blue"]).done();
        host.attach("blue", "web", &sandbox).await;
        let node = host.client.status().await.expect("the status").node;

        for step in
            [["stop", "weft-leave"], ["start", "reboot.target"], ["start", "poweroff.target"]]
        {
            systemd.systemctl(&["start", "weft", "weft-leave"]).done();
            assert_eq!(
                host.client.status().await.expect("the status").node,
                node,
                "before {step:?}"
            );
            host.is_one_of(2).await;
            systemd.systemctl(&step).done();
        }
        eventually("the node has left", async || {
            let members = peer.client.members().await.ok()?;
            members.into_iter().find(|member| member.state == MemberState::Left)
        })
        .await;
        let pools = peer.client.ipam().await.expect("the pools");
        // Only the VNI of `blue` stays, because VNIs are never reused.
        let shares = pools.iter().flat_map(|pool| pool.shares.iter().map(|one| (&pool.space, one)));
        let kept = shares.filter(|(_, share)| Some(share.node) == node);
        let kept: Vec<_> = kept.map(|(space, share)| (space.as_str(), share.addresses)).collect();
        assert_eq!(kept, [("vni", 1)]);
    }
}
