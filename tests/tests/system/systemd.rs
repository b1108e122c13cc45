//! The agent as a systemd unit: stopped, killed and restarted under continuous traffic.

use weft_tests::testbed::{Systemd, Testbed, addresses, eventually};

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
