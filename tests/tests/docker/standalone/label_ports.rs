//! Which containers a `weft.publish` port reaches, and which host ports a label gets.

use std::collections::BTreeSet;
use std::io::ErrorKind;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::Duration;

use serde_json::{Value, json};
use weft_api::control::ServiceQuery;
use weft_tests::testbed::reporter::{self, ATTEMPT, Reporter};
use weft_tests::testbed::{Container, Docker, IMAGE, Release, Server, eventually, weft_binary};

use super::compose::{container, down, project, up};

/// Longer than any interval at which an agent retries a port.
const RETRIES: Duration = Duration::from_secs(7);

/// Two nodes with the network `edge`, and a host outside the cluster.
async fn cluster() -> Docker {
    cluster_with(&[]).await
}

/// Like [`cluster`], with options for the network.
async fn cluster_with(options: &[&str]) -> Docker {
    let mut docker = Docker::cluster(2).await;
    docker.testbed.add_host().await;
    docker.engines.iter().for_each(|engine| engine.create_network("edge", options));
    docker
}

fn serve(container: &Container, name: &str) -> Reporter {
    Reporter::start(container.sandbox().namespace(), name, 80)
}

/// Deploys a project's service `web`, which responds with the project's name and the host's index.
fn deploy(docker: &Docker, engine: usize, name: &str, labels: &Value) -> (PathBuf, Reporter) {
    let file = json!({
        "version": "3.7",
        "services": {"web": {"image": IMAGE, "labels": labels, "stop_signal": "SIGKILL"}},
        "networks": {"default": {"external": true, "name": "edge"}},
    });
    let directory = project(docker, engine, name, &file.to_string());
    up(docker, engine, &directory);
    let server = serve(&container(docker, engine, &directory, "web"), &format!("{name}{engine}"));
    (directory, server)
}

fn address(docker: &Docker, node: usize, port: u16) -> SocketAddr {
    (docker.testbed.hosts[node].address(), port).into()
}

/// Returns the servers of 30 connections from outside, unless one fails.
fn servers(docker: &Docker, node: usize, port: u16) -> Option<BTreeSet<String>> {
    let (outside, to) = (&docker.testbed.hosts[2].namespace, address(docker, node, port));
    (0..30).map(|_| Some(reporter::tcp(outside, to, ATTEMPT).ok()?.server)).collect()
}

/// Waits until a port reaches the `expected` servers. It must never reach another.
async fn reaches(docker: &Docker, node: usize, port: u16, expected: &[&str]) {
    eventually(&format!("port {port} reaches {expected:?}"), async || {
        let found = servers(docker, node, port)?;
        assert!(found.iter().all(|it| expected.contains(&it.as_str())), "port {port}: {found:?}");
        (found.len() == expected.len()).then_some(())
    })
    .await;
}

fn is_refused(docker: &Docker, node: usize, port: u16) -> bool {
    let opened =
        reporter::tcp(&docker.testbed.hosts[2].namespace, address(docker, node, port), ATTEMPT);
    opened.is_err_and(|error| error.kind() == ErrorKind::ConnectionRefused)
}

async fn has_backends(docker: &Docker, count: usize) {
    for host in &docker.testbed.hosts[..2] {
        eventually(&format!("`web` has {count} healthy backends"), async || {
            let all = host.client.services(&ServiceQuery::default()).await.ok()?.items;
            all.iter().any(|it| it.name == "web" && it.containers.len() == count).then_some(())
        })
        .await;
    }
}

async fn restart_agent(docker: &mut Docker, node: usize) {
    docker.testbed.hosts[node].stop();
    docker.start_agent(node).await;
}

mod tier_long {
    use super::*;

    #[tokio::test(flavor = "multi_thread")]
    async fn a_port_reaches_only_the_project_that_requests_it() {
        publish_beside_other_projects(cluster().await, 1).await;
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_port_of_a_shared_name_reaches_only_the_project_that_requests_it() {
        publish_beside_other_projects(cluster_with(&["-o", "weft.names=shared"]).await, 4).await;
    }

    /// `backends` is the number of containers that the first published service should list.
    async fn publish_beside_other_projects(mut docker: Docker, backends: usize) {
        let public = json!({"weft.publish": "9090:80"});
        let _unlabelled = deploy(&docker, 0, "admin", &json!({}));
        let named = ["--hostname=web", "--network-alias=web"].map(|flag| {
            let container = docker.engines[0].run(&["--network=edge", flag]);
            (serve(&container, flag), container)
        });
        let (blog, _server) = deploy(&docker, 1, "blog", &public);
        has_backends(&docker, backends).await;
        for node in 0..2 {
            reaches(&docker, node, 9090, &["blog1"]).await;
        }

        // The other containers do not count as the port's last reachable backends.
        docker.testbed.hosts[1].stop();
        docker.testbed.hosts[0].finds("peer h2", "").await;
        tokio::time::sleep(RETRIES).await;
        reaches(&docker, 0, 9090, &["blog1"]).await;
        restart_agent(&mut docker, 0).await;
        reaches(&docker, 0, 9090, &["blog1"]).await;
        docker.start_agent(1).await;
        named.into_iter().for_each(|(_, container)| container.remove());

        // The project's other replica needs no label, and another project may request the port.
        let (replica, _server) = deploy(&docker, 0, "blog", &json!({}));
        let (green, _server) = deploy(&docker, 0, "green", &public);
        reaches(&docker, 0, 9090, &["blog0", "blog1", "green0"]).await;
        [replica, green].iter().for_each(|directory| down(&docker, 0, directory));

        let from = format!("{}/32", docker.testbed.hosts[2].address());
        let private = json!({"weft.publish": "8080:80", "weft.publish.from": from});
        let _admin = deploy(&docker, 0, "admin", &private);
        reaches(&docker, 1, 8080, &["admin0"]).await;
        down(&docker, 1, &blog);
        eventually("port 9090 closes", async || is_refused(&docker, 0, 9090).then_some(())).await;
        let _blog = deploy(&docker, 1, "blog", &public);
        for node in 0..2 {
            reaches(&docker, node, 9090, &["blog1"]).await;
            reaches(&docker, node, 8080, &["admin0"]).await;
        }
        let host = &docker.testbed.hosts[0];
        let connect = |port| reporter::tcp(&host.namespace, address(&docker, 1, port), ATTEMPT);
        assert!(connect(9090).is_ok() && connect(8080).is_err(), "only port 8080 is restricted");
        let listed = host.weft(&["service", "ls"]).stdout;
        assert!(listed.contains("8080:80") && listed.contains("9090:80"), "{listed}");

        // A project that requests the restricted port for all clients does not get it.
        let _other = deploy(&docker, 1, "other", &json!({"weft.publish": "8080:80"}));
        docker.testbed.hosts[1].finds("label", "already publishes `8080:80/tcp`").await;
        reaches(&docker, 1, 8080, &["admin0"]).await;
        assert!(connect(8080).is_err());
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_port_stays_open_during_an_upgrade_and_a_rollback() {
        let (old, mut docker) = (Release::Last.binary(), cluster().await);
        let install = async |docker: &mut Docker, node: usize, program| {
            docker.testbed.hosts[node].install(program);
            restart_agent(docker, node).await;
        };
        for node in 0..2 {
            install(&mut docker, node, &old).await;
        }
        let _servers =
            [0, 1].map(|it| deploy(&docker, it, "blog", &json!({"weft.publish": "9090:80"})));
        for node in 0..2 {
            reaches(&docker, node, 9090, &["blog0", "blog1"]).await;
        }
        let virtual_ips = async |docker: &Docker| {
            let all = docker.testbed.hosts[0]
                .client
                .services(&ServiceQuery::default())
                .await
                .map(|listing| listing.items);
            Vec::from_iter(all.expect("the services").into_iter().flat_map(|it| it.addresses))
        };
        let (new, original) = (weft_binary(), virtual_ips(&docker).await);
        for (node, program) in [(0, &new), (1, &new), (1, &old), (0, &old)] {
            install(&mut docker, node, program).await;
            for _ in 0..10 {
                for to in (0..60).map(|attempt| address(&docker, attempt % 2, 9090)) {
                    let opened = reporter::tcp(&docker.testbed.hosts[2].namespace, to, ATTEMPT);
                    assert!(opened.is_ok(), "{to} with {program:?} on node {node}: {opened:?}");
                }
                tokio::time::sleep(RETRIES / 20).await;
            }
            reaches(&docker, node, 9090, &["blog0", "blog1"]).await;
            assert_eq!(virtual_ips(&docker).await, original, "with {program:?} on node {node}");
        }
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_label_does_not_take_the_port_of_a_restarting_program() {
        let mut docker = cluster().await;
        let listen =
            |docker: &Docker| Server::tcp(&docker.testbed.hosts[1].namespace, "0.0.0.0:443");
        let program = listen(&docker);
        let web = docker.engines[0].run(&["--network=edge", "--name=web", "-lweft.publish=443:80"]);
        let _server = serve(&web, "web");
        docker.testbed.hosts[0].finds("label", "is in use").await;
        drop(program);
        tokio::time::sleep(RETRIES).await;
        drop(listen(&docker));
        restart_agent(&mut docker, 0).await;
        docker.testbed.hosts[0].finds("label", "is in use").await;
        drop(listen(&docker));
        assert!(is_refused(&docker, 0, 443));

        let restart = |docker: &Docker| {
            docker.engines[0].docker(&["restart", "-t0", "web"]).done();
            serve(&docker.engines[0].container("web"), "web")
        };
        let _server = restart(&docker);
        reaches(&docker, 1, 443, &["web"]).await;

        // The program gets the published port while its host's agent is down.
        docker.testbed.hosts[1].stop();
        let program = listen(&docker);
        docker.start_agent(1).await;
        docker.testbed.hosts[1].finds("host-access", "another program had it first").await;
        drop(program);
        restart_agent(&mut docker, 1).await;
        tokio::time::sleep(RETRIES).await;
        drop(listen(&docker));
        reaches(&docker, 0, 443, &["web"]).await;
        let _server = restart(&docker);
        reaches(&docker, 1, 443, &["web"]).await;
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn ports_follow_a_renamed_service() {
        let docker = cluster().await;
        let run = |name: &str, project: &str| {
            let flags = format!(
                "--network=edge --name={project}-{name}-1 --net-alias={name} -lweft.publish=80:80 \
                 -lcom.docker.compose.project={project} -lcom.docker.compose.service={name} \
                 -lcom.docker.compose.oneoff=False"
            );
            let container = docker.engines[0].run(&Vec::from_iter(flags.split_whitespace()));
            (serve(&container, name), container)
        };
        let (_server, old) = run("web", "shop");
        reaches(&docker, 1, 80, &["web"]).await;
        // The other project has waited longer, but must not get the port.
        let _other = run("admin", "blog");
        let _renamed = run("proxy", "shop");
        docker.testbed.hosts[0].finds("label", "service `proxy` has an unusable label").await;
        old.remove();
        reaches(&docker, 1, 80, &["proxy"]).await;

        let named =
            docker.engines[0].run(&["--network=edge", "--name=old", "-lweft.publish=81:80"]);
        let _server = serve(&named, "named");
        reaches(&docker, 1, 81, &["named"]).await;
        docker.engines[0].docker(&["rename", "old", "new"]).done();
        eventually("the new service has the port", async || {
            docker.testbed.hosts[1].weft(&["service", "inspect", "new"]).stdout.find("81:80")
        })
        .await;
        reaches(&docker, 1, 81, &["named"]).await;
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn doctor_suggests_removing_dockers_port_beside_a_label() {
        let docker = Docker::cluster(1).await;
        docker.engines[0].create_network("edge", &[]);
        docker.engines[0].run(&["--network=edge", "-p8080:80", "-lweft.publish=8080:80"]);
        let host = &docker.testbed.hosts[0];
        host.finds("label", "is in use").await;
        let report = host.weft(&["doctor"]).stdout;
        assert!(report.contains("`ports:` or `-p`, remove it"), "{report}");
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_label_does_not_take_wefts_unused_wireguard_port() {
        let docker = Docker::cluster(1).await;
        docker.engines[0].create_network("edge", &[]);
        docker.engines[0].run(&["--network=edge", "-lweft.publish=7951:80/udp"]);
        docker.testbed.hosts[0].finds("label", "Weft's WireGuard port").await;
    }
}
