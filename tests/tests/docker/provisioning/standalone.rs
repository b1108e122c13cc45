//! Each agent creates the network in its own engine.

use serde_json::{Value, json};
use weft_tests::testbed::{COMPOSE_5, Container, Docker, IMAGE, eventually};

use super::{
    balances, cli, doctor_is_silent, id, inspect, port_is_published, project, succeeds_with, weft,
};

const CREATE: &str = "network create shop --docker";

/// The engine's own Compose is version 1.29 with Engine 20.10, and 2 with later ones.
#[tokio::test(flavor = "multi_thread")]
async fn one_command_and_one_compose_file_connect_two_hosts() {
    let docker = Docker::cluster(2).await;
    let (hosts, engines, directory) = (&docker.testbed.hosts, &docker.engines, project(&docker));
    let created = weft(&hosts[0], CREATE);
    succeeds_with(&created, "Docker has `shop` on `h1`, `h2`");
    let again: Value = weft(&hosts[1], &format!("{CREATE} --json")).json();
    assert_eq!(again["id"], created.line());
    assert_eq!(again["engines"][1], json!({"node": "h2", "state": "ready"}));
    let compose = |host: usize, arguments: &[&str]| {
        let program = [COMPOSE_5, "/usr/bin/docker-compose"][host];
        engines[host].cli.compose_with(program, &directory, arguments).done();
    };
    compose(0, &["up", "--detach", "redis"]);
    let is_named = async || weft(&hosts[0], "ps").stdout.contains("redis").then_some(());
    eventually("the container has its name", is_named).await;
    // The host's first container needs no second attempt.
    cli(&engines[1], &format!("run --rm --network shop {IMAGE} ping -c1 redis")).done();
    compose(1, &["up", "--detach", "web"]);
    port_is_published(&docker).await;
    doctor_is_silent(&hosts[1]).await;
    weft(&hosts[0], "network rm shop").fails(1, "in use on `h1`, `h2`");
    (0..2).for_each(|host| compose(host, &["down"]));
    weft(&hosts[0], "network rm shop").done();
    assert!(engines.iter().all(|engine| id(engine, "shop").is_none()));
    docker.nothing_is_left().await;
}

mod tier_long {
    use weft_tests::testbed::caller::SERVER;

    use super::*;

    #[tokio::test(flavor = "multi_thread")]
    async fn a_real_time_stop_signal_drains_a_backend() {
        let docker = Docker::cluster(1).await;
        let (host, engine) = (&docker.testbed.hosts[0], &docker.engines[0]);
        weft(host, CREATE).done();
        // Without an init process, the server is PID 1 and ignores the signal.
        let flags = "--network=shop --network-alias=web --label=weft.service=web --init=false \
                     --stop-signal=SIGRTMIN+3";
        let flags = Vec::from_iter(flags.split(' '));
        let [stopping, other] = [(); 2].map(|()| engine.run_program(&flags, &["sh", "-c", SERVER]));
        let client = engine.run(&["--network=shop"]);
        balances(host, "web", &client, &[&stopping, &other]).await;
        cli(engine, &format!("kill --signal=SIGRTMIN+3 {}", stopping.id)).done();
        balances(host, "web", &client, &[&other]).await;
        assert!(stopping.runs());
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn stopping_backends_get_connections_again_once_no_other_is_left() {
        let docker = Docker::cluster(2).await;
        let (host, engines) = (&docker.testbed.hosts[0], &docker.engines);
        weft(host, CREATE).done();
        // The servers ignore the signal, and count as stopping for longer than the test waits.
        let flags = "--network=shop --network-alias=web --label=weft.service=web --init=false \
                     --stop-timeout=3600";
        let flags = Vec::from_iter(flags.split(' '));
        let [near, far, other] =
            [0, 1, 0].map(|index| engines[index].run_program(&flags, &["sh", "-c", SERVER]));
        let client = engines[0].run(&["--network=shop"]);
        balances(host, "web", &client, &[&near, &far, &other]).await;
        for (engine, server) in engines.iter().zip([&near, &far]) {
            cli(engine, &format!("kill --signal=TERM {}", server.id)).done();
        }
        balances(host, "web", &client, &[&other]).await;
        cli(&engines[0], &format!("kill {}", other.id)).done();
        balances(host, "web", &client, &[&near, &far]).await;
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn flag_is_added_later() {
        let docker = Docker::cluster(2).await;
        let plain = weft(&docker.testbed.hosts[0], "network create shop");
        succeeds_with(&plain, "repeat this command with --docker");
        docker.engines[0].create_network("shop", &[]);
        let _server = docker.engines[0].run(&["--network=shop", "--network-alias=server"]);

        assert_eq!(weft(&docker.testbed.hosts[0], CREATE).line(), plain.line());
        eventually("the second agent creates it", async || id(&docker.engines[1], "shop")).await;
        let ping = format!("run --rm --network shop {IMAGE} ping -c1 server");
        let replies = async || (cli(&docker.engines[1], &ping).code == 0).then_some(());
        eventually("the first host's container replies", replies).await;
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn engine_catches_up_after_a_join_a_prune_and_restarts() {
        let mut docker = Docker::hosts(2).await;
        docker.start(&[]).await;
        docker.start_agent(0).await;
        docker.start_agent(1).await;
        let first = |docker: &Docker, line: &str| weft(&docker.testbed.hosts[0], line);
        let second_has = async |docker: &Docker, names: &str| {
            let list = "network ls --filter=label=weft.docker --format={{.Name}}";
            let has = async || (cli(&docker.engines[1], list).stdout.trim() == names).then_some(());
            eventually(&format!("the second engine has `{names}`"), has).await;
        };
        first(&docker, "init").done();
        first(&docker, CREATE).done();
        docker.testbed.join(1).await;
        second_has(&docker, "shop").await;
        assert!(cli(&docker.engines[1], "network prune --force").stdout.contains("shop"));
        second_has(&docker, "shop").await;

        let before = id(&docker.engines[1], "shop");
        docker.reboot(1).await;
        docker.testbed.settled().await;
        succeeds_with(&first(&docker, CREATE), "`h1`, `h2`");
        assert_eq!(id(&docker.engines[1], "shop"), before, "stopped containers refer to the id");

        // The engine misses a deletion, and a creation with the same name.
        docker.engines[1].stop();
        succeeds_with(&first(&docker, "network rm shop"), "`h2` may still have `shop`");
        let created = first(&docker, &format!("{CREATE} --subnet 10.9.0.0/24"));
        succeeds_with(&created, "`h2` lacks `shop`: Docker is not running");
        docker.engines[1].start(&[]);
        docker.engines[1].answers().await;
        eventually("the network is replaced", async || {
            inspect(&docker.engines[1], "shop", "{{.IPAM}}").filter(|it| it.contains("10.9.0.0/24"))
        })
        .await;

        docker.testbed.hosts[1].kill();
        let is_removed = async || (first(&docker, "network rm shop").code == 0).then_some(());
        eventually("the failed node does not block the deletion", is_removed).await;
        let created = first(&docker, "network create blog --docker");
        succeeds_with(&created, "`h2` lacks `blog`: it is unreachable");
        docker.start_agent(1).await;
        second_has(&docker, "blog").await;
        doctor_is_silent(&docker.testbed.hosts[1]).await;
        weft(&docker.testbed.hosts[1], "leave").done();
        second_has(&docker, "").await;
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn foreign_networks_are_reported_and_never_changed() {
        let docker = Docker::cluster(1).await;
        let (host, engine) = (&docker.testbed.hosts[0], &docker.engines[0]);
        let foreign = cli(engine, "network create --subnet 10.9.0.0/16 shop").line();
        weft(host, CREATE).refuses(&["`h1` lacks `shop`: Docker has another network", "hint: "]);
        host.finds("docker network shop", "another network named `shop`").await;
        weft(host, "network rm shop").done();
        let overlap = "10.9.1.0/24 overlaps 10.9.0.0/16 of Docker's network `shop`";
        weft(host, "network create blog --docker --subnet 10.9.1.0/24 --force").refuses(&[overlap]);
        host.finds("docker network blog", overlap).await;
        assert_eq!((id(engine, "shop"), id(engine, "blog")), (Some(foreign), None));
        engine.remove_network("shop");
        eventually("the agent retries", async || id(engine, "blog")).await;
        doctor_is_silent(host).await;
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn flags_reach_the_engine_or_are_refused() {
        let docker = Docker::cluster(1).await;
        let (host, engine) = (&docker.testbed.hosts[0], &docker.engines[0]);
        let flags = "--subnet 10.9.0.0/24 --gateway 10.9.0.9 --ip-range 10.9.0.128/25 --ipv6";
        weft(host, &format!("{CREATE} {flags} --mtu 1300 -o gateway=weft")).done();
        let seen = engine.run(&["--network", "shop"]).exec(&["sh", "-c", "ip addr; ip route"]);
        for part in ["mtu 1300", "inet 10.9.0.128/24", "inet6 fd", "default via 10.9.0.9"] {
            assert!(seen.contains(part), "no `{part}` in {seen}");
        }
        weft(host, "network create inner --docker --internal").done();
        assert!(!engine.run(&["--network", "inner"]).exec(&["ip", "route"]).contains("default"));
        engine.create_network("manual", &[]);
        for (arguments, error) in [
            ("manual", "belongs to `docker network create`"),
            ("host", "Docker reserves"),
            ("odd --ipam-driver other", "Weft's own"),
            ("odd -o gateway=mine", "`weft` or `engine`"),
        ] {
            weft(host, &format!("network create --docker {arguments}")).refuses(&[error]);
        }
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn virtual_ip_prefers_local_backends_by_label_or_by_command() {
        let docker = Docker::cluster(2).await;
        let (hosts, engines) = (&docker.testbed.hosts, &docker.engines);
        project(&docker);
        weft(&hosts[0], CREATE).done();
        let run = "run -d --network shop --network-alias web -l weft.service=web:80 -l \
                   weft.service.prefer-local=true shop";
        let [near, far] =
            [0, 1].map(|host| engines[host].container(&cli(&engines[host], run).line()));
        let client = engines[0].run(&["--network", "shop"]);
        let reaches =
            async |backends: &[&Container]| balances(&hosts[0], "web", &client, backends).await;
        eventually("both backends are healthy", async || {
            let text = weft(&hosts[0], "service inspect web").stdout;
            (text.contains("2/2 healthy") && text.contains("prefers local")).then_some(())
        })
        .await;
        reaches(&[&near]).await;
        let create = "service create web --network shop --port 80 --prefer-local";
        weft(&hosts[1], &format!("{create}=ports")).refuses(&["--publish"]);
        weft(&hosts[1], &format!("{create}=none")).done();
        weft(&hosts[1], &format!("{create} --publish 8080:80")).done();
        reaches(&[&near, &far]).await;
        weft(&hosts[1], create).done();
        reaches(&[&near]).await;
        near.remove();
        reaches(&[&far]).await;
    }
}
