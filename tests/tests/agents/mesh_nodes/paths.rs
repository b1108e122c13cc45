//! Relays and direct paths between hosts behind NAT (ADR 102). The simulator tests their timing.

use std::io::{Read, Write};
use std::net::TcpStream;

use nix::sys::signal::Signal;
use serde_json::Value;
use weft_datapath::kernel::connection::Connection;
use weft_datapath::kernel::namespace::run_in;
use weft_datapath::kernel::{address, link, route};
use weft_tests::testbed::{
    Capture, Fault, Host, Internet, Nat, Site, Testbed, eventually, kernel_has_wireguard,
};

use super::fixture::{Container, cluster, connect, found, has_silent_doctor, home, start};

/// Waits until `weft members --json` shows a path to `peer` with this value, and returns the path.
pub(super) async fn has_path(
    host: &Host,
    peer: &str,
    (field, value): (&str, impl Into<Value>),
) -> Value {
    let value = value.into();
    eventually(&format!("the path from {} to {peer} has {field} {value}", host.name), async || {
        let members: Vec<Value> = host.weft(&["members", "--json"]).json();
        let path = members.into_iter().find(|member| member["name"] == peer)?["path"].take();
        (path[field] == value).then_some(path)
    })
    .await
}

/// Restarts an agent with metrics, and returns the bytes that it has forwarded from `peer`.
async fn forwarded_bytes(host: &mut Host, peer: &str) -> u64 {
    let address = format!("{}:9750", host.address());
    host.start(&["--metrics", &address]);
    let scrape = || {
        let (mut stream, mut page) = (TcpStream::connect(&address).ok()?, String::new());
        stream.write_all(b"GET /metrics HTTP/1.0\r\n\r\n").ok()?;
        stream.read_to_string(&mut page).ok()?;
        let name = format!("weft_relay_forwarded_bytes_total{{peer=\"{peer}\"}} ");
        page.lines().find_map(|line| line.strip_prefix(&name)?.parse().ok())
    };
    eventually("the metric exists", async || run_in(&host.namespace, scrape).unwrap()).await
}

/// Lists the links, addresses and routes of the WireGuard namespace, apart from the loopback's.
async fn namespace_objects(testbed: &Testbed, host: usize) -> (usize, Vec<String>) {
    let mut inside = Connection::open(&testbed.hosts[host].wireguard_namespace()).await.unwrap();
    let addresses = address::list(&mut inside).await.unwrap().into_iter().map(|(_, it)| it);
    let routes = route::list(&mut inside).await.unwrap().into_iter().map(|it| it.route.to);
    let all = addresses.chain(routes).filter(|it| it.is_ipv4() && !it.ip().is_loopback());
    (link::list(&mut inside).await.unwrap().len(), all.map(|it| it.to_string()).collect())
}

mod tier_ci {
    use super::*;

    #[tokio::test(flavor = "multi_thread")]
    async fn a_relay_forwards_only_ciphertext_and_needs_no_agent() {
        let (mut testbed, internet) = cluster(&[Site::public(), home(), home()]).await;
        let capture = Capture::on(&testbed.hosts[0].wireguard_namespace());
        let [one, other] = connect(&testbed, [1, 2], "web").await;
        let path = has_path(&testbed.hosts[1], "h3", ("relay", "h1")).await;
        assert_eq!((&path["kind"], &path["mtu"]), (&"relay".into(), &1326.into()));
        let table = testbed.hosts[1].weft(&["members"]);
        assert!(table.stdout.contains("relay h1"), "{table:?}");
        assert!(table.stderr.contains("no direct path to `h3`"), "{table:?}");
        has_silent_doctor(&testbed.hosts[1]).await;
        let trace = testbed.hosts[1].weft(&["trace", "web-a", "web-b", "--json"]);
        assert!(trace.code == 0 && trace.stdout.contains("path_relayed"), "{trace:?}");
        testbed.hosts[1].weft(&["ping", "h3"]).done();
        testbed.hosts[0].weft(&["leave"]).fails(1, "only working relay between `h2` and `h3`");

        testbed.hosts[0].kill();
        other.exchanges_with(&one).await;
        let captured = capture.end();
        assert!(captured.bytes > 4 << 20 && captured.labels.is_empty(), "{captured:?}");
        assert!(forwarded_bytes(&mut testbed.hosts[0], "h2").await > 2 << 20);

        internet.set_faults(&[Fault::Down(0)]);
        testbed.hosts[1].finds("path h3", "no reply through `h1`").await;
        has_path(&testbed.hosts[1], "h3", ("kind", "none")).await;
        internet.set_faults(&[]);
        one.exchanges_with(&other).await;
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn hosts_find_a_direct_path_through_their_nats_and_fall_back_to_the_relay() {
        let site = Site::behind(Nat::PortPreserving);
        let (testbed, internet) = cluster(&[Site::public(), site, site]).await;
        let [one, other] = connect(&testbed, [1, 2], "web").await;
        let endpoint = format!("{}:7951", internet.public_address(2));
        has_path(&testbed.hosts[1], "h3", ("endpoint", endpoint)).await;
        has_path(&testbed.hosts[2], "h2", ("kind", "direct")).await;
        // The containers still have the relayed path's MTU in their route caches.
        testbed.hosts[1].weft(&["trace", "web-a", "web-b"]).done();
        internet.set_faults(&[Fault::Down(0)]);
        one.exchanges_with(&other).await;

        internet.set_faults(&[Fault::Between(1, 2)]);
        has_path(&testbed.hosts[1], "h3", ("relay", "h1")).await;
        one.exchanges_with(&other).await;
    }
}

mod tier_long {
    use super::*;

    #[tokio::test(flavor = "multi_thread")]
    async fn a_relay_stays_while_neither_end_of_a_pair_responds() {
        let (mut testbed, _internet) = cluster(&[Site::public(), home(), home()]).await;
        let [one, other] = connect(&testbed, [1, 2], "web").await;
        testbed.hosts[1..].iter_mut().for_each(|host| host.freeze());
        testbed.hosts[0].weft(&["leave"]).fails(1, "may need this node as their relay");
        one.exchanges_with(&other).await;
        testbed.hosts[1..].iter_mut().for_each(|host| host.thaw());
    }

    /// Records the destination and the source port of the next WireGuard handshake.
    const FIRST_HANDSHAKE: &str = "table ip watch {
        set first { type ipv4_addr . inet_service; size 1; flags dynamic; }
        chain out { type filter hook output priority 0
            meta l4proto udp @th,64,32 0x01000000 add @first { ip daddr . udp sport }; }; }";

    /// WireGuard repeats a lost handshake only after 5 s.
    #[tokio::test(flavor = "multi_thread")]
    async fn a_replaced_device_addresses_its_first_handshake_correctly() {
        let (testbed, internet) = cluster(&[Site::public(), home()]).await;
        let [one, other] = connect(&testbed, [0, 1], "web").await;
        has_path(&testbed.hosts[0], "h2", ("kind", "direct")).await;
        for (host, peer) in [(&testbed.hosts[0], 1), (&testbed.hosts[1], 0)] {
            host.nft(FIRST_HANDSHAKE).done();
            let (namespace, device) = (host.wireguard_namespace(), host.wireguard_device().await);
            link::remove(&mut Connection::open(&namespace).await.unwrap(), &device).await.unwrap();
            one.exchanges_with(&other).await;
            let first = host.nft("list set ip watch first").stdout;
            let expected = format!("{} . 7951", internet.public_address(peer));
            assert!(first.contains(&expected), "{}: {first}", host.name);
        }
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_relayed_pair_outlasts_hanging_wireguard_go_processes() {
        let (testbed, _internet) = cluster(&[Site::public(), home(), home()]).await;
        let [one, other] = connect(&testbed, [1, 2], "web").await;
        let hanging = testbed.hosts[1].wireguard_go();
        testbed.hosts[1].signal_wireguard_go(Signal::SIGSTOP);
        for pid in hanging {
            let is_gone = async || (!testbed.hosts[1].wireguard_go().contains(&pid)).then_some(());
            eventually("the process has ended", is_gone).await;
        }
        one.exchanges_with(&other).await;
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn no_agents_restart_loses_a_packet_on_a_direct_or_a_relayed_path() {
        let (mut testbed, _internet) = cluster(&[Site::public(), home(), home()]).await;
        let [one, other] = connect(&testbed, [1, 2], "web").await;
        let public = Container::on(&testbed, 0, "db").await;
        one.exchanges_with(&public).await;
        let streams = [other.address, public.address].map(|to| one.sandbox.stream_to(to));
        for end in [Host::stop, Host::kill] {
            for (host, peer) in [(0, "h2"), (1, "h3"), (2, "h2")] {
                end(&mut testbed.hosts[host]);
                start(&mut testbed.hosts[host]).await;
                let mtu = if host == 0 { 1390 } else { 1326 };
                has_path(&testbed.hosts[host], peer, ("mtu", mtu)).await;
            }
        }
        for stream in streams {
            stream.lost_nothing().await;
        }
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_second_relay_takes_over_and_the_mtu_follows_the_path() {
        let sites = [Site::public(), Site::public(), home(), home()];
        let (testbed, internet) = cluster(&sites).await;
        let [one, other] = connect(&testbed, [2, 3], "web").await;
        let path = has_path(&testbed.hosts[2], "h4", ("kind", "relay")).await;
        let (failed, remaining) = if path["relay"] == "h1" { (0, "h2") } else { (1, "h1") };
        internet.set_faults(&[Fault::Down(failed)]);
        has_path(&testbed.hosts[2], "h4", ("relay", remaining)).await;
        one.exchanges_with(&other).await;

        internet.set_faults(&[Fault::Mtu(3, 1400)]);
        has_path(&testbed.hosts[2], "h4", ("mtu", 1198)).await;
        has_path(&testbed.hosts[3], "h3", ("mtu", 1198)).await;
        one.exchanges_with(&other).await;
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_relayed_pair_follows_key_rotations_restarts_and_evictions() {
        let (testbed, _internet) = cluster(&[Site::public(), home(), home()]).await;
        let [one, other] = connect(&testbed, [1, 2], "web").await;
        testbed.hosts[0].weft(&["key", "rotate"]).done();
        // New devices need new handshakes, which succeed only if both ends have the new key.
        if !kernel_has_wireguard() {
            testbed.hosts[2].signal_wireguard_go(Signal::SIGKILL);
        }
        one.exchanges_with(&other).await;
        testbed.settled().await;
        testbed.hosts[0].weft(&["evict", "h3", "--force"]).done();
        other.sandbox.reaches_none_of(&[one.address]).await;
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn the_last_mesh_nodes_departure_restores_the_direct_nodes_namespaces() {
        let (mut testbed, _internet) =
            Internet::build(&[Site::public(), Site::public(), home()]).await;
        found(&mut testbed).await;
        testbed.invite_and_join(0, 1, &[]).done();
        let [one, other] = connect(&testbed, [0, 1], "web").await;
        let before = namespace_objects(&testbed, 0).await;
        testbed.invite_and_join(0, 2, &["--mesh"]).done();
        has_path(&testbed.hosts[0], "h3", ("kind", "direct")).await;
        assert_ne!(namespace_objects(&testbed, 0).await, before);
        testbed.hosts[2].weft(&["leave"]).done();
        let is_restored = async || (namespace_objects(&testbed, 0).await == before).then_some(());
        eventually("the namespace is as before", is_restored).await;
        one.exchanges_with(&other).await;
    }
}
