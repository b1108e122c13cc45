//! The short guides that build on the network `blue`: Docker, DNS, services and CNI.

use weft_tests::testbed::{Machines, eventually};

use crate::page::{blocks, create_cluster};
use crate::shell::{run, run_check, save};
use crate::ssh;

const DOCKER: &str = "docs/guides/docker.md";
const DNS: &str = "docs/guides/dns.md";
const SERVICES: &str = "docs/guides/services.md";
const CNI: &str = "docs/guides/cni.md";

#[tokio::test(flavor = "multi_thread")]
async fn each_guide_passes_its_check_after_the_guides_that_it_assumes() {
    let machines = Machines::boot_with_agents(2, "28").await;
    ssh::connect(&machines, 2);
    create_cluster(&machines);
    let [check] = blocks("docs/guides/install.md", "Check the cluster", "sh");
    assert_eq!(run_check(&machines, 0, &check).matches(" alive ").count(), 2);

    follow_docker(&machines);
    follow_dns(&machines);
    follow_services(&machines).await;
    follow_cni(&machines);
}

fn follow_docker(machines: &Machines) {
    let [create, server, client] = blocks(DOCKER, "Create a network", "sh");
    run(machines, 0, &(create + &server));
    run(machines, 1, &client);
    let [check] = blocks(DOCKER, "Check the result", "sh");
    let listed = run_check(machines, 1, &check);
    assert!(listed.lines().any(|line| line.starts_with("web ") && line.contains(" h1 ")));
    let [gateway] = blocks(DOCKER, "Choose a gateway mode", "sh");
    run(machines, 0, &gateway);
}

fn follow_dns(machines: &Machines) {
    let [check] = blocks(DNS, "Check a name", "sh");
    let printed = run(machines, 1, &check);
    let address = printed.lines().next().expect("an address");
    let reply = format!("bytes from {address}:");
    assert!(printed.contains(&reply), "{printed}");
    let [namespace] = blocks(DNS, "Namespaces and CNI containers", "sh");
    run(machines, 1, "ln -s busybox /usr/bin/ping");
    assert!(run(machines, 1, &namespace).contains(&reply));
}

async fn follow_services(machines: &Machines) {
    let [file] = blocks(SERVICES, "Load-balance a service", "yaml");
    let [start] = blocks(SERVICES, "Load-balance a service", "sh");
    let [publish] = blocks(SERVICES, "Publish a port", "yaml");
    let labels = file.split_inclusive('\n').find(|line| line.contains("labels:")).expect("labels");
    for file in [file.clone(), file.replace(labels, &publish)] {
        for host in 0..2 {
            save(machines, host, "compose.yml", &file);
            run(machines, host, &start);
        }
    }
    let [check] = blocks(SERVICES, "Check the result", "sh");
    for host in 0..2 {
        let name = run(machines, host, "docker compose exec web hostname");
        eventually("the port reaches the host's backend", async || {
            let printed = machines.sh(0, &check).stdout;
            (printed.contains("2/2 healthy") && printed.ends_with(&name)).then_some(())
        })
        .await;
    }
    let [expose] = blocks(SERVICES, "Expose a network to a host", "sh");
    run(machines, 0, &format!("{expose}curl -sm 10 http://$(weft resolve web)/hostname"));
}

fn follow_cni(machines: &Machines) {
    let [install] = blocks(CNI, "Install the plugin", "sh");
    let [attach, detach] = blocks(CNI, "Check the plugin", "sh");
    run(machines, 0, &install);
    let printed = run(machines, 0, &attach);
    assert!(printed.lines().last().is_some_and(|line| line.contains(" h1 ")), "{printed}");
    run(machines, 0, &detach);
}
