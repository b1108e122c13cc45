//! A real Nomad, set up by `weft cni install --nomad`. Part of `.ci/long`.

use std::net::SocketAddr;
use std::process::Command;

use weft_tests::testbed::web::{fetches, hostname_at, is_published};
use weft_tests::testbed::{Docker, Engine, IMAGE, Nomad, Ran, eventually_within};

fn job() -> String {
    format!(
        r#"job "shop" {{
  group "web" {{
    network {{
      mode = "cni/blue"
      hostname = "front"
      port "http" {{
        static = 8080
        to = 80
      }}
    }}
    task "server" {{
      driver = "docker"
      config {{
        image = "{IMAGE}"
        command = "httpd"
        args = ["-f", "-h", "/etc"]
      }}
    }}
  }}
}}
"#
    )
}

/// Returns a function that runs a command line in a container.
fn inside<'a>(engine: &'a Engine, container: &'a str) -> impl Fn(&str) -> Ran {
    move |line| {
        engine.docker(&["exec", container].into_iter().chain(line.split(' ')).collect::<Vec<_>>())
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn an_allocation_has_its_jobs_names_and_ports_until_the_job_stops() {
    let mut docker = Docker::cluster(2).await;
    let mut nomad = Nomad::install(&docker, 0);
    docker.testbed.hosts[0].weft_there(&["cni", "install", "--nomad", "--network=blue"]).done();
    nomad.start().await;
    nomad.submit(&job());
    let task = eventually_within(Nomad::TIMEOUT, "the task runs", async || {
        let id = docker.engines[0].docker(&["ps", "--quiet", "--filter=name=server-"]).line();
        (!id.is_empty()).then_some(id)
    })
    .await;
    docker.engines[1].create_network("blue", &[]);
    let options = ["--name=db", "--hostname=db", "--network=blue"];
    docker.engines[1].run_program(&options, &["httpd", "-f", "-h", "/etc"]);

    let published = SocketAddr::new(docker.testbed.hosts[0].address(), 8080);
    let works = async |docker: &Docker| {
        for name in ["shop", "web.shop"] {
            fetches(inside(&docker.engines[1], "db"), name, "front").await;
        }
        fetches(inside(&docker.engines[0], &task), "db", "db").await;
        is_published(&docker.testbed.hosts[1], published, "front").await;
    };
    works(&docker).await;

    docker.testbed.hosts[0].stop();
    docker.start_agent(0).await;
    nomad.stop();
    nomad.start().await;
    works(&docker).await;

    nomad.nomad(&["job", "stop", "-detach", "shop"]).done();
    eventually_within(Nomad::TIMEOUT, "the allocation is detached", async || {
        docker.testbed.hosts[0].client.attachments(None).await.ok()?.is_empty().then_some(())
    })
    .await;
    assert_eq!(hostname_at(&docker.testbed.hosts[1], published), None);
    nomad.stop();
}

/// A job whose group has `count` idle allocations.
fn idle_job(namespace: &str, job: &str, group: &str, count: usize) -> String {
    format!(
        r#"job "{job}" {{
  namespace = "{namespace}"
  group "{group}" {{
    count = {count}
    network {{
      mode = "cni/blue"
    }}
    task "server" {{
      driver = "docker"
      kill_timeout = "1s"
      resources {{
        cpu = 20
        memory = 16
      }}
      config {{
        image = "{IMAGE}"
      }}
    }}
  }}
}}
"#
    )
}

/// Waits until the first host has this many attachments, and twice as many containers.
async fn allocations_become(docker: &Docker, count: usize) {
    eventually_within(Nomad::TIMEOUT, &format!("{count} allocations run"), async || {
        let attached = docker.testbed.hosts[0].client.attachments(None).await.ok()?.len();
        (attached == count && containers(docker).len() == 2 * count).then_some(())
    })
    .await;
}

/// Lists the IDs of the first host's tasks and pause containers.
fn containers(docker: &Docker) -> Vec<String> {
    docker.engines[0].docker(&["ps", "--quiet"]).stdout.lines().map(str::to_owned).collect()
}

#[tokio::test(flavor = "multi_thread")]
async fn stopped_allocations_release_their_addresses_in_a_full_subnet_and_without_the_agent() {
    let mut docker = Docker::cluster(1).await;
    let mut nomad = Nomad::install(&docker, 0);
    let host = &docker.testbed.hosts[0];
    host.weft(&["network", "create", "blue", "--subnet=10.73.0.0/29"]).done();
    host.weft_there(&["cni", "install", "--nomad", "--network=blue"]).done();
    nomad.start().await;
    nomad.submit(&idle_job("default", "full", "web", 5));
    allocations_become(&docker, 5).await;
    nomad.nomad(&["job", "stop", "-detach", "full"]).done();
    allocations_become(&docker, 0).await;

    // With the configuration of release 0.5.0, Nomad sends no DEL while the agent is down.
    nomad.stop();
    let host = &docker.testbed.hosts[0];
    let mut edit = Command::new("sed");
    edit.args(["-i", r#"s/^    "1.0.0"$/&, "1.1.0"/"#, "/opt/cni/config/10-weft.conflist"]);
    host.run_there(edit).done();
    let install = host.weft_there(&["cni", "install", "--nomad", "--network=blue"]);
    assert!(install.stderr.contains("skips DEL"), "{install:?}");
    nomad.start().await;
    nomad.submit(&idle_job("default", "next", "web", 2));
    allocations_become(&docker, 2).await;
    docker.testbed.hosts[0].stop();
    nomad.nomad(&["job", "stop", "-detach", "next"]).done();
    let has_stopped = async || containers(&docker).is_empty().then_some(());
    eventually_within(Nomad::TIMEOUT, "the job has stopped", has_stopped).await;
    docker.start_agent(0).await;
    allocations_become(&docker, 0).await;
    nomad.stop();
}

#[tokio::test(flavor = "multi_thread")]
async fn nomads_check_keeps_an_allocation_without_the_agent_and_after_an_engine_restart() {
    let mut docker = Docker::cluster(2).await;
    let mut nomad = Nomad::install(&docker, 0);
    let host = &docker.testbed.hosts[0];
    host.weft_there(&["cni", "install", "--nomad", "--network=blue"]).done();
    // Nomad runs CHECK only if a plugin with this name prints at least this version.
    let mut bridge = Command::new("bash");
    bridge.args(["-c", r"install <(printf '#!/bin/sh\necho v1.3.0\n') /opt/cni/bin/bridge"]);
    host.run_there(bridge).done();
    nomad.start().await;
    nomad.submit(&job());
    allocations_become(&docker, 1).await;
    let published = SocketAddr::new(docker.testbed.hosts[0].address(), 8080);

    for restarts_engine in [false, true] {
        if restarts_engine {
            docker.engines[0].stop();
            docker.engines[0].start(&[]);
            docker.engines[0].answers().await;
            allocations_become(&docker, 1).await;
        }
        is_published(&docker.testbed.hosts[1], published, "front").await;
        let (before, checks) = (containers(&docker), nomad.checks());
        nomad.stop();
        if !restarts_engine {
            docker.testbed.hosts[0].stop();
        }
        nomad.start().await;
        let has_checked = async || (nomad.checks() > checks).then_some(());
        eventually_within(Nomad::TIMEOUT, "Nomad has run CHECK", has_checked).await;
        if !restarts_engine {
            docker.start_agent(0).await;
        }
        is_published(&docker.testbed.hosts[1], published, "front").await;
        assert_eq!(containers(&docker), before);
    }
    nomad.nomad(&["job", "stop", "-detach", "shop"]).done();
    allocations_become(&docker, 0).await;
    nomad.stop();
}

#[tokio::test(flavor = "multi_thread")]
async fn doctor_reports_an_ambiguous_name_and_an_agent_without_nomads_engine() {
    let mut docker = Docker::cluster(1).await;
    let mut nomad = Nomad::install(&docker, 0);
    let host = &docker.testbed.hosts[0];
    host.weft_there(&["cni", "install", "--nomad", "--network=blue"]).done();
    nomad.start().await;
    nomad.nomad(&["namespace", "apply", "prod"]).done();
    nomad.submit(&idle_job("prod", "api", "web", 1));
    allocations_become(&docker, 1).await;
    let checks = host.doctor().checks;
    assert!(checks.iter().all(|one| !one.check.starts_with("nomad")), "{checks:?}");

    nomad.submit(&idle_job("default", "prod", "api", 1));
    allocations_become(&docker, 2).await;
    host.finds("nomad name api.prod", "two jobs").await;
    let task = docker.engines[0].docker(&["ps", "--quiet", "--latest"]).line();
    for (name, count) in [("api.prod", 2), ("api.prod.nomad", 1), ("api.prod.default.nomad", 1)] {
        let found = inside(&docker.engines[0], &task)(&format!("nslookup -type=a {name}")).stdout;
        assert_eq!(found.matches("Name:").count(), count, "{found}");
    }

    let host = &mut docker.testbed.hosts[0];
    host.stop();
    host.start(&[]);
    host.answers().await;
    host.finds("nomad", "lose their network").await;
    nomad.stop();
}
