//! `weft trace` between Docker containers.

use std::net::{IpAddr, SocketAddr};

use weft_agent_client::views::{PathReport, TraceCode, TraceStatus};
use weft_api::control::TraceRequest;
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
    async fn a_trace_names_what_docker_knows_about_the_destination() {
        let docker = Docker::cluster(2).await;
        docker.engines.iter().for_each(|engine| engine.create_network("blue", &[]));
        let (host, engine) = (&docker.testbed.hosts[0], &docker.engines[1]);
        let _app = docker.engines[0].run(&["--name=app", "--network=blue"]);
        let check = ["--health-cmd=curl localhost", "--health-interval=1s", "--health-retries=1"];
        let sick = engine.run(&[&["--name=hc", "--network=blue"], &check[..]].concat()).sandbox();
        let _server = Reporter::start(sick.namespace(), "hc", 80);
        let compose = "--label=com.docker.compose.service=db";
        let db = engine.run(&["--name=shop-db-1", "--network=blue", "--network-alias=db", compose]);
        let fails = |to: &str, code, words: &[&str]| {
            host.assert_cause(["app", to], (TraceStatus::Failed, code), words);
        };
        let says = async |to: &str, words: &str| {
            let says = async || host.try_trace("app", to).ok()?.report.verdict.find(words);
            eventually(words, says).await;
        };

        let bridge = db.exec(&["sh", "-c", "ip -o -4 addr show eth1 | sed 's,.*inet ,,; s,/.*,,'"]);
        let bridge = format!("{}:80", bridge.trim());
        says("db:80", "nothing listens").await;
        fails(&bridge, TraceCode::AddressOnGatewayBridge, &["`shop-db-1` on `h2`"]);

        host.weft(&["service", "create", "hc", "--network=blue", "--port=80"]).done();
        says("hc:80", "no healthy backend: hc on h2 (unhealthy: Docker's health check").await;
        fails("hc:80", TraceCode::NoHealthyBackend, &["docker inspect"]);

        let address = SocketAddr::new(db.addresses("blue")[0], 80).to_string();
        engine.docker(&["kill", "shop-db-1"]).line();
        let stopped = "`shop-db-1` on `h2` has stopped";
        says("db:80", stopped).await;
        for to in ["db:80", "shop-db-1:80"] {
            fails(to, TraceCode::ContainerStopped, &[stopped, "docker start shop-db-1"]);
        }
        says(&address, stopped).await;
        host.weft(&["trace", "app", "db"]).fails(1, stopped);
        host.weft(&["service", "create", "db", "--network=blue"]).done();
        says("db:80", &format!("no healthy backend, because {stopped}")).await;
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
        let trace = async |host: usize, from: &str, to: &str| -> PathReport {
            let request = TraceRequest { from: from.to_owned(), to: to.to_owned() };
            let known = async || {
                docker.testbed.hosts[host]
                    .client
                    .trace(&request)
                    .await
                    .ok()
                    .map(|trace| trace.report)
            };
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
            assert_eq!((&*fault.host, fault.hop.id()), ("h2", "interface"));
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
