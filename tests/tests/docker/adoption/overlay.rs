//! What `weft swarm adopt` keeps and refuses, and the fixture of all its tests.

use std::path::PathBuf;

use serde_json::{Value, json};
use weft_tests::testbed::{Docker, IMAGE, Ran, Role, eventually};

/// Creates a service whose tasks serve HTTP, when followed by its options and [`SERVER`].
pub(super) const CREATE: &str = "service create --detach --no-resolve-image";
pub(super) const SERVER: &str = "httpd -f -h /etc";

/// Starts a Swarm of one manager and workers, and waits until it has noticed Weft's plugins.
pub(crate) async fn swarm(nodes: usize) -> Docker {
    let mut docker = Docker::without_weft(nodes).await;
    (1..nodes).for_each(|host| docker.join_swarm(host, Role::Worker));
    for host in 0..nodes {
        set_up(&mut docker, host).await;
    }
    await_plugins(&docker).await;
    docker
}

pub(super) async fn set_up(docker: &mut Docker, host: usize) {
    docker.start_packaged_agent(host).await;
    if host == 0 {
        return docker.weft_swarm(0, &["setup", "--init", "--encrypted=false"]).done();
    }
    let file = docker.testbed.path("invitation").display().to_string();
    docker.testbed.hosts[0].weft(&["invite", "-o", &file]).done();
    docker.weft_swarm(host, &["setup", "--token-file", &file]).done();
}

pub(super) async fn await_plugins(docker: &Docker) {
    let has_plugin = |node: &Value| node["Description"].to_string().contains("weft:latest");
    let is_done = async || list(docker, "/nodes").iter().all(has_plugin).then_some(());
    eventually("the Swarm knows all plugins", is_done).await;
}

pub(super) fn engine_socket(docker: &Docker, host: usize) -> PathBuf {
    docker.testbed.path(&format!("h{}/docker/docker.sock", host + 1))
}

/// Runs `weft swarm adopt` on the manager.
pub(crate) fn adopt(docker: &Docker, line: &str) -> Ran {
    let host = &docker.testbed.hosts[0];
    let mut command = host.command(&["swarm", "adopt"]);
    command.args(line.split(' ')).env("WEFT_DOCKER_ENGINE", engine_socket(docker, 0));
    host.run_there(command)
}

/// Runs a `docker` command that must succeed.
pub(super) fn cli(docker: &Docker, host: usize, line: &str) -> String {
    docker.engines[host].docker(&Vec::from_iter(line.split_whitespace())).line()
}

pub(super) fn list(docker: &Docker, path: &str) -> Vec<Value> {
    docker.engines[0].cli.list(path).expect("a listing")
}

pub(super) fn network(docker: &Docker, name: &str) -> Value {
    list(docker, "/networks").into_iter().find(|one| one["Name"] == name).unwrap_or_default()
}

pub(super) async fn await_tasks(docker: &Docker, count: usize) {
    eventually(&format!("{count} tasks run"), async || {
        let tasks = list(docker, "/tasks");
        let running = tasks.iter().filter(|task| task["Status"]["State"] == "running");
        (running.count() == count).then_some(())
    })
    .await;
}

/// Waits until Weft has deleted the networks that the Swarm has removed.
pub(super) async fn await_no_weft_network(docker: &Docker) {
    let listed = || docker.testbed.hosts[0].weft(&["network", "ls", "--json"]).json::<Value>();
    eventually("Weft has no network", async || (listed() == json!([])).then_some(())).await;
}

/// Waits until a container can fetch a file from each of these servers by name.
pub(super) async fn reaches(docker: &Docker, host: usize, container: &str, servers: &str) {
    let script =
        format!("for it in {servers}; do timeout 2 wget -qO- http://$it/hostname || exit 1; done");
    let fetch = || docker.engines[host].docker(&["exec", container, "sh", "-c", &script]);
    let what = format!("`{container}` reaches {servers}");
    eventually(&what, async || (fetch().code == 0).then_some(())).await;
}

/// Describes everything that a move must keep, with network names in place of ids.
pub(super) fn settings(docker: &Docker) -> Value {
    let mut all = json!({"configs": list(docker, "/configs")});
    let networks = list(docker, "/networks");
    for network in networks.iter().filter(|one| one["Scope"] == "swarm") {
        let mut labels = network["Labels"].as_object().cloned().unwrap_or_default();
        labels.remove("weft-adopted");
        labels.remove("weft-adoption-undone");
        all[format!("network {}", network["Name"])] =
            json!([labels, network["IPAM"], network["Attachable"], network["Internal"]]);
    }
    for service in list(docker, "/services") {
        let mut spec = service["Spec"].clone();
        if let Some(deprecated) = spec.as_object_mut().and_then(|spec| spec.remove("Networks")) {
            spec["TaskTemplate"]["Networks"] = deprecated;
        }
        let task = &mut spec["TaskTemplate"];
        for attachment in task["Networks"].as_array_mut().into_iter().flatten() {
            let target = networks.iter().find(|one| one["Id"] == attachment["Target"]);
            attachment["Target"] = target.expect("a service's network")["Name"].clone();
        }
        task["Placement"] = task["Placement"]["Constraints"].take();
        all[format!("service {}", service["Spec"]["Name"])] = spec;
    }
    for listed in list(docker, "/containers/json?all=1") {
        let id = listed["Id"].as_str().expect("an id");
        if !listed["Labels"]["com.docker.swarm.task.id"].is_null() {
            continue;
        }
        let container = docker.engines[0].container(id).inspect();
        let mut kept = json!({"started": container["State"]["StartedAt"]});
        for (name, it) in container["NetworkSettings"]["Networks"].as_object().expect("a map") {
            // Some engines add the short id whenever they connect a container.
            let aliases = it["Aliases"].as_array().into_iter().flatten();
            let aliases = Vec::from_iter(aliases.filter(|alias| **alias != id[..12]));
            let options = it["DriverOpts"].as_object().cloned().unwrap_or_default();
            kept[name] = json!([aliases, options]);
        }
        all[format!("container {}", container["Name"])] = kept;
    }
    all
}

/// Checks a finished move: its driver, and that the settings are those of `before`.
#[track_caller]
pub(super) fn assert_moved(docker: &Docker, name: &str, driver: &str, before: &Value) {
    assert_eq!(network(docker, name)["Driver"], driver);
    let after = settings(docker);
    for (key, value) in before.as_object().expect("a map") {
        assert_eq!(after[key], *value, "{key}");
    }
    assert_eq!(after, *before);
    let services = json!(list(docker, "/services")).to_string();
    assert!(!services.contains("weft-adoption"), "a rollback would stop a service: {services}");
}

mod tier_long {
    use super::*;

    #[tokio::test(flavor = "multi_thread")]
    async fn a_move_that_cannot_finish_is_refused_before_anything_stops() {
        let mut docker = Docker::without_weft(2).await;
        docker.join_swarm(1, Role::Worker);
        cli(&docker, 0, "network create -d overlay --attachable shop");
        cli(&docker, 0, &format!("{CREATE} --name web --mode global --network shop {IMAGE}"));
        await_tasks(&docker, 2).await;
        let tasks =
            |docker: &Docker| Vec::from_iter(docker.tasks("web").into_iter().map(|it| it.1.id));
        let (before, first_tasks) = (settings(&docker), tasks(&docker));
        set_up(&mut docker, 0).await;
        adopt(&docker, "shop --yes").fails(1, "h2");
        set_up(&mut docker, 1).await;
        await_plugins(&docker).await;
        let refuses = |line: &str, words: &str| adopt(&docker, line).fails(1, words);
        let weft = |line: &str| docker.testbed.hosts[0].weft(&Vec::from_iter(line.split(' ')));

        refuses("shop", "not confirmed");
        for name in ["missing", "bridge", "ingress", "../info"] {
            refuses(&format!("{name} --yes"), "is not an overlay that Weft can replace");
        }
        cli(&docker, 0, "network create -d overlay --ipv6 six");
        let is_refused = async || adopt(&docker, "six").stderr.contains("no IPv6").then_some(());
        eventually("a network without an IPv6 subnet is refused", is_refused).await;
        cli(&docker, 0, "network rm six");
        let far = cli(&docker, 1, &format!("run --detach --name far --network shop {IMAGE}"));
        refuses("shop --yes", &format!("use the network: {} on h2", &far[..12]));
        cli(&docker, 1, "kill far");
        let is_listed =
            async || adopt(&docker, "shop").stderr.contains(": far on h2").then_some(());
        eventually("the stopped container is listed", is_listed).await;
        cli(&docker, 1, "network disconnect shop far");
        let is_released = async || adopt(&docker, "shop").stderr.contains("plan:").then_some(());
        eventually("the Swarm has released the container", is_released).await;

        let id = network(&docker, "shop")["Id"].as_str().expect("an id").to_owned();
        cli(&docker, 0, &format!("create --name by-id --network {id} {IMAGE}"));
        refuses("shop --yes", "depend on the network's ID: by-id");
        cli(&docker, 0, "rm by-id");
        let job = "--name migrate --mode replicated-job --replicas 0 --network shop";
        cli(&docker, 0, &format!("{CREATE} {job} {IMAGE} true"));
        refuses("shop --yes", "run jobs again: migrate");
        cli(&docker, 0, "service rm migrate");
        cli(&docker, 0, "node update --availability pause h2");
        refuses("shop --yes", "paused nodes: h2");
        cli(&docker, 0, "node update --availability active h2");

        weft("network create shop --docker").refuses(&["weft swarm adopt shop"]);
        refuses("shop --yes", "Weft already has the network");
        weft("network rm shop").done();
        let subnet = network(&docker, "shop")["IPAM"]["Config"][0]["Subnet"].clone();
        weft(&format!("network create other --subnet {}", subnet.as_str().unwrap())).done();
        refuses("shop --yes", "cannot create a network like `shop`");
        weft("network rm other").done();
        await_no_weft_network(&docker).await;

        docker.testbed.hosts[1].stop();
        // The error depends on whether the cluster has noticed the stop yet.
        adopt(&docker, "shop --yes").refuses(&["hint: "]);
        assert_moved(&docker, "shop", "overlay", &before);
        assert_eq!(tasks(&docker), first_tasks);
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_stack_keeps_its_file_after_its_own_network_has_moved() {
        let docker = swarm(1).await;
        let (file, web) = (docker.testbed.path("stack.yml"), json!({"image": IMAGE}));
        let stack = json!({"version": "3.8", "services": {"web": web}});
        std::fs::write(&file, stack.to_string()).unwrap();
        let deploy = format!("stack deploy --resolve-image=never -c {} shop", file.display());
        cli(&docker, 0, &deploy);
        await_tasks(&docker, 1).await;
        let before = settings(&docker);
        let adopted = adopt(&docker, "shop_default --yes");
        adopted.done();
        assert!(adopted.stderr.contains("networks:\n  default:\n    driver: weft:latest\n"));
        assert_eq!(adopt(&docker, "shop_default --json").json::<Value>(), json!({"steps": []}));
        cli(&docker, 0, &deploy);
        assert_moved(&docker, "shop_default", "weft:latest", &before);
        crate::adoption::stack::remove(&docker).await;
        await_no_weft_network(&docker).await;
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn network_options_and_crashing_containers_survive_the_move() {
        let docker = swarm(1).await;
        let options = "--internal --opt com.docker.network.driver.mtu=1400 --opt own=1";
        cli(&docker, 0, &format!("network create -d overlay --attachable {options} back"));
        cli(
            &docker,
            0,
            &format!("{CREATE} --name db --endpoint-mode dnsrr --network back {IMAGE} {SERVER}"),
        );
        await_tasks(&docker, 1).await;
        let client = docker.engines[0].run(&["--name", "client", "--network", "back"]);
        let script = "while timeout 2 wget -qO- http://db/hostname; do sleep 0.5; done; exit 1";
        let crashing = ["--name", "crashing", "--network", "back", "--restart", "always"];
        docker.engines[0].run_program(&crashing, &["sh", "-c", script]);
        let mtu = || client.exec(&["sh", "-c", "cat /sys/class/net/eth*/mtu"]);
        assert_eq!(mtu(), "1350\n");
        for flags in ["--yes", "--yes --undo"] {
            adopt(&docker, &format!("back {flags}")).done();
            reaches(&docker, 0, "client", "db").await;
            reaches(&docker, 0, "crashing", "db").await;
            assert_eq!(mtu(), "1350\n");
            assert!(!client.exec(&["ip", "route"]).contains("default"), "the network is internal");
        }
        assert_eq!(network(&docker, "back")["Options"]["own"], "1");

        // The overlay encrypts whatever the option's value is.
        cli(&docker, 0, "network create -d overlay --opt encrypted=false secret");
        let is_allocated =
            async || (network(&docker, "secret")["Driver"] == "overlay").then_some(());
        eventually("the Swarm has allocated the network", is_allocated).await;
        let (host, ran) = (&docker.testbed.hosts[0], adopt(&docker, "secret --yes"));
        if host
            .doctor()
            .checks
            .iter()
            .any(|it| it.check == "encryption" && it.detail.starts_with("works"))
        {
            ran.done();
            let moved: Value = host.weft(&["network", "inspect", "--json", "secret"]).json();
            assert_eq!(moved["type"], weft_api::Definition::ENCRYPTED_OVERLAY);
            adopt(&docker, "secret --yes --undo").done();
        } else {
            ran.fails(1, "WireGuard");
        }
        let secret = network(&docker, "secret");
        assert!(secret["Driver"] == "overlay" && secret["Options"]["encrypted"].is_string());
    }
}
