//! `weft network create --docker`, with standalone engines and in a Swarm.

mod doctor;
mod standalone;
mod swarm;

use std::collections::BTreeSet;
use std::fs;
use std::path::PathBuf;

use weft_api::control::CheckStatus;
use weft_tests::testbed::caller::{Caller, SERVER};
use weft_tests::testbed::{Container, Docker, Engine, Host, Ran, eventually};

const COMPOSE_FILE: &str = r#"services:
  web: {image: shop, labels: {weft.publish: "8080:80"}}
  redis: {image: redis}
networks:
  default: {name: shop, external: true}
"#;

fn weft(host: &Host, line: &str) -> Ran {
    host.weft(&Vec::from_iter(line.split(' ')))
}

fn cli(engine: &Engine, line: &str) -> Ran {
    engine.docker(&Vec::from_iter(line.split(' ')))
}

fn succeeds_with(ran: &Ran, message: &str) {
    assert!(ran.code == 0 && ran.stderr.contains(message), "no `{message}` in {ran:?}");
}

/// Formats an engine's network. Returns `None` if the engine lacks it.
fn inspect(engine: &Engine, network: &str, format: &str) -> Option<String> {
    let ran = engine.docker(&["network", "inspect", "--format", format, network]);
    (ran.code == 0).then(|| ran.stdout.trim().to_owned())
}

fn id(engine: &Engine, network: &str) -> Option<String> {
    inspect(engine, network, "{{.Id}}")
}

/// Imports the Compose file's images, which are both web servers. Returns the file's directory.
fn project(docker: &Docker) -> PathBuf {
    let layer = docker.testbed.path("image.tar").display().to_string();
    let script = format!("trap exit TERM; ({SERVER}) & wait");
    let command = format!("CMD {}", serde_json::json!(["sh", "-c", script]));
    for engine in &docker.engines {
        engine.docker(&["import", "--change", &command, &layer, "shop"]).done();
        cli(engine, "tag shop redis").done();
    }
    let directory = docker.testbed.path("shop");
    fs::create_dir(&directory).expect("a directory");
    fs::write(directory.join("docker-compose.yml"), COMPOSE_FILE).expect("a file");
    directory
}

async fn port_is_published(docker: &Docker) {
    let hosts = &docker.testbed.hosts;
    for (client, server) in [(0, 1), (1, 0)] {
        let url = format!("http://{}:8080/cgi-bin/who", hosts[server].address());
        eventually(&format!("{url} responds"), async || {
            let mut wget = std::process::Command::new("timeout");
            wget.args(["3", "busybox", "wget", "-Y", "off", "-qO-", &url]);
            (hosts[client].run_there(wget).code == 0).then_some(())
        })
        .await;
    }
}

/// Waits until exactly these backends respond at a service's virtual IP.
async fn balances(host: &Host, service: &str, client: &Container, backends: &[&Container]) {
    let caller = Caller::inside(client.sandbox().namespace());
    let expected: BTreeSet<_> = backends.iter().map(|one| one.id[..12].to_owned()).collect();
    eventually(&format!("only {expected:?} respond"), async || {
        let inspected = host.weft(&["service", "inspect", "--json", service]).stdout;
        let inspected: serde_json::Value = serde_json::from_str(&inspected).ok()?;
        let address = inspected["addresses"][0].as_str()?.parse().ok()?;
        (caller.calls(address, 30).ok()?.0 == expected).then_some(())
    })
    .await;
}

/// Ignores the checks that depend on the machine's load.
async fn doctor_is_silent(host: &Host) {
    eventually("doctor reports nothing about Docker", async || {
        let mut checks = host.doctor().checks;
        checks.retain(|one| {
            let topics = ["docker", "label", "swarm", "compose", "unconnected"];
            one.status != CheckStatus::Ok && topics.iter().any(|it| one.check.starts_with(it))
        });
        checks.iter().for_each(|check| eprintln!("{check:?}"));
        checks.is_empty().then_some(())
    })
    .await;
}
