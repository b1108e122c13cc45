//! The work of an agent with many networks, as its log counts it.

use std::ops::Range;

use weft_api::control::NetworkCreate;
use weft_tests::testbed::{Host, Sandbox, Testbed, eventually};

const LOG: [&str; 2] = ["--log", "info,weft_agent=debug,weft_datapath::filters=trace"];
const FEW: usize = 8;
const MANY: usize = 48;

async fn add_networks(testbed: &Testbed, numbers: Range<usize>) -> Vec<Sandbox> {
    let mut sandboxes = Vec::new();
    for name in numbers.map(|number| format!("n{number}")) {
        testbed.hosts[0].client.create_network(&NetworkCreate::named(&name)).await.expect("create");
        sandboxes.push(testbed.attach(0, &name, "first").await.0);
    }
    sandboxes
}

/// Returns the last field of each line with this message.
fn counts(log: &str, message: &str) -> Vec<usize> {
    let lines = log.split_inclusive('\n').filter(|line| line.contains(message));
    lines.filter_map(|line| line.strip_suffix('\n')?.rsplit_once('=')?.1.parse().ok()).collect()
}

/// Restarts the agent, and returns the netlink messages of its start and of its first scan.
async fn restart(host: &mut Host) -> [usize; 2] {
    host.stop();
    let offset = host.log().len();
    host.start(&LOG);
    host.is_one_of(1).await;
    let first = |message| counts(&host.log()[offset..], message).first().copied();
    let both = async || Some([first("start complete")?, first("scan complete")?]);
    let messages = eventually("the agent has scanned the kernel", both).await;
    assert!(!host.log()[offset..].contains("repaired"), "the restore leaves nothing to repair");
    messages
}

mod tier_long {
    use super::*;

    #[tokio::test]
    async fn restarts_and_scans_grow_linearly_and_an_attach_updates_one_network() {
        let mut testbed = Testbed::cluster(1).await;
        let mut sandboxes = add_networks(&testbed, 0..FEW).await;
        let few = restart(&mut testbed.hosts[0]).await;
        sandboxes.extend(add_networks(&testbed, FEW..MANY).await);
        let many = restart(&mut testbed.hosts[0]).await;
        // The margin allows for a restore whose operations arrive in more batches.
        let is_linear = |at: usize| many[at] / MANY <= few[at] / FEW * 5 / 4;
        assert!(is_linear(0) && is_linear(1), "{few:?} messages for {FEW}, {many:?} for {MANY}");

        // A scan updates all networks, and can coincide with an attach.
        let mut updated = Vec::new();
        for number in 0..5 {
            let offset = testbed.hosts[0].log().len();
            sandboxes.push(testbed.attach(0, &format!("n{number}"), "second").await.0);
            updated.push(counts(&testbed.hosts[0].log()[offset..], "updating eBPF programs"));
        }
        assert!(updated.contains(&vec![1]), "{updated:?}");
    }

    #[tokio::test]
    async fn a_restart_restores_the_rules_that_only_some_networks_have_lost() {
        let mut testbed = Testbed::cluster(1).await;
        let outside = testbed.add_host().await;
        let sandboxes = add_networks(&testbed, 0..FEW).await;
        testbed.hosts[0].stop();
        let delete_half = "nft -a list chain inet weft postrouting | grep masquerade \
            | awk 'NR % 2 { print $NF }' | xargs -n 1 nft delete rule inet weft postrouting handle";
        testbed.hosts[0].run("sh", &["-ec", delete_half]);
        testbed.hosts[0].start(&[]);
        testbed.hosts[0].answers().await;
        let rules = testbed.hosts[0].nft("list chain inet weft postrouting").stdout;
        assert_eq!(rules.matches("masquerade").count(), FEW, "{rules}");
        for sandbox in sandboxes {
            sandbox.reaches(&[testbed.hosts[outside].address()]).await;
        }
    }
}
