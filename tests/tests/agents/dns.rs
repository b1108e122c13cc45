//! DNS without an engine: search order, internal networks, forwarding and the wire format.

mod resolver;

use std::fs;
use std::io::{Read, Write};
use std::net::{IpAddr, Ipv4Addr, SocketAddr, TcpListener, TcpStream, UdpSocket};
use std::os::unix::fs::PermissionsExt;
use std::path::PathBuf;
use std::process::{Command, Stdio};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::mpsc::{self, RecvTimeoutError};
use std::thread;
use std::time::Duration;

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use serde_json::json;
use simple_dns::rdata::{A, RData};
use simple_dns::{CLASS, Packet, RCODE, ResourceRecord, TYPE};
use tokio::net::UnixStream;
use weft_datapath::kernel::namespace::{Namespace, run_in};
use weft_tests::testbed::lookup::{Answer, Client, SERVER};
use weft_tests::testbed::{
    Host, PATIENCE, Release, Runtime, Testbed, Underlay, addresses, eventually, pod, weft_binary,
};

const CONFIG: &str = "name_servers = \"127.0.0.1\"\nnames_listen = \"127.0.0.1:5354\"\n";
/// The address that the test's upstream DNS server returns for every name.
const OUTSIDE: Ipv4Addr = Ipv4Addr::new(192, 0, 2, 7);

async fn with_networks(names: &[&str]) -> Testbed {
    let testbed = Testbed::configured(1, CONFIG).await;
    for name in names {
        testbed.hosts[0].weft(&["network", "create", name]).line();
    }
    testbed
}

fn lookup(namespace: &Namespace, name: &str) -> Answer {
    let client = Client::inside(namespace, SERVER, None).expect("a socket");
    client.ask(name, PATIENCE).expect("a query").unwrap_or_else(|| panic!("no answer for {name}"))
}

async fn wait_for(namespace: &Namespace, name: &str, expected: &[IpAddr]) {
    wait_on(&Client::inside(namespace, SERVER, None).expect("a socket"), name, expected).await;
}

async fn wait_on(client: &Client, name: &str, expected: &[IpAddr]) {
    eventually(&format!("`{name}` resolves to {expected:?}"), async || {
        (client.ask(name, Duration::from_secs(5)).ok()??.addresses == expected).then_some(())
    })
    .await;
}

fn query(name: &str) -> Vec<u8> {
    weft_names::ask(7, name).expect("a valid name")
}

fn over_tcp(namespace: &Namespace, server: SocketAddr, query: &[u8]) -> Vec<u8> {
    let stream = run_in(namespace, || TcpStream::connect_timeout(&server, PATIENCE));
    let mut stream = stream.expect("the namespace").expect("a connection");
    let mut length = u16::try_from(query.len()).expect("a short query").to_be_bytes();
    stream.write_all(&[&length, query].concat()).expect("a write");
    stream.read_exact(&mut length).expect("a response");
    let mut response = vec![0; u16::from_be_bytes(length).into()];
    stream.read_exact(&mut response).expect("a whole response");
    response
}

/// Runs a name server on a host, and counts its queries. `slow.test` takes 2.3 s.
fn upstream(host: &Host) -> Arc<AtomicUsize> {
    let socket = run_in(&host.namespace, || UdpSocket::bind("[::]:53"));
    let socket = socket.expect("the namespace").expect("port 53");
    socket.set_read_timeout(Some(PATIENCE)).expect("a socket option");
    let queries = Arc::new(AtomicUsize::new(0));
    let count = queries.clone();
    thread::spawn(move || {
        let mut buffer = [0; 512];
        while let Ok((length, from)) = socket.recv_from(&mut buffer) {
            count.fetch_add(1, Ordering::Relaxed);
            let mut reply = Packet::parse(&buffer[..length]).expect("a query").into_reply();
            let name = reply.questions[0].qname.clone();
            match name.to_string().as_str() {
                "slow.test" => thread::sleep(Duration::from_millis(2300)),
                "silent.test" => continue,
                _ => {}
            }
            let data = RData::A(A { address: OUTSIDE.into() });
            reply.answers.push(ResourceRecord::new(name, CLASS::IN, 1, data));
            socket.send_to(&reply.build_bytes_vec().expect("a reply"), from).expect("a send");
        }
    });
    queries
}

async fn restart_with_resolver(testbed: &mut Testbed) {
    let config = testbed.config();
    let host = &mut testbed.hosts[0];
    let socket = UnixStream::connect(host.run_dir().join("dns.sock")).await.expect("a resolver");
    let resolver = socket.peer_cred().ok().and_then(|peer| peer.pid()).expect("a process id");
    host.kill();
    kill(Pid::from_raw(resolver), Signal::SIGKILL).expect("the resolver is killed");
    host.start(&["--config", &config]);
    host.answers().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn the_first_attached_network_answers_also_after_a_restart() {
    let networks = ["blue", "red"];
    let mut testbed = with_networks(&networks).await;
    let (host, runtime) = (&testbed.hosts[0], Runtime::on(&testbed, 0));
    let (mut databases, mut clients) = (Vec::new(), Vec::new());
    for network in networks {
        databases.push(addresses(&host.attach(network, "db", &testbed.sandbox(network)).await));
    }
    for order in [[0, 1], [1, 0]] {
        let [app, container] = ["app", "pod"].map(|kind| format!("{kind}{}", order[0]));
        let (by_hand, by_cni) = (testbed.sandbox(&app), testbed.sandbox(&container));
        for network in order.map(|index| networks[index]) {
            host.attach(network, &app, &by_hand).await;
            let mut attachment = pod(&container, &by_cni);
            attachment.if_name = network.to_owned();
            runtime.added(&runtime.list(network, "1.0.0", json!({}), &[]), &attachment);
        }
        clients.extend([(by_hand, order[0]), (by_cni, order[0])]);
    }
    let check = async || {
        for (client, first) in &clients {
            wait_for(client.namespace(), "db.blue", &databases[0]).await;
            wait_for(client.namespace(), "db.red", &databases[1]).await;
            assert_eq!(lookup(client.namespace(), "db").addresses, databases[*first], "{client:?}");
        }
    };
    check().await;
    restart_with_resolver(&mut testbed).await;
    check().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn the_first_query_after_a_cni_add_is_answered() {
    // With the `names_listen` setting, the DNS resolver starts before the cluster exists. Without
    // the setting, the resolver starts on demand. Test both cases.
    for config in [CONFIG, ""] {
        let testbed = Testbed::configured(1, config).await;
        let (runtime, sandbox) = (Runtime::on(&testbed, 0), testbed.sandbox("pod"));
        let list = runtime.list("blue", "1.0.0", json!({}), &[]);
        let added = runtime.added(&list, &pod("web", &sandbox));
        assert_eq!(lookup(sandbox.namespace(), "web").addresses, [added.ips[0].address.ip()]);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn internal_networks_forward_no_query_through_the_host() {
    let testbed = with_networks(&["open"]).await;
    let (host, runtime) = (&testbed.hosts[0], Runtime::on(&testbed, 0));
    host.weft(&["network", "create", "closed", "--internal"]).line();
    let (by_hand, app) = testbed.attach(0, "closed", "app").await;
    let by_cni = testbed.sandbox("pod");
    let list = runtime.list("closed", "1.0.0", json!({"internal": true}), &[]);
    runtime.added(&list, &pod("pod", &by_cni));
    let queries = upstream(host);
    for client in [by_hand.namespace(), by_cni.namespace()] {
        wait_for(client, "app", &addresses(&app)).await;
        assert_eq!(lookup(client, "secret.test").code, RCODE::NameError);
        let response = over_tcp(client, SERVER, &query("secret.test"));
        assert_eq!(Packet::parse(&response).unwrap().rcode(), RCODE::NameError);
    }
    assert_eq!(queries.load(Ordering::Relaxed), 0);
    host.attach("open", "uplink", &by_hand).await;
    wait_for(by_hand.namespace(), "public.test", &[OUTSIDE.into()]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_stateful_firewall_in_the_container_passes_responses() {
    let testbed = with_networks(&["blue"]).await;
    let (sandbox, app) = testbed.attach(0, "blue", "app").await;
    for hook in ["output", "input"] {
        let rules = format!(
            "table ip own {{ chain {hook} {{ type filter hook {hook} priority 0; policy drop; \
             ct state established accept; ip daddr 127.0.0.11 accept; }}; }}"
        );
        let loaded = run_in(sandbox.namespace(), || Command::new("nft").arg(rules).status());
        assert!(loaded.unwrap().unwrap().success());
    }
    wait_for(sandbox.namespace(), "app", &addresses(&app)).await;
    let response = over_tcp(sandbox.namespace(), SERVER, &query("app"));
    assert_eq!(weft_names::addresses(&response), Some(addresses(&app)));
}

#[tokio::test(flavor = "multi_thread")]
async fn names_and_services_work_in_another_user_namespace() {
    let mut testbed = with_networks(&["blue"]).await;
    let (sandbox, db) = testbed.attach(0, "blue", "db").await;
    let mut command = Command::new("unshare");
    command.args(["--user", "--net", "sh", "-c", "echo; exec cat"]);
    let mut child = command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
    child.stdout.as_mut().unwrap().read_exact(&mut [0]).unwrap();
    let path = format!("/proc/{}/ns/net", child.id());
    testbed.hosts[0].weft(&["attach", "blue", "--netns", &path, "--name", "app"]).done();
    let namespace = Namespace::open(&path).unwrap();
    // Use one socket for all queries, as nginx does.
    let open = async || Client::inside(&namespace, SERVER, None).ok();
    let client = eventually("the loopback interface is up", open).await;
    wait_on(&client, "db", &addresses(&db)).await;
    restart_with_resolver(&mut testbed).await;
    wait_on(&client, "db", &addresses(&db)).await;
    let response = over_tcp(&namespace, SERVER, &query("db"));
    assert_eq!(weft_names::addresses(&response), Some(addresses(&db)));
    let _backend = run_in(sandbox.namespace(), || TcpListener::bind("0.0.0.0:80")).unwrap();
    let service = testbed.hosts[0].weft(&["service", "create", "db", "--network", "blue"]).line();
    let service = SocketAddr::new(service.parse().unwrap(), 80);
    let connect = || TcpStream::connect_timeout(&service, Duration::from_millis(500));
    eventually("the service accepts", async || run_in(&namespace, connect).ok()?.ok()).await;
    child.wait().unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn negative_responses_and_edns_follow_the_rfcs() {
    let testbed = with_networks(&["blue"]).await;
    let (_sandbox, app) = testbed.attach(0, "blue", "app").await;
    let (host, server) = (&testbed.hosts[0].namespace, "127.0.0.1:5354".parse().unwrap());
    wait_on(&Client::inside(host, server, None).unwrap(), "app.blue.weft", &addresses(&app)).await;
    let (nodata, nxdomain) = (RCODE::NoError, RCODE::NameError);
    for (name, code) in [("blue.weft", nodata), ("weft", nodata), ("db.blue.weft", nxdomain)] {
        let response = over_tcp(host, server, &query(name));
        let response = Packet::parse(&response).unwrap();
        assert_eq!((response.rcode(), response.answers.len()), (code, 0), "{name}");
        assert_eq!(response.name_servers[0].rdata.type_code(), TYPE::SOA);
    }
    // The last six bytes of the EDNS record are the extended response code, the version, the flags
    // and the length of the options.
    for (asked, code, answers) in [([0, 1, 0, 0, 0, 0], 1, 0), ([0, 0, 0x80, 0, 0, 0], 0, 1)] {
        let mut query = query("app.blue.weft");
        *query.last_chunk_mut().unwrap() = asked;
        let response = over_tcp(host, server, &query);
        assert_eq!((response.last_chunk(), response[7]), (Some(&[code, 0, 0, 0, 0, 0]), answers));
    }
}

/// A host whose agent has `text` as /etc/resolv.conf.
async fn with_resolv_conf(text: &str) -> Testbed {
    let mut testbed = Testbed::cluster(1).await;
    let (file, wrapper) = (testbed.path("resolv.conf"), testbed.path("weft"));
    fs::write(&file, text).expect("a file");
    let script = format!(
        "#!/bin/sh\nexec unshare --mount --propagation slave sh -c \
         'mount --bind {} /etc/resolv.conf && exec {} \"$@\"' sh \"$@\"\n",
        file.display(),
        weft_binary().display()
    );
    fs::write(&wrapper, script).expect("a file");
    fs::set_permissions(&wrapper, fs::Permissions::from_mode(0o755)).expect("a mode");
    let host = &mut testbed.hosts[0];
    host.stop();
    host.install(&wrapper);
    host.start(&[]);
    host.is_one_of(1).await;
    host.weft(&["network", "create", "blue"]).line();
    upstream(host);
    testbed
}

/// Resolves a name with glibc, in a new named namespace that is attached as `db`.
async fn getent(resolv_conf: &str, name: &str) -> IpAddr {
    let netns = format!("weft-dns-{}-{name}", std::process::id());
    let ip = |arguments: &[&str]| Command::new("ip").args(arguments).output().expect("ip runs");
    // Create the network namespace before the agent's mount namespace, so that the agent sees it.
    ip(&["netns", "add", &netns]);
    let testbed = with_resolv_conf(resolv_conf).await;
    let (host, path) = (&testbed.hosts[0], format!("/run/netns/{netns}"));
    host.run("ip", &["address", "add", "fe80::53/64", "dev", "lo", "nodad"]);
    host.weft(&["attach", "blue", "--netns", &path, "--name", "db"]).done();
    let exists = || fs::exists(format!("/etc/netns/{netns}/resolv.conf")).expect("a directory");
    eventually("resolv.conf is written", async || exists().then_some(())).await;
    let output = ip(&["netns", "exec", &netns, "getent", "ahostsv4", name]);
    host.detach("db").await;
    eventually("resolv.conf is removed", async || (!exists()).then_some(())).await;
    ip(&["netns", "del", &netns]);
    let text = String::from_utf8_lossy(&output.stdout);
    let address = text.split(' ').next().and_then(|word| word.parse().ok());
    address.unwrap_or_else(|| panic!("`{name}` does not resolve with {resolv_conf:?}"))
}

#[tokio::test(flavor = "multi_thread")]
async fn containers_precede_the_hosts_search_domain() {
    assert_ne!(getent("nameserver 127.0.0.1\nsearch corp.test\n", "db").await, OUTSIDE);
}

#[tokio::test(flavor = "multi_thread")]
async fn nameserver_lines_may_have_comments_and_zones() {
    for line in ["nameserver fe80::53%lo\n", "nameserver 127.0.0.1 # office\n"] {
        assert_eq!(getent(line, "outside.test").await, OUTSIDE);
    }
}

/// Starts the first program, and replaces it with each further one while a client sends queries.
async fn replace_under_lookups(programs: &[PathBuf]) {
    let mut testbed = Testbed::new(Underlay::V4).await;
    let config = testbed.config();
    fs::write(&config, CONFIG).expect("a file");
    testbed.add_host().await;
    testbed.hosts[0].install(&programs[0]);
    testbed.found(&["--config", &config]).await;
    testbed.hosts[0].weft(&["network", "create", "blue"]).done();
    let (sandbox, app) = testbed.attach(0, "blue", "app").await;
    let client = Client::inside(sandbox.namespace(), SERVER, None).expect("a socket");
    wait_on(&client, "app", &addresses(&app)).await;
    let (running, stopped) = mpsc::channel::<()>();
    let lookups = thread::spawn(move || {
        while stopped.recv_timeout(Duration::from_millis(2)) == Err(RecvTimeoutError::Timeout) {
            let answer = client.ask("app", PATIENCE).expect("a query").expect("a response");
            assert_eq!(answer.addresses, addresses(&app));
        }
    });
    for (round, program) in programs[1..].iter().enumerate() {
        let name = &format!("added{round}");
        let host = &mut testbed.hosts[0];
        host.stop();
        host.install(program);
        host.start(&["--config", &config]);
        host.is_one_of(1).await;
        // Add an endpoint after the version change. Only the new resolver process knows its name,
        // so an answer shows that this process has taken over.
        let (_sandbox, added) = testbed.attach(0, "blue", name).await;
        wait_for(sandbox.namespace(), name, &addresses(&added)).await;
    }
    drop(running);
    lookups.join().expect("no lookup failed");
}

#[tokio::test(flavor = "multi_thread")]
async fn forwarded_queries_have_random_ports_and_get_no_earlier_response() {
    const QUERIES: u8 = 64;
    let testbed = with_networks(&["blue"]).await;
    let containers = ["web", "db"].map(|name| testbed.container(0, name, "blue"));
    let bind = |namespace, port| {
        let socket = run_in(namespace, || UdpSocket::bind((Ipv4Addr::LOCALHOST, port)));
        let socket = socket.unwrap().unwrap();
        socket.set_read_timeout(Some(PATIENCE)).unwrap();
        socket
    };
    let server = bind(&testbed.hosts[0].namespace, 53);
    let (mut ports, mut buffer) = (Vec::new(), [0; 512]);
    for number in 0..QUERIES {
        // All queries have the same id, and half of them get duplicate responses.
        let client = bind(containers[usize::from(number % 2)].namespace(), 0);
        client.send_to(&query("outside.test"), SERVER).unwrap();
        let (length, from) = server.recv_from(&mut buffer).unwrap();
        let response = [&buffer[..length], &[number]].concat();
        for _ in 0..if number < QUERIES / 2 { 1 } else { 3 } {
            server.send_to(&response, from).unwrap();
        }
        let length = client.recv(&mut buffer).unwrap();
        assert_eq!(buffer[..length], response);
        ports.push(from.port());
    }
    let close = ports.windows(3).filter(|three| three[0].abs_diff(three[2]) < 16).count();
    assert!(close < 8, "{ports:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_client_without_tcp_resolves_a_name_with_many_addresses() {
    const REPLICAS: usize = 32;
    let testbed = with_networks(&["blue"]).await;
    let (runtime, sandbox) = (Runtime::on(&testbed, 0), testbed.sandbox("replicas"));
    let list = runtime.list("blue", "1.0.0", json!({}), &[]);
    for number in 0..REPLICAS {
        let mut attachment = pod("web", &sandbox);
        attachment.if_name = format!("eth{number}");
        runtime.added(&list, &attachment);
    }
    eventually("TCP returns all addresses", async || {
        let response = over_tcp(sandbox.namespace(), SERVER, &query("web"));
        (weft_names::addresses(&response)?.len() == REPLICAS).then_some(())
    })
    .await;
    assert_eq!(lookup(sandbox.namespace(), "web").addresses.len(), 30, "512 bytes hold 30");
}

mod tier_ci {
    use super::*;

    #[tokio::test(flavor = "multi_thread")]
    async fn no_lookup_fails_in_a_rollback_and_an_upgrade() {
        replace_under_lookups(&[weft_binary(), Release::Last.binary(), weft_binary()]).await;
    }
}

mod tier_long {
    use super::*;

    #[tokio::test(flavor = "multi_thread")]
    async fn a_slow_upstream_is_awaited_and_a_silent_one_is_servfail() {
        let testbed = with_networks(&["blue"]).await;
        let (sandbox, app) = testbed.attach(0, "blue", "app").await;
        wait_for(sandbox.namespace(), "app", &addresses(&app)).await;
        upstream(&testbed.hosts[0]);
        wait_for(sandbox.namespace(), "slow.test", &[OUTSIDE.into()]).await;
        assert_eq!(lookup(sandbox.namespace(), "silent.test").code, RCODE::ServerFailure);
        let response = over_tcp(sandbox.namespace(), SERVER, &query("no-tcp.test"));
        assert_eq!(Packet::parse(&response).unwrap().rcode(), RCODE::ServerFailure);
    }
}
