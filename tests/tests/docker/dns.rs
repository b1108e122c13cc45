//! DNS and service backends with real engines: search order, links, health and the engine's API.

use std::collections::BTreeSet;
use std::net::{IpAddr, UdpSocket};
use std::path::PathBuf;
use std::time::Duration;

use simple_dns::{Packet, RCODE};
use tokio::net::UnixListener;
use weft_datapath::kernel::namespace::run_in;
use weft_tests::testbed::caller::{self, Caller};
use weft_tests::testbed::lookup::{Client, SERVER};
use weft_tests::testbed::{Container, Docker, Engine, Host, IMAGE, PATIENCE, eventually};

fn engine_socket(host: &Host) -> PathBuf {
    host.data_dir().with_file_name("host-run").join("docker.sock")
}

fn client(container: &Container) -> Client {
    Client::inside(container.sandbox().namespace(), SERVER, None).expect("a socket")
}

fn lookup(client: &Client, name: &str) -> Vec<IpAddr> {
    client.ask(name, PATIENCE).expect("a query").expect("a response").addresses
}

async fn wait_for(client: &Client, name: &str, expected: &[IpAddr]) {
    eventually(&format!("`{name}` resolves to {expected:?}"), async || {
        (client.ask(name, Duration::from_secs(1)).ok()??.addresses == expected).then_some(())
    })
    .await;
}

fn database(engine: &Engine, network: &str) -> Vec<IpAddr> {
    let name = format!("--name={network}-db");
    engine.run(&[&name, "--network", network, "--network-alias=db"]).addresses(network)
}

/// Starts a container on two networks, and returns the addresses that it gets by resolving `db` as
/// soon as it starts.
fn first_lookup(engine: &Engine, [first, second]: [&str; 2]) -> Vec<IpAddr> {
    let create = ["create", "--network", first, IMAGE, "nslookup", "-type=a", "db."];
    let id = engine.docker(&create).line();
    engine.docker(&["network", "connect", second, &id]).done();
    let output = engine.docker(&["start", "--attach", &id]).stdout;
    let answers = output.split_once("Name:").map_or("", |(_, answers)| answers);
    answers.split_whitespace().filter_map(|word| word.parse().ok()).collect()
}

/// Two engines with `networks`.
async fn cluster(networks: &[&str]) -> Docker {
    let docker = Docker::cluster(2).await;
    for engine in &docker.engines {
        networks.iter().for_each(|network| engine.create_network(network, &[]));
    }
    docker
}

mod tier_long {
    use super::*;

    #[tokio::test(flavor = "multi_thread")]
    async fn dns_follows_the_engines_network_order_from_container_start() {
        let mut docker = cluster(&["backend", "proxy"]).await;
        let (near, far) = (&docker.engines[0], &docker.engines[1]);
        near.docker(&["network", "create", "own"]).line();
        near.create_network("admin", &["--internal"]);
        let (backend, proxy) = (database(far, "backend"), database(far, "proxy"));
        let own = database(near, "own");
        database(near, "admin");
        let app = near.run(&["--network=proxy"]);
        near.docker(&["network", "connect", "backend", &app.id]).done();
        let app = client(&app);
        wait_for(&app, "db.backend", &backend).await;
        wait_for(&app, "db.proxy", &proxy).await;
        let pairs =
            [["proxy", "backend"], ["backend", "proxy"], ["proxy", "own"], ["admin", "proxy"]];
        let found = pairs.map(|pair| first_lookup(near, pair));
        assert_eq!(found.each_ref(), [&backend, &backend, &own, &proxy]);
        // The engine's own DNS server would prefer the network `edge`, and would omit containers on
        // other hosts.
        near.create_network("edge", &["--opt=gateway=weft"]);
        database(near, "edge");
        assert_eq!(first_lookup(near, ["edge", "own"]), own);

        let create = ["service", "create", "db", "--network", "proxy"];
        let service = docker.testbed.hosts[0].weft(&create).line().parse().unwrap();
        wait_for(&app, "db.proxy", &[service]).await;
        assert_eq!(lookup(&app, "db"), backend);

        // Imitate a booting engine, which starts containers before it responds on its API socket.
        let socket = engine_socket(&docker.testbed.hosts[0]);
        docker.testbed.hosts[0].kill();
        std::fs::rename(&socket, socket.with_extension("real")).unwrap();
        let silent = UnixListener::bind(&socket).unwrap();
        docker.start_agent(0).await;
        let _request = tokio::time::timeout(PATIENCE, silent.accept()).await.unwrap();
        std::fs::rename(socket.with_extension("real"), &socket).unwrap();
        docker.testbed.settled().await;
        let near = &docker.engines[0];
        assert_eq!(first_lookup(near, ["proxy", "own"]), own);
        assert_eq!(first_lookup(near, ["admin", "backend"]), backend);
        assert_eq!(lookup(&app, "db"), backend);
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_link_resolves_to_a_container_on_another_host() {
        let docker = cluster(&["blue"]).await;
        let target = database(&docker.engines[1], "blue");
        docker.engines[0].run(&["--network=blue", "--name=store"]);
        let app = client(&docker.engines[0].run(&["--network=blue", "--link=blue-db:store"]));
        wait_for(&app, "blue-db", &target).await;
        wait_for(&app, "store", &target).await;
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn paused_and_unhealthy_backends_get_no_new_connections() {
        let docker = Docker::cluster(1).await;
        let engine = &docker.engines[0];
        engine.create_network("blue", &[]);
        let health = ["--health-cmd=test ! -e /sick", "--health-interval=1s", "--health-retries=1"];
        let [plain, checked] = [&[][..], &health].map(|more| {
            let arguments = [&["--network=blue", "--network-alias=web"], more].concat();
            engine.run_program(&arguments, &["sh", "-c", caller::SERVER])
        });
        let create = ["service", "create", "web", "--network", "blue"];
        let service = docker.testbed.hosts[0].weft(&create).line().parse().unwrap();
        let caller = Caller::inside(engine.run(&["--network=blue"]).sandbox().namespace());
        let served_by = async |when: &str, backends: &[&Container]| {
            let ids: BTreeSet<String> =
                backends.iter().map(|one| one.id[..12].to_owned()).collect();
            eventually(when, async || (caller.calls(service, 30).ok()?.0 == ids).then_some(()))
                .await;
        };
        served_by("both serve", &[&plain, &checked]).await;
        checked.exec(&["touch", "/sick"]);
        served_by("the unhealthy one is left out", &[&plain]).await;
        checked.exec(&["rm", "/sick"]);
        served_by("it has recovered", &[&plain, &checked]).await;
        engine.docker(&["pause", &plain.id]).line();
        served_by("the paused one is left out", &[&checked]).await;
        engine.docker(&["unpause", &plain.id]).line();
        served_by("it runs again", &[&plain, &checked]).await;
    }

    /// Returns the response code that a container gets from a slow name server in its network.
    fn slow_response(engine: &Engine, network: &str) -> RCODE {
        let server = engine.run(&["--network", network]);
        let socket = run_in(server.sandbox().namespace(), || UdpSocket::bind("0.0.0.0:53"));
        let socket = socket.expect("the namespace").expect("a socket");
        let dns = format!("--dns={}", server.addresses(network)[0]);
        let app = client(&engine.run(&["--network", network, &dns]));
        std::thread::spawn(move || {
            let mut query = [0; 512];
            socket.set_read_timeout(Some(PATIENCE)).expect("an option");
            while let Ok((length, from)) = socket.recv_from(&mut query) {
                std::thread::sleep(Duration::from_millis(2300));
                let reply = Packet::parse(&query[..length]).expect("a query").into_reply();
                socket.send_to(&reply.build_bytes_vec().expect("a reply"), from).expect("a route");
            }
        });
        // Retry on SERVFAIL. The engine returns it if the test machine is so slow that the engine's
        // own 4 s timeout for the upstream server expires.
        let ask = |_| app.ask("slow.test", PATIENCE).expect("a query").expect("a response").code;
        (0..10).map(ask).find(|code| *code != RCODE::ServerFailure).unwrap_or(RCODE::ServerFailure)
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_slow_name_server_on_an_internal_network_is_awaited() {
        let docker = Docker::cluster(1).await;
        let engine = &docker.engines[0];
        engine.create_network("closed", &["--internal"]);
        engine.docker(&["network", "create", "--internal", "reference"]).done();
        // With its fix for CVE-2024-29018, Debian 12's engine forwards no query from an internal
        // network, whichever driver that network has.
        let is_old = engine.major_version() < 26;
        let expected = if is_old { slow_response(engine, "reference") } else { RCODE::NoError };
        eprintln!("expecting {expected:?}");
        assert_eq!(slow_response(engine, "closed"), expected);
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn the_agent_does_not_activate_a_stopped_engine() {
        let mut docker = Docker::cluster_with(1, &["--live-restore"]).await;
        let (engine, host) = (&mut docker.engines[0], &docker.testbed.hosts[0]);
        engine.create_network("blue", &[]);
        let app = engine.run(&["--network=blue", "--name=before"]);
        let is_known = |name| (host.weft(&["resolve", name]).code == 0).then_some(());
        eventually("the name is read", async || is_known("before")).await;
        engine.stop();
        // Imitate systemd's socket activation, where a connection to the socket would start the
        // stopped engine. The agent must not connect.
        let socket = engine_socket(host);
        let listener = UnixListener::bind(&socket).unwrap();
        let accepted = tokio::time::timeout(Duration::from_secs(7), listener.accept()).await;
        assert!(accepted.is_err(), "the agent connected");
        drop(listener);
        engine.start(&["--live-restore"]);
        engine.answers().await;
        engine.docker(&["rename", &app.id, "after"]).done();
        eventually("the agent reconnects", async || is_known("after")).await;
    }
}
