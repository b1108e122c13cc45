//! Endpoints that Weft hands over to a Docker engine. The container's end of the veth pair stays on
//! the host until the engine moves it into the container.

use weft_datapath::kernel::connection::Connection;
use weft_datapath::kernel::error::NetlinkError;
use weft_datapath::kernel::namespace::{Namespace, make_anonymous, make_pinned, unpin};
use weft_datapath::kernel::sandbox::{self, Interface};
use weft_datapath::kernel::{link, veth};
use weft_planner::op::{HandOver, KernelOp, Place};

use crate::bed::{Endpoint, Host, NETWORK, Testbed, Underlay, mac, net, sh, v4, v6};
use crate::wire::{is_silent, pings, udp_round_trip};

fn ensure(host: &Host, number: u8, hand_over: HandOver) -> KernelOp {
    let link = host.handed_link(number, hand_over);
    KernelOp::EnsureHanded { namespace: NETWORK.to_owned(), link }
}

/// Creates a host with the network, one attached endpoint, and a second endpoint whose veth is
/// still on the host, waiting for a Docker engine to move it into a container.
async fn waiting() -> (Testbed, Endpoint) {
    let mut bed = Testbed::new(1, Underlay::V4).await;
    let host = &mut bed.hosts[0];
    host.build().await;
    let neighbour = host.join(10).await;
    let op = ensure(host, 20, HandOver::First);
    host.apply(vec![op]).await;
    (bed, neighbour)
}

/// Acts as libnetwork: moves the link to a container, renames it, adds addresses and sets it up.
async fn take(host: &Host, number: u8) -> Namespace {
    take_into(host, number, make_anonymous().unwrap()).await
}

async fn take_into(host: &Host, number: u8, container: Namespace) -> Namespace {
    let mut outside = Connection::open(&host.namespace).await.unwrap();
    let wanted = Interface {
        ifname: "eth0".to_owned(),
        mac: None,
        mtu: None,
        addresses: vec![
            ipnetwork::IpNetwork::new(v4(host.number, number), 16).unwrap(),
            ipnetwork::IpNetwork::new(v6(host.number, number), 64).unwrap(),
        ],
        routes: Vec::new(),
    };
    let name = host.handed_link(number, HandOver::First).host_link;
    let from = (&mut outside, &host.namespace);
    sandbox::move_in(from, &name, &container, &wanted).await.unwrap();
    container
}

async fn in_host(host: &Host, name: &str) -> Option<link::Link> {
    let mut outside = Connection::open(&host.namespace).await.unwrap();
    link::find(&mut outside, name).await.unwrap()
}

async fn port_of(host: &Host) -> link::Link {
    let mut inside = Connection::open(&host.network()).await.unwrap();
    link::get(&mut inside, "p20").await.unwrap()
}

/// Compares the public attributes. The private ones include the operational state, which the kernel
/// updates up to a second after a change.
#[track_caller]
fn assert_unchanged(now: &link::Link, before: &link::Link) {
    let [now, before] = [now, before].map(|it| {
        let identity = (it.index, &it.name, &it.kind, it.peer, it.peer_namespace);
        (identity, it.mac, it.mtu, it.up, it.carrier, it.master, it.group)
    });
    assert_eq!(now, before);
}

#[tokio::test]
async fn waiting_link_has_mac_and_mtu_and_is_down() {
    let (bed, _) = waiting().await;
    let host = &bed.hosts[0];
    let wanted = host.handed_link(20, HandOver::First);
    let waits = in_host(host, &wanted.host_link).await.unwrap();
    assert_eq!((waits.mac, waits.mtu, waits.up), (Some(mac(1, 20)), host.mtu(), false));
    let port = port_of(host).await;
    assert!(port.up && !port.carrier);
}

#[tokio::test]
async fn container_is_reachable_after_the_engine_moves_the_link() {
    let (mut bed, neighbour) = waiting().await;
    let host = &mut bed.hosts[0];
    let container = take(host, 20).await;
    assert!(pings(&container, neighbour.v4) && pings(&container, neighbour.v6));
    assert!(pings(&neighbour.sandbox, v4(1, 20)) && pings(&neighbour.sandbox, v6(1, 20)));
    let observed = host.executor.observe().await.unwrap();
    assert!(observed.handed.is_empty());
    assert!(observed.namespaces[NETWORK].ports["p20"].carrier);
    assert!(observed.host_links.is_empty(), "it is not mistaken for an egress link");
}

#[tokio::test]
async fn ensure_is_idempotent_before_and_after_the_move() {
    let (mut bed, neighbour) = waiting().await;
    let host = &mut bed.hosts[0];
    let before = port_of(host).await;
    let ops = vec![ensure(host, 20, HandOver::First), ensure(host, 20, HandOver::Adopted)];
    host.apply(ops.clone()).await;
    assert_unchanged(&port_of(host).await, &before);
    let container = take(host, 20).await;
    let taken = port_of(host).await;
    host.apply(ops).await;
    assert_unchanged(&port_of(host).await, &taken);
    assert!(pings(&neighbour.sandbox, v4(1, 20)));
    drop(container);
}

#[tokio::test]
async fn an_mtu_change_reaches_running_and_starting_containers() {
    let mut bed = Testbed::new(1, Underlay::V4).await;
    let host = &mut bed.hosts[0];
    host.build().await;
    host.apply((20..24).map(|number| ensure(host, number, HandOver::First)).collect()).await;
    let mut containers = Vec::new();
    for number in 20..23 {
        let mounted = make_pinned(host.executor.pin_path(&format!("c{number}"))).unwrap();
        containers.push(take_into(host, number, mounted).await);
    }
    sh(&containers[2], "ip link set eth0 mtu 1300");
    for mtu in [1350, 8950] {
        for number in 20..24 {
            let mut link = host.handed_link(number, HandOver::Adopted);
            link.mtu = mtu;
            host.apply(vec![KernelOp::EnsureHanded { namespace: NETWORK.to_owned(), link }]).await;
        }
        for (container, expected) in containers.iter().zip([mtu, mtu, 1300]) {
            sh(container, &format!("ip link show eth0 | grep -q 'mtu {expected} '"));
        }
        let starting = host.handed_link(23, HandOver::Adopted).host_link;
        assert_eq!(in_host(host, &starting).await.unwrap().mtu, mtu);
        udp_round_trip(&containers[0], &containers[1], v4(1, 21), 20_000).unwrap();
    }
}

#[tokio::test]
async fn an_mtu_change_finds_a_container_whose_mount_point_has_been_reused() {
    let mut bed = Testbed::new(1, Underlay::V4).await;
    let host = &mut bed.hosts[0];
    host.build().await;
    host.apply(vec![ensure(host, 20, HandOver::First)]).await;
    let [first, second] = ["c1", "c2"].map(|name| host.executor.pin_path(name));
    let container = take_into(host, 20, make_pinned(&first).unwrap()).await;
    let mut set_mtu = async |mtu| {
        let mut link = host.handed_link(20, HandOver::Adopted);
        link.mtu = mtu;
        host.apply(vec![KernelOp::EnsureHanded { namespace: NETWORK.to_owned(), link }]).await;
        sh(&container, &format!("ip link show eth0 | grep -q 'mtu {mtu} '"));
    };
    set_mtu(1350).await;

    std::fs::write(&second, "").unwrap();
    let mut mount = std::process::Command::new("mount");
    assert!(mount.arg("--bind").args([&first, &second]).status().unwrap().success());
    unpin(&first).unwrap();
    let other = make_pinned(&first).unwrap();
    sh(&other, "ip link add eth0 type veth");
    set_mtu(1300).await;
    sh(&other, "ip link show eth0 | grep -q 'mtu 1500 '");
}

#[tokio::test]
async fn restarted_executor_adopts_the_links_unchanged() {
    let (mut bed, neighbour) = waiting().await;
    let host = &mut bed.hosts[0];
    let container = take(host, 20).await;
    let mut inside = Connection::open(&container).await.unwrap();
    let (far, port) = (link::get(&mut inside, "eth0").await.unwrap(), port_of(host).await);
    host.restart().await;
    let mut ops = host.network_ops();
    ops.push(ensure(host, 20, HandOver::Adopted));
    host.apply(ops).await;
    assert_unchanged(&link::get(&mut inside, "eth0").await.unwrap(), &far);
    assert_unchanged(&port_of(host).await, &port);
    assert!(pings(&neighbour.sandbox, v4(1, 20)));
}

#[tokio::test]
async fn down_or_detached_port_is_repaired() {
    let (mut bed, neighbour) = waiting().await;
    let host = &mut bed.hosts[0];
    let container = take(host, 20).await;
    let mut inside = Connection::open(&host.network()).await.unwrap();
    link::remove(&mut inside, "br0").await.unwrap();
    link::set_down(&mut inside, "p20").await.unwrap();
    let observed = host.executor.observe().await.unwrap();
    let port = &observed.namespaces[NETWORK].ports["p20"];
    assert!(!port.up && port.bridge.is_empty());
    host.build().await;
    let op = ensure(host, 20, HandOver::Adopted);
    host.apply(vec![op]).await;
    let mine = host.endpoint_link(10, &neighbour.sandbox);
    host.apply(vec![KernelOp::EnsureEndpoint { namespace: NETWORK.to_owned(), link: mine }]).await;
    assert!(pings(&container, neighbour.v4));
}

#[tokio::test]
async fn adoption_leaves_a_down_container_interface_down() {
    let (mut bed, _) = waiting().await;
    let host = &mut bed.hosts[0];
    let container = take(host, 20).await;
    let mut inside = Connection::open(&container).await.unwrap();
    link::set_down(&mut inside, "eth0").await.unwrap();
    let op = ensure(host, 20, HandOver::Adopted);
    host.apply(vec![op]).await;
    assert!(!link::get(&mut inside, "eth0").await.unwrap().up, "its container set it down");
}

#[tokio::test]
async fn adopting_a_deleted_link_fails_and_creates_nothing() {
    let (mut bed, _neighbour) = waiting().await;
    let host = &mut bed.hosts[0];
    drop(take(host, 20).await);
    let mut inside = Connection::open(&host.network()).await.unwrap();
    link::remove(&mut inside, "p20").await.unwrap();
    let op = ensure(host, 20, HandOver::Adopted);
    let failures = host.executor.apply(vec![op]).await;
    assert!(
        matches!(&failures[..], [(0, NetlinkError::HandedGone(port))] if port == "p20"),
        "{failures:?}"
    );
    let observed = host.executor.observe().await.unwrap();
    assert!(!observed.namespaces[NETWORK].ports.contains_key("p20"));
    assert!(observed.handed.is_empty());
    assert!(!host.executor.has_link(NETWORK, "p20").await.unwrap());
    assert!(host.executor.has_link(NETWORK, "p10").await.unwrap());
    assert!(!host.executor.has_link("nowhere", "p10").await.unwrap());
}

#[tokio::test]
async fn leave_deletes_the_container_interface() {
    let (mut bed, _) = waiting().await;
    let host = &mut bed.hosts[0];
    let container = take(host, 20).await;
    let place = Place::Network(NETWORK.to_owned());
    host.apply(vec![KernelOp::RemoveLink { place, name: "p20".to_owned() }]).await;
    let mut inside = Connection::open(&container).await.unwrap();
    assert!(link::find(&mut inside, "eth0").await.unwrap().is_none());
}

#[tokio::test]
async fn leftover_link_of_an_earlier_run_is_replaced() {
    let (mut bed, neighbour) = waiting().await;
    let host = &mut bed.hosts[0];
    let wanted = host.handed_link(20, HandOver::First);
    // Create a leftover veth pair with the wanted name. Its other end is in a namespace that is not
    // pinned to any file.
    let elsewhere = make_anonymous().unwrap();
    let mut outside = Connection::open(&host.namespace).await.unwrap();
    link::remove(&mut outside, &wanted.host_link).await.unwrap();
    let group = weft_datapath::kernel::endpoint::HANDED_GROUP;
    let left = veth::End { name: wanted.host_link.clone(), mac: None, group };
    veth::create(&mut outside, &left, &veth::End::named("p20"), &elsewhere, 1400).await.unwrap();
    let observed = host.executor.observe().await.unwrap();
    assert!(observed.handed.contains(&wanted.host_link), "the leftover is detected");
    let op = ensure(host, 20, HandOver::First);
    host.apply(vec![op]).await;
    let container = take(host, 20).await;
    assert!(pings(&container, neighbour.v4));
}

#[tokio::test]
async fn third_party_link_with_the_same_name_is_left_alone() {
    let mut bed = Testbed::new(1, Underlay::V4).await;
    let host = &mut bed.hosts[0];
    host.build().await;
    let wanted = host.handed_link(20, HandOver::First);
    let mut outside = Connection::open(&host.namespace).await.unwrap();
    let (near, far) = (veth::End::named(&wanted.host_link), veth::End::named("strange"));
    veth::create(&mut outside, &near, &far, &host.namespace, 1400).await.unwrap();
    let before = in_host(host, &wanted.host_link).await;
    assert!(host.executor.observe().await.unwrap().handed.is_empty());
    let op = ensure(host, 20, HandOver::First);
    let failures = host.executor.apply(vec![op]).await;
    assert!(matches!(failures[0].1, NetlinkError::WrongKind { .. }), "{failures:?}");
    assert_eq!(in_host(host, &wanted.host_link).await, before);
    assert!(host.executor.observe().await.unwrap().namespaces[NETWORK].ports.is_empty());
}

#[tokio::test]
async fn endpoint_is_unreachable_before_the_move() {
    let (_bed, neighbour) = waiting().await;
    assert!(is_silent(&neighbour.sandbox, v4(1, 20)));
    assert!(is_silent(&neighbour.sandbox, net("fd77::1:20/64").ip()));
}
