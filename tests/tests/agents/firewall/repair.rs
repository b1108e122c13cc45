//! Traffic after other programs have changed rules and routes.

use weft_tests::testbed::eventually;

use super::fixture::{Fixture, PORT, arrives, exchange, sh, udp};

#[tokio::test(flavor = "multi_thread")]
async fn a_flow_that_starts_during_a_firewall_reload_is_masqueraded_after_the_repair() {
    let mut fixture = Fixture::new().await;
    fixture.testbed.hosts[0].freeze();
    let reload = "nft 'flush ruleset; table inet wall { chain out { \
                  type nat hook postrouting priority 0; oifname vpn masquerade; }; }'";
    sh(&fixture.host().namespace, reload);
    let sender = udp(fixture.blue.sandbox.namespace(), "::", 0);
    let (lan, receiver) = (fixture.lan().addresses(), udp(&fixture.lan().namespace, "::", PORT));
    exchange(&sender, &lan, &receiver).await;
    fixture.testbed.hosts[0].thaw();
    eventually("the flow has the host's address", async || {
        (exchange(&sender, &lan, &receiver).await == fixture.host().addresses()).then_some(())
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn egress_survives_the_removal_of_all_that_networkd_considers_foreign() {
    let mut fixture = Fixture::new().await;
    fixture.testbed.hosts[0].stop();
    // Imitate systemd-networkd, whose `ManageForeignRoutingPolicyRules` and `ManageForeignRoutes`
    // settings keep only the rules and routes of protocol `kernel`.
    let cleanup = "for family in -4 -6; do
          ip $family -d rule | grep -v 'proto kernel' | cut -d: -f1 |
            xargs -rn1 ip $family rule del priority
          ip $family route flush table all proto static
        done";
    sh(&fixture.host().namespace, cleanup);
    fixture.blue.sandbox.reaches(&fixture.lan().addresses()).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn egress_survives_a_firewall_that_overwrites_marks_and_checks_reverse_paths() {
    let fixture = Fixture::new().await;
    let wall = "sysctl -qw net.ipv4.conf.all.rp_filter=1
        nft 'table inet wall { chain in { type filter hook prerouting priority -140; \
        meta mark set 0 ct mark set 0; meta l4proto udp fib saddr . iif oif missing drop; }; }'";
    sh(&fixture.host().namespace, wall);
    let (lan, receiver) = (fixture.lan().addresses(), udp(&fixture.lan().namespace, "::", PORT));
    arrives(&udp(fixture.blue.sandbox.namespace(), "::", 0), &lan, &receiver).await;
    fixture.blue.sandbox.reaches(&lan).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn forwarding_is_repaired_on_wefts_link_and_reported_on_the_uplink() {
    let fixture = Fixture::new().await;
    let (host, lan) = (fixture.host(), [fixture.lan().address()]);
    sh(&host.namespace, &format!("sysctl -qw net.ipv4.conf.{}.forwarding=0", fixture.blue.network));
    fixture.blue.sandbox.reaches(&lan).await;
    sh(&host.namespace, "sysctl -qw net.ipv4.conf.eth0.forwarding=0");
    fixture.blue.sandbox.reaches_none_of(&lan).await;
    host.finds("routing", "interface `eth0` does not forward").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_saved_ruleset_brings_back_no_table_of_a_removed_network() {
    let fixture = Fixture::new().await;
    let host = fixture.host();
    let saved = fixture.testbed.path("saved.nft").display().to_string();
    std::fs::write(&saved, host.saved_ruleset().await).expect("a file");
    for name in ["blue", "green"] {
        host.weft(&["detach", name]).done();
        host.weft(&["network", "rm", name]).done();
    }
    let is_empty = async || sh(&host.namespace, "nft list tables").is_empty().then_some(());
    eventually("Weft's tables are removed", is_empty).await;
    sh(&host.namespace, &format!("nft --file {saved}"));
    eventually("the restored tables are removed", is_empty).await;
}
