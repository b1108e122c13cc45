//! `weft trace` with a port.

use serde_json::json;
use weft_agent_client::views::{Outcome, TraceStatus};
use weft_api::control::NetworkCreate;
use weft_tests::testbed::lookup::{name_server, resolve};
use weft_tests::testbed::{
    Cut, Runtime, Sandbox, Server, Testbed, Trace, addresses, eventually, knows, pod,
};

/// `app` on h1 and `db` on h2, in the dual-stack network `blue`. h3 has no container.
async fn fixture(config: &str) -> (Testbed, Sandbox, Sandbox) {
    let testbed = Testbed::configured(3, config).await;
    let blue = NetworkCreate { ipv6: true, ..NetworkCreate::named("blue") };
    testbed.hosts[0].client.create_network(&blue).await.expect("a network");
    knows(&testbed.hosts[2].client, "blue").await;
    let (app, _) = testbed.attach(0, "blue", "app").await;
    let (db, endpoint) = testbed.attach(1, "blue", "db").await;
    app.reaches(&addresses(&endpoint)).await;
    settles(&testbed, "db", TraceStatus::Ok).await;
    (testbed, app, db)
}

async fn settles(testbed: &Testbed, to: &str, status: TraceStatus) -> Trace {
    eventually(&format!("the trace to {to} is {status:?}"), async || {
        testbed.hosts[2].try_trace("app", to).ok().filter(|trace| trace.status == status)
    })
    .await
}

fn nft(testbed: &Testbed, sandbox: &Sandbox, rules: &str) {
    testbed.hosts[0].run("nsenter", &[&format!("--net={}", sandbox.text()), "nft", rules]);
}

#[track_caller]
fn assert_fault(trace: &Trace, outcome: Outcome, (host, hop): (&str, &str), words: &str) {
    let fault = trace.report.fault.as_ref().unwrap_or_else(|| panic!("{trace:#?}"));
    let found = (trace.status, trace.backends[0].outcome, &*fault.host, fault.hop.id());
    assert_eq!(found, (TraceStatus::Failed, outcome, host, hop), "{trace:#?}");
    assert!(fault.detail.contains(words), "{trace:#?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_traces_dns_queries_are_judged_but_leave_no_flows() {
    let testbed = Testbed::configured(1, "name_servers = \"127.0.0.1\"").await;
    let host = &testbed.hosts[0];
    let _server = name_server(&host.namespace, [127, 0, 0, 1].into());
    host.weft(&["network", "create", "blue"]).done();
    let [_app, other] = ["app", "other"].map(|name| testbed.container(0, name, "blue"));
    for (mode, hop) in [("audit", "name"), ("enforce", "policy")] {
        host.enforce(&format!("network: blue\nmode: {mode}\nisolate: {{egress: all}}"));
        let trace = host.trace("app", "example.test:80");
        assert_eq!(trace.report.hops[0].hop.id(), hop, "{trace:#?}");
    }
    assert_eq!(resolve(other.namespace(), "example.test"), None);
    let listed = async || Some(host.weft(&["flows"]).stdout).filter(|all| all.contains("other"));
    let flows = eventually("the real query is listed", listed).await;
    assert!(!flows.contains("app"), "{flows}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_failed_lookup_of_an_outside_name_points_to_the_upstream_server() {
    let testbed = Testbed::configured(1, "name_servers = \"127.0.0.1\"").await;
    let host = &testbed.hosts[0];
    let server = name_server(&host.namespace, [127, 0, 0, 1].into());
    host.weft(&["network", "create", "blue"]).done();
    let app = testbed.container(0, "app", "blue");
    assert!(resolve(app.namespace(), "first.test").is_some());
    drop(server);
    assert_eq!(resolve(app.namespace(), "example.test"), None);
    let fault = host.trace("app", "example.test:80").report.fault.expect("a fault");
    let hint = fault.hint.as_deref().unwrap_or_default();
    assert!(hint.contains("upstream DNS servers") && !hint.contains("weft ps"), "{fault:?}");
}

mod tier_ci {
    use super::*;

    #[tokio::test(flavor = "multi_thread")]
    async fn every_node_tells_connected_from_refused_and_dropped() {
        let (mut testbed, app, db) = fixture("").await;
        let _servers = ["[::]:5432", "127.0.0.1:80"].map(|at| Server::tcp(db.namespace(), at));
        for host in &testbed.hosts {
            let trace = host.trace("app", "db:5432");
            let outcomes: Vec<_> = trace.backends.iter().map(|one| one.outcome).collect();
            assert_eq!(
                (trace.status, &*outcomes),
                (TraceStatus::Ok, &[Outcome::Connected; 2][..]),
                "{trace:#?}"
            );
            let words = "nothing listens on";
            assert_fault(&host.trace("app", "db:80"), Outcome::Refused, ("h2", "listener"), words);
        }
        let ran = testbed.hosts[0].weft(&["trace", "app", "db:80"]);
        let verdict = &ran.stdout;
        assert!(verdict.starts_with("FAILED: ") && verdict.contains("127.0.0.1:80"), "{ran:?}");
        assert!(
            verdict.contains("(`listener` on `h2`)") && verdict.lines().count() == 1,
            "{ran:?}"
        );
        assert!(
            ran.stderr.contains("hint: ") && !ran.stderr.contains("nothing listens"),
            "{ran:?}"
        );
        let shown = testbed.hosts[0].weft(&["trace", "app", "db:80", "--verbose"]).stdout;
        assert!(shown.contains("HOP") && shown.contains("FAULT"), "{shown}");

        let wall = |rule| {
            format!(
                "table inet wall {{ chain in {{ type filter hook input priority 0; tcp dport 5432 {rule}; }}; }}"
            )
        };
        for (rule, outcome) in
            [("drop", Outcome::Dropped), ("reject with tcp reset", Outcome::Refused)]
        {
            nft(&testbed, &db, &wall(rule));
            assert_fault(
                &testbed.hosts[2].trace("app", "db:5432"),
                outcome,
                ("h2", "firewall"),
                "listens",
            );
            nft(&testbed, &db, "delete table inet wall");
        }
        nft(&testbed, &db, &wall("ct state established drop"));
        assert_fault(
            &testbed.hosts[0].trace("app", "db:5432"),
            Outcome::Dropped,
            ("h2", "firewall"),
            "SYN",
        );
        nft(&testbed, &db, "delete table inet wall");
        let rule = "type nat hook postrouting priority 100; tcp dport 5432 snat to 10.64.0.99";
        nft(&testbed, &app, &format!("table ip wall {{ chain c {{ {rule}; }}; }}"));
        let fault = testbed.hosts[0].trace("app", "db:5432").report.fault.unwrap();
        assert!(fault.host == "h1" && fault.detail.contains("sends from 10.64.0.99"), "{fault:?}");
        nft(&testbed, &app, "delete table ip wall");

        let _ipv4_only = Server::tcp(db.namespace(), "0.0.0.0:82");
        let trace = testbed.hosts[0].trace("app", "db:82");
        assert!(
            trace.status == TraceStatus::Degraded && trace.report.verdict.contains("IPv6 fails"),
            "{trace:#?}"
        );
        let blackhole = |verb| {
            let line = format!("ip route {verb} blackhole {}", trace.backends[0].address);
            testbed.hosts[0].run("nsenter", &[&format!("--net={}", app.text()), "sh", "-c", &line]);
        };
        blackhole("add");
        let fault = testbed.hosts[0].trace("app", "db:5432").report.fault.unwrap();
        assert_eq!((&*fault.host, fault.hop.id()), ("h1", "route"));
        blackhole("delete");

        let _other = Server::tcp(db.namespace(), "[::]:9999");
        let redirect = |hook, rule| {
            format!(
                "table inet wall {{ chain c {{ type nat hook {hook} priority -100; {rule}; }}; }}"
            )
        };
        nft(&testbed, &db, &redirect("prerouting", "tcp dport 81 redirect to 9999"));
        assert_eq!(testbed.hosts[0].trace("app", "db:81").status, TraceStatus::Unknown);
        nft(
            &testbed,
            &app,
            &redirect("output", "meta nfproto ipv4 tcp dport 5432 dnat ip to ip daddr : 9999"),
        );
        let trace = testbed.hosts[0].trace("app", "db:5432");
        assert!(trace.report.fault.is_some_and(|fault| fault.detail.contains("redirects")));
        nft(&testbed, &app, "delete table inet wall");

        testbed.hosts[1].stop();
        testbed.hosts[1].start(&[]);
        testbed.hosts[1].answers().await;
        settles(&testbed, "db:5432", TraceStatus::Ok).await;
    }
}

mod tier_long {
    use weft_agent_diagnostics::ping::Probe;
    use weft_tests::testbed::reporter::{self, ATTEMPT, Reporter};

    use super::*;

    #[tokio::test(flavor = "multi_thread")]
    async fn a_qdisc_that_drops_full_size_packets_is_located() {
        let (testbed, app, db) = fixture("").await;
        let (host, _server) = (&testbed.hosts[0], Server::udp(db.namespace(), "[::]:7", true));
        let to = host.trace("app", "db:7/udp").backends[0].address;
        let shape = |burst| {
            let line =
                format!("tc qdisc replace dev eth0 root tbf rate 1gbit burst {burst} limit 99999");
            host.run("nsenter", &[&format!("--net={}", db.text()), "sh", "-c", &line]);
        };
        shape(50_000);
        app.reaches_in_full(&[to], 1400).await;
        assert_eq!(host.trace("app", "db").status, TraceStatus::Ok);
        shape(1000);
        assert_eq!(app.silent(&[Probe::small(to)]).await, [to; 0]);
        assert_eq!(app.silent(&[Probe::full(to, 1400)]).await, [to]);
        for destination in ["db", "db:7/udp"] {
            let trace = host.trace("app", destination);
            let fault = trace.report.fault.as_ref().expect("a fault");
            assert_eq!((&*fault.host, fault.hop.id()), ("h2", "qdisc"), "{trace:#?}");
        }
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn an_ipsec_policy_that_captures_the_peer_is_named() {
        let (testbed, app, db) = fixture("shortcut = false\n").await;
        let (host, _server) = (&testbed.hosts[0], Reporter::start(db.namespace(), "db", 80));
        let to = (host.trace("app", "db:80").backends[0].address, 80).into();
        let selector = format!("dst {} dir out", testbed.hosts[1].address());
        for action in ["tmpl proto esp mode transport", "action block"] {
            host.run("sh", &["-c", &format!("ip xfrm policy add {selector} {action}")]);
            assert!(reporter::tcp(app.namespace(), to, ATTEMPT).is_err());
            for destination in ["db", "db:80"] {
                let trace = host.trace("app", destination);
                let fault = trace.report.fault.as_ref().expect("a fault");
                assert_eq!((&*fault.host, fault.hop.id()), ("h1", "ipsec"), "{trace:#?}");
            }
            host.run("ip", &["xfrm", "policy", "flush"]);
            reporter::reaches(app.namespace(), to).await;
            settles(&testbed, "db:80", TraceStatus::Ok).await;
        }
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn unanswered_udp_is_delivered_only_if_the_server_read_it() {
        let (testbed, _app, db) = fixture("").await;
        let _servers = [("[::]:7", true), ("[::]:9", false)]
            .map(|(at, echoes)| Server::udp(db.namespace(), at, echoes));
        let trace = |to| testbed.hosts[0].trace("app", to);
        for (to, status, outcome) in [
            ("db:7/udp", TraceStatus::Ok, Outcome::Replied),
            ("db:9/udp", TraceStatus::Unknown, Outcome::Delivered),
        ] {
            let trace = trace(to);
            assert_eq!((trace.status, trace.backends[0].outcome), (status, outcome), "{trace:#?}");
            assert_eq!(
                trace.report.verdict.contains("delivered, no reply"),
                outcome == Outcome::Delivered
            );
        }
        let v4 = trace("db:7/udp").backends[0].address;
        let rule = "type filter hook output priority 0; udp sport 7 udp sport set 8";
        nft(&testbed, &db, &format!("table ip wall {{ chain c {{ {rule}; }}; }}"));
        let fault = trace("db:7/udp").report.fault.unwrap();
        assert!(
            fault.host == "h2" && fault.detail.contains(&format!("replies from {v4}:8")),
            "{fault:?}"
        );
        assert_fault(&trace("db:11/udp"), Outcome::Refused, ("h2", "listener"), "nothing listens");
        nft(
            &testbed,
            &db,
            "table inet wall { chain in { type filter hook input priority 0; udp dport 9 drop; }; }",
        );
        assert_fault(&trace("db:9/udp"), Outcome::Dropped, ("h2", "firewall"), "dropped");
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_drop_of_unknown_cause_is_located() {
        for config in ["", "shortcut = false\n"] {
            let (testbed, _app, db) = fixture(config).await;
            let _server = Server::tcp(db.namespace(), "[::]:5432");
            // A classic BPF program that drops port 5432 inside VXLAN. Pings and tunnel probes
            // pass.
            let program = "4,40 0 0 86,21 0 1 5432,6 0 0 2,6 0 0 4294967295";
            let v4 = testbed.hosts[0].trace("app", "db:5432").backends[0].address;
            let trace = || testbed.hosts[0].trace("app", &format!("{v4}:5432"));
            for (host, hook) in [(&testbed.hosts[0], "egress"), (&testbed.hosts[1], "ingress")] {
                let tc = |line: String| host.run("sh", &["-c", &line]);
                tc("tc qdisc replace dev eth0 clsact".to_owned());
                tc(format!("tc filter add dev eth0 {hook} prio 1 bpf da bytecode '{program}'"));
                let place = (&*host.name, "connection");
                let trace = trace();
                assert_fault(&trace, Outcome::Dropped, place, "the cause is unknown");
                let hint = trace.report.fault.and_then(|fault| fault.hint).unwrap();
                assert!(
                    trace.report.verdict.ends_with("unknown") && !hint.contains("nft"),
                    "{hint}"
                );
                tc(format!("tc filter del dev eth0 {hook} prio 1"));
            }
            // Drop UDP from h2 to h1, so that these two agents cannot exchange requests. Run the
            // trace on h3, which reaches both.
            let rule = format!("ip daddr {} meta l4proto udp drop", testbed.hosts[0].address());
            let chain = format!("chain c {{ type filter hook output priority 0; {rule}; }}");
            testbed.hosts[1].run("nft", &[&format!("table ip wall {{ {chain}; }}")]);
            let fault = testbed.hosts[2].trace("app", "db:5432").report.fault.unwrap();
            assert_eq!((&*fault.host, fault.hop.id()), ("h2", "underlay"), "{fault:?}");
            testbed.hosts[1].run("nft", &["delete table ip wall"]);
            testbed.cut(&[Cut::Port(4789)]);
            let trace = trace();
            let fault = trace.report.fault.as_ref().unwrap();
            assert_eq!(
                (trace.status, fault.hop.id()),
                (TraceStatus::Failed, "underlay"),
                "{trace:#?}"
            );
        }
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_service_with_a_failing_backend_is_degraded() {
        let (testbed, app, _db) = fixture("").await;
        let backends = [0, 1, 1].into_iter().enumerate().map(|(index, host)| {
            let (runtime, id) = (Runtime::on(&testbed, host), format!("web-{index}"));
            let sandbox = testbed.sandbox(&id);
            let mut attachment = pod(&id, &sandbox);
            attachment.args.push(("K8S_POD_NAME".to_owned(), "web".to_owned()));
            runtime.added(&runtime.list("blue", "1.0.0", json!({}), &[]), &attachment);
            (Server::tcp(sandbox.namespace(), "[::]:80"), sandbox)
        });
        let (mut servers, _sandboxes): (Vec<_>, Vec<_>) = backends.unzip();
        let create = ["service", "create", "web", "--network", "blue", "--port", "80"];
        let created = testbed.hosts[0].weft(&create).stdout;
        let address = created.lines().next().unwrap();
        for to in ["web:80", "web", address] {
            let trace = settles(&testbed, to, TraceStatus::Ok).await;
            assert!(trace.report.verdict.contains("3 of 3 backends respond"), "{trace:#?}");
        }
        let ipv6 = created.lines().nth(1).unwrap();
        let drops = format!("ip saddr {address} drop; ip6 saddr {ipv6} tcp sport 80 drop");
        let rule = format!("type filter hook input priority 0; {drops}");
        nft(&testbed, &app, &format!("table inet wall {{ chain c {{ {rule}; }}; }}"));
        assert_eq!(testbed.hosts[0].trace("app", "web:80").status, TraceStatus::Failed);
        nft(&testbed, &app, "delete table inet wall");
        servers.pop();
        let trace = settles(&testbed, "web:80", TraceStatus::Degraded).await;
        let refused: Vec<_> =
            trace.backends.iter().filter(|one| one.outcome == Outcome::Refused).collect();
        assert!(refused.iter().any(|one| one.host.as_deref() == Some("h2")), "{trace:#?}");
        assert!(trace.report.verdict.contains("2 of 3 backends respond"), "{trace:#?}");
        servers.clear();
        eventually("the service has no backend", async || {
            let trace = testbed.hosts[2].trace("app", address);
            assert_eq!(trace.status, TraceStatus::Failed, "{trace:#?}");
            trace.report.verdict.contains("service `web` has no healthy backend").then_some(())
        })
        .await;
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn hosts_and_other_networks_are_traced_too() {
        let (testbed, _app, _db) = fixture("").await;
        let host = &testbed.hosts[0];
        let _server = Server::tcp(&testbed.hosts[1].namespace, "0.0.0.0:8080");
        let outside = format!("{}:8080", testbed.hosts[1].address());
        for (from, to) in [("h3", "h2:8080"), ("app", &outside)] {
            let trace = host.trace(from, to);
            assert_eq!(trace.status, TraceStatus::Ok, "{trace:#?}");
        }
        assert_fault(
            &host.trace("h3", "h2:8081"),
            Outcome::Refused,
            ("h2", "listener"),
            "0.0.0.0:8080",
        );
        // Both traces must report an unknown result. In the first, the container cannot resolve a
        // node's name. In the second, the host's other traffic hides whether the UDP packet was
        // dropped.
        let _silent = Server::udp(&testbed.hosts[1].namespace, "0.0.0.0:514", false);
        for (from, to) in [("app", "h2:8080"), ("h3", "h2:514/udp")] {
            let trace = host.trace(from, to);
            assert_eq!(trace.status, TraceStatus::Unknown, "{trace:#?}");
        }
        host.weft(&["trace", "app", "db:http"]).refuses(&["a port is 1 to 65535"]);

        host.weft(&["service", "create", "cache", "--network=blue"]).done();
        assert_eq!(host.trace("app", "cache:80").report.fault.unwrap().hop.id(), "service");

        host.client.create_network(&NetworkCreate::named("red")).await.unwrap();
        let (other, _) = testbed.attach(1, "red", "other").await;
        let _server = Server::tcp(other.namespace(), "0.0.0.0:80");
        eventually("the networks are reported as isolated", async || {
            let trace = host.trace("app", "other:80");
            assert_eq!(trace.status, TraceStatus::Failed, "{trace:#?}");
            (trace.report.fault?.hop.id() == "network").then_some(())
        })
        .await;
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_firewall_is_blamed_only_with_evidence() {
        let (testbed, app, db) = fixture("").await;
        let host = &testbed.hosts[0];
        let _servers =
            [Server::tcp(db.namespace(), "[::]:80"), Server::udp(db.namespace(), "[::]:7", true)];
        let sh = |sandbox: &Sandbox, line: &str| {
            host.run("nsenter", &[&format!("--net={}", sandbox.text()), "sh", "-ec", line]);
        };
        let v4 = host.trace("app", "db:80").backends[0].address;
        let trace = |port: &str| host.trace("app", &format!("{v4}{port}"));

        sh(&db, "tc qdisc add dev eth0 clsact");
        sh(&db, "tc filter add dev eth0 ingress protocol ip bpf da bytecode '1,6 0 0 2'");
        assert_fault(&trace(":80"), Outcome::Dropped, ("h2", "connection"), "the cause is unknown");
        assert_eq!(trace("").report.fault.unwrap().hop.id(), "packets");
        sh(&db, "tc qdisc del dev eth0 clsact");

        // Without offloading, a UDP checksum is complete before this rule overwrites it.
        sh(&app, "ethtool -K eth0 tx off");
        let rule = "type filter hook postrouting priority 0; udp dport 7 @th,48,16 set 1";
        nft(&testbed, &app, &format!("table ip damage {{ chain c {{ {rule}; }}; }}"));
        assert_fault(&trace(":7/udp"), Outcome::Dropped, ("h2", "checksum"), "UdpInCsumErrors");
        nft(&testbed, &app, "add rule ip damage c tcp dport 80 @th,128,16 set 1");
        assert_fault(&trace(":80"), Outcome::Dropped, ("h2", "checksum"), "TcpInCsumErrors");

        // The reply leaves the server correctly, and arrives from another port.
        let _echo = Server::udp(&testbed.hosts[1].namespace, "0.0.0.0:9", true);
        let rule = "type filter hook forward priority 0; udp sport 9 udp sport set 10";
        host.run("nft", &[&format!("table ip rewrite {{ chain c {{ {rule}; }}; }}")]);
        let trace = host.trace("app", &format!("{}:9/udp", testbed.hosts[1].address()));
        assert_fault(&trace, Outcome::Dropped, ("h2", "route"), ":10 instead of");
    }
}
