//! Runs the commands of the maintenance guide's recovery table, one test for each row.

mod swarm;

use std::path::Path;

use weft_api::NodeId;
use weft_api::control::MemberState;
use weft_tests::testbed::{Host, Ran, Testbed, addresses, eventually, knows};

/// Lists the code spans of a text.
fn code_spans(text: &str) -> Vec<String> {
    text.split('`').skip(1).step_by(2).map(str::to_owned).collect()
}

/// Returns the commands of the table's row with this first cell.
fn commands<const N: usize>(row: &str) -> [String; N] {
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("../docs/guides/maintenance.md");
    let guide = std::fs::read_to_string(path).expect("the guide");
    let cells = guide.lines().find_map(|line| line.strip_prefix(&format!("| {row} |")));
    let spans = code_spans(cells.expect("the row"));
    spans.try_into().unwrap_or_else(|all| panic!("{row}: not {N} commands: {all:?}"))
}

/// Runs a line that starts with `weft`.
fn weft(host: &Host, line: &str) -> Ran {
    let arguments = line.strip_prefix("weft ").expect("a command of Weft");
    host.weft(&Vec::from_iter(arguments.split(' ')))
}

async fn node_id(host: &Host) -> NodeId {
    host.client.status().await.expect("a status").node.expect("a member")
}

async fn sees_failed(host: &Host, count: usize) {
    eventually(&format!("{} lists {count} failed nodes", host.name), async || {
        let members = host.client.members().await.ok()?;
        let failed = members.iter().filter(|member| member.state == MemberState::Failed);
        (failed.count() == count).then_some(())
    })
    .await;
}

/// Starts three nodes, of which the last has created the network `blue` and owns most of it.
async fn cluster() -> Testbed {
    let testbed = Testbed::cluster(3).await;
    testbed.has_voters(3).await;
    weft(&testbed.hosts[2], "weft network create blue").done();
    knows(&testbed.hosts[0].client, "blue").await;
    testbed
}

/// Checks that no failed node remains, and that new containers on two hosts reach each other.
async fn has_recovered(testbed: &Testbed, other: usize) {
    sees_failed(&testbed.hosts[0], 0).await;
    testbed.has_all_capacity().await;
    let (near, _) = testbed.attach(0, "blue", "near").await;
    let (_far, far) = testbed.attach(other, "blue", "far").await;
    near.reaches(&addresses(&far)).await;
}

mod tier_long {
    use super::*;

    #[tokio::test(flavor = "multi_thread")]
    async fn one_host_is_lost() {
        let mut testbed = cluster().await;
        testbed.hosts[2].kill();
        sees_failed(&testbed.hosts[0], 1).await;
        sees_failed(&testbed.hosts[1], 1).await;
        let [forget] = commands("One host is lost");
        weft(&testbed.hosts[0], &forget.replace("NODE", "h3")).done();
        has_recovered(&testbed, 1).await;
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn most_hosts_are_lost() {
        let mut testbed = cluster().await;
        testbed.hosts[1..].iter_mut().for_each(Host::kill);
        sees_failed(&testbed.hosts[0], 2).await;
        let [list, forget] = commands("Most hosts are lost");
        assert!(weft(&testbed.hosts[0], &list).stdout.contains("h3"));
        weft(&testbed.hosts[0], &forget).done();
        let new = testbed.add_host().await;
        testbed.hosts[new].start(&[]);
        testbed.hosts[new].answers().await;
        testbed.join(new).await;
        testbed.settled().await;
        has_recovered(&testbed, new).await;
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_host_is_restored_from_a_backup() {
        let mut testbed = cluster().await;
        let (old, file) = (node_id(&testbed.hosts[2]).await, testbed.hosts[2].data_dir());
        let file = file.join("weft.redb");
        testbed.hosts[2].stop();
        let backup = std::fs::read(&file).expect("the state file");
        testbed.hosts[2].start(&[]);
        testbed.settled().await;
        let (client, _) = testbed.attach(0, "blue", "client").await;
        let (_later, later) = testbed.attach(2, "blue", "later").await;
        client.reaches(&addresses(&later)).await;
        testbed.hosts[2].stop();
        std::fs::write(&file, backup).expect("a file");
        testbed.hosts[2].start(&[]);
        testbed.hosts[2].answers().await;
        testbed.hosts[2].finds("alarm", "was rolled back or cloned").await;
        for host in &testbed.hosts {
            sees_failed(host, 1).await;
        }
        testbed.settled().await;

        let [list, forget] = commands("A host is restored from a backup");
        assert!(weft(&testbed.hosts[0], &list).stdout.contains(&old.short()));
        weft(&testbed.hosts[0], &forget.replace("ID", &old.short())).done();
        has_recovered(&testbed, 2).await;
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_host_is_stolen() {
        let mut testbed = cluster().await;
        let [token, invitation] = ["token", "invitation"].map(|name| testbed.path(name));
        weft(&testbed.hosts[2], &format!("weft token -o {}", token.display())).done();
        let [evict, invite] = commands("A host is stolen");
        weft(&testbed.hosts[0], &evict.replace("NODE", "h3")).done();
        testbed.hosts[2].kill();

        let new = testbed.add_host().await;
        testbed.hosts[new].start(&[]);
        testbed.hosts[new].answers().await;
        let seed = testbed.hosts[0].address();
        let join = |file: &Path| {
            weft(&testbed.hosts[new], &format!("weft join --token-file {} {seed}", file.display()))
        };
        join(&token).refuses(&["hint: "]);
        std::fs::write(&invitation, weft(&testbed.hosts[0], &invite).line()).expect("a file");
        join(&invitation).done();
        testbed.settled().await;
        has_recovered(&testbed, new).await;
    }
}
