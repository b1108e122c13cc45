//! A real Nomad, set up by `weft cni install --nomad`. Part of `.ci/long`.

use std::net::SocketAddr;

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
