//! `weft network encrypt` on the networks of Compose, podman and a Swarm (ADR 99).

use std::path::PathBuf;

use serde_json::{Value, json};
use weft_agent_daemon::control::Detail;
use weft_tests::live_encryption::{
    Connection, KILL_ATTEMPTS, STEPS, UNFINISHED, encrypt, interrupt, is_readable,
};
use weft_tests::testbed::web::fetches;
use weft_tests::testbed::{
    Capture, Container, Docker, IMAGE, Podman, Role, eventually, kernel_has_wireguard,
};

/// Writes a Compose or stack file, and returns its directory.
fn project(docker: &Docker, service: Value, network: Value) -> PathBuf {
    let directory = docker.testbed.path("shop");
    std::fs::create_dir_all(&directory).expect("a directory");
    let text =
        json!({"version": "3.7", "services": {"web": service}, "networks": {"default": network}});
    std::fs::write(directory.join("docker-compose.yml"), text.to_string()).expect("a file");
    directory
}

/// Returns whether a capture can read a transfer between two containers of a Docker network.
async fn leaks(docker: &Docker, [near, far]: &[Container; 2], network: &str) -> bool {
    let (ends, to) = ([near.sandbox(), far.sandbox()], far.addresses(network));
    ends[0].reaches(&to).await;
    is_readable(&docker.testbed, [&ends[0], &ends[1]], &to).await
}

fn connect([near, far]: &[Container; 2], network: &str) -> Connection {
    let to = far.addresses(network)[0];
    Connection::open(near.sandbox().namespace(), far.sandbox().namespace(), to)
}

async fn is_removed(docker: &Docker, network: &str) {
    for host in &docker.testbed.hosts {
        let is_gone = async || host.client.network(network, Detail::Plain).await.err();
        eventually(&format!("{} has no `{network}`", host.name), is_gone).await;
    }
}

async fn tasks(docker: &Docker, service: &str) -> [Container; 2] {
    let both = async || <[_; 2]>::try_from(docker.tasks(service)).ok();
    eventually("each node has a task", both).await.map(|(_, task)| task)
}

#[tokio::test(flavor = "multi_thread")]
async fn an_unchanged_compose_file_stays_encrypted_after_a_reboot_and_a_redeployment() {
    const NETWORK: &str = "shop_default";
    let mut docker = Docker::cluster(2).await;
    let service = json!({"image": IMAGE, "container_name": "web", "restart": "always"});
    let network = json!({
        "driver": "weft",
        "driver_opts": {"network": "shop", "encrypted": "false"},
        "ipam": {"driver": "weft", "config": [{"subnet": "10.72.0.0/24"}]},
    });
    let directory = project(&docker, service, network);
    let compose = |docker: &Docker, arguments: &[&str]| {
        docker.engines.iter().for_each(|it| it.cli.compose(&directory, arguments).done());
        [0, 1].map(|engine| docker.engines[engine].container("web"))
    };
    let webs = compose(&docker, &["up", "--detach"]);
    assert!(leaks(&docker, &webs, NETWORK).await);
    let connection = connect(&webs, NETWORK);
    encrypt(&docker.testbed.hosts[0], "shop");
    assert!(!leaks(&docker, &webs, NETWORK).await);
    eprintln!("the connection paused for {:?}", connection.end().await);
    assert_eq!(webs[1].sandbox().link("eth0").await.mtu, 1390);

    let webs = compose(&docker, &["up", "--detach", "--force-recreate", "--timeout", "1"]);
    assert!(!leaks(&docker, &webs, NETWORK).await);
    docker.reboot(1).await;
    eventually("the container runs again", async || webs[1].runs().then_some(())).await;
    assert!(!leaks(&docker, &webs, NETWORK).await);

    compose(&docker, &["down", "--timeout", "1"]);
    is_removed(&docker, "shop").await;
    let webs = compose(&docker, &["up", "--detach"]);
    assert!(!leaks(&docker, &webs, NETWORK).await);
}

mod tier_long {
    use std::process::Command;

    use weft_datapath::kernel::namespace::run_in;

    use super::*;

    async fn swarm() -> Docker {
        let mut docker = Docker::without_weft(2).await;
        docker.join_swarm(1, Role::Worker);
        for host in &mut docker.testbed.hosts {
            host.set_variable("WEFT_ENCRYPTED", "false".as_ref());
        }
        crate::adoption::package::set_up(&mut docker).await;
        docker
    }

    /// Removes the stack `shop`, whose network has these names.
    async fn remove_stack(docker: &Docker, in_weft: &str, in_docker: &str) {
        crate::adoption::stack::remove(docker).await;
        is_removed(docker, in_weft).await;
        eventually("the stack's tasks and network are gone", async || {
            let has_network = |it: &weft_tests::testbed::Engine| {
                it.docker(&["network", "inspect", in_docker]).code == 0
            };
            (!docker.engines.iter().any(has_network)).then_some(())
        })
        .await;
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn doctor_names_a_container_that_has_lost_its_interface() {
        let mut docker = Docker::cluster(1).await;
        docker.engines[0].create_network("blue", &[]);
        docker.engines[0].run_program(&["--name=web", "--network=blue"], &["sleep", "1000"]);
        encrypt(&docker.testbed.hosts[0], "blue");
        docker.testbed.hosts[0].stop();
        let delete = || Command::new("ip").args(["link", "delete", "eth0"]).status();
        let deleted = run_in(docker.engines[0].container("web").sandbox().namespace(), delete);
        assert!(deleted.expect("the namespace").expect("ip starts").success());
        docker.start_agent(0).await;

        let host = &docker.testbed.hosts[0];
        host.finds("endpoint web", "has lost its interface in `blue`").await;
        docker.engines[0].docker(&["restart", "-t", "0", "web"]).done();
        host.finds_well("endpoint web").await;
        assert_eq!(docker.engines[0].container("web").sandbox().link("eth0").await.mtu, 1390);
    }

    /// The plugin contains no `wireguard-go`.
    #[tokio::test(flavor = "multi_thread")]
    async fn the_managed_plugin_reaches_its_containers_and_needs_only_the_kernels_wireguard() {
        let docker = Docker::swarm(2).await;
        let create = "network create -d weft:latest --ipam-driver weft:latest -o network=shop shop";
        docker.engines[0].docker(&Vec::from_iter(create.split(' '))).done();
        docker.engines[0].create_service(&["--name=web", "--mode=global", "--network=shop"]);
        let webs = tasks(&docker, "web").await;
        let ran = docker.testbed.hosts[0].weft(&["network", "encrypt", "shop"]);
        if !kernel_has_wireguard() {
            ran.refuses(&["this kernel has no WireGuard"]);
            assert!(!ran.stderr.contains("the MTU of container"), "{ran:?}");
        }
        assert_eq!(leaks(&docker, &webs, "shop").await, !kernel_has_wireguard());
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_podman_container_follows_and_restarts() {
        let docker = Docker::cluster(2).await;
        let (podman, engine) = (Podman::install(&docker, 0), &docker.engines[1]);
        podman
            .podman("network create -d weft -o encrypted=false --subnet 10.71.0.0/24 blue")
            .done();
        podman.serve("web", "--network blue").done();
        engine.create_network("blue", &[]);
        // The capture finds a label only directly after another one.
        let serve = "yes '<plaintext a><plaintext b>' | head -n 9999 >/page; exec httpd -f -h /";
        let options = ["--name=db", "--hostname=db", "--network=blue"];
        engine.run_program(&options, &["sh", "-c", serve]);
        let is_readable = async || {
            let capture = Capture::on(&docker.testbed.hosts[1].namespace);
            eventually("podman's container fetches the page", async || {
                let fetched =
                    podman.podman("exec web /bin/timeout 5 /bin/wget -qO- http://db/page");
                (fetched.stdout.lines().count() == 9999).then_some(())
            })
            .await;
            !capture.end().labels.is_empty()
        };
        assert!(is_readable().await);
        encrypt(&docker.testbed.hosts[0], "blue");
        assert!(!is_readable().await);
        podman.podman("restart web").done();
        assert!(!is_readable().await);
        let in_db = |line: &str| {
            engine.docker(&Vec::from_iter(["exec", "db"].into_iter().chain(line.split(' '))))
        };
        fetches(in_db, "web", "web").await;
        podman.podman("rm --all --force").done();
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_swarms_networks_are_encrypted_although_an_agent_is_killed_at_each_step() {
        let mut docker = swarm().await;
        docker.testbed.hosts[0].weft(&["network", "create", "shop", "--docker"]).done();
        let service =
            json!({"image": IMAGE, "deploy": {"mode": "global"}, "stop_grace_period": "1s"});
        let file = project(&docker, service, json!({"name": "shop", "external": true}));
        let file = file.join("docker-compose.yml").display().to_string();
        let deploy = ["stack", "deploy", "--resolve-image=never", "-c", &file, "shop"];
        docker.engines[0].docker(&deploy).done();
        let webs = tasks(&docker, "shop_web").await;
        assert!(leaks(&docker, &webs, "shop").await);
        let connection = connect(&webs, "shop");

        // The command's own agent dies, so that no attempt before the last one can finish.
        let mut steps = STEPS.into_iter().peekable();
        for _ in 0..STEPS.len() * KILL_ATTEMPTS {
            let Some(&step) = steps.peek() else { break };
            let (ran, is_hit) = interrupt(&mut docker.testbed, "shop", (0, step)).await;
            eprintln!("{step}: hit {is_hit}, exit code {}", ran.code);
            connection.continues().await;
            assert!(ran.code != 0 || !leaks(&docker, &webs, "shop").await);
            steps.next_if(|_| is_hit);
        }
        assert_eq!(steps.next(), None, "no kill has hit this step");
        encrypt(&docker.testbed.hosts[1], "shop");
        assert!(!leaks(&docker, &webs, "shop").await);
        connection.end().await;
        docker.testbed.hosts[0].finds_well(UNFINISHED).await;

        // The Swarm's own copy of the network still has `encrypted=false`.
        docker.engines[0].docker(&["service", "update", "--force", "--quiet", "shop_web"]).done();
        assert!(!leaks(&docker, &tasks(&docker, "shop_web").await, "shop").await);
        docker.testbed.hosts[0].weft(&["network", "create", "shop", "--docker"]).done();
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn each_return_of_an_adopted_network_to_plaintext_is_reported() {
        use crate::adoption::overlay::{adopt, swarm};
        const NETWORK: &str = "shop_default";
        let docker = swarm(2).await;
        let (host, engine) = (&docker.testbed.hosts[0], &docker.engines[0]);
        let service =
            json!({"image": IMAGE, "deploy": {"mode": "global"}, "stop_grace_period": "1s"});
        let file = project(&docker, service, json!({})).join("docker-compose.yml");
        let file = file.to_str().expect("a path");
        let deploy = async || {
            engine.docker(&["stack", "deploy", "--resolve-image=never", "-c", file, "shop"]).done();
            tasks(&docker, "shop_web").await;
        };
        deploy().await;
        adopt(&docker, "shop_default --yes").done();
        assert!(leaks(&docker, &tasks(&docker, "shop_web").await, NETWORK).await);
        engine.docker(&["network", "create", "-d", "overlay", "other"]).done();
        engine.docker(&["network", "create", "-d", "overlay", "-o", "encrypted", "ipsec"]).done();
        let ran = host.weft(&["network", "encrypt", "--all", "--json"]);
        let done: Value = ran.json();
        assert_eq!(
            [&done["adopted"], &done["docker_overlays"]],
            [&json!([NETWORK]), &json!(["other"])]
        );
        assert!(ran.stderr.contains("`weft:latest`") && ran.stderr.contains("adopt other"));
        assert!(!leaks(&docker, &tasks(&docker, "shop_web").await, NETWORK).await);

        remove_stack(&docker, NETWORK, NETWORK).await;
        deploy().await;
        host.finds("network shop_default", "no longer encrypted").await;
        adopt(&docker, "shop_default --yes").done();
        assert!(!leaks(&docker, &tasks(&docker, "shop_web").await, NETWORK).await);
        host.finds_well("network shop_default").await;

        let ran = adopt(&docker, "shop_default --undo --yes");
        assert!(ran.code == 0 && ran.stderr.contains("loses its encryption"), "{ran:?}");
        is_removed(&docker, NETWORK).await;
        host.finds_well("network shop_default").await;
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn an_unchanged_stack_file_is_redeployed_encrypted() {
        const NETWORK: &str = "shop_default";
        let docker = swarm().await;
        let service =
            json!({"image": IMAGE, "deploy": {"mode": "global"}, "stop_grace_period": "1s"});
        let network = json!({
            "driver": "weft:latest",
            "driver_opts": {"network": "shop", "encrypted": "false"},
            "ipam": {"driver": "weft:latest"},
        });
        let file = project(&docker, service, network).join("docker-compose.yml");
        let file = file.to_str().expect("a path");
        let deploy = async || {
            let deploy = ["stack", "deploy", "--resolve-image=never", "-c", file, "shop"];
            docker.engines[0].docker(&deploy).done();
            tasks(&docker, "shop_web").await
        };
        let webs = deploy().await;
        assert!(leaks(&docker, &webs, NETWORK).await);
        let connection = connect(&webs, NETWORK);
        encrypt(&docker.testbed.hosts[0], "shop");
        assert!(!leaks(&docker, &webs, NETWORK).await);
        eprintln!("the connection paused for {:?}", connection.end().await);

        remove_stack(&docker, "shop", NETWORK).await;
        assert!(!leaks(&docker, &deploy().await, NETWORK).await);
    }
}
