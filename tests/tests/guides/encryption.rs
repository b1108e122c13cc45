//! The encryption guide, and the troubleshooting guide's check.

use weft_tests::testbed::{Capture, Machines, eventually};

use crate::page::{blocks, create_cluster};
use crate::shell::{assert_silent_doctor, paste, run, run_check};

const GUIDE: &str = "docs/guides/encryption.md";
const DOCKER_GUIDE: &str = "docs/guides/docker.md";

/// Starts the Docker guide's server in a network, with a page that a capture recognises.
fn serve(machines: &Machines, network: &str) {
    let [_, server, _] = blocks(DOCKER_GUIDE, "Create a network", "sh");
    run(machines, 0, &server.replace("blue", network));
    let write = "yes '<plaintext a><plaintext b>' | head -n 999 >/etc/page";
    run(machines, 0, &format!("docker exec web sh -c \"{write}\""));
}

/// Returns whether the second host's capture can read the page that its container downloads.
async fn is_readable(machines: &Machines, network: &str) -> bool {
    let [_, _, client] = blocks(DOCKER_GUIDE, "Create a network", "sh");
    let client = client.replace("blue", network).replace("hostname", "page");
    let capture = Capture::on(&machines.testbed.hosts[1].namespace);
    let is_complete =
        async || (machines.sh(1, &client).stdout.lines().count() == 999).then_some(());
    eventually("the client downloads the page", is_complete).await;
    !capture.end().labels.is_empty()
}

/// Runs a `console` block's command, which must print the block's other lines.
fn assert_output(machines: &Machines, block: &str) {
    let (command, shown) = block.split_once('\n').expect("a command");
    assert_eq!(run(machines, 0, command.trim_start_matches("$ ")), shown);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_running_cluster_is_encrypted() {
    let machines = Machines::boot_with_agents(2, "28").await;
    for machine in 0..2 {
        run(&machines, machine, "systemctl daemon-reload; systemctl start weft");
    }
    let [init] = blocks(GUIDE, "Opt out", "sh");
    let [cluster] = blocks("docs/guides/install.md", "Create the cluster", "sh");
    paste(&machines, 0, &cluster.replace("weft init\n", &init));
    let [install] = blocks(GUIDE, "Hosts without the kernel module", "sh");
    (0..2).for_each(|machine| drop(run(&machines, machine, &install)));
    let [create] = blocks(GUIDE, "Encrypt a new network", "sh");
    run(&machines, 0, &create);
    serve(&machines, "payments");
    assert!(!is_readable(&machines, "payments").await);
    run(&machines, 0, "docker rm --force web");

    let [create, _, _] = blocks(DOCKER_GUIDE, "Create a network", "sh");
    run(&machines, 0, &create);
    serve(&machines, "blue");
    assert!(is_readable(&machines, "blue").await);
    let [one, all] = blocks(GUIDE, "Encrypt running networks", "console");
    assert_output(&machines, &one);
    assert!(!is_readable(&machines, "blue").await);
    assert_output(&machines, &all);

    let [check] = blocks(GUIDE, "Check the tunnels", "sh");
    let listed = run_check(&machines, 0, &check);
    assert_eq!(listed.matches("overlay-encrypted").count(), 2, "{listed}");
    let [check] = blocks("docs/guides/troubleshooting.md", "Check the fix", "sh");
    assert_silent_doctor(&machines, 1, &check);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_new_cluster_encrypts_by_default() {
    let machines = Machines::boot_with_agents(2, "28").await;
    create_cluster(&machines);
    let [create, _, _] = blocks(DOCKER_GUIDE, "Create a network", "sh");
    run(&machines, 0, &create);
    serve(&machines, "blue");
    assert!(!is_readable(&machines, "blue").await);
}
