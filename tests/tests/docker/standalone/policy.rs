//! Network policies with Docker's labels, Compose services and options, and across a reboot.

use std::path::{Path, PathBuf};

use serde_json::json;
use weft_tests::testbed::policy::Sink;
use weft_tests::testbed::{Docker, IMAGE, eventually};

use super::compose::{container, project, up};

/// Sends a DNS query for `text` to `address`, as the container's first action.
fn query(address: std::net::IpAddr, text: &str) -> String {
    format!("timeout 1 nslookup {text} {address}; true")
}

mod tier_long {
    use super::*;

    #[tokio::test(flavor = "multi_thread")]
    async fn a_compose_project_is_learned_and_stays_protected_after_a_reboot() {
        let mut docker = Docker::cluster(2).await;
        docker
            .engines
            .iter()
            .for_each(|engine| engine.create_network("blue", &["-o", "gateway=weft"]));
        let file = |service: &str, more: &str| {
            format!(
                "version: '3.7'\nservices:\n  {service}:\n    image: {IMAGE}\n    networks: [blue]\n\
                 {more}networks:\n  blue:\n    external: true\n"
            )
        };
        let serve = "    restart: always\n    command: sh -c 'echo up >/index.html; \
                     httpd -p 81; httpd -f'\n";
        let projects = [
            project(&docker, 0, "shop", &file("db", serve)),
            project(&docker, 1, "shop", &file("web", "")),
        ];
        (0..2).for_each(|engine| up(&docker, engine, &projects[engine]));
        let web = container(&docker, 1, &projects[1], "web");
        let fetch = |port| {
            web.exec(&["sh", "-c", &format!("timeout 2 wget -qO- db:{port}/index.html || true")])
        };
        let host = &docker.testbed.hosts[0];
        host.enforce("network: blue\nmode: audit\nisolate: {ingress: all}");
        eventually("db responds", async || fetch(80).contains("up").then_some(())).await;
        let learned = host.weft(&["policy", "learn", "blue"]).stdout;
        assert!(
            learned.ends_with("allow:\n  - {from: service:web, to: service:db, ports: 80/tcp}\n"),
            "{learned}"
        );
        host.enforce(&format!(
            "{learned}  - {{from: label:role=tool, to: service:db, ports: [80, 53/udp]}}"
        ));
        assert!(fetch(80).contains("up") && fetch(81).is_empty());
        host.finds_well("policy").await;
        let run = |engine: usize, label: &str, script: &str| {
            docker.engines[engine].docker(&[
                "run",
                "--rm",
                "--network=blue",
                label,
                IMAGE,
                "sh",
                "-c",
                script,
            ])
        };
        assert_eq!(run(1, "--label=role=tool", "wget -qO- db/index.html").line(), "up");

        docker.power_off(1);
        docker.reboot(0).await;
        let db = container(&docker, 0, &projects[0], "db");
        eventually("db runs again", async || db.runs().then_some(())).await;
        let (mut sink, address) = (Sink::on(db.sandbox().namespace(), 53), db.addresses("blue")[0]);
        let run = |label: &str, script: &str| {
            docker.engines[0]
                .docker(&["run", "--rm", "--network=blue", label, IMAGE, "sh", "-c", script])
                .done();
        };
        run("--label=role=other", &query(address, "denied"));
        assert_eq!(sink.count(""), 0);
        run(
            "--label=role=tool",
            &format!("wget -qO- db/index.html && {}", query(address, "allowed")),
        );
        sink.receives("", 1).await;
    }

    /// Returns a project whose database has been started under an audit.
    fn audited(docker: &Docker) -> PathBuf {
        docker.engines[0].create_network("blue", &[]);
        docker.testbed.hosts[0].weft(&["policy", "audit", "blue"]).done();
        let serve = ["sh", "-c", "echo up >/index.html; httpd -f"];
        let file = json!({
            "version": "3.7",
            "services": {"db": {"image": IMAGE, "command": serve}, "my-app": {"image": IMAGE}},
            "networks": {"default": {"external": true, "name": "blue"}},
        });
        let directory = project(docker, 0, "my-shop", &file.to_string());
        up(docker, 0, &directory);
        directory
    }

    async fn run_job(docker: &Docker, directory: &Path) {
        let job = ["run", "--rm", "-T", "my-app", "timeout", "3", "wget", "-qO-", "db/index.html"];
        let run = || docker.engines[0].cli.compose(directory, &job);
        eventually("the job reaches `db`", async || run().stdout.contains("up").then_some(()))
            .await;
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_learned_rule_admits_the_next_run_of_a_job() {
        let docker = Docker::cluster(1).await;
        let (directory, host) = (audited(&docker), &docker.testbed.hosts[0]);
        run_job(&docker, &directory).await;
        let fetch = ["wget", "-qO-", "db/index.html"];
        let anonymous = ["run", "--rm", "--network=blue", "--name=once", IMAGE];
        docker.engines[0].docker(&[&anonymous[..], &fetch].concat()).done();
        let learned = host.weft(&["policy", "learn", "blue"]);
        host.enforce(&learned.stdout);
        run_job(&docker, &directory).await;
        assert!(learned.stderr.contains("`name:once` has exited"), "{learned:?}");
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn learning_reports_a_reboot_but_no_restart_of_the_agent() {
        let mut docker = Docker::cluster(1).await;
        let directory = audited(&docker);
        for has_rebooted in [false, true] {
            if has_rebooted {
                docker.reboot(0).await;
                up(&docker, 0, &directory);
            }
            docker.testbed.hosts[0].stop();
            docker.start_agent(0).await;
            run_job(&docker, &directory).await;
            let learned = docker.testbed.hosts[0].weft(&["policy", "learn", "blue"]);
            let warns = learned.stderr.contains("node `h1` lost its recorded flows in a reboot");
            assert!(learned.code == 0 && warns == has_rebooted, "{learned:?}");
        }
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn enable_icc_false_works_as_on_a_bridge() {
        let docker = Docker::cluster(1).await;
        let (engine, host) = (&docker.engines[0], &docker.testbed.hosts[0]);
        engine.create_network("blue", &["-o", "com.docker.network.bridge.enable_icc=false"]);
        let [one, other] = [(); 2].map(|()| engine.run(&["--network=blue"]));
        one.sandbox().reaches(&[host.address()]).await;
        one.sandbox().reaches_none_of(&other.addresses("blue")).await;
        host.finds_well("policy").await;
    }
}
