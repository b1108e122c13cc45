//! Docker Compose with Weft, using the version that ships with the engine (1.29 or 2), and 5.

use std::fs;
use std::path::{Path, PathBuf};

use weft_tests::testbed::caller::{self, Caller};
use weft_tests::testbed::lookup::{Client, SERVER};
use weft_tests::testbed::{COMPOSE_5, Container, Docker, IMAGE, PATIENCE, Shared, eventually};

/// Writes a Compose project. The directory's name is the project name.
pub(super) fn project(docker: &Docker, engine: usize, name: &str, text: &str) -> PathBuf {
    let directory = docker.testbed.path(&format!("h{}/{name}", engine + 1));
    fs::create_dir_all(&directory).expect("a directory");
    fs::write(directory.join("docker-compose.yml"), text).expect("a file");
    directory
}

pub(super) fn up(docker: &Docker, engine: usize, directory: &Path) {
    docker.engines[engine].cli.compose(directory, &["up", "--detach"]).done();
}

pub(super) fn down(docker: &Docker, engine: usize, directory: &Path) {
    docker.engines[engine].cli.compose(directory, &["down", "--timeout", "1"]).done();
}

/// Looks up a service's container by id, because Compose 1 and 2 name containers differently.
pub(super) fn container(
    docker: &Docker,
    engine: usize,
    directory: &Path,
    service: &str,
) -> Container {
    let id = docker.engines[engine].cli.compose(directory, &["ps", "--quiet", service]).line();
    docker.engines[engine].container(&id)
}

#[tokio::test(flavor = "multi_thread")]
async fn compose_uses_an_existing_network() {
    let docker = Shared::docker().await;
    let text = format!(
        "version: '3.7'\n\
         services:\n  web:\n    image: {IMAGE}\n    container_name: outer-web\n    \
         networks: [outer]\n\
         networks:\n  outer:\n    external: true\n"
    );
    let mut projects = Vec::new();
    for number in 0..2 {
        docker.engines[number].create_network("outer", &[]);
        let directory = project(&docker, number, "external", &text);
        up(&docker, number, &directory);
        projects.push(directory);
    }
    let webs = [0, 1].map(|number| docker.engines[number].container("outer-web"));
    webs[0].sandbox().reaches(&webs[1].addresses("outer")).await;
    webs[1].sandbox().reaches(&webs[0].addresses("outer")).await;
    for (number, directory) in projects.iter().enumerate() {
        down(&docker, number, directory);
        docker.engines[number].remove_network("outer");
    }
}

/// The example application from the documentation, changed to use a different cluster network.
fn application() -> String {
    let text = include_str!("../../../../compose/app.yml");
    let text = text.replace("weft-busybox:latest", IMAGE);
    text.replace("driver_opts: { network: blue }", "driver_opts: { network: composed }")
}

#[tokio::test(flavor = "multi_thread")]
async fn label_creates_a_service_that_is_deleted_with_its_network() {
    let docker = Shared::docker().await;
    let labelled = |label: &str| {
        let command = ["sh", "-c", &caller::SERVER.replace('$', "$$")];
        let labels = serde_json::json!({ "weft.service": label });
        serde_json::json!({ "image": IMAGE, "command": command, "labels": labels })
    };
    let text = serde_json::json!({
        "version": "3.7",
        "services": { "shop": labelled("shop:80"), "odd": labelled("odd:http") },
        "networks": { "default": { "external": true, "name": "labelled" } },
    });
    let projects = [0, 1].map(|engine| {
        docker.engines[engine].create_network("labelled", &[]);
        let directory = project(&docker, engine, "labelled", &text.to_string());
        up(&docker, engine, &directory);
        directory
    });
    let host = &docker.testbed.hosts[0];
    let app = container(&docker, 0, &projects[0], "odd");
    let client = Client::inside(app.sandbox().namespace(), SERVER, None).expect("a socket");
    let caller = Caller::inside(app.sandbox().namespace());
    eventually("the VIP reaches both backends", async || {
        let answer = client.ask("shop", PATIENCE).expect("a query")?;
        (caller.calls(*answer.addresses.first()?, 40).ok()?.0.len() == 2).then_some(())
    })
    .await;
    let events = host.weft(&["events", "--network", "labelled"]).stdout;
    assert!(events.contains("unusable label `weft.service=odd:http`: write `NAME`"), "{events}");
    assert!(events.contains("labelled has a new service `shop`"), "{events}");
    drop((client, caller));
    for (engine, directory) in projects.iter().enumerate() {
        down(&docker, engine, directory);
        docker.engines[engine].remove_network("labelled");
    }
    let is_gone =
        async || (!host.weft(&["service", "ls"]).stdout.contains("labelled")).then_some(());
    eventually("the service is gone", is_gone).await;
}

mod tier_long {
    use super::*;

    #[tokio::test(flavor = "multi_thread")]
    async fn documented_application_runs_on_two_engines_with_static_addresses() {
        let docker = Shared::docker().await;
        let projects = [(0, "server"), (1, "client")].map(|(number, service)| {
            let directory = project(&docker, number, "app", &application());
            docker.engines[number].cli.compose(&directory, &["up", "--detach", service]).done();
            directory
        });
        let server = container(&docker, 0, &projects[0], "server");
        let client = container(&docker, 1, &projects[1], "client");
        assert_eq!(server.addresses("app_blue")[0].to_string(), "10.7.0.80");
        assert_eq!(client.addresses("app_blue")[0].to_string(), "10.7.0.81");
        client.sandbox().reaches(&server.addresses("app_blue")).await;
        // The service name resolves, with and without Compose's network name as a suffix.
        for name in ["server", "server.app_blue"] {
            let page = client.exec(&["wget", "-q", "-O", "-", &format!("http://{name}/hostname")]);
            assert!(server.inspect()["Config"]["Hostname"] == page.trim(), "{name}: {page}");
        }
        let cluster = &docker.testbed.hosts[2].client;
        let network = cluster.network("composed", weft_agent_daemon::control::Detail::Plain).await;
        let network = network.expect("a network of the cluster");
        for (number, directory) in projects.iter().enumerate() {
            down(&docker, number, directory);
        }
        docker.nothing_is_left_of(&network).await;
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn doctor_reports_repeated_containers_shared_names_and_unconnected_networks() {
        let docker = Docker::cluster(2).await;
        let text = format!(
            "version: '3.7'\nservices:\n  db:\n    image: {IMAGE}\n\
             networks:\n  default:\n    external: true\n    name: shared\n"
        );
        let host = &docker.testbed.hosts[0];
        let start =
            |engine: usize, name: &str| up(&docker, engine, &project(&docker, engine, name, &text));
        let options = ["-o", "weft.names=shared"];
        docker.engines.iter().for_each(|engine| engine.create_network("shared", &options));
        start(0, "shop");
        start(1, "blog");
        host.finds("compose project", "`db` resolves to projects `blog`, `shop`").await;
        start(1, "shop");
        let replicas = "`shop-db-1` runs on `h1` and `h2`";
        let is_listed =
            async || host.weft(&["doctor", "--verbose"]).stdout.contains(replicas).then_some(());
        eventually("doctor lists the replicas", is_listed).await;
        host.finds_well("compose container").await;
        host.finds_well("unconnected network").await;
        for engine in &docker.engines {
            let refused = engine.docker(&["network", "create", "-d", "weft", "red"]);
            refused.refuses(&["--ipam-opt network="]);
            engine
                .docker(&["network", "create", "-d", "weft", "--ipam-driver", "weft", "red"])
                .done();
            engine.run(&["--network", "red"]);
        }
        host.finds("unconnected network", "`red` is not connected to `red` on `h2`").await;
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn projects_that_copy_the_guides_network_block_span_hosts_and_stay_separate() {
        let docker = Shared::docker().await;
        let guide =
            include_str!("../../../../docs/reference/docker-plugin.md").split("```yaml\n").skip(1);
        let blocks: Vec<&str> = guide.filter_map(|rest| rest.split("```").next()).collect();
        let versions =
            [(COMPOSE_5, blocks[0], "new"), ("/usr/bin/docker-compose", blocks[1], "old")];
        for (program, block, age) in versions {
            let compose = |engine: usize, directory: &Path, arguments: &[&str]| {
                docker.engines[engine].cli.compose_with(program, directory, arguments)
            };
            let start = |name: &str, subnet: &str, engine: usize, service: &str| {
                let (name, block) = (format!("{age}{name}"), block.replace("10.8.0.0", subnet));
                let text = format!(
                    "services:\n  db: {{image: '{IMAGE}'}}\n  \
                     web: {{image: '{IMAGE}', depends_on: [db]}}\n{block}"
                );
                let directory = project(&docker, engine, &name, &text);
                if age == "old" {
                    fs::write(directory.join(".env"), format!("COMPOSE_PROJECT_NAME={name}"))
                        .expect("it");
                }
                compose(engine, &directory, &["up", "--detach", "--no-deps", service]).done();
                let id = compose(engine, &directory, &["ps", "--quiet", service]).line();
                (engine, directory, docker.engines[engine].container(&id))
            };
            let db = start("shop", "10.8.0.0", 0, "db");
            let other = start("blog", "10.8.1.0", 0, "db");
            let web = start("shop", "10.8.0.0", 1, "web");
            let expected = db.2.addresses(&format!("{age}shop_default"));
            let client =
                Client::inside(web.2.sandbox().namespace(), SERVER, None).expect("a socket");
            let resolve = async || {
                Some(client.ask("db", PATIENCE).expect("a query")?.addresses)
                    .filter(|all| !all.is_empty())
            };
            assert_eq!(eventually("`db` resolves", resolve).await, expected, "{program}");
            web.2.sandbox().reaches(&expected).await;
            drop(client);
            for (engine, directory, _) in [db, other, web] {
                compose(engine, &directory, &["down", "--timeout", "1"]).done();
            }
        }
    }
}
