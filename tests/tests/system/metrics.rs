//! Metrics of real agents: scraped values are accurate, `promtool` accepts them, and they are
//! served only where configured.

mod outages;

use std::collections::{BTreeMap, BTreeSet};
use std::io::{Read, Write};
use std::net::TcpStream;
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};

use weft_agent_daemon::control::metrics::families::{ALL, Kind};
use weft_api::control::{IpamPool, NetworkCreate};
use weft_datapath::kernel::namespace::run_in;
use weft_tests::testbed::router::{assert_fast_path_use, can_change_family, has_fast_path};
use weft_tests::testbed::{Host, Testbed, Underlay, addresses, eventually, with_subnets};

const AT: &str = "127.0.0.1:9464";
/// The size of an IP packet that fits an endpoint's MTU on both underlays.
const PACKET_BYTES: u32 = 1400;

/// Sends an HTTP request over a stream, and returns the status and body.
fn ask(mut stream: impl Read + Write, request: &str) -> (u16, String) {
    let request = format!("{request} HTTP/1.1\r\nHost: weft\r\nConnection: close\r\n\r\n");
    stream.write_all(request.as_bytes()).expect("a request");
    let mut answer = String::new();
    stream.read_to_string(&mut answer).expect("an answer");
    let (head, body) = answer.split_once("\r\n\r\n").expect("a head and a body");
    let status = head.split(' ').nth(1).and_then(|status| status.parse().ok());
    // This parser does not decode chunked responses.
    assert!(!head.to_lowercase().contains("chunked"), "{head}");
    (status.expect("a status"), body.to_owned())
}

/// Sends a request to the metrics address on the host's loopback interface.
fn ask_address(host: &Host, request: &str) -> (u16, String) {
    let ask = || ask(TcpStream::connect(AT).expect("somebody listens"), request);
    run_in(&host.namespace, ask).expect("the namespace")
}

fn scrape(host: &Host) -> String {
    let (status, page) = ask_address(host, "GET /metrics");
    assert_eq!(status, 200, "{page}");
    page
}

/// Returns a sample's value. `metric` is the name and labels exactly as the scrape prints them.
fn value(page: &str, metric: &str) -> f64 {
    let found = page.lines().find_map(|line| line.strip_prefix(metric)?.strip_prefix(' '));
    let found = found.unwrap_or_else(|| panic!("no `{metric}` in {page}"));
    found.parse().expect("a number")
}

/// Runs `promtool`, and asserts that it reports no problem.
fn promtool(arguments: &[&str], directory: &Path, input: &str) {
    let mut child = Command::new("promtool")
        .args(arguments)
        .current_dir(directory)
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .expect("`promtool` is there: `scripts/setup engine` installs it");
    let mut stdin = child.stdin.take().expect("a pipe");
    stdin.write_all(input.as_bytes()).expect("it reads");
    drop(stdin);
    let output = child.wait_with_output().expect("it ends");
    let said = String::from_utf8_lossy(&output.stderr).into_owned();
    assert!(output.status.success() && said.is_empty(), "{arguments:?}: {output:?}");
}

/// The name and type of each metric in a scrape.
fn names(page: &str) -> BTreeSet<(String, String)> {
    let types = page.lines().filter_map(|line| line.strip_prefix("# TYPE ")?.split_once(' '));
    types.map(|(name, kind)| (name.to_owned(), kind.to_owned())).collect()
}

/// The label names of a metric in a scrape.
fn labels_of(page: &str, name: &str) -> BTreeSet<String> {
    let parts = ["", "_bucket", "_sum", "_count"].map(|part| format!("{name}{part}"));
    let samples = page.lines().filter_map(|line| line.split_once('{'));
    let own = samples.filter(|(name, _)| parts.iter().any(|part| part == name));
    let labels = own.flat_map(|(_, labels)| {
        let before = labels.split("=\"").filter_map(|before| before.rsplit([',', '{']).next());
        before.take(labels.matches("=\"").count()).map(ToOwned::to_owned).collect::<Vec<_>>()
    });
    labels.filter(|label| label != "le").collect()
}

/// The metrics that the documentation lists, with their labels.
fn documented() -> BTreeMap<String, BTreeSet<String>> {
    let page = Path::new(env!("CARGO_MANIFEST_DIR")).join("../docs/reference/metrics.md");
    let page = std::fs::read_to_string(page).expect("the page");
    let quoted = |cell: &str| {
        cell.split('`').skip(1).step_by(2).map(ToOwned::to_owned).collect::<BTreeSet<_>>()
    };
    let rows = page.lines().filter(|line| line.starts_with("| `weft_"));
    rows.map(|row| {
        let cells: Vec<&str> = row.split('|').collect();
        (quoted(cells[1]).pop_first().expect("a name"), quoted(cells[2]))
    })
    .collect()
}

fn same_pool(pool: &IpamPool) -> bool {
    pool.network_name.as_deref() == Some("blue")
}

#[tokio::test(flavor = "multi_thread")]
async fn tunnel_counters_include_drops_on_the_fast_path_veth() {
    let mut testbed = Testbed::cluster(1).await;
    let host = &mut testbed.hosts[0];
    host.stop();
    host.start(&["--metrics", AT, "--fast-path", "true"]);
    host.answers().await;
    let blue = host.client.create_network(&NetworkCreate::named("blue")).await.expect("blue");
    let _web = testbed.attach(0, "blue", "web").await;
    let (host, veth) = (&testbed.hosts[0], format!("ws{}", blue.subnets[0].vni));
    // The datagrams exceed the MTU of the veth's other end.
    let script = format!(
        "ip link set {veth} mtu 9000 arp off
        ip route add 198.51.100.9 dev {veth}
        for _ in 1 2 3; do head -c 3000 /dev/zero >/dev/udp/198.51.100.9/9; done"
    );
    host.run("bash", &["-ec", &script]);
    let page = scrape(host);
    for (direction, drops) in [("received", 3.0), ("sent", 0.0)] {
        let labels = format!(r#"network="blue",path="shortcut",direction="{direction}""#);
        assert_eq!(value(&page, &format!("weft_tunnel_dropped_packets_total{{{labels}}}")), drops);
    }
}

/// Asserts that the tunnel counters of `blue` grew by `count` packets in each direction.
fn assert_counted(before: &str, after: &str, count: f64) {
    // Packets take either the eBPF fast path or the bridge path, so sum both.
    let by_both = |page: &str, metric: &str| {
        let of_blue = page.lines().filter(|line| {
            line.starts_with(&format!("{metric}{{")) && line.contains(r#"network="blue""#)
        });
        let values = of_blue.filter_map(|line| line.rsplit_once(' ')?.1.parse::<f64>().ok());
        values.sum::<f64>()
    };
    let grown = |metric: &str| by_both(after, metric) - by_both(before, metric);
    for direction in ["sent", "received"] {
        let bytes = grown(&format!("weft_tunnel_{direction}_bytes_total"));
        let packets = grown(&format!("weft_tunnel_{direction}_packets_total"));
        assert!(packets >= count, "{packets} {direction}");
        // The counters include the 14-byte Ethernet header. The 20 % margin allows for unrelated
        // small packets.
        let frames = count * f64::from(PACKET_BYTES + 14);
        assert!(
            (frames..frames * 1.2).contains(&bytes),
            "{bytes} bytes {direction}, and not {frames}"
        );
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn scraped_metrics_are_accurate_and_pass_promtool() {
    let mut testbed = Testbed::new(Underlay::V4).await;
    for _ in 0..3 {
        testbed.add_host().await;
    }
    let (engine, socket) = (testbed.path("engine.sock"), testbed.path("metrics.sock"));
    let text = |path: &PathBuf| path.to_str().expect("a path of ours").to_owned();
    testbed.hosts[0].start(&["--metrics", AT, "--docker-socket", &text(&engine)]);
    testbed.hosts[1].start(&["--metrics", &text(&socket)]);
    testbed.hosts[2].start(&[]);
    for host in &mut testbed.hosts {
        host.answers().await;
    }
    let one = &testbed.hosts[0];
    // A node that is not in a cluster serves metrics too.
    let page = scrape(one);
    assert_eq!(value(&page, r#"weft_node_state{state="none"}"#), 1.0);
    promtool(&["check", "metrics"], Path::new("/"), &page);
    one.client.init(&weft_tests::testbed::unencrypted()).await.expect("init");
    testbed.join(1).await;
    testbed.join(2).await;
    testbed.settled().await;
    let [one, two, three] = &testbed.hosts[..] else { panic!("three hosts") };
    one.client.create_network(&with_subnets("blue", &["10.71.0.0/24"])).await.expect("blue");
    one.client.create_network(&NetworkCreate::named("idle")).await.expect("idle");
    let (web, _) = testbed.attach(0, "blue", "web").await;
    let (_db, db) = testbed.attach(1, "blue", "db").await;
    web.reaches(&addresses(&db)).await;
    one.client.attachment_status(None).await.expect("a status");
    let (status, _) =
        ask(UnixStream::connect(&engine).expect("the plugin"), "POST /Plugin.Activate");
    assert_eq!(status, 200);

    let page = scrape(one);
    assert_eq!(value(&page, r#"weft_members{state="alive"}"#), 3.0);
    assert_eq!(value(&page, r#"weft_node_state{state="ready"}"#), 1.0);
    assert_eq!(value(&page, "weft_networks"), 2.0);
    assert_eq!(value(&page, r#"weft_endpoints{network="blue",state="joined"}"#), 1.0);
    assert_eq!(value(&page, r#"weft_endpoints{network="idle",state="joined"}"#), 0.0);
    assert_eq!(value(&page, r#"weft_cni_call_duration_seconds_count{call="status"}"#), 1.0);
    let called = r#"weft_engine_call_duration_seconds_count{call="Plugin.Activate"}"#;
    assert_eq!(value(&page, called), 1.0);
    let pools = one.client.ipam().await.expect("pools");
    let pool = pools.into_iter().find(same_pool).expect("blue's pool");
    assert_eq!(pool.used, 2, "the gateway and one endpoint: {pool:?}");
    for (state, count) in [("used", pool.used), ("free", pool.free), ("resting", pool.resting)] {
        let labels = format!(r#"network="blue",pool="10.71.0.0/24",state="{state}""#);
        let reported = value(&page, &format!("weft_pool_addresses{{{labels}}}"));
        assert_eq!(reported, f64::from(u32::try_from(count).expect("a small pool")), "{state}");
    }

    // Attach an endpoint to the network `idle` on this node only. This node must then be the one
    // that runs the network's background checks, and reports their metrics.
    let (cache, _) = testbed.attach(0, "idle", "cache").await;
    one.weft(&["service", "create", "cache", "--network=idle", "--port=80"]).done();
    one.enforce("network: idle\nisolate: {egress: all}");
    weft_tests::testbed::policy::send(cache.namespace(), (one.address(), 53).into(), "denied");
    let expected = [
        r#"weft_policy_dropped_packets_total{network="idle"} 1"#,
        r#"weft_service_backends{network="idle",service="cache",state="unhealthy"} 1"#,
        r#"weft_service_down{network="idle",service="cache"} 1"#,
        r#"weft_pool_available_ratio{network="idle","#,
        r#"weft_tunnel_up{peer="h2",kind="vxlan"} 1"#,
    ];
    let has_all = |page: &String| expected.iter().all(|sample| page.contains(sample));
    let page = eventually("the checks have run", async || Some(scrape(one)).filter(has_all)).await;
    promtool(&["check", "metrics"], Path::new("/"), &page);

    // The scrape has every documented metric, except those of encrypted networks and relays.
    let kind = |kind| match kind {
        Kind::Counter => "counter",
        Kind::Gauge => "gauge",
        Kind::Histogram => "histogram",
    };
    let absent = ["weft_encrypted_", "weft_relay_"];
    let all = ALL.iter().filter(|family| !absent.iter().any(|it| family.name.starts_with(it)));
    let all = all.map(|family| (family.name.to_owned(), kind(family.kind).to_owned()));
    assert_eq!(names(&page), all.collect());
    let documented = documented();
    assert_eq!(documented.len(), ALL.len());
    for family in ALL {
        let labels = documented.get(family.name);
        let labels = labels.unwrap_or_else(|| panic!("metrics.md lacks {}", family.name));
        let is_there = !absent.iter().any(|it| family.name.starts_with(it));
        assert!(!is_there || *labels == labels_of(&page, family.name), "{}", family.name);
    }

    // Wait until the first probe of a peer and the first replicated write have been acknowledged.
    eventually("round-trip and write propagation times are reported", async || {
        let page = scrape(one);
        let trips = value(&page, "weft_probe_round_trip_seconds_count");
        let writes = value(&page, "weft_write_spread_seconds_count");
        (trips >= 1.0 && writes >= 1.0).then_some(())
    })
    .await;

    // The Unix socket serves its own host's metrics. Neither listener serves anything else.
    let ask_socket = |request| ask(UnixStream::connect(&socket).expect("it listens"), request);
    let (status, page) = ask_socket("GET /metrics");
    assert_eq!(status, 200);
    let info = format!(r#"weft_node_info{{name="h2",version="{}"}}"#, env!("CARGO_PKG_VERSION"));
    assert_eq!(value(&page, &info), 1.0);
    assert_eq!(ask_socket("GET /members").0, 404);
    assert_eq!(ask_address(one, "GET /cluster/token").0, 404);
    assert_eq!(ask_address(one, "POST /metrics").0, 405);

    // An agent without `--metrics` listens only on the gossip port.
    assert_eq!(listening(two), listening(three), "a socket is no port");
    assert_eq!(listening(three).len(), 1);
    assert_eq!(listening(one).len(), 2);
    testbed.ends_clean().await;
}

/// Returns one of the host's counters for peer `h2`.
fn of_peer(host: &Host, what: &str) -> f64 {
    value(&scrape(host), &format!(r#"weft_peer_{what}_total{{peer="h2"}}"#))
}

fn dropped(host: &Host, direction: &str) -> f64 {
    let metric = format!(r#"weft_peer_dropped_packets_total{{peer="h2",direction="{direction}"}}"#);
    value(&scrape(host), &metric)
}

#[tokio::test(flavor = "multi_thread")]
async fn each_packet_is_counted_once_per_peer_on_both_paths() {
    for underlay in [Underlay::V4, Underlay::V6] {
        for fast_path in [true, false] {
            let config = format!("metrics = \"{AT}\"\nshortcut = {fast_path}\n");
            let testbed = Testbed::configured_on(underlay, 2, &config).await;
            let one = &testbed.hosts[0];
            one.client.create_network(&NetworkCreate::named("blue")).await.expect("blue");
            let (web, _) = testbed.attach(0, "blue", "web").await;
            let (_db, db) = testbed.attach(1, "blue", "db").await;
            web.reaches(&addresses(&db)).await;
            let all = ["sent_packets", "sent_bytes", "received_packets", "received_bytes"];
            // Retry, because earlier pings that are still in flight inflate the counters. The
            // tunnel probes of `weft ping` must not be counted.
            eventually(&format!("ten pings are counted: {underlay:?}, {config}"), async || {
                let before = all.map(|what| of_peer(one, what));
                for _ in 0..10 {
                    web.reaches_in_full(&addresses(&db), 1000).await;
                }
                one.weft(&["ping", "h2"]).done();
                let grown = all.iter().zip(before).map(|(what, was)| of_peer(one, what) - was);
                grown.eq([10.0, 10_140.0, 10.0, 10_140.0]).then_some(())
            })
            .await;
            assert_eq!((dropped(one, "sent"), dropped(one, "received")), (0.0, 0.0));
            testbed.ends_clean().await;
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn firewall_drops_are_counted_per_peer_and_survive_a_flush() {
    let config = format!("metrics = \"{AT}\"\nshortcut = false\n");
    let mut testbed = Testbed::configured(2, &config).await;
    let one = &testbed.hosts[0];
    one.client.create_network(&NetworkCreate::named("blue")).await.expect("blue");
    let (web, _) = testbed.attach(0, "blue", "web").await;
    let (_db, db) = testbed.attach(1, "blue", "db").await;
    web.reaches(&addresses(&db)).await;
    assert!(!one.kernel().await.tables.contains("weft-peers"), "no scrape yet");
    let _pings = web.stream_to(addresses(&db)[0]);
    for (hook, direction) in [("input", "received"), ("output", "sent")] {
        assert_eq!(dropped(one, direction), 0.0);
        let chain = format!("type filter hook {hook} priority 0; udp dport 4789 drop;");
        one.run("nft", &[&format!("add table inet wall {{ chain shut {{ {chain} }}; }}")]);
        eventually("drops are counted", async || (dropped(one, direction) >= 5.0).then_some(()))
            .await;
        // Operators save and reload their rulesets, so the listing must be valid input.
        one.run("bash", &["-c", "nft list table inet weft-peers | nft --check --file -"]);
        one.run("nft", &["flush ruleset"]);
        assert!(dropped(one, direction) >= 5.0);
    }
    let one = &mut testbed.hosts[0];
    let counts = async |host: &Host| host.kernel().await.tables.contains("weft-peers");
    one.kill();
    assert!(counts(one).await);
    one.start(&["--metrics", AT]);
    eventually("the leftover table is removed", async || (!counts(one).await).then_some(())).await;
    scrape(one);
    one.stop();
    assert!(!counts(one).await);
}

/// The listening TCP ports in a host's namespace (proc_net(5): state 0A).
fn listening(host: &Host) -> BTreeSet<String> {
    let table = |family| {
        let path = format!("/proc/{}/net/{family}", host.process_id());
        std::fs::read_to_string(path).expect("its connections")
    };
    let lines = [table("tcp"), table("tcp6")].concat();
    let fields = lines.lines().map(|line| line.split_whitespace().collect::<Vec<_>>());
    let open = fields.filter(|fields| fields.get(3) == Some(&"0A"));
    open.map(|fields| fields[1].to_owned()).collect()
}

#[tokio::test(flavor = "multi_thread")]
async fn metrics_address_in_use_is_reported() {
    let mut testbed = Testbed::new(Underlay::V4).await;
    let host = testbed.add_host().await;
    let _taken = run_in(&testbed.hosts[host].namespace, || std::net::TcpListener::bind(AT));
    let host = &testbed.hosts[host];
    let refused = host.run_agent(&mut host.agent_command(&["--metrics", AT]));
    refused.fails(1, "metrics at `127.0.0.1:9464`: Address already in use");
    let file = testbed.path("file");
    std::fs::write(&file, "mine").expect("a file");
    let path = file.to_str().expect("a path of ours");
    let refused = host.run_agent(&mut host.agent_command(&["--metrics", path]));
    refused.fails(1, "exists and is not a socket");
    assert_eq!(std::fs::read_to_string(&file).expect("the file"), "mine");
}

/// Returns every word that starts with `weft_`.
fn named(text: &str) -> BTreeSet<&str> {
    let is_part = |c: char| c.is_ascii_alphanumeric() || c == '_';
    text.split(|c| !is_part(c)).filter(|word| word.starts_with("weft_")).collect()
}

#[test]
fn alert_rules_and_dashboard_use_only_existing_metrics() {
    let directory = Path::new(env!("CARGO_MANIFEST_DIR")).join("../dist/prometheus");
    let metrics: BTreeSet<String> = ALL
        .iter()
        .flat_map(|family| match family.kind {
            Kind::Counter | Kind::Gauge => vec![family.name.to_owned()],
            Kind::Histogram => {
                ["bucket", "sum", "count"].map(|part| format!("{}_{part}", family.name)).into()
            }
        })
        .collect();
    for file in ["alerts.yml", "alerts-test.yml", "dashboard.json"] {
        let text = std::fs::read_to_string(directory.join(file)).expect("a file of ours");
        let asked = named(&text);
        assert!(asked.len() > 5, "{file} names {asked:?}");
        let gone: Vec<_> = asked.into_iter().filter(|name| !metrics.contains(*name)).collect();
        assert!(gone.is_empty(), "{file} asks for {gone:?}");
    }
    let board = std::fs::read_to_string(directory.join("dashboard.json")).expect("a file of ours");
    let board: serde_json::Value = serde_json::from_str(&board).expect("JSON");
    assert!(board["panels"].as_array().is_some_and(|panels| panels.len() > 5));
    promtool(&["check", "rules", "alerts.yml"], &directory, "");
    promtool(&["test", "rules", "alerts-test.yml"], &directory, "");
}

/// A Prometheus process, killed on drop.
struct Prometheus(Child);

impl Drop for Prometheus {
    fn drop(&mut self) {
        // `drop` cannot return an error.
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

/// Queries the host's Prometheus. Returns `None` if the query fails.
fn query(host: &Host, expression: &str) -> Option<String> {
    let mut command = Command::new("promtool");
    command.args(["query", "instant", "http://127.0.0.1:9090", expression]);
    let ran = run_in(&host.namespace, || command.output()).expect("the namespace").ok()?;
    ran.status.success().then(|| String::from_utf8_lossy(&ran.stdout).trim().to_owned())
}

mod tier_long {
    use super::*;

    #[tokio::test(flavor = "multi_thread")]
    async fn tunnel_counters_include_ethernet_headers_on_both_paths() {
        for underlay in [Underlay::V4, Underlay::V6] {
            let mut testbed = Testbed::cluster_on(underlay, 2).await;
            for (host, fast_path) in testbed.hosts.iter_mut().zip([has_fast_path(), false]) {
                host.stop();
                host.start(&["--metrics", AT, "--fast-path", &fast_path.to_string()]);
                host.answers().await;
            }
            testbed.settled().await;
            let blue = with_subnets("blue", &["10.71.0.0/24"]);
            testbed.hosts[0].client.create_network(&blue).await.expect("blue");
            let (web, _) = testbed.attach(0, "blue", "web").await;
            let (_db, db) = testbed.attach(1, "blue", "db").await;
            web.reaches(&addresses(&db)).await;
            for host in &testbed.hosts {
                let before = scrape(host);
                for _ in 0..20 {
                    web.reaches_in_full(&addresses(&db), PACKET_BYTES).await;
                }
                assert_counted(&before, &scrape(host), 20.0);
            }
            if underlay == Underlay::V4 || can_change_family() {
                assert_fast_path_use(&testbed.hosts[0]).await;
            }
        }
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_real_prometheus_fills_the_dashboard_and_notices_an_agent_that_dies() {
        let mut testbed = Testbed::configured(2, &format!("metrics = \"{AT}\"\n")).await;
        testbed.hosts[0].client.create_network(&NetworkCreate::named("blue")).await.expect("blue");
        let _ends = [testbed.attach(0, "blue", "web").await, testbed.attach(1, "blue", "db").await];
        testbed.hosts[0].client.attachment_status(None).await.expect("a call of a runtime");
        let ours = Path::new(env!("CARGO_MANIFEST_DIR")).join("../dist/prometheus");
        let configuration = serde_json::json!({
            "global": { "scrape_interval": "1s", "evaluation_interval": "1s" },
            "rule_files": [ours.join("alerts.yml")],
            "scrape_configs": [{ "job_name": "weft", "static_configs": [{ "targets": [AT] }] }],
        });
        std::fs::write(testbed.path("prometheus.yml"), configuration.to_string()).expect("a file");
        let mut command = Command::new("prometheus");
        command.arg("--config.file").arg(testbed.path("prometheus.yml"));
        command.arg("--storage.tsdb.path").arg(testbed.path("samples"));
        command.arg("--web.listen-address=127.0.0.1:9090").stderr(Stdio::null());
        let started = run_in(&testbed.hosts[0].namespace, || command.spawn().map(Prometheus));
        let _prometheus =
            started.expect("the namespace").expect("`scripts/setup engine` installs it");

        let board = std::fs::read_to_string(ours.join("dashboard.json")).expect("a file of ours");
        let board = board.replace("$job", "weft").replace("$instance", ".*");
        let board: serde_json::Value =
            serde_json::from_str(&board.replace("$__rate_interval", "1m")).expect("JSON");
        for panel in board["panels"].as_array().expect("panels") {
            let targets = panel["targets"].as_array().expect("queries");
            eventually(&format!("{} shows something", panel["title"]), async || {
                let answers =
                    targets.iter().map(|one| query(&testbed.hosts[0], one["expr"].as_str()?));
                answers.collect::<Option<String>>().filter(|all| !all.is_empty())
            })
            .await;
        }
        let down = r#"ALERTS{alertname="WeftAgentDown"}"#;
        assert_eq!(query(&testbed.hosts[0], down).as_deref(), Some(""));
        testbed.hosts[0].kill();
        let is_raised = async || query(&testbed.hosts[0], down).filter(|all| !all.is_empty());
        eventually("the alert is raised", is_raised).await;
    }
}
