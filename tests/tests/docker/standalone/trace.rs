//! `weft trace` between Docker containers.

use weft_api::control::{TraceReport, TraceRequest};
use weft_tests::testbed::{Docker, eventually};

#[tokio::test(flavor = "multi_thread")]
async fn trace_follows_the_path_between_named_containers() {
    let mut docker = Docker::cluster(2).await;
    for engine in &docker.engines {
        engine.create_network("blue", &[]);
    }
    let web = docker.engines[0].run(&["--name=web", "--network=blue"]);
    let db = docker.engines[1].run(&["--name=db", "--network=blue"]);
    let short = &db.id[..12];
    let trace = async |host: usize, from: &str, to: &str| -> TraceReport {
        let request = TraceRequest { from: from.to_owned(), to: to.to_owned() };
        let known = async || docker.testbed.hosts[host].client.trace(&request).await.ok();
        eventually("both names are known", known).await
    };
    for host in [0, 1] {
        for (from, to) in [("web", "db"), ("db", "web"), ("web", short)] {
            let report = trace(host, from, to).await;
            assert_eq!((report.passes, &report.fault), (Some(true), &None), "{report:#?}");
        }
    }
    docker.testbed.hosts[1].run(
        "nsenter",
        &[&format!("--net={}", db.sandbox().text()), "ip", "link", "set", "eth0", "down"],
    );
    for host in [0, 1] {
        let fault = trace(host, "web", "db").await.fault.expect("an interface that is down");
        assert_eq!((&*fault.host, &*fault.hop), ("h2", "interface"));
    }
    docker.testbed.hosts[1].kill();
    let alone = docker.testbed.hosts[1].weft_there(&["trace", "db", "web"]);
    assert!(alone.stderr.contains("(`interface` on `h2`)"), "{alone:?}");
    drop(web);
}
