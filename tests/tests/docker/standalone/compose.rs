//! Compose on engines with Weft, in the version that came with the engine: 1.29 or 2.

use std::fs;
use std::path::{Path, PathBuf};

use weft_tests::testbed::caller::{self, Caller};
use weft_tests::testbed::lookup::{Client, SERVER};
use weft_tests::testbed::{Container, Docker, IMAGE, PATIENCE, Shared, eventually};

/// Writes a project; its directory's name is the project's.
fn project(docker: &Docker, engine: usize, name: &str, text: &str) -> PathBuf {
    let directory = docker.testbed.path(&format!("h{}/{name}", engine + 1));
    fs::create_dir_all(&directory).expect("a directory");
    fs::write(directory.join("docker-compose.yml"), text).expect("a file");
    directory
}

fn up(docker: &Docker, engine: usize, directory: &Path) {
    docker.engines[engine].cli.compose(directory, &["up", "--detach"]).done();
}

fn down(docker: &Docker, engine: usize, directory: &Path) {
    docker.engines[engine].cli.compose(directory, &["down", "--timeout", "1"]).done();
}

/// The container of a service: the first version of Compose has other names for it than the second.
fn container(docker: &Docker, engine: usize, directory: &Path, service: &str) -> Container {
    let id = docker.engines[engine].cli.compose(directory, &["ps", "--quiet", service]).line();
    docker.engines[engine].container(&id)
}

#[tokio::test(flavor = "multi_thread")]
async fn a_service_is_all_its_containers_on_all_engines() {
    let docker = Shared::docker().await;
    let text = format!(
        "version: '3.7'\n\
         services:\n  scaled:\n    image: {IMAGE}\n    networks: [wide]\n\
         networks:\n  wide:\n    external: true\n"
    );
    let scale = |engine: usize, directory: &Path, count: usize| {
        let scaled = format!("scaled={count}");
        let up = ["up", "--detach", "--scale", &scaled];
        docker.engines[engine].cli.compose(directory, &up).done();
    };
    let projects = [0, 1].map(|engine| {
        docker.engines[engine].create_network("wide", &[]);
        let directory = project(&docker, engine, "scaled", &text);
        scale(engine, &directory, 2);
        directory
    });
    let asks = docker.engines[1].run(&["--network=wide"]);
    let client = Client::inside(asks.sandbox().namespace(), SERVER, None).expect("a socket");
    let means = async |count: usize| {
        eventually(&format!("the service has {count} containers"), async || {
            let answer = client.ask("scaled", PATIENCE).expect("a query")?;
            (answer.addresses.len() == count).then_some(())
        })
        .await;
    };
    means(4).await;
    scale(0, &projects[0], 1);
    means(3).await;
    asks.remove();
    for (engine, directory) in projects.iter().enumerate() {
        down(&docker, engine, directory);
        docker.engines[engine].remove_network("wide");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn compose_uses_a_network_that_is_there_already() {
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

/// What the documentation shows a user, on another of the cluster's networks.
fn application() -> String {
    let text = include_str!("../../../../compose/app.yml");
    let text = text.replace("weft-busybox:latest", IMAGE);
    text.replace("driver_opts: { network: blue }", "driver_opts: { network: composed }")
}

#[tokio::test(flavor = "multi_thread")]
async fn the_documented_application_runs_on_two_engines_with_addresses_as_asked() {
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
    // By its service, and with the network as Compose names it.
    for name in ["server", "server.app_blue"] {
        let page = client.exec(&["wget", "-q", "-O", "-", &format!("http://{name}/hostname")]);
        assert!(server.inspect()["Config"]["Hostname"] == page.trim(), "{name}: {page}");
    }
    let cluster = &docker.testbed.hosts[2].client;
    let network = cluster.network("composed", weft_agent::control::Detail::Plain).await;
    let network = network.expect("a network of the cluster");
    for (number, directory) in projects.iter().enumerate() {
        down(&docker, number, directory);
    }
    docker.nothing_is_left_of(&network).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_label_makes_a_service_which_goes_with_its_network() {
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
    let asks = container(&docker, 0, &projects[0], "odd");
    let client = Client::inside(asks.sandbox().namespace(), SERVER, None).expect("a socket");
    let caller = Caller::inside(asks.sandbox().namespace());
    eventually("one address leads to both", async || {
        let answer = client.ask("shop", PATIENCE).expect("a query")?;
        (caller.calls(*answer.addresses.first()?, 40).ok()?.0.len() == 2).then_some(())
    })
    .await;
    let told = host.weft(&["events", "--network", "labelled"]).stdout;
    assert!(told.contains("gets no service `odd:http`: write `NAME` or `NAME:PORT`"), "{told}");
    assert!(told.contains("labelled got the service `shop`"), "{told}");
    drop((client, caller));
    for (engine, directory) in projects.iter().enumerate() {
        down(&docker, engine, directory);
        docker.engines[engine].remove_network("labelled");
    }
    let is_gone =
        async || (!host.weft(&["service", "ls"]).stdout.contains("labelled")).then_some(());
    eventually("the service is gone", is_gone).await;
}
