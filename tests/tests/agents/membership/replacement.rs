//! Hosts that are replaced without leaving, and `weft forget --failed`.

use serde_json::Value;
use weft_tests::testbed::{Host, Ran, Testbed, eventually, knows};

use super::fixture::{node_id, sees_failed, start, succeeds, weft};

/// Four default subnets, and a short reuse delay.
const CONFIG: &str = "rest_seconds = 1\ndefault4 = \"10.64.0.0/18\"\n";

/// Replaces a node, other than the second, by an empty one with the same name and address.
async fn replace(testbed: &mut Testbed, number: usize) {
    let (config, old) = (testbed.config(), node_id(&testbed.hosts[number]).await);
    let mut request = testbed.invitation().await;
    request.seeds[0].set_ip(testbed.hosts[1].address());
    let host = &mut testbed.hosts[number];
    host.kill();
    std::fs::remove_dir_all(host.data_dir()).expect("the data directory");
    start(host, &["--config", &config]).await;
    eventually("the host joins", async || host.client.join(&request).await.ok()).await;
    for host in &testbed.hosts {
        sees_failed(host, old).await;
    }
    testbed.has_voters(3).await;
}

/// Checks that status and doctor suggest this command, and no other that removes nodes.
fn suggests(host: &Host, command: &str) {
    for report in ["status", "doctor"].map(|line| weft(host, line).stdout) {
        let quoted = report.split('`').filter(|part| part.starts_with("weft forget"));
        let mut commands: Vec<_> = quoted.filter(|one| !one.ends_with("--dry-run")).collect();
        commands.dedup();
        assert_eq!(commands, [command], "{report}");
        assert!(["IPv4 addresses", "IPv4 subnets", "VNIs"].iter().all(|one| report.contains(one)));
    }
}

/// Repeats an allocation until it fails.
fn exhaust(host: &Host, line: &str) -> Ran {
    let mut results = (0..20).map(|serial| weft(host, &format!("{line}{serial}")));
    results.find(|ran| ran.code != 0).expect("the pool is exhausted")
}

mod tier_long {
    use super::*;

    #[tokio::test(flavor = "multi_thread")]
    async fn the_suggested_command_recovers_the_capacity_of_replaced_hosts() {
        let mut testbed = Testbed::configured(3, CONFIG).await;
        testbed.has_voters(3).await;
        weft(&testbed.hosts[0], "network create blue --subnet 10.66.0.0/28").done();
        knows(&testbed.hosts[1].client, "blue").await;
        for _ in 0..2 {
            replace(&mut testbed, 0).await;
        }
        replace(&mut testbed, 2).await;
        let host = &testbed.hosts[1];
        let command = "weft forget --failed";
        suggests(host, command);
        host.finds("capacity", "most of 10.66.0.0/28 in `blue`").await;

        let total = &weft(host, "status --json").json::<Value>()["failed_nodes"]["total"];
        let held =
            |key: &str, unit: &str| format!("(`h1`, `h1`, `h3`) hold {} {unit};", total[key]);
        let addresses = held("ipv4_addresses", "IPv4 addresses");
        exhaust(host, "endpoint create blue --name e").refuses(&[&addresses, command]);
        weft(host, "service create web --network blue").refuses(&[&addresses, command]);
        let subnets = held("ipv4_subnets", "default IPv4 subnets");
        exhaust(host, "network create n").refuses(&[&subnets, command]);

        for misuse in ["forget", "forget --failed h1", "forget --dry-run h3", "forget --dry-run"] {
            assert_eq!(weft(host, misuse).code, 2, "{misuse}");
        }
        let listed = weft(host, "forget --failed --dry-run");
        assert_eq!(
            listed.stdout.lines().filter(|row| row.starts_with("h1 ")).count(),
            2,
            "{listed:?}"
        );
        let forgot = weft(host, "forget --failed");
        assert_eq!((forgot.code, &forgot.stdout), (0, &listed.stdout), "{forgot:?}");

        testbed.has_all_capacity().await;
        for line in ["endpoint create blue", "network create red"] {
            succeeds(host, line).await;
        }
        assert!(
            ["status", "doctor"].iter().all(|line| !weft(host, line).stdout.contains("forget"))
        );
        assert!(weft(host, "forget --failed").stderr.contains("no node has failed"));
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn the_suggested_command_restores_a_lost_majority() {
        let mut testbed = Testbed::configured(3, CONFIG).await;
        testbed.has_voters(3).await;
        weft(&testbed.hosts[0], "network create blue").done();
        let ids = [node_id(&testbed.hosts[0]).await, node_id(&testbed.hosts[1]).await];
        testbed.hosts[..2].iter_mut().for_each(Host::kill);
        let (host, command) = (&testbed.hosts[2], "weft forget --failed --force");
        for id in ids {
            sees_failed(host, id).await;
        }
        host.finds("quorum", "1 of 3 voters reachable").await;
        suggests(host, command);
        weft(host, "forget --failed --json").refuses(&[command]);
        weft(host, "forget h1").refuses(&["no answer from `h2`", "majority of the voters"]);
        weft(host, "forget --failed --force").done();
        testbed.has_voters(1).await;
        testbed.has_all_capacity().await;
        host.finds_well("quorum").await;
    }
}
