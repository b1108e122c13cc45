//! `weft trace` from hosts, and to published ports.

use std::net::{TcpListener, TcpStream};

use socket2::SockRef;
use weft_agent_client::views::{Outcome, TraceCode, TraceStatus};
use weft_datapath::kernel::namespace::run_in;
use weft_tests::testbed::policy::{Sink, send};
use weft_tests::testbed::reporter::{ATTEMPT, Reporter};
use weft_tests::testbed::{Cut, Host, Trace, eventually, reporter};

use super::fixture::{Fixture, PORT, PUBLISHED, sh, weft};

#[track_caller]
fn assert_trace(fixture: &Fixture, to: &str, status: TraceStatus, text: &str) {
    let trace = fixture.nodes()[2].trace("h1", to);
    assert!(trace.status == status && trace.report.verdict.contains(text), "{trace:#?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_trace_from_a_host_names_the_missing_exposure_and_then_the_listener() {
    let fixture = Fixture::new().await;
    let first = &fixture.nodes()[0];
    assert_trace(&fixture, "web:80", TraceStatus::Failed, "`blue` is not exposed to `h1`");
    weft(first, "expose blue").done();
    for address in &fixture.web.addresses {
        reporter::reaches(&first.namespace, (*address, PORT).into()).await;
    }
    assert_trace(&fixture, "web:80", TraceStatus::Ok, "`web` on `h2`");
    assert_trace(&fixture, "web:81", TraceStatus::Failed, "nothing listens");
    for address in fixture.create_service("").addresses {
        reporter::reaches(&first.namespace, (address, PORT).into()).await;
    }
    assert_trace(&fixture, "web:80", TraceStatus::Ok, "the virtual address");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_trace_to_a_published_port_names_the_backend_or_the_setting_that_closes_it() {
    let mut fixture = Fixture::new().await;
    fixture.publish("").await;
    let backend = format!("`h3` forwarded the connection, and {}:80", fixture.web.addresses[0]);
    assert_trace(&fixture, "h3:8080", TraceStatus::Ok, &backend);
    fixture.create_service("-p 8080:80 --from 192.0.2.0/24");
    let entrance = (fixture.nodes()[2].address(), PUBLISHED).into();
    super::fixture::stops_reaching(&fixture.nodes()[0].namespace, entrance).await;
    let explains = async |fixture: &Fixture, text: &str| {
        let verdict = || fixture.nodes()[2].trace("h1", "h3:8080").report.verdict;
        eventually(text, async || verdict().contains(text).then_some(())).await;
    };
    explains(&fixture, "accepts only clients from 192.0.2.0/24").await;
    fixture.web.server = None;
    explains(&fixture, "publishes port 8080, but has no healthy backend").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_policy_hides_neither_a_missing_exposure_nor_a_nodes_published_port() {
    let fixture = Fixture::new().await;
    fixture.publish("").await;
    let host = &fixture.nodes()[0];
    host.enforce(
        "network: blue\nisolate: {ingress: all}\n\
         allow: [{from: [outside, host], to: service:web, ports: 80}]",
    );
    assert_trace(&fixture, "web:80", TraceStatus::Failed, "`blue` is not exposed to `h1`");
    let check =
        |to: &str| weft(host, &format!("policy check {} {to}", fixture.outside().address()));
    reporter::reaches(&fixture.outside().namespace, fixture.entrances()[0]).await;
    let by_name = check("h1:8080");
    assert!(by_name.code == 0 && !by_name.stdout.contains("uncertain"), "{by_name:?}");
    assert!(check("h1:22").stdout.contains("`service:h1` matches no running container"));
    reporter::reaches(&fixture.nodes()[2].namespace, fixture.entrances()[0]).await;
    let from_node = weft(host, "policy check h3 h1:8080");
    let doubt = format!("`service:h3` is taken to be the node at {}", fixture.nodes()[2].address());
    assert!(from_node.code == 0 && from_node.stdout.contains(&doubt), "{from_node:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_trace_to_a_published_port_names_the_ip_family_that_its_backends_lack() {
    let fixture = Fixture::new().await;
    let host = &fixture.nodes()[0];
    weft(host, "network create four --subnet 10.92.0.0/24").done();
    let (sandbox, _) = fixture.testbed.attach(0, "four", "old").await;
    let _server = Reporter::start(sandbox.namespace(), "old", PORT);
    weft(host, "service create old --network four -p 8080:80").done();
    let [ipv4, ipv6, ..] = fixture.entrances()[..] else { panic!("two families") };
    reporter::reaches(&fixture.outside().namespace, ipv4).await;
    assert_trace(&fixture, &ipv6.to_string(), TraceStatus::Failed, "no backend with an IPv6");
}

#[track_caller]
fn assert_fault(trace: &Trace, status: TraceStatus, hop: &str, text: &str) {
    let is_named = trace.report.fault.as_ref().is_some_and(|fault| fault.hop.id() == hop);
    assert!(
        trace.status == status && is_named && trace.report.verdict.contains(text),
        "{trace:#?}"
    );
}

/// Waits until every node forwards to the backend that reports `name`.
async fn await_backend(fixture: &Fixture, name: &str) {
    for entrance in fixture.entrances() {
        let connect = || reporter::tcp(&fixture.outside().namespace, entrance, ATTEMPT).ok();
        eventually(name, async || connect().filter(|report| report.server == name)).await;
    }
}

mod tier_ci {
    use super::*;

    #[tokio::test(flavor = "multi_thread")]
    async fn a_trace_to_a_published_port_names_the_policy_and_what_the_client_matched() {
        let fixture = Fixture::new().await;
        fixture.publish("").await;
        let (host, outside) = (&fixture.nodes()[0], fixture.outside());
        let (address, entrance) = (outside.address().to_string(), fixture.entrances()[4]);
        let allow = |from| {
            let rule = format!("{{from: {from}, to: name:web}}");
            host.enforce(&format!("network: blue\nisolate: {{ingress: all}}\nallow: [{rule}]"));
        };
        allow("outside");
        reporter::reaches(&outside.namespace, entrance).await;
        assert!(reporter::tcp(&host.namespace, entrance, ATTEMPT).is_err());
        for to in ["h1:8080", "h2:8080", "h3:8080/udp"] {
            let trace = host.trace("h1", to);
            assert_fault(&trace, TraceStatus::Failed, "policy", "policy `test` isolates");
            assert_fault(&trace, TraceStatus::Failed, "policy", "matches `host`");
        }
        for (to, text) in
            [("h3:8080", "no fault"), ("web:80", "no fault"), ("h3:22", "cannot be tested")]
        {
            let trace = host.trace(&address, to);
            assert!(
                trace.status == TraceStatus::Unknown && trace.report.verdict.contains(text),
                "{trace:#?}"
            );
        }
        let direct = host.trace(&address, &format!("{}:80", fixture.web.addresses[0]));
        assert_fault(&direct, TraceStatus::Failed, "way in", "cannot reach");

        allow("host");
        assert!(reporter::tcp(&outside.namespace, entrance, ATTEMPT).is_err());
        assert_fault(&host.trace(&address, "h3:8080"), TraceStatus::Failed, "policy", "`outside`");
        assert_trace(&fixture, "h3:8080", TraceStatus::Ok, "the published port");
    }
}

mod tier_long {
    use super::*;

    #[tokio::test(flavor = "multi_thread")]
    async fn a_trace_to_a_published_port_tests_every_backend_and_its_tunnel() {
        let fixture = Fixture::new().await;
        let second = fixture.add_backend(2, "second");
        fixture.publish("").await;
        await_backend(&fixture, "second").await;
        await_backend(&fixture, "web").await;
        let (host, third) = (&fixture.nodes()[0], fixture.nodes()[2].address());
        let (by_address, by_ipv6) = (format!("{third}:8080"), fixture.entrances()[5].to_string());
        for (from, to) in [
            ("h1", "h3:8080"),
            ("h1", "h1:8080"),
            ("h3", "127.0.0.1:8080"),
            ("h2", "h3:8080/udp"),
            ("web", &by_address),
            ("h1", &by_ipv6),
        ] {
            let trace = host.trace(from, to);
            let has_both = trace.report.verdict.contains("2 of 2 backends respond");
            assert!(trace.status == TraceStatus::Ok && has_both, "{trace:#?}");
        }
        let rule = "type filter hook input priority 0; iif != lo tcp dport 80 drop";
        sh(
            second.sandbox.namespace(),
            &format!("nft 'table ip wall {{ chain c {{ {rule}; }}; }}'"),
        );
        assert_fault(
            &host.trace("h1", "h3:8080"),
            TraceStatus::Degraded,
            "firewall",
            "`ip wall c`",
        );
        sh(second.sandbox.namespace(), "nft delete table ip wall");

        let other = "ip link add name other up type veth peer name end; ip link set end up";
        let route = format!("ip route add {} dev other", host.address());
        sh(second.sandbox.namespace(), &format!("{other}; {route}"));
        sh(second.sandbox.namespace(), "sysctl -qw net.ipv4.conf.eth0.rp_filter=1");
        assert_fault(&host.trace("h1", "h3:8080"), TraceStatus::Degraded, "kernel", "reverse path");
        sh(second.sandbox.namespace(), "ip link del other");

        fixture.create_service("-p 8080:80 -p 8081:81");
        eventually("the wrong target port is named", async || {
            let verdict = host.trace("h3", "h3:8081").report.verdict;
            (verdict.contains("0 of 2") && verdict.contains("nothing listens")).then_some(())
        })
        .await;

        fixture.testbed.cut(&[Cut::Tunnel(1)]);
        for from in ["h1", &fixture.outside().address().to_string()] {
            assert_fault(&host.trace(from, "h3:8080"), TraceStatus::Degraded, "underlay", "1 of 2");
        }
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_trace_names_the_forward_chain_that_closes_a_published_port() {
        let fixture = Fixture::new().await;
        fixture.publish("").await;
        let (host, outside) = (&fixture.nodes()[0], fixture.outside());
        let chain = "chain c { type filter hook forward priority 5; policy drop; }";
        sh(&fixture.nodes()[2].namespace, &format!("nft 'table inet wall {{ {chain}; }}'"));
        assert!(reporter::tcp(&outside.namespace, fixture.entrances()[4], ATTEMPT).is_err());
        let (closed, words) = (TraceCode::ForwardingDropped, "the policy of chain `inet wall c`");
        host.assert_cause(["h1", "h3:8080"], (TraceStatus::Failed, closed), &[words, "on `h3`"]);
        let trace = host.trace(&outside.address().to_string(), "h3:8080");
        assert!(trace.report.verdict.contains(words), "{trace:#?}");
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_trace_blames_the_accept_queue_only_if_it_is_full() {
        let fixture = Fixture::new().await;
        let (host, server) = (&fixture.nodes()[0], fixture.web.sandbox.namespace());
        weft(host, "expose blue").done();
        let address = fixture.web.addresses[0];
        reporter::reaches(&host.namespace, (address, PORT).into()).await;
        let listener = run_in(server, || TcpListener::bind("0.0.0.0:81")).unwrap().unwrap();
        let _queued = run_in(server, || TcpStream::connect("127.0.0.1:81")).unwrap().unwrap();
        let trace = || host.trace("h1", &format!("{address}:81"));

        let rule = "type filter hook input priority 0; tcp dport 81 drop";
        sh(server, &format!("nft 'table ip wall {{ chain c {{ {rule}; }}; }}'"));
        assert_fault(&trace(), TraceStatus::Failed, "firewall", "`ip wall c`");
        sh(server, "nft delete table ip wall");
        SockRef::from(&listener).listen(0).unwrap();
        assert_fault(&trace(), TraceStatus::Failed, "listener", "does not accept connections");
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_trace_from_a_host_finds_a_tunnel_that_loses_large_packets() {
        let fixture = Fixture::new().await;
        let host = &fixture.nodes()[0];
        weft(host, "expose blue").done();
        for address in fixture.publish("--sticky").await.addresses {
            reporter::reaches(&host.namespace, (address, PORT).into()).await;
        }
        for to in ["web:80", "h3:8080"] {
            assert_trace(&fixture, to, TraceStatus::Ok, "full-size tunnel probes");
        }
        fixture.testbed.cut(&[Cut::Longer(1, 1300)]);
        for to in ["web:80", "h3:8080"] {
            let trace = host.trace("h1", to);
            assert_fault(&trace, TraceStatus::Degraded, "underlay", "tunnel to `h2`");
            assert_eq!(trace.backends[0].outcome, Outcome::Connected, "{trace:#?}");
        }
    }

    /// Repeats a trace while its result is unknown. On a busy machine, the server's agent can miss
    /// the trace's timeout.
    fn conclusive_trace(host: &Host, from: &str, to: &str) -> Trace {
        const TRIES_MAX: usize = 5;
        let mut traces = (1..TRIES_MAX).map(|_| host.trace(from, to));
        let conclusive = traces.find(|trace| trace.status != TraceStatus::Unknown);
        conclusive.unwrap_or_else(|| host.trace(from, to))
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn traces_and_other_probes_leave_no_flows() {
        let fixture = Fixture::new().await;
        let _app = fixture.testbed.container(2, "app", "blue");
        let host = &fixture.nodes()[0];
        weft(host, "expose blue").done();
        for address in fixture.publish("").await.addresses {
            reporter::reaches(&host.namespace, (address, PORT).into()).await;
        }
        let mut destinations = ["web:80", "web:80/udp"].map(String::from).to_vec();
        destinations.extend(fixture.entrances().iter().map(ToString::to_string));
        for (mode, status) in [("audit", TraceStatus::Ok), ("enforce", TraceStatus::Failed)] {
            host.enforce(&format!("network: blue\nmode: {mode}\nisolate: {{ingress: all}}"));
            for to in &destinations {
                std::thread::scope(|scope| {
                    for from in ["app", "h1"] {
                        scope.spawn(move || {
                            let trace = conclusive_trace(host, from, to);
                            let is_judged =
                                trace.report.hops.iter().any(|hop| hop.hop.id() == "policy");
                            assert!(trace.status == status && is_judged, "{trace:#?}");
                        });
                    }
                });
            }
            assert_eq!(conclusive_trace(host, "web", "app").status, status);
            for command in ["ping h2", "doctor", "doctor h2"] {
                weft(host, command);
            }
            let flows = weft(host, "flows --json");
            assert!(flows.code == 0 && !flows.stdout.contains("count"), "{mode}: {flows:?}");
        }
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_replicated_source_is_traced_from_the_local_replica() {
        let fixture = Fixture::new().await;
        let second = fixture.add_backend(2, "second");
        let db = fixture.testbed.container(0, "db", "blue");
        let _server = reporter::Reporter::start(db.namespace(), "db", PORT);
        for (replica, other) in [(&second, &fixture.web), (&fixture.web, &second)] {
            replica.sandbox.reaches(&[&db.addresses[..], &other.addresses].concat()).await;
        }
        for (host, to) in fixture.nodes()[1..].iter().zip(["db", "db:80"]) {
            let trace = host.trace("web", to);
            let names_it =
                trace.report.verdict.ends_with(&format!("on `{}` was tested", host.name));
            assert!(trace.status == TraceStatus::Ok && names_it, "{trace:#?}");
        }
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn real_flows_from_the_source_port_of_a_running_trace_are_recorded() {
        let fixture = Fixture::new().await;
        let [app, other] = ["app", "other"].map(|name| fixture.testbed.container(0, name, "blue"));
        for client in [&app, &other] {
            client.sandbox.reaches(&fixture.web.addresses).await;
            sh(client.namespace(), "sysctl -qw net.ipv4.ip_local_port_range='61000 61001'");
            sh(client.namespace(), "sysctl -qw net.ipv4.ip_local_reserved_ports=61001");
        }
        let (host, web) = (&fixture.nodes()[0], fixture.web.addresses[0]);
        host.enforce("network: blue\nmode: audit\nisolate: {ingress: all}");
        let mut sink = Sink::on(fixture.web.sandbox.namespace(), 9);
        std::thread::scope(|scope| {
            let trace = scope.spawn(|| host.trace("app", &format!("{web}:9/udp")));
            while sink.received().is_empty() && !trace.is_finished() {
                std::thread::sleep(std::time::Duration::from_millis(5));
            }
            send(other.namespace(), (web, 9).into(), "real");
            reporter::tcp(app.namespace(), (web, PORT).into(), ATTEMPT).expect("a connection");
        });
        let flows = weft(host, "flows").stdout;
        let has =
            |client, port| flows.lines().any(|row| row.contains(client) && row.contains(port));
        assert!(has("other", "9/udp") && has("app", "80/tcp") && !has("app", "9/udp"), "{flows}");
    }
}
