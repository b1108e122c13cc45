//! The usage of a subnet that the Swarm allocates.

use std::io::{Read, Write};
use std::os::unix::net::UnixStream;
use std::time::Duration;

use weft_tests::testbed::{Docker, IMAGE, eventually, eventually_within};

/// On a busy host, the background checks run only once a minute.
const METRICS_TIMEOUT: Duration = Duration::from_secs(90);

mod tier_long {
    use super::*;

    #[tokio::test(flavor = "multi_thread")]
    async fn doctor_and_metrics_count_the_swarms_addresses_before_tasks_get_stuck() {
        let mut docker = Docker::without_weft(1).await;
        let socket = docker.testbed.path("metrics.sock");
        docker.start_packaged_agent(0).await;
        docker.testbed.hosts[0].stop();
        docker.testbed.hosts[0].start(&["--metrics", socket.to_str().expect("a path")]);
        docker.testbed.hosts[0].answers().await;
        let (host, engine) = (&docker.testbed.hosts[0], &docker.engines[0]);
        docker.weft_swarm(0, &["setup", "--init"]).done();
        let run = |command: &str| {
            let ran = engine.docker(&command.split(' ').collect::<Vec<_>>());
            ran.done();
            ran.stdout
        };
        let reports = async |state: &str, count: u32| {
            let labels = format!(r#"network="blue",pool="10.77.0.0/28",state="{state}""#);
            let sample = format!("weft_pool_addresses{{{labels}}} {count}");
            eventually_within(METRICS_TIMEOUT, &sample, async || {
                let (mut stream, mut page) = (UnixStream::connect(&socket).ok()?, String::new());
                stream.write_all(b"GET /metrics HTTP/1.0\r\n\r\n").ok()?;
                stream.read_to_string(&mut page).ok()?;
                page.lines().any(|line| line == sample).then_some(())
            })
            .await;
        };
        let has_tasks = async |expected: [usize; 3]| {
            eventually(&format!("{expected:?} tasks are running, pending and new"), async || {
                let states = run("service ps --format={{.CurrentState}} web");
                let counts =
                    ["Running", "Pending", "New"].map(|state| states.matches(state).count());
                (counts == expected).then_some(())
            })
            .await;
        };
        run("network create --driver=weft:latest --subnet=10.77.0.0/28 blue");
        let create = "service create --detach --no-resolve-image --network=blue";
        run(&format!("{create} --name=idle --replicas=0 {IMAGE}"));
        run(&format!("{create} --name=web --replicas-max-per-node=1 {IMAGE}"));
        has_tasks([1, 0, 0]).await;
        // The gateway, two virtual IPs and the task.
        reports("used", 4).await;
        host.finds_well("pool blue").await;

        run("service scale --detach web=10");
        host.finds("pool blue", "has 1 of 14 addresses left").await;
        // The Swarm agrees: of two more tasks, only one gets an address.
        run("service scale --detach web=12");
        has_tasks([1, 10, 1]).await;
        reports("free", 0).await;

        // A refusal by Weft's IPAM driver is reported only while a task waits for an address.
        run("service rm web");
        run(
            "network create --driver=weft:latest --ipam-driver=weft:latest --subnet=10.78.0.0/29 tiny",
        );
        let create = create.replace("blue", "tiny");
        run(&format!("{create} --name=full --replicas=6 --replicas-max-per-node=1 {IMAGE}"));
        host.finds("swarm allocation", "address for the Swarm refused").await;
        run("service scale --detach full=1");
        host.finds_well("swarm allocation").await;
    }
}
