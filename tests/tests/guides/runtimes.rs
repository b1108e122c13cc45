//! The guides to podman and Nomad.

use weft_tests::testbed::web::is_published;
use weft_tests::testbed::{Machines, eventually};

use crate::page::{blocks, install};
use crate::shell::{assert_silent_doctor, paste, save};

async fn cluster() -> Machines {
    let machines = Machines::boot(2).await;
    (0..2).for_each(|machine| install(&machines, machine));
    machines.sh(0, "weft init; weft token -o token").done();
    machines.copy("token", 0, 1);
    let first = machines.testbed.hosts[0].address();
    machines.sh(1, &format!("weft join --token-file token {first}")).done();
    machines
}

/// Runs a block that ends in `weft doctor` on the second machine, and compares its output.
fn check(machines: &Machines, block: &str, output: &str) {
    let (commands, doctor) = block.trim_end().rsplit_once('\n').expect("several lines");
    let expected = output.strip_suffix("ok  all checks passed\n").expect("a silent doctor");
    let printed = paste(machines, 1, commands);
    assert!(printed.ends_with(expected), "{printed}");
    (0..2).for_each(|machine| assert_silent_doctor(machines, machine, doctor));
}

async fn await_docker_network(machines: &Machines) {
    let exists = async || (machines.sh(1, "docker network inspect blue").code == 0).then_some(());
    eventually("Docker has the network", exists).await;
}

async fn await_port(machines: &Machines, port: u16, hostname: &str) {
    let [first, _, client] = &machines.testbed.hosts[..] else { panic!("three hosts") };
    is_published(client, (first.address(), port).into(), hostname).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn podman_containers_are_connected_as_the_guide_says() {
    const PAGE: &str = "docs/guides/podman.md";
    let machines = cluster().await;
    (0..2).for_each(|machine| machines.install_podman(machine));
    let [server, client] = blocks(PAGE, "Connect containers", "sh");
    let [output] = blocks(PAGE, "Connect containers", "text");
    paste(&machines, 0, &server);
    check(&machines, &client, &output);

    let [share, client] = blocks(PAGE, "Add Docker hosts", "sh");
    paste(&machines, 0, &share);
    await_docker_network(&machines).await;
    assert_eq!(paste(&machines, 1, &client), "web\n");

    for (heading, port, name) in
        [("Publish ports", 8080, "site"), ("Load-balance a service", 9000, "web")]
    {
        let [commands] = blocks(PAGE, heading, "sh");
        paste(&machines, 0, &commands);
        await_port(&machines, port, name).await;
    }

    let [network, container] = blocks(PAGE, "Start containers at boot", "ini");
    save(&machines, 0, "/etc/containers/systemd/blue.network", &network);
    save(&machines, 0, "/etc/containers/systemd/shop.container", &container);
    let [start] = blocks(PAGE, "Start containers at boot", "sh");
    paste(&machines, 0, &start);
    assert_eq!(paste(&machines, 1, &client.replace("//web", "//shop")), "shop\n");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_nomad_job_is_reachable_as_the_guide_says() {
    const PAGE: &str = "docs/guides/nomad.md";
    let machines = cluster().await;
    machines.install_nomad(0).await;
    let [plugin] = blocks(PAGE, "Install the plugin", "sh");
    paste(&machines, 0, &plugin);
    machines.await_nomad(0).await;
    let [job] = blocks(PAGE, "Run a job", "hcl");
    save(&machines, 0, "shop.hcl", &job);
    let [run, client] = blocks(PAGE, "Run a job", "sh");
    let [output] = blocks(PAGE, "Run a job", "text");
    paste(&machines, 0, &run);
    await_docker_network(&machines).await;
    check(&machines, &client, &output);
    await_port(&machines, 8080, "front").await;
}
