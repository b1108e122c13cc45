//! The CNI plugin `weft-cni` with Debian's reference plugins, both chained after it and as its IPAM
//! plugin. They support CNI versions up to 1.0.0.

use std::io::{Read, Write};
use std::net::{IpAddr, SocketAddr, TcpListener, TcpStream};
use std::process::Command;
use std::time::{Duration, Instant};

use cni::libcni::{NetworkConfigList, RuntimeConf, conf_list_from_bytes};
use cni::types::v100;
use serde_json::{Value, json};
use weft_datapath::kernel::namespace::{Namespace, run_in};
use weft_tests::testbed::{PATIENCE, Runtime, Sandbox, Testbed, pod};

const VERSION: &str = "1.0.0";

fn ips(result: &v100::Result) -> Vec<IpAddr> {
    result.ips.iter().map(|ip| ip.address.ip()).collect()
}

fn asking(pod: RuntimeConf, capability: &str, value: Value) -> RuntimeConf {
    RuntimeConf { capability_args: [(capability.to_owned(), value)].into(), ..pod }
}

/// Runs a command in a namespace and returns its standard output.
fn print(namespace: &Namespace, line: &str) -> String {
    let words: Vec<&str> = line.split(' ').collect();
    let run = || Command::new(words[0]).args(&words[1..]).output();
    let output = run_in(namespace, run).expect("the namespace").expect("the program is there");
    assert!(output.status.success(), "{line}: {}", String::from_utf8_lossy(&output.stderr));
    String::from_utf8_lossy(&output.stdout).into_owned()
}

/// Answers every connection to port 80 with `here`.
fn serve(sandbox: &Sandbox) {
    let bind = || TcpListener::bind("[::]:80");
    let listener = run_in(sandbox.namespace(), bind).expect("the namespace").expect("a free port");
    // The thread is never joined; it exits with the process.
    std::thread::spawn(move || {
        for mut connection in listener.incoming().flatten() {
            let _gone = connection.write_all(b"here");
        }
    });
}

/// Connects from a namespace and returns the server's response.
fn ask(namespace: &Namespace, to: SocketAddr) -> std::io::Result<String> {
    run_in(namespace, || {
        let mut connection = TcpStream::connect_timeout(&to, PATIENCE)?;
        connection.set_read_timeout(Some(PATIENCE))?;
        let mut text = String::new();
        connection.read_to_string(&mut text)?;
        Ok(text)
    })
    .expect("the namespace")
}

/// Returns the CNI configuration list with CHECK disabled, because `portmap` 1.1.1 fails CHECK on
/// its own rules.
fn unchecked(list: &NetworkConfigList) -> NetworkConfigList {
    let mut value: Value = serde_json::from_slice(&list.bytes).expect("JSON");
    value["disableCheck"] = json!(true);
    conf_list_from_bytes(value.to_string().as_bytes()).expect("a list")
}

#[tokio::test(flavor = "multi_thread")]
async fn a_mapped_port_reaches_the_container_until_it_is_deleted() {
    let testbed = Testbed::cluster(2).await;
    let runtime = Runtime::on(&testbed, 0);
    let portmap = json!({"type": "portmap", "capabilities": {"portMappings": true}, "snat": true});
    let own = json!({"subnet": ["10.73.0.0/24", "fd00:73::/64"]});
    let list = unchecked(&runtime.list("pods", VERSION, own, &[portmap]));
    let web = testbed.sandbox("web");
    let mapping = json!([{"hostPort": 8073, "containerPort": 80, "protocol": "tcp"}]);
    let web_pod = asking(pod("web", &web), "portMappings", mapping);
    let result = runtime.added(&list, &web_pod);
    serve(&web);
    let (host, other) = (&testbed.hosts[0], &testbed.hosts[1]);
    for address in host.addresses() {
        let to = SocketAddr::new(address, 8073);
        assert_eq!(ask(&other.namespace, to).expect("the port is forwarded"), "here", "{to}");
    }
    let local = SocketAddr::from(([127, 0, 0, 1], 8073));
    assert_eq!(ask(&host.namespace, local).expect("the host itself"), "here");
    // The host also reaches the container by its address.
    for ip in ips(&result) {
        assert_eq!(ask(&host.namespace, SocketAddr::new(ip, 80)).expect("an answer"), "here");
    }
    runtime.del(&list, &web_pod);
    for address in host.addresses() {
        let refused = ask(&other.namespace, SocketAddr::new(address, 8073)).expect_err("closed");
        assert_eq!(refused.kind(), std::io::ErrorKind::ConnectionRefused);
    }
    assert!(!print(&host.namespace, "iptables-save").contains("8073"));
}

#[tokio::test(flavor = "multi_thread")]
async fn the_reference_bandwidth_refuses_and_nothing_is_limited_or_left() {
    let testbed = Testbed::cluster(1).await;
    let runtime = Runtime::on(&testbed, 0);
    let bandwidth = json!({"type": "bandwidth", "capabilities": {"bandwidth": true}});
    let list = runtime.list("pods", VERSION, json!({}), &[bandwidth]);
    let limits = json!({
        "ingressRate": 8_000_000, "ingressBurst": 8_000_000,
        "egressRate": 8_000_000, "egressBurst": 8_000_000,
    });
    // Test with several pods, so that the test cannot pass only because of a particular interface
    // index.
    for number in 0..6 {
        let sandbox = testbed.sandbox(&format!("pod-{number}"));
        let limited = asking(pod(&format!("pod-{number}"), &sandbox), "bandwidth", limits.clone());
        let refused = runtime.add(&list, &limited).expect_err("refused");
        let text = refused.to_string();
        assert!(text.contains("bandwidth") && text.contains("host ns"), "{text}");
        let shaped = print(&testbed.hosts[0].namespace, "tc qdisc show");
        assert!(!shaped.contains("tbf"), "{shaped}");
        runtime.del(&list, &limited);
    }
    let left = testbed.hosts[0].client.attachments(None).await.expect("attachments");
    assert_eq!(left, []);
}

/// The size in bytes of a transfer that measures a bandwidth limit.
const TRANSFER: usize = 1 << 20;

/// How long a transfer from one container to another takes.
fn transfer(from: &Sandbox, to: &Sandbox, address: IpAddr) -> Duration {
    let bind = || TcpListener::bind("[::]:81");
    let listener = run_in(to.namespace(), bind).expect("the namespace").expect("a free port");
    let reader = std::thread::spawn(move || {
        let (mut connection, _) = listener.accept().expect("a connection");
        std::io::copy(&mut connection, &mut std::io::sink()).expect("bytes")
    });
    let begin = Instant::now();
    let send = || TcpStream::connect((address, 81))?.write_all(&vec![0; TRANSFER]);
    run_in(from.namespace(), send).expect("the namespace").expect("it is sent");
    assert_eq!(reader.join().expect("a reader"), TRANSFER as u64);
    begin.elapsed()
}

#[tokio::test(flavor = "multi_thread")]
async fn host_local_addresses_are_used_claimed_and_released() {
    let testbed = Testbed::cluster(2).await;
    let (here, there) = (Runtime::on(&testbed, 0), Runtime::on(&testbed, 1));
    let own = |name: &str| {
        json!({"ipam": {
            "type": "host-local", "dataDir": testbed.path(name),
            "ranges": [[{"subnet": "10.74.0.0/29"}], [{"subnet": "fd00:74::/64"}]],
            "routes": [{"dst": "0.0.0.0/0"}, {"dst": "::/0"}],
        }})
    };
    // Each host has its own host-local store, so both start with the same address.
    let list = here.list("pods", VERSION, own("here"), &[]);
    let far_list = there.list("pods", VERSION, own("there"), &[]);
    let handed_out = |name: &str| {
        let entries = std::fs::read_dir(testbed.path(name).join("pods"));
        let names = entries.into_iter().flatten().flatten().map(|entry| entry.file_name());
        names.filter(|name| name.to_string_lossy().parse::<IpAddr>().is_ok()).count()
    };
    let (web, db, far) = (testbed.sandbox("web"), testbed.sandbox("db"), testbed.sandbox("far"));
    let result = here.added(&list, &pod("web", &web));
    let texts: Vec<String> = result.ips.iter().map(|ip| ip.address.to_string()).collect();
    assert_eq!(texts, ["10.74.0.2/29", "fd00:74::2/64"]);
    assert_eq!(result.routes.len(), 2);
    here.check(&list, &pod("web", &web)).expect("it is as it was made");

    let refused = there.add(&far_list, &pod("far", &far)).expect_err("taken in the cluster");
    assert_eq!(refused.code().map(|code| code.0), Some(101), "{refused}");
    assert_eq!(handed_out("there"), 0, "the refused address was released");
    // When the runtime retries the refused ADD, the `host-local` IPAM plugin allocates the next
    // address, which is free.
    let of_far = there.added(&far_list, &pod("far", &far));
    assert_eq!(of_far.ips[0].address.to_string(), "10.74.0.3/29");
    web.reaches(&ips(&of_far)).await;

    let of_db = here.add(&list, &pod("db", &db));
    let of_db = of_db.or_else(|_| here.add(&list, &pod("db", &db))).expect("another address");
    far.reaches(&ips(&of_db.to_current().expect("a result"))).await;
    for (runtime, list, name, sandbox) in
        [(&here, &list, "web", &web), (&here, &list, "db", &db), (&there, &far_list, "far", &far)]
    {
        runtime.del(list, &pod(name, sandbox));
        runtime.del(list, &pod(name, sandbox));
    }
    assert_eq!((handed_out("here"), handed_out("there")), (0, 0));
    for host in &testbed.hosts {
        assert!(host.client.attachments(None).await.expect("attachments").is_empty());
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_container_that_another_plugin_has_attached_gets_a_second_interface() {
    let testbed = Testbed::cluster(1).await;
    let runtime = Runtime::on(&testbed, 0);
    let bridge = json!({
        "type": "bridge", "bridge": "cni0", "isDefaultGateway": true,
        "ipam": {
            "type": "host-local", "dataDir": testbed.path("addresses"),
            "ranges": [[{"subnet": "10.75.0.0/24"}]],
        },
    });
    let first = json!({"cniVersion": VERSION, "name": "first", "plugins": [bridge]});
    let first = conf_list_from_bytes(first.to_string().as_bytes()).expect("a list");
    let second = runtime.list("second", VERSION, json!({}), &[]);
    let web = testbed.sandbox("web");
    let (eth0, eth1) = (pod("web", &web), RuntimeConf::new("web", web.text(), "eth1"));
    runtime.added(&first, &eth0);
    let result = runtime.added(&second, &eth1);
    assert_eq!(result.interfaces[0].name, "eth1");
    runtime.check(&second, &eth1).expect("it is as it was made");
    let default_route = print(web.namespace(), "ip route show default");
    assert!(
        default_route.contains("dev eth0"),
        "the first keeps the default route: {default_route}"
    );
    assert!(result.routes.is_empty(), "{result:?}");
    runtime.del(&second, &eth1);
    assert_eq!(print(web.namespace(), "ip route show default"), default_route);
    let links = web.links().await;
    assert!(links.iter().any(|link| link.name == "eth0"), "the other's stays");
    assert!(links.iter().all(|link| link.name != "eth1"));
    runtime.del(&first, &eth0);
}

mod tier_ci {
    use super::*;

    #[tokio::test(flavor = "multi_thread")]
    async fn tuning_firewall_and_sbr_work_in_a_chain_and_pass_check() {
        let mut testbed = Testbed::cluster(2).await;
        let runtime = Runtime::on(&testbed, 0);
        let more = [
            json!({
                "type": "tuning", "mtu": 1200, "dataDir": testbed.path("tuning"),
                "sysctl": {"net.ipv4.conf.eth0.log_martians": "1"},
            }),
            json!({"type": "firewall"}),
        ];
        let list = runtime.list("pods", VERSION, json!({}), &more);
        let web = testbed.sandbox("web");
        let web_pod = pod("web", &web);
        let address = ips(&runtime.added(&list, &web_pod))[0];
        assert_eq!(web.link("eth0").await.mtu, 1200);
        let rules = print(&testbed.hosts[0].namespace, "iptables-save");
        assert!(
            rules.contains("CNI-FORWARD") && rules.contains(&format!("{address}/32")),
            "{rules}"
        );
        runtime.check(&list, &web_pod).expect("every plugin finds its own");

        let routed = runtime.list("pods", VERSION, json!({}), &[json!({"type": "sbr"})]);
        let db = testbed.sandbox("db");
        let db_pod = pod("db", &db);
        let of_db = ips(&runtime.added(&routed, &db_pod))[0];
        let rules = print(db.namespace(), "ip rule list");
        assert!(rules.contains(&format!("from {of_db}")), "{rules}");
        // The `sbr` (source-based routing) plugin routes only packets that already have the pod's
        // address as their source. So the pod can reply, but cannot connect without binding to its
        // address.
        let there = Runtime::on(&testbed, 1);
        let far = testbed.sandbox("far");
        let plain = there.list("pods", VERSION, json!({}), &[]);
        let of_far = ips(&there.added(&plain, &pod("far", &far)))[0];
        web.reaches(&[of_db, of_far]).await;
        far.reaches(&[address, of_db]).await;

        // Other plugins' interface settings survive an agent restart.
        testbed.hosts[0].kill();
        testbed.hosts[0].start(&[]);
        testbed.settled().await;
        assert_eq!(web.link("eth0").await.mtu, 1200);
        let routes = print(db.namespace(), "ip route");
        assert!(
            !routes.contains("default"),
            "what was moved to another table stays there: {routes}"
        );
        runtime.check(&list, &web_pod).expect("every plugin finds its own");
        far.reaches(&[address, of_db]).await;
        runtime.del(&list, &web_pod);
        runtime.del(&routed, &db_pod);
        let rules = print(&testbed.hosts[0].namespace, "iptables-save");
        assert!(!rules.contains(&format!("{address}/32")), "{rules}");
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn runtime_bandwidth_limits_apply_both_ways_and_only_where_requested() {
        let testbed = Testbed::cluster(1).await;
        let runtime = Runtime::on(&testbed, 0);
        let own = json!({"capabilities": {"bandwidth": true}});
        let list = runtime.list("pods", VERSION, own, &[]);
        let limits = json!({
            "ingressRate": 8_000_000, "ingressBurst": 400_000,
            "egressRate": 8_000_000, "egressBurst": 400_000,
        });
        let [slow, quick, other] = ["slow", "quick", "other"].map(|name| testbed.sandbox(name));
        let of_slow =
            ips(&runtime.added(&list, &asking(pod("slow", &slow), "bandwidth", limits)))[0];
        let of_quick = ips(&runtime.added(&list, &pod("quick", &quick)))[0];
        runtime.added(&list, &pod("other", &other));
        quick.reaches(&[of_slow]).await;
        slow.reaches(&[of_quick]).await;
        other.reaches(&[of_quick]).await;
        let free = transfer(&other, &quick, of_quick);
        for limited in [transfer(&quick, &slow, of_slow), transfer(&slow, &quick, of_quick)] {
            // The transfer is 8.4 Mbit at a limit of 8 Mbit/s. It may take less than a second,
            // because the initial burst is not limited.
            assert!(limited > Duration::from_millis(700), "{limited:?}");
            assert!(free * 2 < limited, "{free:?} and {limited:?}");
        }
        runtime.check(&list, &pod("slow", &slow)).expect("it is as it was made");
        runtime.del(&list, &pod("slow", &slow));
    }
}
