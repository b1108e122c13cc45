//! Each test gives `weft swarm adopt` one opportunity to leave a Swarm worse off.

mod tier_long {
    use std::collections::BTreeMap;
    use std::io::{self, Write};
    use std::os::unix::net::UnixStream;
    use std::process::Command;

    use nix::sys::signal::{Signal, kill};
    use nix::sys::socket::{getsockopt, sockopt};
    use nix::unistd::Pid;
    use weft_tests::testbed::{Docker, IMAGE, Role, eventually, weft_binary};

    use crate::adoption::interruptions::{adopt_through, forward, is_killed_after};
    use crate::adoption::overlay::{
        CREATE, SERVER, adopt, assert_moved, await_plugins, await_tasks, cli, engine_socket, list,
        network, reaches, set_up, settings, swarm,
    };

    const SHOP: &str = "network create -d overlay --attachable --subnet 10.9.0.0/24 shop";

    /// Creates a service in `shop` that runs a script. Without the kernel's IPVS, the overlay has
    /// no virtual IPs.
    fn create(docker: &Docker, options: &str, script: &str) {
        let common = "--network shop --endpoint-mode dnsrr --stop-grace-period 1s";
        let line = format!("{CREATE} {common} {options} {IMAGE} sh -c");
        let arguments = Vec::from_iter(line.split(' ').chain([script]));
        docker.engines[0].docker(&arguments).done();
    }

    /// Starts a Swarm with the service `web` on each node, and the container `client`.
    async fn shop(nodes: usize) -> Docker {
        let docker = swarm(nodes).await;
        cli(&docker, 0, SHOP);
        create(&docker, &format!("--name web --replicas {nodes}"), SERVER);
        await_tasks(&docker, nodes).await;
        cli(&docker, 0, &format!("run --detach --name client --network shop {IMAGE}"));
        docker
    }

    fn task_ids(docker: &Docker, service: &str) -> Vec<String> {
        docker.tasks(service).into_iter().map(|(_, task)| task.id).collect()
    }

    async fn await_text(docker: &Docker, line: &str, text: &str) {
        eventually(text, async || cli(docker, 0, line).contains(text).then_some(())).await;
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_paused_update_keeps_its_working_task_in_both_directions() {
        let docker = shop(1).await;
        cli(&docker, 0, "service scale --detach web=2");
        let state = "service inspect --format {{.UpdateStatus.State}} web";
        for flags in ["--yes", "--yes --undo"] {
            await_tasks(&docker, 2).await;
            // Without the delay, the Swarm can replace both tasks before it notices a failure.
            let update = "service update --detach --no-resolve-image --update-delay 1h";
            cli(&docker, 0, &format!("{update} --args false web"));
            await_text(&docker, state, "paused").await;
            let refused = adopt(&docker, &format!("shop {flags}"));
            refused.refuses(&["paused update: web", "`docker service rollback --detach web`"]);
            reaches(&docker, 0, "client", "web").await;
            cli(&docker, 0, "service rollback --detach web");
            await_text(&docker, state, "rollback_completed").await;
            adopt(&docker, &format!("shop {flags}")).done();
            reaches(&docker, 0, "client", "web").await;
        }
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn finished_services_do_not_run_again_even_with_force() {
        let docker = shop(1).await;
        adopt(&docker, "shop --yes").done();
        for (name, options) in [
            ("migrate", "--restart-condition none"),
            ("seed", "--restart-condition on-failure --mode global"),
            ("job", "--mode replicated-job"),
        ] {
            let options = format!("--name {name} --mount src=runs,dst=/runs {options}");
            create(&docker, &options, &format!("echo {name} >>/runs/all"));
            await_text(
                &docker,
                &format!("service ps --format {{{{.CurrentState}}}} {name}"),
                "Complete",
            )
            .await;
        }
        let refused = adopt(&docker, "shop --yes --undo");
        refused.refuses(&["finished services again: migrate, seed", "jobs again: job", "--force"]);
        let forced = adopt(&docker, "shop --yes --undo --force");
        forced.done();
        assert!(forced.stderr.contains("later slots too: migrate, seed"), "{forced:?}");
        reaches(&docker, 0, "client", "web").await;
        let read = format!("run --rm --volume runs:/runs {IMAGE} xargs -a /runs/all");
        assert_eq!(cli(&docker, 0, &read), "migrate seed job");
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn tasks_return_to_their_local_volumes() {
        let docker = swarm(2).await;
        cli(&docker, 0, SHOP);
        let script = format!("[ -e /data/first ] || hostname >/data/first; exec {SERVER}");
        let names = ["one", "two", "three", "slots"];
        // The scheduler would spread these over both nodes.
        cli(&docker, 0, "node update --availability pause h1");
        for name in &names[..3] {
            create(&docker, &format!("--name {name} --mount src={name},dst=/data"), &script);
        }
        create(&docker, "--name slots --mount src=slot{{.Task.Slot}},dst=/data", &script);
        await_tasks(&docker, 4).await;
        cli(&docker, 0, "node update --availability active h1");
        cli(&docker, 0, "service scale --detach slots=2");
        await_tasks(&docker, 5).await;
        let data = || {
            let tasks = names.iter().flat_map(|name| docker.tasks(name));
            BTreeMap::from_iter(
                tasks.map(|(host, task)| (task.exec(&["cat", "/data/first"]), host)),
            )
        };
        let (before, first) = (settings(&docker), data());
        assert_eq!(first.len(), 5);
        for (flags, driver) in [("--yes", "weft:latest"), ("--yes --undo", "overlay")] {
            adopt(&docker, &format!("shop {flags}")).done();
            assert_eq!(data(), first);
            assert_moved(&docker, "shop", driver, &before);
            let services = list(&docker, "/services");
            assert!(services.iter().all(|it| it["UpdateStatus"].is_null()), "{services:?}");
        }
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn an_image_that_a_worker_no_longer_has_is_refused() {
        let docker = swarm(2).await;
        cli(&docker, 0, SHOP);
        cli(&docker, 1, &format!("tag {IMAGE} built:1"));
        let options = "--name web --network shop --endpoint-mode dnsrr";
        cli(&docker, 0, &format!("{CREATE} {options} --constraint node.role==worker built:1"));
        await_tasks(&docker, 1).await;
        cli(&docker, 1, "rmi --force built:1");
        let refused = adopt(&docker, "shop --yes");
        refused.fails(1, "no longer have the images of services: web on h2");
        let hint = refused.stderr.split_once("hint: run `docker ").expect("a command").1;
        cli(&docker, 1, hint.split_once("` on `h2`").expect("the node").0);
        let adopted = adopt(&docker, "shop --yes");
        adopted.done();
        assert!(!adopted.stderr.contains("warning"), "{adopted:?}");
        assert_eq!(docker.engines[1].tasks("web").len(), 1);
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn fixed_addresses_stay_with_running_and_stopped_containers() {
        let docker = swarm(1).await;
        cli(&docker, 0, SHOP);
        adopt(&docker, "shop --yes").done();
        // Only Docker's overlay needs an address for a load balancer.
        for host in [2, 3, 4, 50] {
            let options = format!("--name c{host} --network shop --ip 10.9.0.{host}");
            cli(&docker, 0, &format!("run --detach {options} {IMAGE} {SERVER}"));
        }
        create(&docker, "--name web --replicas 3", SERVER);
        await_tasks(&docker, 3).await;
        for flags in ["--yes --undo", "--yes"] {
            cli(&docker, 0, "kill c4");
            adopt(&docker, &format!("shop {flags}")).done();
            cli(&docker, 0, "start c4");
            reaches(&docker, 0, "c50", "web c2 c3 c4 10.9.0.2 10.9.0.3 10.9.0.4").await;
            assert_eq!(list(&docker, "/services").len(), 1);
        }
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn undo_needs_only_the_leaders_agent() {
        let mut docker = shop(2).await;
        let before = settings(&docker);
        adopt(&docker, "shop --yes").done();
        let tasks = task_ids(&docker, "web");
        for host in &mut docker.testbed.hosts {
            host.stop();
        }
        adopt(&docker, "shop --yes --undo --force").fails(1, "`systemctl restart weft` on `h1`");
        assert_eq!(task_ids(&docker, "web"), tasks);
        docker.start_packaged_agent(0).await;
        adopt(&docker, "shop --yes --undo").done();
        assert_moved(&docker, "shop", "overlay", &before);
        assert_eq!(docker.engines[1].tasks("web").len(), 1);
        reaches(&docker, 0, "client", "web").await;

        docker.start_packaged_agent(1).await;
        let adopts = async || (adopt(&docker, "shop --yes").code == 0).then_some(());
        eventually("the network is adopted again", adopts).await;
        reaches(&docker, 0, "client", "web").await;
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn undo_on_another_manager_checks_the_leaders_agent() {
        let mut docker = Docker::without_weft(2).await;
        docker.join_swarm(1, Role::Manager);
        for host in 0..2 {
            set_up(&mut docker, host).await;
        }
        await_plugins(&docker).await;
        cli(&docker, 0, SHOP);
        create(&docker, "--name web", SERVER);
        await_tasks(&docker, 1).await;
        adopt(&docker, "shop --yes").done();
        let undo = |docker: &Docker| docker.weft_swarm(1, &["adopt", "shop", "--yes", "--undo"]);
        let tasks = task_ids(&docker, "web");
        docker.testbed.hosts[0].stop();
        undo(&docker).fails(1, "its leader `h1` has no running agent");
        assert_eq!(task_ids(&docker, "web"), tasks);
        docker.start_packaged_agent(0).await;
        eventually("--undo succeeds", async || (undo(&docker).code == 0).then_some(())).await;
        assert_eq!(network(&docker, "shop")["Driver"], "overlay");
    }

    fn reject(mut client: &UnixStream) -> io::Result<()> {
        client.write_all(b"HTTP/1.1 500 Internal Server Error\r\nContent-Length: 0\r\n\r\n")?;
        io::copy(&mut client, &mut io::sink()).map(drop)
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_failure_before_the_replacement_restores_the_services() {
        let docker = shop(1).await;
        let (before, engine) = (settings(&docker), engine_socket(&docker, 0));
        let removal = format!("/networks/{} ", network(&docker, "shop")["Id"].as_str().unwrap());
        for (method, path) in
            [("POST", "/disconnect "), ("DELETE", &removal), ("POST", "/networks/create ")]
        {
            let once = std::sync::Once::new();
            let ran = adopt_through(&docker, "shop", |client, start| {
                let (request, mut is_first) = (String::from_utf8_lossy(start), false);
                if request.starts_with(method) && request.contains(path) {
                    once.call_once(|| is_first = true);
                }
                if is_first { reject(client) } else { forward(client, start, &engine, || false) }
            });
            ran.fails(1, "the services run in their old network again");
            assert_moved(&docker, "shop", "overlay", &before);
            assert!(network(&docker, "shop")["Labels"]["weft-adoption-undone"].is_null());
            reaches(&docker, 0, "client", "web").await;
        }
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_move_survives_its_terminal_and_excludes_a_second_command() {
        let docker = shop(1).await;
        let (before, engine) = (settings(&docker), engine_socket(&docker, 0));
        let ran = adopt_through(&docker, "shop", |client, start| {
            if String::from_utf8_lossy(start).contains("/networks/create ") {
                let command = getsockopt(client, sockopt::PeerCredentials)?.pid();
                kill(Pid::from_raw(command), Signal::SIGHUP)?;
                adopt(&docker, "shop --yes --undo").fails(1, "is running on this host");
            }
            forward(client, start, &engine, || false)
        });
        ran.done();
        assert_moved(&docker, "shop", "weft:latest", &before);

        // Every write to a pipe without a reader fails.
        let host = &docker.testbed.hosts[0];
        let script = r#"set -o pipefail; "$0" swarm adopt shop --yes --undo --json 2>&1 | true"#;
        let mut command = Command::new("bash");
        command.args(["-c", script]).arg(weft_binary());
        command.env("WEFT_SOCKET", host.client.socket()).env("WEFT_DOCKER_ENGINE", &engine);
        assert_eq!(host.run_there(command).code, 0);
        assert_moved(&docker, "shop", "overlay", &before);
        reaches(&docker, 0, "client", "web").await;
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_service_that_uses_up_its_attempts_while_its_dependency_starts_runs_again() {
        let docker = shop(1).await;
        let volume = "--mount src=state,dst=/state";
        let db = format!("sleep 8; touch /state/ready; exec {SERVER}");
        create(&docker, &format!("--name db {volume}"), &db);
        let list_state = format!("run --rm --volume state:/state {IMAGE} ls /state");
        await_text(&docker, &list_state, "ready").await;
        // Each start of `db` allows one start of `api`.
        let policy = "--restart-condition on-failure --restart-max-attempts 1 --restart-delay 1s";
        let api = format!("rm /state/ready && exec {SERVER}");
        create(&docker, &format!("--name api {volume} {policy}"), &api);
        await_tasks(&docker, 3).await;
        reaches(&docker, 0, "client", "api").await;
        for flags in ["--yes", "--yes --undo"] {
            adopt(&docker, &format!("shop {flags}")).done();
            reaches(&docker, 0, "client", "api").await;
        }
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_service_that_does_not_stay_up_fails_the_move_until_it_is_repaired() {
        let docker = shop(1).await;
        let script = "if [ -e /data/broken ]; then sleep 2; exit 1; fi; exec sleep 9999";
        create(&docker, "--name fragile --restart-delay 1s --mount src=data,dst=/data", script);
        await_tasks(&docker, 2).await;
        let before = settings(&docker);
        docker.tasks("fragile")[0].1.exec(&["touch", "/data/broken"]);
        // The resumed run must still know that the service ran.
        assert!(is_killed_after(&docker, "shop", 3));
        adopt(&docker, "shop --yes").fails(1, "do not stay up: fragile (on h1: ");
        reaches(&docker, 0, "client", "web").await;
        cli(&docker, 0, &format!("run --rm --volume data:/data {IMAGE} rm /data/broken"));
        adopt(&docker, "shop --yes").done();
        assert_moved(&docker, "shop", "weft:latest", &before);
    }
}
