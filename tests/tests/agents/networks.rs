//! Networks and their tables, created and used from different hosts.

use std::net::{SocketAddr, TcpStream};
use std::process::Command;

use weft_agent_client::client::WatchStream;
use weft_api::control::{
    EntryResource, NetworkResource, TableEvent, TableEventKind, TableResource, TableValue,
    WatchQuery,
};
use weft_datapath::kernel::namespace::run_in;
use weft_tests::testbed::{GOSSIP_PORT, Host, PATIENCE, Testbed, addresses, eventually, knows};

const PEERS: &str = "overlay_peer_table";

#[tokio::test(flavor = "multi_thread")]
async fn a_network_created_on_one_host_is_usable_by_name_on_all() {
    let testbed = Testbed::cluster(3).await;
    let [one, two, three] = &testbed.hosts[..] else { panic!("three hosts") };
    let made = one.weft(&["network", "create", "blue", "--ipv6"]).line();
    for host in [two, three] {
        assert_eq!(knows(&host.client, "blue").await.id.to_string(), made);
        let again = host.weft(&["network", "create", "blue", "--ipv6"]).line();
        assert_eq!(again, made, "create is get-or-create");
    }
    two.weft(&["network", "create", "blue", "--ipv6", "--internal"]).fails(1, "`blue`");
    let overlapping = ["network", "create", "red", "--subnet", "10.67.0.0/16"];
    two.weft(&overlapping).line();
    knows(&three.client, "red").await;
    three
        .weft(&["network", "create", "pink", "--subnet", "10.67.9.0/24"])
        .fails(1, "overlaps `10.67.0.0/16`");
    let (_far, far) = testbed.attach(1, "blue", "far").await;
    let (near, _) = testbed.attach(2, "blue", "near").await;
    near.reaches(&addresses(&far)).await;
    let names = |host: &weft_tests::testbed::Host| {
        let networks: Vec<NetworkResource> = host.weft(&["network", "ls", "--json"]).json();
        networks.into_iter().map(|network| network.name).collect::<Vec<_>>()
    };
    assert_eq!(names(one), ["blue", "red"]);
    one.weft(&["network", "rm", "blue"]).fails(1, "in use on");
    two.weft(&["network", "rm", "blue"]).fails(1, "on this node");
    near.reaches(&addresses(&far)).await;
    two.detach("far").await;
    three.detach("near").await;
    eventually("the network is removed", async || {
        // Retry, because this node learns of the other nodes' detaches only after a short delay.
        (one.weft(&["network", "rm", "blue"]).code == 0).then_some(())
    })
    .await;
    for host in [two, three] {
        eventually("the network is gone", async || {
            (!names(host).contains(&"blue".to_owned())).then_some(())
        })
        .await;
        host.weft(&["attach", "blue", "--netns", near.text()]).fails(1, "blue");
    }
    let new = three.weft(&["network", "create", "blue"]).line();
    assert_ne!(new, made);
}

#[tokio::test(flavor = "multi_thread")]
async fn concurrent_creates_yield_one_network() {
    let testbed = Testbed::cluster(3).await;
    let create = |host: usize| {
        let mut command = testbed.hosts[host].command(&["network", "create", "blue"]);
        std::thread::spawn(move || command.output().expect("weft starts"))
    };
    let both = [create(0), create(1), create(2)];
    let ids: std::collections::BTreeSet<String> = both
        .into_iter()
        .map(|made| {
            let output = made.join().expect("a thread");
            assert!(output.status.success(), "{output:?}");
            String::from_utf8(output.stdout).expect("an id").trim().to_owned()
        })
        .collect();
    assert_eq!(ids.len(), 1, "{ids:?}");
}

async fn next(watch: &mut WatchStream) -> TableEvent {
    let event = tokio::time::timeout(PATIENCE, watch.next()).await.expect("an event in time");
    event.expect("a watch that goes on").expect("an event")
}

#[tokio::test(flavor = "multi_thread")]
async fn entries_written_on_one_host_are_read_and_watched_on_another() {
    let testbed = Testbed::cluster(2).await;
    let [one, two] = &testbed.hosts[..] else { panic!("two hosts") };
    one.weft(&["network", "create", "blue"]).line();
    knows(&two.client, "blue").await;
    two.weft(&["table", "ls", "blue", "names"]).fails(1, "is not attached to network");
    for host in 0..2 {
        let sandbox = testbed.sandbox(&format!("t{host}"));
        testbed.hosts[host].attach("blue", &format!("e{host}"), &sandbox).await;
    }
    let query = WatchQuery { table: Some("names".to_owned()) };
    let mut watch = two.client.watch("blue", &query).await.expect("a watch");
    assert_eq!(one.weft(&["table", "create", "blue", "names", "www", "first"]).code, 0);
    let event = next(&mut watch).await;
    assert_eq!((event.event, event.key.as_str()), (TableEventKind::Create, "www"));
    assert_eq!(two.weft(&["table", "get", "blue", "names", "www"]).stdout, "first");
    one.weft(&["table", "create", "blue", "names", "www", "again"]).fails(1, "www");
    one.weft(&["table", "update", "blue", "names", "absent", "x"]).fails(1, "absent");
    one.weft(&["table", "delete", "blue", "names", "absent"]).fails(1, "absent");
    one.weft(&["table", "get", "blue", "names", "absent"]).fails(1, "absent");
    assert_eq!(one.weft(&["table", "update", "blue", "names", "www", "second"]).code, 0);
    let event = next(&mut watch).await;
    assert_eq!(event.event, TableEventKind::Update);
    assert_eq!(event.prev, Some(TableValue::Text("first".to_owned())));
    let rows: Vec<EntryResource> = two.weft(&["table", "ls", "blue", "names", "--json"]).json();
    assert_eq!(rows.len(), 1);
    assert_eq!(rows[0].value, TableValue::Text("second".to_owned()));
    assert_eq!(rows[0].owner_name.as_deref(), Some("h1"));
    assert_eq!(one.weft(&["table", "delete", "blue", "names", "www"]).code, 0);
    let event = next(&mut watch).await;
    assert_eq!((event.event, event.value), (TableEventKind::Delete, None));
    assert_eq!(event.prev, Some(TableValue::Text("second".to_owned())));
    two.weft(&["table", "get", "blue", "names", "www"]).fails(1, "www");
}

#[tokio::test(flavor = "multi_thread")]
async fn the_drivers_table_is_decoded_and_not_written_by_hand() {
    let testbed = Testbed::cluster(2).await;
    let [one, two] = &testbed.hosts[..] else { panic!("two hosts") };
    one.weft(&["network", "create", "blue", "--ipv6"]).line();
    knows(&two.client, "blue").await;
    let (_a, far) = testbed.attach(0, "blue", "far").await;
    let (_b, _) = testbed.attach(1, "blue", "near").await;
    let rows = eventually("both peers are in the table", async || {
        let rows: Vec<EntryResource> = two.weft(&["table", "ls", "blue", PEERS, "--json"]).json();
        (rows.len() == 2).then_some(rows)
    })
    .await;
    let row = rows.iter().find(|row| row.key == far.id.to_string()).expect("the far peer");
    let vtep = one.address().to_string();
    assert!(row.decoded.values().any(|value| *value == vtep), "no VTEP {vtep} in {row:?}");
    let plain = two.weft(&["table", "ls", "blue", PEERS]);
    assert!(plain.stdout.contains(&vtep), "{plain:?}");
    let tables: Vec<TableResource> = two.weft(&["table", "ls", "blue", "--json"]).json();
    let peers = tables.iter().find(|table| table.name == PEERS).expect("the peer table");
    assert_eq!((peers.entries, peers.driver.as_deref()), (2, Some("overlay")));
    for arguments in [
        &["table", "create", "blue", PEERS, "key", "value"][..],
        &["table", "update", "blue", PEERS, &row.key, "value"],
        &["table", "delete", "blue", PEERS, &row.key],
    ] {
        two.weft(arguments).fails(1, "belongs to network driver `overlay`");
    }
    let query = WatchQuery { table: Some(PEERS.to_owned()) };
    let mut watch = two.client.watch("blue", &query).await.expect("a watch");
    let mut seen = [next(&mut watch).await.key, next(&mut watch).await.key];
    seen.sort();
    let mut keys: Vec<_> = rows.iter().map(|row| row.key.clone()).collect();
    keys.sort();
    assert_eq!(seen.to_vec(), keys, "a watch starts with the existing entries");
    one.detach("far").await;
    let event = next(&mut watch).await;
    assert_eq!((event.event, event.key), (TableEventKind::Delete, far.id.to_string()));
    assert!(event.decoded.values().any(|value| *value == vtep), "{:?}", event.decoded);
}

/// Returns whether a host process on `from` can connect to `to`.
fn reaches(from: &Host, to: &Host) -> bool {
    let there = SocketAddr::new(to.address(), GOSSIP_PORT);
    let dialled = run_in(&from.namespace, || TcpStream::connect_timeout(&there, PATIENCE / 10));
    dialled.expect("the host's namespace").is_ok()
}

/// Runs `ip` on a host.
fn ip(host: &Host, arguments: &str) {
    let run = || Command::new("ip").args(arguments.split(' ')).output();
    let ran = run_in(&host.namespace, run).expect("the host's namespace").expect("iproute2");
    assert!(ran.status.success(), "ip {arguments}: {}", String::from_utf8_lossy(&ran.stderr));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_subnet_that_overlaps_a_members_link_needs_force_and_keeps_the_link_working() {
    let testbed = Testbed::cluster(2).await;
    let [one, two] = &testbed.hosts[..] else { panic!("two hosts") };
    let create = ["network", "create", "wide", "--subnet", "198.18.0.0/16"];
    let refused = one.weft(&create);
    refused.fails(1, "overlaps `198.18.7.0/24`");
    let forced = one.weft(&[&create[..], &["--force"]].concat());
    assert!(forced.stderr.contains("has a route to 198.18.7.0/24,"), "{}", forced.stderr);
    forced.line();
    knows(&two.client, "wide").await;
    let (near, _) = testbed.attach(0, "wide", "near").await;
    let (_far, far) = testbed.attach(1, "wide", "far").await;
    near.reaches(&addresses(&far)).await;
    assert!(reaches(one, two) && reaches(two, one), "hosts keep their own link");
    one.finds("network wide", "198.18.7.0/24").await;
    testbed.settled().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn the_overlap_check_follows_route_changes() {
    let testbed = Testbed::cluster(2).await;
    let [one, two] = &testbed.hosts[..] else { panic!("two hosts") };
    let create = ["network", "create", "blue", "--subnet", "10.70.0.0/16"];
    ip(two, "address add 10.70.9.1/24 dev eth0");
    eventually("the other host's new address counts", async || {
        let ran = one.weft(&create);
        if ran.code == 0 {
            one.weft(&["network", "rm", "blue"]);
            return None;
        }
        assert!(ran.stderr.contains("10.70.9.0/24") && ran.stderr.contains(&two.name), "{ran:?}");
        Some(())
    })
    .await;
    ip(two, "address del 10.70.9.1/24 dev eth0");
    eventually("it counts no more", async || (one.weft(&create).code == 0).then_some(())).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_wide_route_does_not_break_networks_from_the_default_pool() {
    let testbed = Testbed::cluster(2).await;
    let [one, two] = &testbed.hosts[..] else { panic!("two hosts") };
    ip(two, &format!("route add 10.0.0.0/8 via {}", one.address()));
    eventually("the route is replicated", async || {
        let ran = one.weft(&["network", "create", "told", "--subnet", "10.71.0.0/24"]);
        one.weft(&["network", "rm", "told"]);
        ran.stderr.contains("10.0.0.0/8").then_some(())
    })
    .await;
    one.weft(&["network", "create", "blue"]).line();
    let (near, _) = testbed.attach(0, "blue", "near").await;
    let (_far, far) = testbed.attach(1, "blue", "far").await;
    near.reaches(&addresses(&far)).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_name_that_differs_from_another_only_in_case_gets_a_warning() {
    let testbed = Testbed::cluster(1).await;
    for (name, is_similar) in [("blue", false), ("BLUE", true), ("red", false)] {
        let created = testbed.hosts[0].weft(&["network", "create", name]);
        created.done();
        assert_eq!(created.stderr.contains("are separate networks"), is_similar, "{created:?}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn docker_flag_is_added_to_a_network_that_is_in_use() {
    let testbed = Testbed::cluster(2).await;
    let [one, two] = &testbed.hosts[..] else { panic!("two hosts") };
    let create = |flags: &[&str]| one.weft(&[&["network", "create", "blue"][..], flags].concat());
    let has_flag = |host: &Host| host.weft(&["network", "ls"]).stdout.contains("docker");
    let plain = create(&["--mtu=1400"]);
    assert!(!plain.stderr.contains("--docker"), "this host serves no Docker: {plain:?}");
    let id = plain.line();
    knows(&two.client, "blue").await;
    let (near, _) = testbed.attach(0, "blue", "near").await;
    let (_far, far) = testbed.attach(1, "blue", "far").await;
    create(&["--docker"]).fails(1, "different settings");
    assert!(!has_flag(one));
    for flags in [&["--mtu=1400", "--docker"][..], &["--mtu=1400", "--docker"], &["--mtu=1400"]] {
        assert_eq!(create(flags).line(), id);
    }
    eventually("the peer has the flag", async || has_flag(two).then_some(())).await;
    near.reaches(&addresses(&far)).await;
}
