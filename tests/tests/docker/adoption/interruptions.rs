//! Kills `weft swarm adopt` after each change that it makes through the engine's API, and lets its
//! requests fail.

use std::io::{self, Read, Write};
use std::net::Shutdown;
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::Path;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::thread;
use std::time::Duration;

use nix::sys::signal::{Signal, kill};
use nix::sys::socket::{getsockopt, sockopt};
use nix::unistd::Pid;
use serde_json::{Value, json};
use weft_agent_client::engine::Engine;
use weft_tests::testbed::{Docker, IMAGE, Ran};

use super::overlay::{
    CREATE, SERVER, adopt, assert_moved, await_no_weft_network, await_tasks, cli, engine_socket,
    reaches, settings, swarm,
};

const STEPS_MAX: usize = 50;

/// Runs the command through a proxy. `serve` gets each connection, which has one request, and the
/// start of that request.
pub(super) fn adopt_through(
    docker: &Docker,
    line: &str,
    serve: impl Fn(&UnixStream, &[u8]) -> io::Result<()> + Sync,
) -> Ran {
    let path = docker.testbed.path("proxy.sock");
    let listener = UnixListener::bind(&path).expect("a socket");
    let (serve, has_ended) = (&serve, AtomicBool::new(false));
    let ran = thread::scope(|scope| {
        scope.spawn(|| {
            let clients = listener.incoming().map_while(Result::ok);
            for mut client in clients.take_while(|_| !has_ended.load(Ordering::SeqCst)) {
                scope.spawn(move || {
                    let mut buffer = [0; 4096];
                    let length = client.read(&mut buffer)?;
                    serve(&client, &buffer[..length])
                });
            }
        });
        let ran = adopt(docker, &format!("{line} --yes --engine {}", path.display()));
        has_ended.store(true, Ordering::SeqCst);
        UnixStream::connect(&path).expect("the proxy");
        ran
    });
    std::fs::remove_file(path).expect("a socket");
    ran
}

/// Kills the command in place of the response to its `changes`th change. Returns `false` if the
/// command finished first.
pub(super) fn is_killed_after(docker: &Docker, line: &str, changes: usize) -> bool {
    let (engine, left) = (engine_socket(docker, 0), AtomicUsize::new(changes));
    let kills = || left.fetch_sub(1, Ordering::SeqCst) == 1;
    let ran = adopt_through(docker, line, |client, start| forward(client, start, &engine, kills));
    let is_killed = left.into_inner() == 0;
    assert_eq!(ran.code == 0, !is_killed, "{ran:?}");
    eprintln!("{line}, killed: {is_killed}: {}", ran.stderr.lines().last().unwrap_or_default());
    is_killed
}

/// Forwards a request. After a successful change, kills the client if `kills` returns `true`.
pub(super) fn forward(
    mut client: &UnixStream,
    start: &[u8],
    engine: &Path,
    kills: impl Fn() -> bool,
) -> io::Result<()> {
    let engine = UnixStream::connect(engine)?;
    (&engine).write_all(start)?;
    let request = String::from_utf8_lossy(start);
    // Every resumed run saves its record again.
    let is_change = !request.starts_with("GET") && !request.contains("/weft-adoption/update");
    thread::scope(|scope| {
        let (mut from, mut to) = (client, &engine);
        scope.spawn(move || {
            drop(io::copy(&mut from, &mut to));
            to.shutdown(Shutdown::Both)
        });
        let mut status = [0; 10];
        (&engine).read_exact(&mut status)?;
        if is_change && status == *b"HTTP/1.1 2" && kills() {
            let command = getsockopt(client, sockopt::PeerCredentials)?.pid();
            return Ok(kill(Pid::from_raw(command), Signal::SIGKILL)?);
        }
        client.write_all(&status)?;
        io::copy(&mut &engine, &mut client).map(drop)
    })
}

/// Repeats the command, and kills it after its first change each time. Returns how often.
fn kill_at_each_step(docker: &Docker, line: &str) -> usize {
    (0..STEPS_MAX).find(|_| !is_killed_after(docker, line, 1)).expect("the move ends")
}

#[tokio::test(flavor = "multi_thread")]
async fn a_move_resumes_when_it_is_killed_at_each_step() {
    let docker = swarm(1).await;
    let run = |line: &str| cli(&docker, 0, line);
    run("network create -d overlay --attachable --subnet 10.9.0.0/24 --label team=a shop");
    run("network create -d overlay other");
    run(&format!("run --detach --name fixed --network shop --ip 10.9.0.2 {IMAGE} {SERVER}"));
    run(&format!(
        "run --detach --name client --network name=shop,alias=me,driver-opt=a=b {IMAGE} {SERVER}"
    ));
    run(&format!(
        "run --detach --name stopped --network shop --network-alias old {IMAGE} {SERVER}"
    ));
    run("kill stopped");
    let networks = "--network name=shop,alias=www,driver-opt=a=b --network other";
    run(&format!("{CREATE} --name web --replicas 2 {networks} {IMAGE} {SERVER}"));
    let global = "--mode global --constraint node.role==manager --endpoint-mode dnsrr";
    run(&format!("{CREATE} --name logs {global} --network shop {IMAGE} {SERVER}"));
    // Older clients name the networks outside the task's template.
    let task = json!({"ContainerSpec": {"Image": IMAGE}});
    let legacy = json!({"Name": "legacy", "TaskTemplate": task, "Networks": [{"Target": "shop"}]});
    let api = Engine::new(&engine_socket(&docker, 0));
    api.send("/v1.41/services/create", &legacy).await.unwrap();
    await_tasks(&docker, 4).await;
    let before = settings(&docker);

    // Two changes of the config and of the network, four of each service, two of a container, and
    // three of the service that skips the fixed address.
    assert_eq!(kill_at_each_step(&docker, "shop"), 2 + 2 + 3 * 4 + 3 * 2 + 3);
    assert_moved(&docker, "shop", "weft:latest", &before);
    await_tasks(&docker, 4).await;
    run("start stopped");
    reaches(&docker, 0, "client", "web www logs old fixed 10.9.0.2").await;
    reaches(&docker, 0, "stopped", "me").await;
    run("kill client");
    let attachment =
        &docker.engines[0].container("client").inspect()["NetworkSettings"]["Networks"];
    assert!(attachment["shop"]["IPAMConfig"].is_null(), "the address became fixed: {attachment}");
}

mod tier_long {
    use super::*;

    /// Creates the overlay `shop` with the containers `server` and `client`.
    async fn two_containers() -> Docker {
        let docker = swarm(1).await;
        cli(&docker, 0, "network create -d overlay --attachable shop");
        for name in ["server", "client"] {
            cli(&docker, 0, &format!("run --detach --name {name} --network shop {IMAGE} {SERVER}"));
        }
        docker
    }

    /// Responds with status 404 to the first `count` requests that connect a container.
    fn adopt_with_refusals(docker: &Docker, count: usize) -> Ran {
        let (engine, requests) = (engine_socket(docker, 0), AtomicUsize::new(0));
        adopt_through(docker, "shop", |mut client, start| {
            let connects = String::from_utf8_lossy(start).contains("/shop/connect ");
            if !connects || requests.fetch_add(1, Ordering::SeqCst) >= count {
                return forward(client, start, &engine, || false);
            }
            client.write_all(b"HTTP/1.1 404 Not Found\r\nContent-Length: 0\r\n\r\n")?;
            io::copy(&mut client, &mut io::sink()).map(drop)
        })
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_connection_is_retried_while_the_engine_lacks_the_network() {
        let docker = two_containers().await;
        adopt_with_refusals(&docker, 2).done();
        reaches(&docker, 0, "client", "server").await;
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_move_connects_a_container_that_keeps_crashing() {
        let docker = swarm(1).await;
        cli(&docker, 0, "network create -d overlay --attachable --subnet 10.9.0.0/24 shop");
        let script = "while ip route | grep -q ^10.9.0; do sleep 0.2; done; sleep 2; exit 1";
        let options = ["--name", "crashing", "--network", "shop", "--restart", "always"];
        let crashing = docker.engines[0].run_program(&options, &["sh", "-c", script]);
        let delay_until = |is_reached: fn(&Value) -> bool| {
            let is_reached = (0..300).any(|_| {
                thread::sleep(Duration::from_millis(100));
                is_reached(&crashing.inspect())
            });
            assert!(is_reached, "{}", crashing.inspect());
        };
        let engine = engine_socket(&docker, 0);
        let ran = adopt_through(&docker, "shop", |client, start| {
            let request = String::from_utf8_lossy(start);
            // The container runs when the command first inspects it, but not when it is connected.
            // After four restarts, the engine waits for more than a second before the next one.
            if request.contains("/networks/create ") {
                delay_until(|it| {
                    it["RestartCount"].as_u64() >= Some(4) && it["State"]["Status"] == "running"
                });
            } else if request.contains("/shop/connect ") {
                delay_until(|it| it["State"]["Status"] != "running");
            }
            forward(client, start, &engine, || false)
        });
        ran.done();
        cli(&docker, 0, &format!("run --detach --name server --network shop {IMAGE} {SERVER}"));
        reaches(&docker, 0, "crashing", "server").await;
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_move_continues_if_a_container_has_stopped_by_itself() {
        let docker = swarm(1).await;
        cli(&docker, 0, "network create -d overlay --attachable shop");
        let options = ["--name", "crashing", "--network", "shop", "--restart", "always"];
        docker.engines[0].run_program(&options, &["sh", "-c", "sleep 1; exit 1"]);
        let (engine, stops) = (engine_socket(&docker, 0), AtomicUsize::new(0));
        let ran = adopt_through(&docker, "shop", |client, start| {
            if String::from_utf8_lossy(start).contains("/stop ") {
                stops.fetch_add(1, Ordering::SeqCst);
                cli(&docker, 0, "stop crashing");
            }
            forward(client, start, &engine, || false)
        });
        ran.done();
        assert_ne!(stops.into_inner(), 0);
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn undo_keeps_the_settings_of_a_container_that_the_user_has_reconnected() {
        let docker = two_containers().await;
        adopt_with_refusals(&docker, usize::MAX).fails(1, "the move is unfinished");
        cli(&docker, 0, "network connect --alias www shop server");
        adopt(&docker, "shop --yes --undo").done();
        reaches(&docker, 0, "client", "server www").await;
    }

    /// Leaves a move unfinished, after the engine has failed to connect `client`.
    async fn failed_connection() -> Docker {
        let docker = two_containers().await;
        adopt_with_refusals(&docker, usize::MAX).fails(1, "the move is unfinished");
        // Weft rejects this option after the engine has added the network to the container.
        let endpoint = json!({"DriverOpts": {"weft.endpoint.egress_rate": "invalid"}});
        let request = json!({"Container": "client", "EndpointConfig": endpoint});
        let api = Engine::new(&engine_socket(&docker, 0));
        api.send("/networks/shop/connect", &request).await.expect_err("an invalid option");
        docker
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_resumed_move_connects_a_container_whose_connection_failed() {
        let docker = failed_connection().await;
        adopt(&docker, "shop --yes").done();
        reaches(&docker, 0, "client", "server").await;
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn undo_restores_a_container_whose_connection_failed() {
        let docker = failed_connection().await;
        let api = Engine::new(&engine_socket(&docker, 0));
        let endpoint = async || {
            let client: Value = api.read("/containers/client/json").await.unwrap();
            client["NetworkSettings"]["Networks"]["shop"].clone()
        };
        // Before Engine 29.10, the container keeps an endpoint that cannot be disconnected.
        if endpoint().await.is_null() {
            adopt(&docker, "shop --yes --undo").done();
        } else {
            adopt(&docker, "shop --yes --undo").fails(1, "docker stop");
            cli(&docker, 0, "kill client");
            adopt(&docker, "shop --yes --undo").done();
            cli(&docker, 0, "start client");
        }
        reaches(&docker, 0, "client", "server").await;
        await_no_weft_network(&docker).await;
        let options = &endpoint().await["DriverOpts"];
        assert!(options["weft.endpoint.egress_rate"].is_null(), "the saved settings are restored");
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn undo_reverses_a_move_from_each_step_and_resumes_itself() {
        let docker = swarm(1).await;
        cli(&docker, 0, "network create -d overlay --attachable shop");
        let web = "--name web --endpoint-mode dnsrr --network name=shop,alias=www";
        cli(&docker, 0, &format!("{CREATE} {web} {IMAGE} {SERVER}"));
        await_tasks(&docker, 1).await;
        cli(&docker, 0, &format!("run --detach --name client --network shop {IMAGE}"));
        let before = settings(&docker);
        let is_restored = async || {
            assert_moved(&docker, "shop", "overlay", &before);
            reaches(&docker, 0, "client", "www").await;
            await_no_weft_network(&docker).await;
        };
        for changes in 1..10 {
            assert!(is_killed_after(&docker, "shop", changes));
            adopt(&docker, "ingress --yes").fails(1, "a move is unfinished: shop");
            adopt(&docker, "shop --yes --undo").done();
            is_restored().await;
        }
        adopt(&docker, "shop --yes").done();
        assert_eq!(kill_at_each_step(&docker, "shop --undo"), 10);
        is_restored().await;
    }
}
