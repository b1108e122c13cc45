//! `weft trace` between Docker containers.

use std::net::{IpAddr, SocketAddr};

use weft_agent_client::views::TraceStatus;
use weft_api::control::{TraceReport, TraceRequest};
use weft_tests::testbed::reporter::{self, ATTEMPT, Reporter};
use weft_tests::testbed::{Docker, eventually};

mod tier_long {
    use super::*;

    #[tokio::test(flavor = "multi_thread")]
    async fn a_container_in_another_containers_namespace_is_traced_from_any_node() {
        let docker = Docker::cluster(2).await;
        docker.engines.iter().for_each(|engine| engine.create_network("blue", &[]));
        docker.engines[0].run(&["--name=app", "--network=blue"]);
        let side = docker.engines[0].run(&["--name=side", "--network=container:app"]);
        let db = docker.engines[1].run(&["--name=db", "--network=blue"]).sandbox();
        let _server = Reporter::start(db.namespace(), "db", 80);
        let connects =
            |port| docker.engines[0].docker(&["exec", "side", "nc", "db", port]).code == 0;
        eventually("the client connects", async || connects("80").then_some(())).await;
        assert!(!connects("81"));
        for host in &docker.testbed.hosts {
            assert_eq!(host.trace("side", "db:80").status, TraceStatus::Ok);
            assert_eq!(host.trace(&side.id[..12], "db:81").status, TraceStatus::Failed);
            assert_eq!(host.trace("db", "side").status, TraceStatus::Ok);
            host.weft(&["trace", "typo", "db:80"]).refuses(&["no container named `typo`"]);
        }
    }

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
        assert!(alone.stdout.contains("(`interface` on `h2`)"), "{alone:?}");
        drop(web);
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn traces_of_dockers_own_ports_agree_with_clients_and_leave_no_flows() {
        let docker = Docker::cluster(2).await;
        docker.engines.iter().for_each(|engine| engine.create_network("blue", &[]));
        let (first, second) = (&docker.testbed.hosts[0], &docker.testbed.hosts[1]);
        let far = docker.engines[0].run(&["--name=far", "--network=blue"]);
        let near = docker.engines[1].run(&["--name=near", "--network=blue"]);
        let db = docker.engines[1].run(&["--name=db", "--network=blue", "--publish=8080:80"]);
        let bridge = db.exec(&["sh", "-c", "ip -o -4 addr show eth1 | sed 's,.*inet ,,; s,/.*,,'"]);
        let [far, near, db] = [&far, &near, &db].map(|one| one.sandbox());
        let _server = Reporter::start(db.namespace(), "db", 80);
        let bridge = SocketAddr::new(bridge.trim().parse().expect("an address"), 80);
        let [v4, v6] = second.addresses().map(|ip| SocketAddr::new(ip, 8080));
        let loopback = SocketAddr::new(IpAddr::from([127, 0, 0, 1]), 8080);
        // The trace cannot see beyond `docker-proxy`.
        let paths = [
            ("h1", &first.namespace, v4, TraceStatus::Ok),
            ("h2", &second.namespace, v4, TraceStatus::Ok),
            ("h2", &second.namespace, bridge, TraceStatus::Ok),
            ("far", far.namespace(), v4, TraceStatus::Ok),
            ("near", near.namespace(), v4, TraceStatus::Unknown),
            ("h1", &first.namespace, v6, TraceStatus::Unknown),
            ("h2", &second.namespace, loopback, TraceStatus::Unknown),
        ];
        for (from, namespace, to, _) in paths {
            reporter::reaches(namespace, to).await;
            eventually("the source is known", async || first.try_trace(from, "db:80").ok()).await;
        }
        let policy = "network: blue\ninterfaces: all\nisolate: {ingress: all}";
        first.enforce(&format!("{policy}\nmode: audit"));
        for (from, _, to, status) in paths {
            let (trace, flows) =
                (first.trace(from, &to.to_string()), first.weft(&["flows"]).stdout);
            assert!(trace.status == status && !flows.contains("name:"), "{flows}{trace:#?}");
        }
        first.enforce(policy);
        let assert_denied = |from: &str, to: SocketAddr| {
            let trace = first.trace(from, &to.to_string());
            let is_named = trace.report.verdict.contains("policy `test`");
            assert!(trace.status == TraceStatus::Failed && is_named, "{trace:#?}");
        };
        paths.iter().for_each(|(from, _, to, _)| assert_denied(from, *to));
        std::thread::scope(|scope| {
            for (from, namespace, to, _) in paths {
                scope.spawn(move || {
                    assert!(reporter::tcp(namespace, to, ATTEMPT).is_err(), "{from}")
                });
            }
        });
        assert_denied("near", bridge);
        assert_denied("203.0.113.7", v4);
    }
}
