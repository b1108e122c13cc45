//! `docker network connect` and `disconnect`, and their effect inside the container.

use std::net::IpAddr;
use std::process::Command;

use weft_datapath::kernel::namespace::{Namespace, run_in};
use weft_tests::testbed::{Container, Docker, Engine, Shared, eventually};

/// The name and IPv4 address of each container interface that has one, except `lo`.
fn interfaces(container: &Container) -> Vec<(String, String)> {
    let shown = container.exec(&["ip", "-4", "-o", "addr"]);
    let found = shown.lines().filter_map(|line| {
        let words: Vec<&str> = line.split_whitespace().collect();
        Some((words.get(1)?.to_string(), words.get(3)?.split('/').next()?.to_owned()))
    });
    found.filter(|(name, _)| name != "lo").collect()
}

/// The interface of a container's default route.
fn default_interface(container: &Container) -> Option<String> {
    let routes = container.exec(&["ip", "route"]);
    let route = routes.lines().find(|line| line.starts_with("default"))?;
    Some(route.split(" dev ").nth(1)?.split(' ').next()?.to_owned())
}

fn interface_on(container: &Container, network: &str) -> (String, String) {
    let address = container.addresses(network)[0].to_string();
    let found = interfaces(container).into_iter().find(|(_, there)| *there == address);
    found.unwrap_or_else(|| panic!("no {address} in {}", container.exec(&["ip", "addr"])))
}

async fn reach_each_other(one: &Container, other: &Container, network: &str) {
    one.sandbox().reaches(&other.addresses(network)).await;
    other.sandbox().reaches(&one.addresses(network)).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn container_can_be_connected_and_disconnected_repeatedly() {
    let docker = Shared::docker().await;
    let [here, there] = [&docker.engines[0], &docker.engines[1]];
    for engine in [here, there] {
        engine.create_network("on-off", &[]);
    }
    let far = there.run(&["--network", "on-off"]);
    // Without `--network`, a container is on the engine's default bridge.
    let near = here.run(&[]);
    assert_eq!(default_interface(&near).as_deref(), Some("eth0"));
    for round in 0..4 {
        here.docker(&["network", "connect", "on-off", &near.id]).done();
        // The engine increments the interface number, as it does for its own networks.
        let name = format!("eth{}", round + 1);
        assert_eq!(interface_on(&near, "on-off").0, name, "round {round}");
        assert_eq!(default_interface(&near).as_deref(), Some("eth0"), "round {round}");
        reach_each_other(&near, &far, "on-off").await;
        here.docker(&["network", "disconnect", "on-off", &near.id]).done();
        assert_eq!(interfaces(&near).len(), 1, "round {round}");
        assert_eq!(default_interface(&near).as_deref(), Some("eth0"), "round {round}");
    }
    near.remove();
    far.remove();
    for engine in [here, there] {
        engine.remove_network("on-off");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn default_route_moves_to_docker_gwbridge_when_only_weft_is_left() {
    let docker = Shared::docker().await;
    let engine = &docker.engines[0];
    engine.create_network("alone", &[]);
    let container = engine.run(&[]);
    engine.docker(&["network", "connect", "alone", &container.id]).done();
    engine.docker(&["network", "disconnect", "bridge", &container.id]).done();
    let weft = interface_on(&container, "alone").0;
    let out = default_interface(&container).expect("a default route");
    assert_ne!(out, weft, "the default route uses docker_gwbridge");
    container.sandbox().reaches(&[docker.testbed.hosts[1].address()]).await;
    container.remove();
    engine.remove_network("alone");
}

/// Returns the word that follows `word` in `text`.
fn word_after(text: &str, word: &str) -> Option<String> {
    text.split_whitespace().skip_while(|there| *there != word).nth(1).map(str::to_owned)
}

/// The container's MAC address on a network.
fn mac(container: &Container, network: &str) -> String {
    let shown = container.exec(&["ip", "link", "show", &interface_on(container, network).0]);
    word_after(&shown, "link/ether").unwrap_or_else(|| panic!("no MAC in {shown}"))
}

/// The MAC address that the container's neighbour table has for `address`.
fn cached_mac(container: &Container, address: IpAddr) -> Option<String> {
    let address = address.to_string();
    let show = || Command::new("ip").args(["neighbour", "show", &address]).output();
    let namespace = Namespace::open(container.sandbox().path()).expect("its namespace");
    let shown = run_in(&namespace, show).expect("the namespace").expect("ip");
    word_after(&String::from_utf8_lossy(&shown.stdout), "lladdr")
}

/// Waits until the neighbour caches of `peers` have the container's new MAC address, without
/// sending any traffic.
async fn wait_for_mac(mac: &str, container: &Container, peers: &[&Container]) {
    for address in container.addresses("again") {
        for peer in peers {
            let what = format!("`{}` learns {mac} for {address}", peer.id);
            let learned = async || cached_mac(peer, address).filter(|there| there == mac);
            eventually(&what, learned).await;
        }
    }
}

fn has_network(engine: &Engine, name: &str) -> bool {
    let listed = engine.docker(&["network", "ls", "--format", "{{.Name}}"]);
    listed.stdout.lines().any(|line| line == name)
}

mod tier_long {
    use super::*;

    #[tokio::test(flavor = "multi_thread")]
    async fn a_container_on_two_weft_networks_reaches_the_peers_of_both() {
        let docker = Shared::docker().await;
        let [here, there] = [&docker.engines[1], &docker.engines[2]];
        let networks = ["both-a", "both-b"];
        for engine in [here, there] {
            for network in networks {
                engine.create_network(network, &["--ipv6"]);
            }
        }
        let middle = here.run(&["--network", networks[0]]);
        here.docker(&["network", "connect", networks[1], &middle.id]).done();
        let peers = networks.map(|network| there.run(&["--network", network]));
        for (peer, network) in peers.iter().zip(networks) {
            reach_each_other(&middle, peer, network).await;
        }
        let names = networks.map(|network| interface_on(&middle, network).0);
        assert_ne!(names[0], names[1]);
        // The networks stay isolated from each other; only a container on both reaches both.
        peers[0].sandbox().reaches_none_of(&peers[1].addresses(networks[1])).await;
        here.docker(&["restart", &middle.id]).done();
        for (peer, network) in peers.iter().zip(networks) {
            reach_each_other(&middle, peer, network).await;
        }
        here.docker(&["network", "disconnect", networks[0], &middle.id]).done();
        reach_each_other(&middle, &peers[1], networks[1]).await;
        for container in peers.iter().chain([&middle]) {
            container.remove();
        }
        for engine in [here, there] {
            for network in networks {
                engine.remove_network(network);
            }
        }
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn restarted_container_is_reachable_and_keeps_its_static_address() {
        let docker = Shared::docker().await;
        let [here, there] = [&docker.engines[0], &docker.engines[2]];
        for engine in [here, there] {
            let subnets = ["--ipv6", "--subnet", "10.71.0.0/24", "--subnet", "fd71::/64"];
            engine.create_network("again", &subnets);
        }
        let asked = ["--network", "again", "--ip", "10.71.0.77", "--ip6", "fd71::77"];
        let fixed = here.run(&asked);
        let free = here.run(&["--network", "again"]);
        let (near, far) = (here.run(&["--network", "again"]), there.run(&["--network", "again"]));
        for container in [&fixed, &free] {
            for peer in [&near, &far] {
                reach_each_other(container, peer, "again").await;
            }
            for _ in 0..2 {
                // A restart gives the container a new MAC address. Containers that recently
                // exchanged traffic with it have cached the old address, and must learn the new
                // one.
                let before = mac(container, "again");
                here.docker(&["restart", &container.id]).done();
                if container.id == fixed.id {
                    let now = mac(container, "again");
                    assert_ne!(before, now, "the test needs the MAC address to change");
                    wait_for_mac(&now, container, &[&near, &far]).await;
                }
                for peer in [&near, &far] {
                    reach_each_other(peer, container, "again").await;
                }
            }
        }
        let addresses = ["10.71.0.77", "fd71::77"].map(|text| text.parse::<IpAddr>().expect("one"));
        assert_eq!(fixed.addresses("again"), addresses);
        for container in [fixed, free, near, far] {
            container.remove();
        }
        for engine in [here, there] {
            engine.remove_network("again");
        }
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn prune_removes_only_unused_networks() {
        // Not the shared engines: prune would delete the networks of other tests.
        let own = Docker::cluster(2).await;
        for engine in &own.engines {
            engine.create_network("used", &[]);
            engine.create_network("spare", &[]);
        }
        let near = own.engines[0].run(&["--network", "used"]);
        let far = own.engines[1].run(&["--network", "used"]);
        for engine in &own.engines {
            engine.docker(&["network", "prune", "--force"]).done();
            assert!(has_network(engine, "used") && !has_network(engine, "spare"));
        }
        reach_each_other(&near, &far, "used").await;
        near.remove();
        far.remove();
        for engine in &own.engines {
            engine.docker(&["network", "prune", "--force"]).done();
            assert!(!has_network(engine, "used"));
        }
        own.nothing_is_left().await;
    }
}
