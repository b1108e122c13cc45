//! The README, and the guides to Docker and to services.

use weft_tests::testbed::{Machines, eventually};

use crate::page::{blocks, install};
use crate::shell::{paste, save};

#[tokio::test(flavor = "multi_thread")]
async fn two_docker_hosts_are_connected_as_the_readme_and_the_guides_say() {
    let machines = Machines::boot(2).await;
    let hostname = |container: &str| machines.sh(0, &format!("docker exec {container} hostname"));
    let [_, quick_start] = blocks("README.md", "Connect two Docker hosts", "sh");
    (0..2).for_each(|machine| install(&machines, machine));
    assert!(quick_start.lines().count() <= 5, "{quick_start}");
    let printed = paste(&machines, 0, &quick_start);
    assert!(printed.ends_with(&hostname("hello").stdout), "{printed:?}");

    let [create, server, client] = blocks("docs/guides/docker.md", "Create a network", "sh");
    machines.sh(0, &create).done();
    machines.sh(0, &server).done();
    assert_eq!(machines.sh(1, &client).line(), hostname("web").line());

    machines.sh(0, "docker rm --force web").done();
    // One backend comes from the guide's Compose file, and one from the reference's commands.
    let [file] = blocks("docs/guides/services.md", "Load-balance a service", "yaml");
    save(&machines, 0, "compose.yml", &file);
    machines.sh(0, "docker compose up --detach").done();
    let exists = async || (machines.sh(1, "weft service ls | grep web").code == 0).then_some(());
    eventually("the label creates the service", exists).await;
    let [service] = blocks("docs/reference/services.md", "Create a service with a command", "sh");
    machines.sh(1, &service).done();
    let fetch = "for _ in $(seq 30); do wget -q -O - http://web/hostname; done | sort -u | wc -l";
    let fetch = format!("docker run --rm --network blue busybox sh -c '{fetch}'");
    let both = async || (machines.sh(1, &fetch).line() == "2").then_some(());
    eventually("both backends respond", both).await;

    // Run a trace, to check that the agent's systemd unit allows packet captures and reading the
    // containers' files.
    machines.sh(0, "docker run --detach --name app --network blue busybox sleep 600").done();
    let is_ok =
        async || machines.sh(1, "weft trace app web:80").stdout.starts_with("OK").then_some(());
    eventually("the trace succeeds", is_ok).await;

    // `weft doctor` must not start a stopped engine through systemd's socket activation.
    machines.sh(0, "docker rm --force app; systemctl stop docker.service").done();
    let shown = machines.sh(1, "weft doctor --cluster").stdout;
    assert!(shown.contains("the engine is stopped"), "{shown}");
    assert_eq!(machines.sh(0, "systemctl is-active docker.service").stdout.trim(), "inactive");
}
