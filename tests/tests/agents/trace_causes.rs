//! `weft trace` tests more than a handshake, and uses what the agents know to name a cause.

use std::net::{SocketAddr, TcpListener, TcpStream};
use std::process::{Command, Stdio};
use std::time::Duration;

use weft_agent_client::views::TraceCode;
use weft_agent_client::views::TraceStatus::{self, Degraded, Failed};
use weft_datapath::kernel::namespace::run_in;
use weft_tests::testbed::lookup::name_server;
use weft_tests::testbed::policy::Labelled;
use weft_tests::testbed::reporter::{self, ATTEMPT, Reporter};
use weft_tests::testbed::{Cut, Host, Server, Testbed, bind_in, eventually, knows};

use super::access::fixture::sh;

/// `app` on h1, in the network `blue`. The host after the nodes is outside the cluster.
async fn fixture(nodes: usize) -> (Testbed, Labelled) {
    let mut testbed = Testbed::cluster(nodes).await;
    testbed.add_host().await;
    testbed.hosts[0].weft(&["network", "create", "blue"]).done();
    knows(&testbed.hosts[nodes - 1].client, "blue").await;
    let app = testbed.container(0, "app", "blue");
    (testbed, app)
}

/// Waits for a trace from `app` that has this status, and `words` in its verdict.
async fn says(host: &Host, to: &str, status: TraceStatus, words: &str) {
    eventually(&format!("the trace to {to} says `{words}`"), async || {
        let trace = host.trace("app", to);
        eprintln!("{:?}: {}", trace.status, trace.report.verdict);
        (trace.status == status && trace.report.verdict.contains(words)).then_some(())
    })
    .await;
}

fn wall(hook: &str, rule: &str) -> String {
    format!("nft 'table ip wall {{ chain c {{ type filter hook {hook} priority 0; {rule}; }}; }}'")
}

#[tokio::test(flavor = "multi_thread")]
async fn a_stale_address_is_reported_with_its_former_owner() {
    let (testbed, app) = fixture(2).await;
    let (host, old) = (&testbed.hosts[0], testbed.container(1, "db", "blue"));
    app.sandbox.reaches(&old.addresses).await;
    testbed.hosts[1].weft(&["detach", "db"]).done();
    let new = Labelled::attach(&testbed.hosts[1], testbed.sandbox("new"), "blue --name db");
    app.sandbox.reaches(&new.addresses).await;
    let (to, owner) = (old.at(80).to_string(), format!("`db`, which now has {}", new.addresses[0]));
    says(host, &to, Failed, &owner).await;
    let words = ["no container has the address", "resolve `db` again"];
    testbed.hosts[1].assert_cause(["app", &to], (Failed, TraceCode::AddressUnused), &words);
    host.weft(&["trace", "app", &old.addresses[0].to_string()]).fails(1, &owner);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_clients_proxy_is_mentioned_without_its_credentials() {
    let (testbed, app) = fixture(1).await;
    let [db, cache] = ["db", "cache"].map(|name| testbed.container(0, name, "blue"));
    let _servers = [&db, &cache].map(|one| Server::tcp(one.namespace(), "0.0.0.0:80"));
    // The process exits when its input is closed.
    let mut client = Command::new("cat");
    client.env_clear().env("HTTP_PROXY", "http://user:secret@proxy.test:3128");
    client.env("no_proxy", cache.addresses[0].to_string()).stdin(Stdio::piped());
    let mut client = run_in(app.namespace(), || client.spawn()).unwrap().unwrap();
    let (host, to) = (&testbed.hosts[0], db.at(80).to_string());
    for words in ["`app` sets `HTTP_PROXY`", "`proxy.test:3128`, which was not tested"] {
        says(host, &to, TraceStatus::Ok, words).await;
    }
    let json = |to: &str| host.weft(&["trace", "app", to, "--json"]).stdout;
    assert!(!json(&to).contains("secret"));
    let excluded = json(&cache.at(80).to_string());
    assert!(excluded.contains("connection_accepted") && !excluded.contains("proxy"), "{excluded}");
    client.wait().unwrap();
}

mod tier_long {
    use std::io::{Read, Write};

    use super::*;

    /// Whether the server returns 8 kB, which needs full-size packets in both directions.
    fn transfers(app: &Labelled, to: SocketAddr) -> bool {
        let transfer = || {
            let mut stream = TcpStream::connect(to)?;
            stream.set_read_timeout(Some(Duration::from_secs(3)))?;
            stream.write_all(&[0; 8000])?;
            stream.read_exact(&mut [0; 8000])
        };
        run_in(app.namespace(), transfer).expect("the namespace").is_ok()
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn an_outside_path_is_tested_with_the_packet_size_that_tcp_uses() {
        let (testbed, app) = fixture(1).await;
        let (host, outside) = (&testbed.hosts[0], &testbed.hosts[1]);
        // The underlay's filter would see whole batches of segments.
        sh(app.namespace(), "ethtool -K eth0 tso off gso off");
        sh(&outside.namespace, "ethtool -K eth0 tso off gso off");
        let listener = bind_in(&outside.namespace, || TcpListener::bind("0.0.0.0:80"));
        listener.set_nonblocking(true).unwrap();
        let _server = Server::poll(listener, |listener| {
            let Ok((stream, _)) = listener.accept() else { return false };
            std::thread::spawn(move || std::io::copy(&mut &stream, &mut &stream));
            true
        });
        let server = SocketAddr::new(outside.address(), 80);
        let to = server.to_string();
        says(host, &to, TraceStatus::Ok, "full-size pings").await;

        testbed.cut(&[Cut::Longer(1, 1300)]);
        assert!(!transfers(&app, server));
        let words = ["pings of 1280 bytes reach", "MTU"];
        host.assert_cause(["app", &to], (Degraded, TraceCode::LargePingsLost), &words);

        let clamp = "tcp flags & syn == syn tcp option maxseg size set 1240";
        sh(&host.namespace, &wall("forward", clamp));
        assert!(transfers(&app, server));
        says(host, &to, TraceStatus::Ok, "full-size pings").await;
        sh(&host.namespace, "nft delete table ip wall");

        // The host now answers large packets with an ICMP error.
        sh(&host.namespace, "ip link set eth0 mtu 1300");
        sh(&outside.namespace, "ip link set eth0 mtu 1300");
        assert!(transfers(&app, server));
        says(host, &to, TraceStatus::Ok, "full-size pings").await;

        sh(&outside.namespace, "sysctl -qw net.ipv4.icmp_echo_ignore_all=1");
        says(host, &to, TraceStatus::Ok, "ignores pings, so full-size packets were not").await;
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn each_failure_of_an_outside_server_ends_in_a_cause_or_a_next_step() {
        let (testbed, app) = fixture(1).await;
        let (host, outside) = (&testbed.hosts[0], &testbed.hosts[1]);
        let at = |port: &str| format!("{}:{port}", outside.address());
        let _server = Reporter::start(&outside.namespace, "outside", 80);
        says(host, &at("80"), TraceStatus::Ok, "from 5 source ports").await;
        host.assert_cause(["app", &at("81")], (Failed, TraceCode::ConnectionError), &["ss -lntu"]);

        let _stalled = bind_in(&outside.namespace, || TcpListener::bind("0.0.0.0:82"));
        let ran = host.weft(&["trace", "app", &at("82")]);
        assert!(
            ran.stdout.starts_with("UNKNOWN") && ran.stderr.contains("accept queue"),
            "{ran:?}"
        );

        let dns = name_server(&outside.namespace, outside.address());
        says(host, &at("53/udp"), TraceStatus::Ok, "a DNS query").await;
        sh(&outside.namespace, &wall("input", "udp dport 53 drop; tcp sport & 2 == 0 drop"));
        let silent = (Failed, TraceCode::ConnectionTimedOut);
        host.assert_cause(["app", &at("53/udp")], silent, &["DNS query", "although pings"]);
        drop(dns);
        says(host, &at("80"), Degraded, "of 5 connections").await;
        sh(&outside.namespace, "nft delete table ip wall");
        sh(&outside.namespace, &wall("input", "tcp sport & 2 == 0 reject with tcp reset"));
        says(host, &at("80"), TraceStatus::Unknown, "were refused or failed").await;
        sh(&outside.namespace, "nft delete table ip wall");

        sh(&host.namespace, &wall("forward", "tcp dport 80 drop"));
        let server = SocketAddr::new(outside.address(), 80);
        assert!(reporter::tcp(app.namespace(), server, ATTEMPT).is_err());
        let blocked = (Failed, TraceCode::ForwardingDropped);
        host.assert_cause(["app", &at("80")], blocked, &["handle", "chain `ip wall c`"]);
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_container_bridge_that_hides_a_server_is_named_instead_of_the_firewall() {
        let (testbed, app) = fixture(1).await;
        let (host, bridge) = (&testbed.hosts[0], "br-0123456789ab");
        sh(&host.namespace, &format!("ip link add {bridge} up type bridge"));
        sh(&host.namespace, &format!("ip address add 172.28.0.1/16 dev {bridge}"));
        sh(
            &host.namespace,
            &format!("ip link add port up master {bridge} type veth peer name far"),
        );
        sh(&host.namespace, "ip link set far up");
        sh(&host.namespace, &wall("forward", "ip daddr 172.28.0.0/16 drop"));
        let server = "172.28.5.5:80";
        assert!(reporter::tcp(app.namespace(), server.parse().unwrap(), ATTEMPT).is_err());
        let words = ["`br-0123456789ab` (172.28.0.0/16)", "hidden", "another subnet"];
        for to in [server, "172.28.5.5"] {
            host.assert_cause(["app", to], (Failed, TraceCode::AddressOnContainerBridge), &words);
        }

        // A port that is not a container's makes it a LAN bridge.
        sh(&host.namespace, &format!("ip link add lan master {bridge} type vxlan id 9 dstport 9"));
        let blocked = (Failed, TraceCode::ForwardingDropped);
        host.assert_cause(["app", server], blocked, &["`ip wall c`"]);
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn only_a_base_chain_that_sees_the_request_is_suspected() {
        let (testbed, _app) = fixture(1).await;
        let (host, db) = (&testbed.hosts[0], testbed.container(0, "db", "blue"));
        let _server = Server::tcp(db.namespace(), "0.0.0.0:80");
        for family in ["ip", "ip6"] {
            let chains = "chain user { tcp dport 80 drop; }; \
                chain INPUT { type filter hook input priority 0; jump user; }; \
                chain OUTPUT { type filter hook output priority 0; tcp dport 9 drop; };";
            sh(db.namespace(), &format!("nft 'table {family} filter {{ {chains} }}'"));
        }
        let words = ["a possible cause is `ip filter INPUT`, whose rules"];
        let to = db.at(80).to_string();
        host.assert_cause(["app", &to], (Failed, TraceCode::FirewallDrops), &words);
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn localhost_is_the_client_itself() {
        let (testbed, app) = fixture(1).await;
        let host = &testbed.hosts[0];
        sh(app.namespace(), "ip link set lo up");
        // The trace reads /etc/hosts through this process, which exits when its input is closed.
        let mut client = Command::new("cat");
        client.env_clear().stdin(Stdio::piped());
        let mut client = run_in(app.namespace(), || client.spawn()).unwrap().unwrap();
        let destinations = ["localhost:8086", "127.0.0.1:8086"];
        for to in destinations {
            let words = ["is `app` itself", "nothing listens", "name instead of `localhost`"];
            host.assert_cause(["app", to], (Failed, TraceCode::NoListener), &words);
        }
        let _server = Server::tcp(app.namespace(), "127.0.0.1:8086");
        for to in destinations {
            says(host, to, TraceStatus::Ok, "127.0.0.1:8086 accepted the connection").await;
        }
        let ran = host.weft(&["trace", "app", "127.0.0.1"]);
        assert!(ran.stderr.contains("is `app` itself"), "{ran:?}");
        client.wait().unwrap();
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn exhausted_local_ports_are_named() {
        let (testbed, app) = fixture(1).await;
        let (host, db) = (&testbed.hosts[0], testbed.container(0, "db", "blue"));
        let _listener = bind_in(db.namespace(), || TcpListener::bind("0.0.0.0:80"));
        sh(app.namespace(), "sysctl -qw net.ipv4.ip_local_port_range='61000 61009'");
        let connect = || run_in(app.namespace(), || TcpStream::connect(db.at(80))).unwrap().ok();
        let open: Vec<_> = std::iter::from_fn(connect).collect();
        assert_eq!(open.len(), 10);
        let exhausted = (Failed, TraceCode::NoLocalPort);
        host.assert_cause(["app", "db:80"], exhausted, &["reuse its connections"]);
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_silent_agent_and_a_failed_host_are_not_unknown_causes() {
        let (mut testbed, app) = fixture(2).await;
        let db = testbed.container(1, "db", "blue");
        app.sandbox.reaches(&db.addresses).await;
        let (to, port) = (db.at(80).to_string(), format!("{}:80", testbed.hosts[1].address()));
        // The tunnel probes start only for the hosts of backends.
        testbed.hosts[0].weft(&["service", "create", "db", "--network", "blue"]).done();
        testbed.hosts[1].kill();
        sh(db.namespace(), &wall("input", "tcp dport 80 drop"));
        says(&testbed.hosts[0], &to, Failed, "the agent of `h2` is silent").await;
        testbed.cut(&[Cut::Both(1)]);
        for to in [&to, &port] {
            says(&testbed.hosts[0], to, Failed, "`h1` cannot reach `h2`").await;
        }
    }
}
