//! Runs the guide to Dokploy and CapRover. The platforms do not run: the tests send the requests
//! that their source code sends, with small containers.

use std::path::Path;
use std::process::Command;

use serde_json::{Value, json};
use weft_agent_client::engine::Engine;
use weft_tests::testbed::caller::Caller;
use weft_tests::testbed::{Docker, IMAGE, Ran, eventually, weft_binary};

use super::overlay::{
    CREATE, SERVER, assert_moved, await_plugins, await_tasks, cli, engine_socket, network, reaches,
    set_up, settings, swarm,
};

const GUIDE: &str = "guides/platforms.md";

/// Runs a page's command that contains `words` on a host, and confirms its question.
fn follow(docker: &Docker, host: usize, page: &str, words: &str) -> Ran {
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("../docs").join(page);
    let text = std::fs::read_to_string(path).expect("a page");
    let mut lines = text.split("```sh\n").skip(1).filter_map(|block| block.lines().next());
    let line = lines.find(|line| line.contains(words)).expect("a command");
    let (engine, host) = (engine_socket(docker, host), &docker.testbed.hosts[host]);
    let mut shell = Command::new("bash");
    shell.args(["-c", &format!(r#"weft() {{ "$0" "$@"; }}; {line} <<<y"#)]).arg(weft_binary());
    shell.env("WEFT_SOCKET", host.client.socket()).env("WEFT_DOCKER_ENGINE", &engine);
    shell.env("DOCKER_HOST", format!("unix://{}", engine.display()));
    let ran = host.run_there(shell);
    eprint!("# {line}\n{}", ran.stderr);
    ran.done();
    ran
}

/// The check `clock` is exempt, because it reports an overloaded test machine.
async fn doctor_is_silent(docker: &Docker) {
    eventually("doctor is silent", async || {
        let report = follow(docker, 0, GUIDE, "doctor").stdout;
        let is_problem = |line: &&str| line.starts_with("warn ") && !line.contains(" clock ");
        report.lines().find(is_problem).inspect(|line| eprintln!("{line}")).is_none().then_some(())
    })
    .await;
}

/// Both platforms do this at every start.
async fn ensure_network(api: &Engine, name: &str) {
    if api.find::<Value>(&format!("/networks/{name}")).await.expect("a response").is_none() {
        let request = json!({"Name": name, "Driver": "overlay", "Attachable": true});
        api.send("/networks/create", &request).await.expect("a network");
    }
}

async fn update(api: &Engine, service: &str, change: impl Fn(&mut Value)) {
    eventually("the Swarm accepts the update", async || {
        let mut read: Value = api.read(&format!("/services/{service}")).await.ok()?;
        change(&mut read["Spec"]);
        let path = format!("/services/{service}/update?version={}", read["Version"]["Index"]);
        api.send(&path, &read["Spec"]).await.ok()
    })
    .await;
}

/// Returns the command of a proxy that succeeds only if all of its backends respond.
fn proxy(backends: &str) -> Value {
    let handler = format!(
        "#!/bin/sh\nsleep 0.2\nfor it in {backends}; do\n\
         timeout 1 wget -qO /dev/null http://$it/hostname || \
         {{ printf 'Status: 502 Bad Gateway\\r\\n\\r\\n'; exit; }}\ndone\necho; echo all respond\n"
    );
    let script =
        r#"mkdir -p /www/cgi-bin; cd /www; printf %s "$0" >cgi-bin/who; chmod +x cgi-bin/who"#;
    json!(["sh", "-c", format!("{script}; exec httpd -f"), handler])
}

fn client(docker: &Docker) -> Caller {
    Caller::inside(&docker.testbed.hosts[1].namespace)
}

async fn proxy_responds(docker: &Docker) {
    let (client, manager) = (client(docker), docker.testbed.hosts[0].address());
    eventually("all backends respond", async || client.calls(manager, 3).ok()).await;
}

async fn start_traefik(api: &Engine, backends: &str) {
    let request = json!({
        "Image": IMAGE, "Cmd": proxy(backends), "ExposedPorts": {"80/tcp": {}},
        "NetworkingConfig": {"EndpointsConfig": {"dokploy-network": {}}},
        "HostConfig": {
            "RestartPolicy": {"Name": "always"}, "PortBindings": {"80/tcp": [{"HostPort": "80"}]},
        },
    });
    api.send("/containers/create?name=dokploy-traefik", &request).await.expect("a container");
    api.post("/containers/dokploy-traefik/start").await.expect("a start");
}

mod tier_long {
    use super::*;

    #[tokio::test(flavor = "multi_thread")]
    async fn dokploys_ten_services_move_to_weft_and_back() {
        let docker = swarm(2).await;
        let api = Engine::connect(&engine_socket(&docker, 0)).await.unwrap();
        ensure_network(&api, "dokploy-network").await;
        let names = Vec::from_iter((0..10).map(|number| format!("shop-app{number}")));
        for name in &names {
            // Without the kernel's IPVS, the overlay has no virtual IPs.
            let mut service = json!({
                "Name": name, "EndpointSpec": {"Mode": "dnsrr"},
                "TaskTemplate": {
                    "ContainerSpec": {"Image": IMAGE, "Command": Vec::from_iter(SERVER.split(' '))},
                    "Networks": [{"Target": "dokploy-network"}],
                },
                "Mode": {"Replicated": {"Replicas": 1}},
                "UpdateConfig": {
                    "Parallelism": 1, "Order": "start-first", "FailureAction": "rollback",
                },
            });
            if *name == names[0] {
                let task = &mut service["TaskTemplate"];
                task["Placement"] = json!({"Constraints": ["node.role==manager"]});
                task["ContainerSpec"]["Mounts"] =
                    json!([{"Type": "volume", "Source": "data", "Target": "/data"}]);
            }
            api.send("/services/create", &service).await.unwrap();
        }
        await_tasks(&docker, 10).await;
        start_traefik(&api, &names.join(" ")).await;
        proxy_responds(&docker).await;
        let moves = async |words: &str, driver: &str| {
            let before = settings(&docker);
            let calls = client(&docker).goes_on(docker.testbed.hosts[0].address());
            assert!(follow(&docker, 0, GUIDE, words).stderr.contains("expected downtime"));
            proxy_responds(&docker).await;
            eprintln!("downtime: {:.1} s", calls.end().longest_outage.as_secs_f64());
            ensure_network(&api, "dokploy-network").await;
            assert_moved(&docker, "dokploy-network", driver, &before);
        };
        moves("dokploy-network", "weft:latest").await;
        doctor_is_silent(&docker).await;

        // Dokploy redeploys an application, replaces Traefik, and adds an isolated stack.
        update(&api, &names[1], |spec| {
            spec["TaskTemplate"]["Networks"] = json!([{"Target": "dokploy-network"}]);
            spec["TaskTemplate"]["ForceUpdate"] = 1.into();
        })
        .await;
        cli(&docker, 0, "rm --force dokploy-traefik");
        start_traefik(&api, &names.join(" ")).await;
        cli(&docker, 0, "network create --driver overlay --attachable blog");
        cli(&docker, 0, "network connect blog dokploy-traefik");
        assert_ne!(network(&docker, "blog")["IPAM"], network(&docker, "dokploy-network")["IPAM"]);
        let is_updated = async || {
            let service: Value = api.read("/services/shop-app1").await.ok()?;
            (service["UpdateStatus"]["State"] == "completed").then_some(())
        };
        eventually("the update completes", is_updated).await;
        proxy_responds(&docker).await;
        moves("--undo", "overlay").await;
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn caprovers_services_move_to_weft_and_get_virtual_ips() {
        let (docker, name) = (swarm(2).await, "captain-overlay-network");
        let api = Engine::connect(&engine_socket(&docker, 0)).await.unwrap();
        // CapRover creates a service without networks, and then adds the network by its id.
        let deploy = async |service: &str, node: &str, command: Value, ports: Value| {
            let placement = json!({"Constraints": [format!("node.hostname == {node}")]});
            let container = json!({"Image": IMAGE, "Command": command});
            let task = json!({"ContainerSpec": container, "Placement": placement});
            let request =
                json!({"Name": service, "TaskTemplate": task, "EndpointSpec": {"Ports": ports}});
            api.send("/services/create", &request).await.unwrap();
            let networks = json!([{"Target": network(&docker, name)["Id"]}]);
            update(&api, service, |spec| spec["TaskTemplate"]["Networks"] = networks.clone()).await;
        };
        let server = Value::from_iter(SERVER.split(' '));
        let port = json!([{"TargetPort": 80, "PublishedPort": 80, "PublishMode": "host"}]);
        ensure_network(&api, name).await;
        deploy("srv-captain--shop", "h2", server.clone(), json!([])).await;
        deploy("captain-nginx", "h1", proxy("srv-captain--shop srv-captain--blog"), port).await;
        await_tasks(&docker, 2).await;
        let before = settings(&docker);

        follow(&docker, 0, GUIDE, name);
        ensure_network(&api, name).await;
        assert_moved(&docker, name, "weft:latest", &before);
        deploy("srv-captain--blog", "h2", server, json!([])).await;
        proxy_responds(&docker).await;
        doctor_is_silent(&docker).await;
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn containers_of_a_second_swarm_join_the_first_swarms_network() {
        let mut docker = Docker::without_weft(2).await;
        let address = docker.testbed.hosts[1].address();
        cli(&docker, 1, &format!("swarm init --advertise-addr {address}"));
        for host in 0..2 {
            set_up(&mut docker, host).await;
        }
        await_plugins(&docker).await;
        for (host, words) in ["create shared --docker", "network=shared"].into_iter().enumerate() {
            follow(&docker, host, "reference/docker-plugin.md", words);
        }
        cli(&docker, 0, &format!("{CREATE} --name web --network shared {IMAGE} {SERVER}"));
        cli(&docker, 1, &format!("run --detach --name remote --network shared {IMAGE} {SERVER}"));
        reaches(&docker, 1, "remote", "web").await;
        reaches(&docker, 0, &docker.tasks("web")[0].1.id, "remote").await;
    }
}
