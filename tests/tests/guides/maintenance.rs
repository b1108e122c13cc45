//! The routine tasks of the maintenance and monitoring guides. `docker::recovery` runs the table of
//! disasters.

use std::time::Duration;

use weft_tests::testbed::{Machines, eventually, eventually_within};

use crate::page::{blocks, create_cluster};
use crate::shell::{run, run_check};
use crate::ssh;

const GUIDE: &str = "docs/guides/maintenance.md";
const MONITORING: &str = "docs/guides/monitoring.md";
/// Doctor judges the last 64 gossip probes. This is their duration, with a margin.
const PROBE_WINDOW: Duration = Duration::from_secs(180);

async fn succeeds(machines: &Machines, script: &str) {
    eventually(script, async || (machines.sh(0, script).code == 0).then_some(())).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn hosts_are_added_reset_and_forgotten_and_the_key_is_rotated() {
    let mut machines = Machines::boot_with_agents(3, "28").await;
    ssh::connect(&machines, 3);
    create_cluster(&machines);
    run(&machines, 2, "systemctl daemon-reload; systemctl start weft");
    let [join, provision] = blocks(GUIDE, "Add a host", "sh");
    let join = join.replace("new-host", "h3");
    run(&machines, 0, &join);
    let last_id = " $(weft invite ls | tail -n 1 | cut -d' ' -f1) ";
    run(&machines, 0, &provision.replace(" ID ", last_id));

    let [rotate] = blocks(GUIDE, "Rotate the cluster key", "sh");
    let (rotate, remove) = rotate.trim_end().rsplit_once('\n').expect("several lines");
    run(&machines, 0, rotate);
    let old_key = "$(weft key ls | grep accepted | cut -d' ' -f1)";
    succeeds(&machines, &remove.replace("OLD", old_key)).await;

    let [forget] = blocks(GUIDE, "Forget a dead node", "sh");
    let (by_name, all_failed) = forget.split_once('\n').expect("several lines");
    let has_failed_node = "weft members | grep ' failed '";
    let [reset] = blocks(GUIDE, "Start again as a new node", "sh");
    run(&machines, 2, &reset);
    run(&machines, 0, &join);
    succeeds(&machines, has_failed_node).await;
    run(&machines, 0, all_failed);
    machines.power_off(2);
    succeeds(&machines, has_failed_node).await;
    run(&machines, 0, &by_name.replace("node-c", "h3"));
    let has_forgotten = async || {
        tokio::time::sleep(Duration::from_secs(2)).await;
        (!machines.sh(0, "weft doctor --cluster").stdout.contains("probes")).then_some(())
    };
    eventually_within(PROBE_WINDOW, "doctor no longer counts lost probes", has_forgotten).await;
    let [check] = blocks(GUIDE, "Check the cluster", "sh");
    assert_eq!(run_check(&machines, 0, &check).matches(" alive ").count(), 2);

    let address = machines.testbed.hosts[0].address().to_string();
    let [setting] = blocks(MONITORING, "Enable metrics", "toml");
    let [read] = blocks(MONITORING, "Check the metrics", "sh");
    let enable = format!("cat >>/etc/weft/weft.toml <<'END'\n{setting}END\nsystemctl restart weft");
    run(&machines, 0, &enable.replace("192.0.2.1", &address));
    let read = read.replace("192.0.2.1", &address);
    let has_two = async || machines.sh(1, &read).stdout.ends_with(" 2\n").then_some(());
    eventually("the metric counts both hosts", has_two).await;
}
