//! Policies in a network that grows.

use weft_tests::testbed::policy::{Sink, send};
use weft_tests::testbed::{Host, Testbed, eventually, weft_binary};

use super::fixture::{Fixture, POLICY, PORT, weft};

async fn records(host: &Host, text: &str) {
    eventually(text, async || weft(host, "events").stdout.contains(text).then_some(())).await;
}

/// Returns a policy that exceeds a limit once the container `late` exists.
fn large_policy() -> String {
    let clients: Vec<_> = (0..1500).map(|n| format!("172.20.{}.{}/32", n / 250, n % 250)).collect();
    let ports: Vec<_> = (1..=1500).map(|number| 2 * number).collect();
    let large = format!("}}, {{from: {clients:?}, to: name:late, ports: {ports:?}}}]");
    POLICY.replace("}]", &large)
}

/// Returns the bytes that an agent has written to files and pipes.
fn bytes_written(host: &Host) -> u64 {
    let counters = std::fs::read_to_string(format!("/proc/{}/io", host.process_id()));
    let counters = counters.expect("the agent's I/O counters");
    let count = counters.lines().find_map(|line| line.strip_prefix("wchar: ")?.parse().ok());
    count.expect("a count")
}

mod tier_long {
    use super::*;

    #[tokio::test(flavor = "multi_thread")]
    async fn an_oversized_policy_keeps_its_verdicts_after_an_upgrade() {
        let testbed = Testbed::cluster_of_last_release(2).await;
        let mut fixture = Fixture::on(testbed, 1).await;
        let (mut sink, to) = (Sink::on(fixture.db.namespace(), PORT), fixture.db.at(PORT));
        let gone = fixture.testbed.container(1, "gone", "blue -o weft.label.role=web");
        fixture.host().enforce(&large_policy());
        let _late = fixture.testbed.container(1, "late", "blue");
        fixture.testbed.upgrade_to(&weft_binary()).await;
        fixture.testbed.hosts[1].finds("policy", "more than").await;

        // A container that reuses an allowed container's address inherits nothing.
        fixture.testbed.hosts[1].detach("gone").await;
        let reuser =
            fixture.testbed.container(1, "reuser", &format!("blue --ip {}", gone.addresses[0]));
        send(reuser.namespace(), to, "reuser");
        send(fixture.intruder.namespace(), to, "intruder");
        assert_eq!(fixture.leaks(&mut sink).await, [""; 0]);
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_policy_that_outgrows_a_limit_keeps_its_verdicts_across_restarts() {
        let mut fixture = Fixture::new().await;
        let (mut sink, to) = (Sink::on(fixture.db.namespace(), PORT), fixture.db.at(PORT));
        fixture.host().enforce(&large_policy());

        // The first start finds the limit newly exceeded, and the second finds it still exceeded.
        fixture.testbed.hosts[1].kill();
        let _late = fixture.testbed.container(0, "late", "blue");
        for is_first in [true, false] {
            if !is_first {
                fixture.testbed.hosts[1].kill();
            }
            fixture.testbed.hosts[1].start(&[]);
            fixture.testbed.settled().await;
            fixture.testbed.hosts[1].finds("policy", "more than").await;
            send(fixture.intruder.namespace(), to, "intruder");
            assert_eq!(fixture.leaks(&mut sink).await, [""; 0]);
        }
        let event = "last good policy table: the network's policies match more than 2000000 comb";
        records(fixture.host(), event).await;
        assert!(weft(fixture.host(), "policy ls").stderr.contains("more than 2000000"));
        fixture.host().detach("late").await;
        records(fixture.host(), "uses its current policies again").await;
        assert_eq!(weft(fixture.host(), "policy ls").stderr, "");
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_peers_new_container_causes_no_more_writes_in_a_larger_network() {
        let fixture = Fixture::new().await;
        fixture.host().enforce(POLICY);
        let (observer, mut containers, mut costs) =
            (&fixture.testbed.hosts[1], Vec::new(), Vec::new());
        let mut sink = Sink::on(fixture.db.namespace(), PORT);
        for number in 0..30 {
            let (name, before) = (format!("{number:c>60}"), bytes_written(observer));
            let new = fixture.testbed.container(0, &name, "blue -o weft.label.role=web");
            eventually("the observer admits the container", async || {
                send(new.namespace(), fixture.db.at(PORT), &name);
                (sink.count(&name) > 0).then_some(())
            })
            .await;
            costs.push(bytes_written(observer) - before);
            containers.push(new);
        }
        // The median ignores the periodic writes.
        let [first, last] = [0, 23].map(|start| *costs[start..start + 7].select_nth_unstable(3).1);
        assert!(last < 2 * first, "{costs:?}");
    }
}
