//! One project cannot harm another, and a routine build does not harm its own (ADR 95).

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use serde_json::{Value, json};
use weft_tests::testbed::reporter::{self, ATTEMPT, Reporter};
use weft_tests::testbed::{Container, Docker, IMAGE, Release, eventually, weft_binary};

use super::compose::{container, project, up};
use super::image_labels::start_proxy;

const GUIDE: &str = include_str!("../../../../docs/guides/policies.md");
/// Engine 20.10 ignores this feature.
const CONTAINERD_STORE: &str = r#"{"features": {"containerd-snapshotter": true}}"#;

/// Returns the first block of a language in the guide's section "Isolate projects".
fn guide(language: &str) -> &'static str {
    let (_, section) = GUIDE.split_once("## Isolate projects").expect("the section");
    let (_, rest) = section.split_once(&format!("```{language}\n")).expect("a block");
    rest.split_once("```").expect("the end of the block").0
}

fn deploy(docker: &Docker, name: &str, services: &Value) -> PathBuf {
    let networks = json!({"default": {"external": true, "name": "apps"}});
    let file = json!({"version": "3.7", "services": services, "networks": networks});
    let directory = project(docker, 0, name, &file.to_string());
    up(docker, 0, &directory);
    directory
}

fn run(docker: &Docker, arguments: &str) -> Container {
    docker.engines[0].run(&Vec::from_iter(arguments.split_whitespace()))
}

async fn restart_agent(docker: &mut Docker) {
    docker.testbed.hosts[0].stop();
    docker.start_agent(0).await;
}

/// Starts one host, whose engine uses the containerd image store.
async fn host_with(program: &Path) -> Docker {
    let mut docker = Docker::hosts(1).await;
    let settings = docker.testbed.path("h1/docker/etc/daemon.json");
    std::fs::write(settings, CONTAINERD_STORE).expect("a file");
    docker.testbed.hosts[0].install(program);
    docker.testbed.found(&["--docker-socket", "/run/docker/plugins/weft.sock"]).await;
    docker.start(&[]).await;
    docker
}

/// Deploys the project `blog` from an image that has the proxy's label. Returns `web` and `db`.
async fn deploy_blog(docker: &Docker) -> [Container; 2] {
    docker.engines[0].create_network("apps", &[]);
    docker.testbed.hosts[0].enforce(guide("yaml"));
    docker.import(0, "built", &["platform.role=proxy"]);
    let service = json!({"image": "built", "stop_signal": "SIGKILL"});
    let directory = deploy(docker, "blog", &json!({"web": service, "db": service}));
    let [web, db] = ["web", "db"].map(|it| container(docker, 0, &directory, it));
    web.sandbox().reaches(&db.addresses("apps")).await;
    [web, db]
}

/// Builds another image with the same tag. The containerd image store then removes the old image.
fn rebuild(docker: &Docker) {
    let file = r#"{"services": {"web": {"image": "built", "build": "."}}}"#;
    let directory = project(docker, 0, "build", file);
    std::fs::write(directory.join("Dockerfile"), "FROM scratch\nCOPY Dockerfile /\n")
        .expect("a file");
    docker.engines[0].cli.compose(&directory, &["build"]).done();
}

/// Checks that `web` has its project, but not its image's label. Renaming it shows when the agent
/// has inspected it.
async fn keeps_its_labels(docker: &Docker, [web, db]: &[Container; 2], name: &str) {
    let host = &docker.testbed.hosts[0];
    docker.engines[0].docker(&["rename", &web.id, name]).done();
    eventually("the agent knows the new name", async || {
        host.weft(&["ps"]).stdout.contains(name).then_some(())
    })
    .await;
    web.sandbox().reaches(&db.addresses("apps")).await;
    let other = run(docker, "--network=apps");
    web.sandbox().reaches_none_of(&other.addresses("apps")).await;
    host.finds_well("image labels").await;
}

mod tier_long {
    use super::*;

    #[tokio::test(flavor = "multi_thread")]
    async fn labels_outlive_their_image_across_a_restart_and_a_reboot() {
        let mut docker = host_with(&weft_binary()).await;
        let both = deploy_blog(&docker).await;
        rebuild(&docker);
        restart_agent(&mut docker).await;
        keeps_its_labels(&docker, &both, "restarted").await;

        // The other image stores remove only the image of a stopped container.
        docker.reboot(0).await;
        let (engine, details) = (&docker.engines[0], both[0].inspect());
        let image = details["Image"].as_str().expect("an id");
        engine.docker(&["rmi", "--force", image]);
        assert_ne!(engine.docker(&["image", "inspect", image]).code, 0);
        // The agent's cleanup runs while both containers are stopped.
        restart_agent(&mut docker).await;
        let proxy = guide("sh").trim().strip_prefix("docker run -d").expect("a command");
        let proxy = run(&docker, proxy.strip_suffix("nginx").expect("an image"));
        let names = both.each_ref().map(|it| it.id.as_str());
        docker.engines[0].docker(&[&["start"], &names[..]].concat()).done();
        keeps_its_labels(&docker, &both, "rebooted").await;
        proxy.sandbox().reaches(&both[0].addresses("apps")).await;

        let file = docker.testbed.hosts[0].data_dir().join("image-labels.json");
        let images = || {
            let text = std::fs::read_to_string(&file).expect("the stored labels");
            serde_json::from_str::<Vec<Value>>(&text).expect("a list").len()
        };
        let before = images();
        docker.engines[0].docker(&[&["rm", "--force"], &names[..]].concat()).done();
        restart_agent(&mut docker).await;
        eventually("the unused image is deleted", async || (images() < before).then_some(())).await;
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn an_upgrade_keeps_the_labels_that_the_last_release_has_verified() {
        let mut docker = host_with(&Release::Last.binary()).await;
        let both = deploy_blog(&docker).await;
        let host = &mut docker.testbed.hosts[0];
        host.stop();
        start_proxy(&host.data_dir().with_file_name("docker/docker.sock"), Arc::new(true.into()));
        host.install(&weft_binary());
        docker.start_agent(0).await;
        keeps_its_labels(&docker, &both, "upgraded").await;
        restart_agent(&mut docker).await;
        keeps_its_labels(&docker, &both, "restarted").await;
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_deny_rule_matches_a_unique_name() {
        let docker = Docker::cluster(2).await;
        docker.testbed.hosts[0].weft(&["network", "create", "apps", "--docker"]).done();
        let service = json!({"image": IMAGE, "stop_signal": "SIGKILL"});
        let directory = deploy(&docker, "blog", &json!({"web": service, "db": service}));
        let [web, db] = ["web", "db"].map(|it| container(&docker, 0, &directory, it));
        let client = docker.engines[1].run(&["--network=apps"]).sandbox();
        let host = &docker.testbed.hosts[1];
        host.weft(&["network", "names", "apps", "shared"]).done();
        host.enforce("network: apps\ndeny: [{from: containers, to: service:blog_db}]");
        client.reaches(&web.addresses("apps")).await;
        client.reaches_none_of(&db.addresses("apps")).await;
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_label_does_not_put_another_projects_running_database_on_standby() {
        let docker = Docker::cluster(2).await;
        let host = &docker.testbed.hosts[0];
        host.weft(&["network", "create", "apps", "--docker", "--names", "shared"]).done();
        let flags = |project| {
            format!(
                "--network=apps --name={project}-db-1 --net-alias=db \
                 --label=com.docker.compose.project={project} \
                 --label=com.docker.compose.service=db --label=com.docker.compose.oneoff=False"
            )
        };
        docker.engines[1].run(&Vec::from_iter(flags("wiki").split_whitespace()));
        let is_known = async || host.weft(&["ps"]).stdout.find("wiki-db-1");
        eventually("h1 knows the other database", is_known).await;
        let labels = "--label=weft.service=db --label=weft.service.single=true";
        run(&docker, &format!("{} {labels}", flags("blog")));
        host.finds("label", "project `wiki` has `db` too").await;
        for (command, backends) in [("kill", "1/1"), ("start", "2/2")] {
            docker.engines[1].docker(&[command, "wiki-db-1"]).done();
            let is_listed = async || host.weft(&["service", "ls"]).stdout.find(backends);
            eventually(&format!("{backends} backends are healthy"), is_listed).await;
        }

        host.weft(&["network", "names", "apps", "project"]).done();
        let is_owned = async || {
            let shown = host.weft(&["service", "inspect", "blog/db", "--json"]).stdout;
            let service: Value = serde_json::from_str(&shown).ok()?;
            (service["single"]["host"] == "h1").then_some(())
        };
        eventually("the label's own host owns the service", is_owned).await;
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn one_command_removes_the_services_of_a_deleted_project() {
        let docker = Docker::cluster(2).await;
        let host = &docker.testbed.hosts[1];
        host.weft(&["network", "create", "apps", "--docker"]).done();
        let service = |name, single| {
            let labels = json!({"weft.service": name, "weft.service.single": single});
            json!({"image": IMAGE, "labels": labels})
        };
        let services = json!({"web": service("web", "false"), "db": service("db", "true")});
        let blog = deploy(&docker, "blog", &services);
        deploy(&docker, "wiki", &json!({"db": service("db", "true")}));
        let has_services = async |expected: &[&str]| {
            eventually(&format!("the services belong to {expected:?}"), async || {
                let all: Vec<Value> = host.weft(&["service", "ls", "--json"]).json();
                let mut projects = Vec::from_iter(all.iter().map(|it| it["project"].to_string()));
                projects.sort();
                projects.iter().map(|it| it.trim_matches('"')).eq(expected.to_vec()).then_some(())
            })
            .await;
        };
        has_services(&["blog", "blog", "wiki"]).await;
        docker.engines[0].cli.compose(&blog, &["down", "--timeout=0"]).done();
        let remove = || host.weft(&["service", "rm", "--project", "blog"]);
        remove().done();
        has_services(&["wiki"]).await;
        let repeated = remove();
        assert!(repeated.code == 1 && repeated.stderr.contains("has no services"), "{repeated:?}");
        let db: Value = host.weft(&["service", "inspect", "wiki/db", "--json"]).json();
        assert_eq!(db["single"]["host"], "h1", "{db}");
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_deny_rule_matches_a_name_after_the_limit() {
        let docker = Docker::cluster(1).await;
        docker.engines[0].create_network("apps", &[]);
        let aliases = |count| String::from_iter((0..count).map(|it| format!(" --net-alias=a{it}")));
        let many =
            run(&docker, &format!("--network=apps --name=many{} --net-alias=admin", aliases(70)));
        // With its name and its id, this container has the most names that are allowed.
        let most = run(&docker, &format!("--network=apps --name=most{}", aliases(62)));
        let client = run(&docker, "--network=apps").sandbox();
        let host = &docker.testbed.hosts[0];
        client.reaches(&many.addresses("apps")).await;
        host.enforce("network: apps\ndeny: [{from: containers, to: service:admin}]");
        client.reaches(&most.addresses("apps")).await;
        client.reaches_none_of(&many.addresses("apps")).await;
        host.finds("policy", "have more than 64 DNS names: `many`").await;
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_published_port_avoids_a_project_whose_digest_collides() {
        let mut docker = Docker::cluster(1).await;
        let outside = docker.testbed.add_host().await;
        docker.engines[0].create_network("apps", &[]);
        let projects =
            [("shop45728", json!({})), ("shop40883", json!({"weft.publish": "9090:80"}))];
        let _servers = projects.map(|(name, labels)| {
            let web = json!({"image": IMAGE, "labels": labels, "stop_signal": "SIGKILL"});
            let web = container(&docker, 0, &deploy(&docker, name, &json!({"web": web})), "web");
            Reporter::start(web.sandbox().namespace(), name, 80)
        });
        let port = SocketAddr::new(docker.testbed.hosts[0].address(), 9090);
        let outside = &docker.testbed.hosts[outside].namespace;
        reporter::reaches(outside, port).await;
        let mut servers = BTreeSet::new();
        // The other project's container would become a backend with its first health check.
        for _ in 0..40 {
            servers.insert(reporter::tcp(outside, port, ATTEMPT).expect("a connection").server);
            tokio::time::sleep(ATTEMPT / 10).await;
        }
        assert_eq!(servers, ["shop40883".to_owned()].into());
    }
}
