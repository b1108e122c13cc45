//! Doctor, the web UI, events and the alert's metric agree on which services are down.

use std::collections::BTreeSet;
use std::path::PathBuf;

use serde_json::{Value, json};
use weft_tests::testbed::{COMPOSE_5, Docker, Host, IMAGE, eventually};

use super::{AT, scrape};

async fn restart_agent(docker: &mut Docker, host: usize) {
    let host = &mut docker.testbed.hosts[host];
    host.stop();
    host.start(&["--docker-socket", "/run/docker/plugins/weft.sock", "--metrics", AT]);
    host.answers().await;
    host.is_one_of(2).await;
}

/// Starts two hosts with metrics, and the network `shop`. Returns the directory of a project with
/// these services.
async fn project(services: &Value) -> (Docker, PathBuf) {
    let mut docker = Docker::cluster(2).await;
    for host in 0..2 {
        restart_agent(&mut docker, host).await;
    }
    docker.testbed.hosts[0].weft(&["network", "create", "shop", "--docker"]).line();
    let directory = docker.testbed.path("shop");
    let networks = json!({"default": {"name": "shop", "external": true}});
    let file = json!({"services": services, "networks": networks});
    std::fs::create_dir(&directory).expect("a directory");
    std::fs::write(directory.join("docker-compose.yml"), file.to_string()).expect("a file");
    (docker, directory)
}

/// A server that exits with status 0 on its stop signal, as nginx and PostgreSQL do.
fn server(labels: &Value) -> Value {
    let command = "trap 'exit 0' TERM; httpd -h /etc; sleep inf & wait";
    json!({"image": IMAGE, "entrypoint": ["sh", "-c", command], "labels": labels})
}

/// Returns doctor's findings with the code `service_down`, which must all be warnings.
fn findings(host: &Host, arguments: &[&str]) -> Vec<Value> {
    let report = host.weft(&[&["doctor", "--json"], arguments].concat()).stdout;
    let report: Value = serde_json::from_str(&report).expect("JSON");
    let all = report["checks"].as_array().expect("checks").iter();
    let down = Vec::from_iter(all.filter(|it| it["code"] == "service_down").cloned());
    assert!(down.iter().all(|it| it["status"] == "warn"), "{down:?}");
    down
}

/// Waits until all sources report exactly these services as down.
async fn all_agree(hosts: &[Host], expected: &[&str]) {
    let expected = BTreeSet::from_iter(expected.iter().map(ToString::to_string));
    let name = |it: &Value| it["subject"]["name"].as_str().unwrap_or_default().to_owned();
    for (host, arguments) in [(0, &[][..]), (1, &["--cluster"])] {
        eventually(
            &format!("doctor {arguments:?} on host {host} reports {expected:?}"),
            async || {
                let found = BTreeSet::from_iter(findings(&hosts[host], arguments).iter().map(name));
                (found == expected).then_some(())
            },
        )
        .await;
    }
    eventually(&format!("the metrics report {expected:?}"), async || {
        let pages = String::from_iter(hosts.iter().map(scrape));
        let down = pages.lines().filter_map(|line| {
            line.strip_prefix(r#"weft_service_down{network="shop",service=""#)?
                .strip_suffix("\"} 1")
        });
        (BTreeSet::from_iter(down.map(str::to_owned)) == expected).then_some(())
    })
    .await;
    let for_ui = hosts[0].client.expected_services().await.expect("a response");
    let for_ui = for_ui.outages.into_iter().map(|it| it.name);
    assert_eq!(BTreeSet::from_iter(for_ui), expected);
}

async fn prints(host: &Host, arguments: &[&str], words: &[&str]) {
    eventually(&format!("{arguments:?} prints {words:?}"), async || {
        let ran = host.weft(arguments);
        let text = ran.stdout + &ran.stderr;
        text.lines().any(|line| words.iter().all(|word| line.contains(word))).then_some(())
    })
    .await;
}

mod tier_long {
    use super::*;

    #[tokio::test(flavor = "multi_thread")]
    async fn a_service_is_down_from_its_stop_until_its_removal() {
        let services = json!({
            "app": server(&json!({})),
            "cache": server(&json!({})),
            "db": server(&json!({"weft.service": "db:80"})),
            "proxy": server(&json!({"weft.publish": "8080:80"})),
            "backup": {"image": IMAGE, "entrypoint": ["true"]},
        });
        let (mut docker, directory) = project(&services).await;
        let compose = |docker: &Docker, host: usize, line: &str| {
            let arguments = Vec::from_iter(line.split(' '));
            docker.engines[host].cli.compose_with(COMPOSE_5, &directory, &arguments).done();
        };
        compose(&docker, 0, "up -d app");
        compose(&docker, 1, "up -d cache db proxy backup");
        let run = |options: &str| {
            let options = format!("--network shop {options}");
            docker.engines[1].run_program(&Vec::from_iter(options.split(' ')), &["httpd", "-f"])
        };
        let others = [
            run("--name manual"),
            run("--name one --network-alias front --label weft.publish=8081:80"),
            run("--name scratch"),
        ];
        let hosts = &docker.testbed.hosts;
        hosts[0].weft(&["service", "create", "manual", "--network", "shop"]).done();
        for name in ["db ", "proxy ", "front ", "manual "] {
            prints(&hosts[0], &["service", "ls"], &[name, "1/1 healthy"]).await;
        }
        all_agree(hosts, &[]).await;

        compose(&docker, 1, "stop cache db");
        compose(&docker, 1, "kill proxy");
        docker.engines[1].docker(&["kill", "manual", "one", "scratch"]).done();
        let down = ["cache", "db", "front", "manual", "proxy"];
        all_agree(hosts, &down).await;
        let exited = "is down: its containers have exited on h2";
        prints(&hosts[0], &["doctor"], &["warn", "`db`", exited]).await;
        prints(&hosts[0], &["doctor"], &["docker logs shop-db-1"]).await;
        prints(&hosts[0], &["events"], &["warning", "service proxy", exited]).await;

        compose(&docker, 1, "start cache");
        prints(&hosts[0], &["events"], &["service cache is no longer down"]).await;
        for host in 0..2 {
            restart_agent(&mut docker, host).await;
        }
        all_agree(&docker.testbed.hosts, &down[1..]).await;

        compose(&docker, 1, "down");
        others.iter().for_each(|container| container.remove());
        all_agree(&docker.testbed.hosts, &["manual"]).await;
        // No node is attached to a network without containers.
        compose(&docker, 0, "down");
        all_agree(&docker.testbed.hosts, &["manual"]).await;
        docker.testbed.hosts[0].weft(&["service", "rm", "manual", "--network", "shop"]).done();
        restart_agent(&mut docker, 0).await;
        all_agree(&docker.testbed.hosts, &[]).await;
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_failing_docker_health_check_is_named_with_a_command_that_shows_its_output() {
        let mut web = server(&json!({"weft.service": "web:80"}));
        web["healthcheck"] = json!({"test": "curl localhost", "interval": "1s", "retries": 1});
        let (docker, directory) = project(&json!({"web": web})).await;
        docker.engines[1].cli.compose_with(COMPOSE_5, &directory, &["up", "-d"]).done();
        let hosts = &docker.testbed.hosts;
        let reason = "shop-web-1 on h2 (unhealthy: Docker's health check fails)";
        prints(&hosts[0], &["service", "ls"], &[reason]).await;
        let command = "on h2, `docker inspect --format '{{json .State.Health}}' shop-web-1`";
        for arguments in [&["service", "ls"][..], &["doctor", "--cluster"], &["events"]] {
            prints(&hosts[0], arguments, &[command]).await;
        }
        assert!(!findings(&hosts[1], &[])[0]["hint"].to_string().contains("weft trace"));
        let inspect = ["inspect", "--format", "{{json .State.Health}}", "shop-web-1"];
        assert!(docker.engines[1].docker(&inspect).line().contains("curl"));
    }
}
