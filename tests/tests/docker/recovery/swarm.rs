//! A Swarm loses its leader or all its managers, and is rebuilt.

use std::time::{Duration, Instant};

use serde_json::{Value, json};
use weft_api::control::CheckStatus;
use weft_tests::testbed::{Docker, Host, IMAGE, Ran, Role, eventually, eventually_within};

use super::{code_spans, commands, sees_failed, weft};
use crate::adoption::package::set_up;

/// Covers a Swarm's election, and its wait for a node that does not respond.
const FAILOVER: Duration = Duration::from_secs(150);
const CREATE: &str = "weft network create shop --docker";
const DEPLOY: &str = "docker stack deploy -c stack.yml shop";
const LEAVE: &str = "docker swarm leave --force";
const INIT: &str = "docker swarm init --advertise-addr ADDRESS";
/// The stack's external network, and the network that the stack creates.
const NETWORKS: [&str; 2] = ["shop", "shop_own"];

/// Runs a command of the guide or of a hint.
fn run(docker: &Docker, host: usize, line: &str) -> Ran {
    // The hosts have no registry.
    let file = format!("--resolve-image=never -c {}", docker.testbed.path("stack.yml").display());
    let address = docker.testbed.hosts[host].address().to_string();
    let line = line.replace("-c stack.yml", &file).replace("ADDRESS", &address);
    match line.strip_prefix("docker ") {
        Some(arguments) => docker.engines[host].docker(&Vec::from_iter(arguments.split(' '))),
        None => weft(&docker.testbed.hosts[host], &line),
    }
}

fn join(docker: &Docker, host: usize, manager: usize) {
    let token = run(docker, manager, "docker swarm join-token --quiet worker").line();
    let seed = docker.testbed.hosts[manager].address();
    let join = format!("docker swarm join --token {token} --advertise-addr ADDRESS {seed}");
    run(docker, host, &join).done();
}

async fn runs(docker: &Docker, service: &str, tasks: usize) {
    let deadline = Instant::now() + FAILOVER;
    while docker.tasks(service).len() != tasks {
        assert!(
            Instant::now() < deadline,
            "`{service}` needs {tasks} tasks:\n{}",
            state(docker, service)
        );
        tokio::time::sleep(Duration::from_millis(500)).await;
    }
}

/// Describes the Swarm as each running engine sees it.
fn state(docker: &Docker, service: &str) -> String {
    let commands: [&[&str]; 4] =
        [&["node", "ls"], &["service", "ls"], &["service", "ps", service], &["ps", "--all"]];
    let engines = docker.engines.iter().filter(|engine| engine.runs());
    engines.flat_map(|engine| commands.map(|command| engine.docker(command).stdout)).collect()
}

/// Deploys a stack on a manager and its workers, and isolates the containers of both its networks.
async fn deployed(hosts: usize, flags: &str) -> Docker {
    let mut docker = Docker::without_weft(hosts).await;
    (1..hosts).for_each(|host| docker.join_swarm(host, Role::Worker));
    set_up(&mut docker).await;
    let web = json!({
        "image": IMAGE, "networks": ["default", "own"], "stop_grace_period": "1s",
        "deploy": {"mode": "global", "labels": {"weft.publish": "8080:80"}},
    });
    let networks = json!({
        "default": {"name": "shop", "external": true},
        "own": {"driver": "weft:latest", "attachable": true},
    });
    let stack = json!({"version": "3.8", "services": {"web": web}, "networks": networks});
    std::fs::write(docker.testbed.path("stack.yml"), stack.to_string()).expect("a file");
    run(&docker, 0, &format!("{CREATE}{flags}")).done();
    run(&docker, 0, DEPLOY).done();
    runs(&docker, "shop_web", hosts).await;
    for network in NETWORKS {
        let rules = "mode: enforce\nisolate: {ingress: all}";
        docker.testbed.hosts[0].enforce(&format!("name: closed\nnetwork: {network}\n{rules}\n"));
    }
    docker
}

/// Checks that a task is unreachable in each network until the network's policy is removed.
async fn has_policies(docker: &Docker, host: usize) {
    let task = docker.engines[host].tasks("shop_web").pop().expect("a task");
    for network in NETWORKS {
        let client = docker.engines[host].run(&["--network", network]);
        let (sandbox, addresses) = (client.sandbox(), task.addresses(network));
        sandbox.reaches_none_of(&addresses).await;
        run(docker, host, &format!("weft policy rm closed --network {network}")).done();
        sandbox.reaches(&addresses).await;
    }
}

/// Waits for a warning of doctor, and returns the commands in its hint.
async fn hinted(host: &Host, check: &str, words: &str) -> Vec<String> {
    eventually_within(FAILOVER, &format!("doctor reports `{check}`: {words}"), async || {
        tokio::time::sleep(Duration::from_secs(1)).await;
        let mut checks = host.doctor().checks.into_iter();
        let found = checks.find(|one| one.check == check && one.detail.contains(words))?;
        Some(code_spans(&found.hint?))
    })
    .await
}

fn swarm_warnings(host: &Host) -> Vec<String> {
    let checks = host.doctor().checks.into_iter().filter(|one| one.status != CheckStatus::Ok);
    checks.filter(|one| one.check.starts_with("swarm")).map(|one| one.detail).collect()
}

async fn doctor_is_silent(host: &Host) {
    eventually("doctor reports nothing about the Swarm", async || {
        let warnings = swarm_warnings(host);
        warnings.iter().for_each(|warning| eprintln!("{warning}"));
        warnings.is_empty().then_some(())
    })
    .await;
}

fn first_hinted(ran: &Ran) -> String {
    let hint = ran.stderr.lines().find(|line| line.starts_with("hint: "));
    code_spans(hint.unwrap_or_else(|| panic!("no hint in {ran:?}"))).swap_remove(0)
}

fn settings(docker: &Docker, host: usize) -> [Value; 2] {
    let network: Value = run(docker, host, "weft network inspect shop --json").json();
    [network["subnets"][0]["pool"].clone(), network["mtu"].clone()]
}

mod tier_long {
    use super::*;

    #[tokio::test(flavor = "multi_thread")]
    async fn all_managers_are_lost() {
        let mut docker = deployed(3, "").await;
        docker.power_off(0);
        sees_failed(&docker.testbed.hosts[1], 1).await;
        let [leave, init, create, deploy] = commands("All Swarm managers are lost");
        run(&docker, 1, &leave).done();
        run(&docker, 1, &init).done();
        // The other worker still runs a task in the network.
        let refused = run(&docker, 1, &create);
        refused.fails(1, "still includes `h3`");
        assert_eq!(first_hinted(&refused), leave);
        run(&docker, 2, &leave).done();
        join(&docker, 2, 1);
        run(&docker, 1, &create).done();
        run(&docker, 1, &deploy).done();
        runs(&docker, "shop_web", 2).await;
        has_policies(&docker, 2).await;
        doctor_is_silent(&docker.testbed.hosts[1]).await;
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_second_swarm_gets_the_networks_only_when_the_first_is_forgotten() {
        let mut docker = deployed(2, "").await;
        run(&docker, 1, LEAVE).done();
        run(&docker, 1, INIT).done();
        // The first Swarm goes on for longer than a departure counts as evidence against it.
        let end = std::time::Instant::now() + Duration::from_secs(70);
        while std::time::Instant::now() < end {
            run(&docker, 1, CREATE).fails(1, "Swarm");
            let mut warnings = docker.testbed.hosts.iter().flat_map(swarm_warnings);
            assert_eq!(warnings.next(), None);
        }
        eventually_within(FAILOVER, "the first Swarm counts as a second one", async || {
            run(&docker, 1, CREATE).stderr.contains("that this host is not in").then_some(())
        })
        .await;

        docker.power_off(0);
        sees_failed(&docker.testbed.hosts[1], 1).await;
        assert_eq!(swarm_warnings(&docker.testbed.hosts[1]), [""; 0]);
        let refused = run(&docker, 1, CREATE);
        refused.fails(1, "whose managers have failed (`h1`)");
        // Another subnet does not lead to another name, which would lack the policy.
        let own = "--subnet 10.55.0.0/24 --attachable --label com.docker.stack.namespace=shop";
        run(&docker, 1, &format!("docker network create -d weft:latest {own} shop_own")).done();
        let hint = hinted(&docker.testbed.hosts[1], "swarm allocation", "another Swarm").await;
        assert_eq!(hint, [first_hinted(&refused)]);
        run(&docker, 1, &hint[0]).done();
        run(&docker, 1, CREATE).done();
        run(&docker, 1, DEPLOY).done();
        runs(&docker, "shop_web", 1).await;
        has_policies(&docker, 1).await;
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn doctor_reports_the_networks_of_a_dissolved_swarm_and_its_hints_work() {
        let docker = deployed(2, " --mtu 1300").await;
        let (hosts, before) = (&docker.testbed.hosts, settings(&docker, 0));
        [1, 0].into_iter().for_each(|host| run(&docker, host, LEAVE).done());
        run(&docker, 0, INIT).done();
        run(&docker, 0, "docker network create -d overlay shop").done();

        let hint = hinted(&hosts[1], "swarm network", "`shop_own`").await;
        assert_eq!(hint, ["weft network rm shop_own"]);
        run(&docker, 1, &hint[0]).done();
        let hint = hinted(&hosts[0], "swarm network", "does not use Weft").await;
        assert_eq!(hint, ["docker network rm shop", CREATE, "weft network rm shop"]);
        hint[..2].iter().for_each(|command| run(&docker, 0, command).done());
        assert_eq!(settings(&docker, 0), before);
        let policies = run(&docker, 0, "weft policy ls").stdout;
        assert!(policies.contains("closed") && !policies.contains("shop_own"), "{policies}");
        for host in hosts {
            doctor_is_silent(host).await;
        }
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn doctor_names_the_remedy_when_a_failed_leader_holds_the_addresses() {
        let mut docker = Docker::without_weft(3).await;
        (1..3).for_each(|host| docker.join_swarm(host, Role::Manager));
        set_up(&mut docker).await;
        // The subnet has 13 addresses for tasks. The leader allocates six from its own share.
        run(&docker, 0, &format!("{CREATE} --subnet 10.24.0.0/28")).done();
        let service = "--name web --network shop --replicas 6 --constraint node.hostname!=h1";
        docker.engines[0].create_service(&Vec::from_iter(service.split(' ')));
        docker.power_off(0);
        for host in &docker.testbed.hosts[1..] {
            sees_failed(host, 1).await;
        }
        let scale = async |replicas: usize| {
            let scale = format!("docker service scale --detach web={replicas}");
            let succeeds = async || (run(&docker, 1, &scale).code == 0).then_some(());
            eventually_within(FAILOVER, "the Swarm has a leader", succeeds).await;
        };
        // A new leader drops a task's removal if that task's status changes at the same time, and
        // repeats the removal only after the service's next update.
        eventually_within(FAILOVER, "`web` has no tasks", async || {
            scale(0).await;
            docker.tasks("web").is_empty().then_some(())
        })
        .await;
        scale(8).await;
        let is_leader = "docker node inspect --format={{.ManagerStatus.Leader}} self";
        let leader = if run(&docker, 1, is_leader).line() == "true" { 1 } else { 2 };
        let hint = hinted(&docker.testbed.hosts[leader], "swarm allocation", "refused").await;
        assert_eq!(hint, ["h1", "weft forget --failed"]);
        run(&docker, leader, &hint[1]).done();
        runs(&docker, "web", 8).await;
        let tasks = docker.tasks("web");
        let mut addresses = Vec::from_iter(tasks.iter().flat_map(|it| it.1.addresses("shop")));
        tasks[0].1.sandbox().reaches(&addresses).await;
        addresses.sort();
        assert!(addresses.len() == 8 && addresses.is_sorted_by(|a, b| a < b), "{addresses:?}");
    }
}
