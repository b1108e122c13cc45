//! `weft service` on standalone engines: one virtual IP for all containers that share an alias.

use std::collections::BTreeSet;
use std::net::IpAddr;

use weft_api::control::ServiceQuery;
use weft_tests::testbed::caller::{Caller, SERVER};
use weft_tests::testbed::{Container, Docker, eventually};

const NETWORK: &str = "blue";
const SERVICE: &str = "web";

fn id(container: &Container) -> String {
    container.id.chars().take(12).collect()
}

/// Waits until exactly these containers respond to connections to `to`.
async fn answered_by(caller: &Caller, to: IpAddr, expected: &[&Container]) {
    let expected: BTreeSet<String> = expected.iter().map(|one| id(one)).collect();
    eventually(&format!("{expected:?} answer"), async || {
        (caller.calls(to, 30).ok()?.0 == expected).then_some(())
    })
    .await;
}

mod tier_long {
    use super::*;

    #[tokio::test(flavor = "multi_thread")]
    async fn a_new_or_crashed_backend_gets_clients_once_it_is_healthy_or_the_last_one() {
        let docker = Docker::cluster(1).await;
        let (host, engine) = (&docker.testbed.hosts[0], &docker.engines[0]);
        engine.create_network(NETWORK, &[]);
        let flags = [
            "--network=blue",
            "--network-alias=web",
            "--restart=always",
            "--health-cmd=test -e /ready",
            "--health-interval=1s",
            "--health-start-period=1h",
        ];
        let program = format!("({SERVER}) & until rm /crash; do sleep 0.2; done 2>&-; exit 1");
        let run = || engine.run_program(&flags, &["sh", "-c", &program]);
        let (stable, crashing) = (run(), run());
        let client = engine.run(&["--network", NETWORK]);
        let caller = Caller::inside(client.sandbox().namespace());
        let create = ["service", "create", SERVICE, "--network", NETWORK, "--port", "80"];
        let address: IpAddr = host.weft(&create).line().parse().expect("an address");
        answered_by(&caller, address, &[&stable, &crashing]).await;
        stable.exec(&["touch", "/ready"]);
        answered_by(&caller, address, &[&stable]).await;
        host.finds_well("services").await;

        crashing.exec(&["touch", "/crash"]);
        host.finds("services", "restarted").await;
        assert_eq!(caller.calls(address, 30).expect("responses").0, [id(&stable)].into());
        engine.docker(&["pause", &stable.id]).done();
        answered_by(&caller, address, &[&crashing]).await;
        engine.docker(&["unpause", &stable.id]).done();
        crashing.exec(&["touch", "/ready"]);
        answered_by(&caller, address, &[&stable, &crashing]).await;
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn service_vip_reaches_all_healthy_containers_of_an_alias() {
        let mut docker = Docker::cluster(2).await;
        for engine in &docker.engines {
            engine.create_network(NETWORK, &[]);
        }
        // The server is not the container's main process, so it can exit while the container runs.
        let sleeps = ["--network", NETWORK, "--network-alias", SERVICE];
        let servers: Vec<Container> =
            docker.engines.iter().map(|engine| engine.run(&sleeps)).collect();
        let server = format!("({SERVER}) & echo $! >/server.pid");
        let serve = |one: &Container| drop(one.exec(&["sh", "-c", &server]));
        servers.iter().for_each(serve);
        let client = docker.engines[0].run(&["--network", NETWORK]);
        let caller = Caller::inside(client.sandbox().namespace());

        let create = ["service", "create", SERVICE, "--network", NETWORK, "--port", "80"];
        let address = docker.testbed.hosts[0].weft(&create).line();
        assert_eq!(docker.testbed.hosts[1].weft(&create).line(), address, "create is idempotent");
        let other = ["service", "create", SERVICE, "--network", NETWORK];
        docker.testbed.hosts[1].weft(&other).fails(1, "with port 80");
        let address: IpAddr = address.parse().expect("an address");
        let both = [&servers[0], &servers[1]];
        answered_by(&caller, address, &both).await;
        eventually("`web` resolves to the VIP and `tasks.web` to the backends", async || {
            let found = client.exec(&["sh", "-c", "nslookup web; nslookup tasks.web; true"]);
            let found: Vec<&str> =
                found.lines().filter(|line| line.starts_with("Address: ")).collect();
            let is_virtual = |line: &&&str| line.ends_with(&format!(" {address}"));
            (found.iter().filter(is_virtual).count() == 1 && found.len() == 3).then_some(())
        })
        .await;
        for host in &docker.testbed.hosts {
            let listed =
                host.client.services(&ServiceQuery::default()).await.expect("services").items;
            assert_eq!((listed.len(), listed[0].containers.len()), (1, 2), "{listed:?}");
        }
        let table = docker.testbed.hosts[1].weft(&["service", "ls", NETWORK]).stdout;
        assert!(table.contains(SERVICE) && table.contains("h1, h2"), "{table}");

        // A backend that fails its health check gets no connections.
        // `killall httpd` would fail if a process that answers a request exits meanwhile.
        servers[1].exec(&["sh", "-c", "kill $(cat /server.pid)"]);
        answered_by(&caller, address, &both[..1]).await;
        serve(&servers[1]);
        answered_by(&caller, address, &both).await;

        // Load balancing continues without the agent.
        let calls = Caller::inside(client.sandbox().namespace()).goes_on(address);
        docker.testbed.hosts[0].kill();
        answered_by(&caller, address, &both).await;
        docker.start_agent(0).await;
        answered_by(&caller, address, &both).await;
        calls.all_succeeded();

        docker.testbed.hosts[1].weft(&["service", "rm", SERVICE, "--network", NETWORK]).done();
        eventually("`web` resolves to the containers again", async || {
            let found = client.exec(&["sh", "-c", "nslookup web; true"]);
            let found = found.lines().filter(|line| line.starts_with("Address: "));
            (found.count() == 2).then_some(())
        })
        .await;
        let rm = ["service", "rm", SERVICE, "--network", NETWORK];
        docker.testbed.hosts[0].weft(&rm).fails(1, "no service `web`");
        drop(caller);
        for container in servers.iter().chain([&client]) {
            container.remove();
        }
        for engine in &docker.engines {
            engine.remove_network(NETWORK);
        }
        docker.nothing_is_left().await;
    }
}
