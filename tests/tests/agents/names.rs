//! DNS for namespaces attached with `weft attach`, and for their hosts.

use std::net::{IpAddr, SocketAddr, UdpSocket};
use std::process::Command;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::Duration;

use simple_dns::{Packet, RCODE};
use weft_datapath::kernel::namespace::run_in;
use weft_tests::testbed::lookup::{Answer, Client, SERVER};
use weft_tests::testbed::{Host, Sandbox, Testbed, addresses, eventually};

/// Forwards queries to the test's DNS server, and lets the host query the resolver.
const CONFIG: &str = "name_servers = \"127.0.0.1\"\nnames_listen = \"127.0.0.1:5354\"\n";
const HOST_RESOLVER: &str = "127.0.0.1:5354";
/// How long a client waits for a response before the test fails.
const QUERY_TIMEOUT: Duration = Duration::from_secs(5);

fn asked(client: &Client, name: &str) -> Answer {
    let answer = client.ask(name, QUERY_TIMEOUT).expect("a query");
    answer.unwrap_or_else(|| panic!("no answer for `{name}`"))
}

fn client_in(sandbox: &Sandbox) -> Client {
    Client::inside(sandbox.namespace(), SERVER, None).expect("a socket")
}

/// Waits until `name` resolves to exactly the `expected` addresses.
async fn resolves_to(client: &Client, name: &str, expected: &[IpAddr]) {
    let what = format!("`{name}` is {expected:?}");
    let matches =
        async || (client.ask(name, QUERY_TIMEOUT).ok()??.addresses == expected).then_some(());
    eventually(&what, matches).await;
}

async fn with_blue(hosts: usize) -> Testbed {
    let testbed = Testbed::configured(hosts, CONFIG).await;
    testbed.hosts[0].weft(&["network", "create", "blue"]).line();
    testbed
}

/// Starts an upstream DNS server that always returns NXDOMAIN. The flag is set by its first query.
fn serve_nxdomain(host: &Host) -> Arc<AtomicBool> {
    let socket = run_in(&host.namespace, || UdpSocket::bind("127.0.0.1:53"));
    let socket = socket.expect("the namespace").expect("port 53");
    socket.set_read_timeout(Some(QUERY_TIMEOUT)).expect("a socket's setting");
    let is_asked = Arc::new(AtomicBool::new(false));
    let note = is_asked.clone();
    thread::spawn(move || {
        let mut query = [0; 512];
        while let Ok((length, from)) = socket.recv_from(&mut query) {
            note.store(true, Ordering::Relaxed);
            let mut answer = Packet::parse(&query[..length]).expect("a query").into_reply();
            *answer.rcode_mut() = RCODE::NameError;
            let answer = answer.build_bytes_vec().expect("an answer");
            socket.send_to(&answer, from).expect("an answer is sent");
        }
    });
    is_asked
}

#[tokio::test(flavor = "multi_thread")]
async fn namespaces_and_hosts_resolve_container_names() {
    let testbed = with_blue(2).await;
    let (web_sandbox, web) = testbed.attach(0, "blue", "web").await;
    let (db_sandbox, db) = testbed.attach(1, "blue", "db").await;
    // DNS works as soon as the attach returns.
    let (in_web, in_db) = (client_in(&web_sandbox), client_in(&db_sandbox));
    assert_eq!(asked(&in_db, "db").addresses, addresses(&db));
    resolves_to(&in_web, "db.blue", &addresses(&db)).await;
    resolves_to(&in_db, "WEB", &addresses(&web)).await;
    let asks_host = serve_nxdomain(&testbed.hosts[1]);
    assert_eq!(asked(&in_db, "web").addresses, addresses(&web));
    assert!(!asks_host.load(Ordering::Relaxed), "a known name is not forwarded");
    assert_eq!(asked(&in_db, "example.test").code, RCODE::NameError);
    assert!(asks_host.load(Ordering::Relaxed));

    let server: SocketAddr = HOST_RESOLVER.parse().expect("an address");
    let on_host = Client::inside(&testbed.hosts[1].namespace, server, None).expect("a socket");
    resolves_to(&on_host, "web.blue.weft", &addresses(&web)).await;
    assert_eq!(asked(&on_host, "nobody.blue.weft").code, RCODE::NameError);
    assert_eq!(asked(&on_host, "example.test").code, RCODE::Refused);

    testbed.hosts[0].detach("web").await;
    resolves_to(&in_db, "web", &[]).await;
    testbed.ends_clean().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn containers_of_a_host_whose_agent_is_down_are_listed_and_resolved() {
    let mut testbed = with_blue(2).await;
    let (_web, _) = testbed.attach(0, "blue", "web").await;
    let (_db, db) = testbed.attach(1, "blue", "db").await;
    let address = addresses(&db)[0].to_string();
    let resolved = async |host: &Host| {
        eventually("`db` is resolved", async || {
            (host.weft(&["resolve", "db"]).stdout.trim() == address).then_some(())
        })
        .await;
    };
    resolved(&testbed.hosts[0]).await;
    testbed.hosts[1].kill();
    let client = &testbed.hosts[0].client;
    eventually("its host counts as failed", async || {
        (client.status().await.ok()?.members.failed == 1).then_some(())
    })
    .await;
    assert_eq!(testbed.hosts[0].weft(&["resolve", "db"]).line(), address);
    assert!(testbed.hosts[0].weft(&["ps", "blue"]).stdout.contains("db"));
}

#[tokio::test(flavor = "multi_thread")]
async fn programs_in_a_named_namespace_find_containers() {
    let testbed = with_blue(1).await;
    let (_sandbox, web) = testbed.attach(0, "blue", "web").await;
    let name = format!("weft-names-{}", std::process::id());
    let ip = |arguments: &[&str]| testbed.hosts[0].run_agent(Command::new("ip").args(arguments));
    ip(&["netns", "add", &name]).done();
    let path = format!("/run/netns/{name}");
    testbed.hosts[0].weft(&["attach", "blue", "--netns", &path, "--name", "app"]).done();
    let found = ip(&["netns", "exec", &name, "getent", "ahostsv4", "web"]);
    let file = format!("/etc/netns/{name}/resolv.conf");
    let resolv_conf = std::fs::read_to_string(&file);
    testbed.hosts[0].weft(&["detach", "app"]).done();
    let is_gone = eventually("its file is gone", async || {
        (!std::path::Path::new(&file).exists()).then_some(())
    });
    is_gone.await;
    ip(&["netns", "del", &name]).done();
    assert!(
        found.stdout.starts_with(&addresses(&web)[0].to_string()),
        "{found:?}, {resolv_conf:?}"
    );
    testbed.ends_clean().await;
}

mod tier_ci {
    use super::*;

    #[tokio::test(flavor = "multi_thread")]
    async fn no_lookup_fails_while_agents_are_killed_and_come_back() {
        let mut testbed = with_blue(2).await;
        let (sandbox, _) = testbed.attach(0, "blue", "web").await;
        let (_db_sandbox, db) = testbed.attach(1, "blue", "db").await;
        let client = client_in(&sandbox);
        resolves_to(&client, "db", &addresses(&db)).await;
        let stops = Arc::new(AtomicBool::new(false));
        let asking = thread::spawn({
            let (stops, expected) = (stops.clone(), addresses(&db));
            move || {
                let mut count = 0;
                while !stops.load(Ordering::Relaxed) {
                    assert_eq!(asked(&client, "db").addresses, expected, "after {count} lookups");
                    count += 1;
                    thread::sleep(Duration::from_millis(1));
                }
                (client, count)
            }
        });
        let config = testbed.config();
        for _ in 0..3 {
            testbed.hosts[0].kill();
            thread::sleep(Duration::from_millis(300));
            testbed.hosts[0].start(&["--config", &config]);
            testbed.hosts[0].answers().await;
            testbed.settled().await;
        }
        // An endpoint is detached on another host while this agent is stopped. The resolver keeps
        // the stale DNS record until the restarted agent removes it.
        testbed.hosts[0].stop();
        stops.store(true, Ordering::Relaxed);
        let (client, count) = asking.join().expect("every lookup is answered");
        assert!(count > 100, "{count} lookups");
        testbed.hosts[1].detach("db").await;
        assert_eq!(asked(&client, "db").addresses, addresses(&db), "the record is stale");
        testbed.hosts[0].start(&["--config", &config]);
        testbed.hosts[0].answers().await;
        resolves_to(&client, "db", &[]).await;
        testbed.ends_clean().await;
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn dns_flood_does_not_starve_other_containers() {
        let testbed = with_blue(1).await;
        let (noisy, _) = testbed.attach(0, "blue", "noisy").await;
        let (quiet, endpoint) = testbed.attach(0, "blue", "quiet").await;
        let stops = Arc::new(AtomicBool::new(false));
        let floods = ["quiet", "nobody.example"].map(|name| {
            let (stops, client) = (stops.clone(), client_in(&noisy));
            // The client does not wait for responses, so it sends as fast as it can.
            thread::spawn(move || {
                while !stops.load(Ordering::Relaxed) {
                    let _ = client.ask(name, Duration::from_micros(1));
                }
            })
        });
        let client = client_in(&quiet);
        for _ in 0..1000 {
            assert_eq!(asked(&client, "quiet").addresses, addresses(&endpoint));
        }
        stops.store(true, Ordering::Relaxed);
        floods.into_iter().for_each(|flood| flood.join().expect("a flood ends"));
        testbed.ends_clean().await;
    }
}
