//! The NAT guide: a Compose project and a Swarm on a public host and two homes, which have the same
//! LAN address and no direct path.

use std::time::Duration;

use weft_tests::testbed::{Internet, Machines, Nat, Site, eventually_within};

use crate::page::{blocks, install};
use crate::shell::{assert_silent_doctor, save};
use crate::ssh;

const GUIDE: &str = "docs/guides/nat.md";
const STACK_GUIDE: &str = "docs/guides/getting-started.md";
const PUBLIC: usize = 0;
const HOMES: [usize; 2] = [1, 2];
const ALL: [usize; 3] = [0, 1, 2];
/// The timeout for a Swarm to start a task, and for a host to boot.
const TIMEOUT: Duration = Duration::from_secs(180);

#[tokio::test(flavor = "multi_thread")]
async fn hosts_behind_nat_run_a_compose_project_and_a_swarm() {
    let home = Site::behind(Nat::Symmetric);
    let (testbed, mut internet) = Internet::build(&[Site::public(), home, home]).await;
    let mut machines = Machines::boot_on(testbed).await;
    let public = internet.public_address(PUBLIC).to_string();
    ALL.into_iter().for_each(|machine| install(&machines, machine));
    let [init] = blocks(GUIDE, "Prepare a public host", "sh");
    machines.sh(PUBLIC, &init).done();
    let [join] = blocks(GUIDE, "Join", "sh");
    for home in ["h2", "h3"] {
        remotely(&machines, &join.replace("h2", home));
    }
    let [members] = blocks(GUIDE, "Check the paths", "sh");
    let relayed = format!("{} | grep 'h3 .* relay h1'", members.trim());
    eprintln!("{}", succeeds(&machines, HOMES[0], &format!("{relayed}; {members}")).await);
    succeeds(&machines, HOMES[0], "weft doctor --verbose | grep 'relayed by `h1`.*not direct'")
        .await;

    let [file] = blocks(STACK_GUIDE, "Deploy the stack", "yaml");
    HOMES.into_iter().for_each(|home| save(&machines, home, "compose.yml", &file));
    let [deploy] = blocks(GUIDE, "Run containers", "sh");
    remotely(&machines, &deploy);
    let request =
        format!("busybox timeout 5 busybox wget -q -O - http://{public}:8080 | grep Hello");
    succeeds(&machines, HOMES[0], &request).await;
    assert_silent_doctor(&machines, PUBLIC, "weft doctor --cluster");
    for home in HOMES {
        machines.sh(home, "docker compose -p shop down --timeout 0").done();
    }

    let [swarm] = blocks(GUIDE, "Add a Swarm worker", "sh");
    let swarm = swarm.replace("192.0.2.1", &public);
    remotely(&machines, &swarm);
    let server = "weft network create stack --docker
        docker run --detach --network stack --name first busybox httpd -f -h /bin";
    machines.sh(PUBLIC, server).done();
    for line in swarm.lines().filter(|line| line.contains("h2")) {
        remotely(&machines, &line.replace("h2", "h3"));
    }
    // In its join, Docker's gossip has learnt that h1 uses the network. The first container then
    // waits for a connection from h1, for longer than `docker run` does.
    machines.sh(HOMES[1], "docker run --rm --network stack busybox true").done();
    let services = "for node in h2 h3; do
            docker service create --detach --no-resolve-image --network stack --name on-$node \
                --constraint node.hostname==$node busybox httpd -f -h /bin
        done";
    machines.sh(PUBLIC, services).done();
    let download = "docker exec $(docker ps --quiet --filter name=on-h2) \
        sh -c 'timeout 20 wget -q -O - http://on-h3/busybox | cmp - /bin/busybox'";
    succeeds(&machines, HOMES[0], download).await;

    machines.power_off(HOMES[1]);
    internet.renumber(HOMES[1]);
    machines.power_on(HOMES[1]).await;
    succeeds(&machines, HOMES[0], download).await;

    let in_overlay = "docker network create --driver overlay old
        docker service create --detach --no-resolve-image --network old --name stranded \
            --endpoint-mode dnsrr --constraint node.hostname==h2 busybox httpd -f -h /bin";
    machines.sh(PUBLIC, in_overlay).done();
    succeeds(&machines, HOMES[0], "weft doctor | grep 'overlay `old`.*`stranded`'").await;

    let rules = "nft list table inet weft-swarm";
    machines.sh(HOMES[1], rules).done();
    machines.sh(PUBLIC, &format!("! {rules}")).done();
    machines.sh(HOMES[1], "docker swarm leave").done();
    succeeds(&machines, HOMES[1], &format!("! {rules}")).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_new_public_host_replaces_the_lost_one() {
    const NEW: usize = 3;
    let home = Site::behind(Nat::Symmetric);
    let (testbed, _internet) = Internet::build(&[Site::public(), home, home, Site::public()]).await;
    let mut machines = Machines::boot_on(testbed).await;
    (0..=NEW).for_each(|machine| install(&machines, machine));
    ssh::connect(&machines, NEW + 1);
    let [init] = blocks(GUIDE, "Prepare a public host", "sh");
    machines.sh(PUBLIC, &init).done();
    let [join] = blocks(GUIDE, "Join", "sh");
    remotely(&machines, &(join.clone() + &join.replace("h2", "h3")));
    machines.sh(PUBLIC, "weft network create shop --docker").done();
    let server = "docker run --detach --network shop --name api busybox httpd -f -h /bin";
    machines.sh(HOMES[0], server).done();
    machines
        .sh(HOMES[1], "docker run --detach --network shop --name web busybox sleep 9999")
        .done();
    let download = "docker exec web timeout 5 wget -q -O /dev/null http://api/busybox";
    succeeds(&machines, HOMES[1], download).await;

    machines.power_off(PUBLIC);
    for home in HOMES {
        succeeds(&machines, home, "[ $(weft members | grep -c ' failed ') = 2 ]").await;
    }
    let [join, finish] = blocks(GUIDE, "Replace the last public host", "sh");
    machines.sh(HOMES[0], &join).done();
    remotely(&machines, &finish);
    succeeds(&machines, HOMES[1], download).await;
    succeeds(&machines, NEW, "weft members | grep -c ' alive ' | grep 3").await;
    // The warnings about the outage's lost probes need time to end.
    succeeds(&machines, NEW, "weft doctor --cluster | grep '^ok  '").await;

    // Nothing depends on the SSH connection, which has ended.
    machines.power_off(NEW);
    succeeds(&machines, HOMES[1], &format!("! {download}")).await;
    machines.power_on(NEW).await;
    succeeds(&machines, HOMES[1], download).await;
}

/// Runs lines of the form `ssh h1 COMMAND | ssh h2 COMMAND`. SSH cannot reach the homes.
fn remotely(machines: &Machines, block: &str) {
    for line in block.lines() {
        let mut previous = None;
        for stage in line.split(" | ") {
            let (host, command) = stage["ssh h".len()..].split_once(' ').expect("a command");
            let machine = host.parse::<usize>().expect("a host") - 1;
            match previous.replace(machine) {
                Some(source) => machines.copy("output", source, machine),
                None => machines.sh(machine, ": >output").done(),
            }
            let script =
                format!("mv output input; cat input | {} >output", command.trim_matches('\''));
            let ran = machines.sh(machine, &script);
            eprint!("{stage}\n{}", ran.stderr);
            ran.done();
            assert!(!ran.stderr.contains("members' addresses"), "the homes' addresses can change");
        }
    }
}

async fn succeeds(machines: &Machines, machine: usize, script: &str) -> String {
    let output = async || Some(machines.sh(machine, script)).filter(|ran| ran.code == 0);
    eventually_within(TIMEOUT, script, output).await.stdout
}
