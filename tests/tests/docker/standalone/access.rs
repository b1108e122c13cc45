//! Services that Compose labels publish, and networks that are exposed to a host.

use std::io::ErrorKind;
use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;

use serde_json::{Value, json};
use weft_api::control::ServiceQuery;
use weft_datapath::kernel::namespace::Namespace;
use weft_tests::testbed::reporter::{self, ATTEMPT, Reporter};
use weft_tests::testbed::{Container, Docker, Host, IMAGE, PATIENCE, eventually};

use super::compose::{container, down, project, up};

const NETWORK: &str = "shop";
const NODES: usize = 3;
const PORT: u16 = 80;
/// The port for testing access from a host that ran `weft expose`. It is not published, because
/// replies from a published UDP port match a separate routing rule, which could hide a failure.
const UNPUBLISHED_PORT: u16 = 81;
const PUBLISHED: u16 = 8080;
const VIRTUAL_IP: &str = "10.93.0.200";
const FRAGMENTED_BYTES: usize = 5000;

/// Starts a cluster of `NODES` hosts with Docker engines, and adds a last host outside the cluster.
async fn cluster() -> Docker {
    let mut docker = Docker::cluster(NODES).await;
    docker.testbed.add_host().await;
    docker
}

/// Starts a project with a dual-stack network. `services` maps each name to its labels.
fn start(docker: &Docker, engine: usize, gateway: Option<&str>, services: &Value) -> PathBuf {
    let subnets = json!([{"subnet": "10.93.0.0/24"}, {"subnet": "fd93::/64"}]);
    let mut file = json!({"networks": {"default": {
        "driver": "weft",
        "driver_opts": {"network": NETWORK},
        "enable_ipv6": true,
        "ipam": {"driver": "weft", "config": subnets},
    }}});
    if let Some(gateway) = gateway {
        file["networks"]["default"]["driver_opts"]["gateway"] = json!(gateway);
    }
    for (name, labels) in services.as_object().expect("a map") {
        file["services"][name] = json!({"image": IMAGE, "labels": labels});
    }
    let directory = project(docker, engine, NETWORK, &file.to_string());
    up(docker, engine, &directory);
    directory
}

/// Connects until this backend responds, and returns the client address that it sees.
async fn reaches_backend(from: &Namespace, to: SocketAddr, backend: &str) -> IpAddr {
    let connect = async || reporter::tcp(from, to, ATTEMPT).ok().filter(|r| r.server == backend);
    eventually(&format!("{backend} accepts at {to}"), connect).await.client
}

/// Waits until a backend responds over TCP and UDP, and checks that it sees the client's address.
async fn assert_reaches(client: &Host, to: SocketAddr, backend: &str) {
    let own = client.addresses()[usize::from(to.is_ipv6())];
    assert_eq!(reaches_backend(&client.namespace, to, backend).await, own, "TCP to {to}");
    for bytes in [10, FRAGMENTED_BYTES] {
        let what = format!("{backend} returns {bytes} bytes at {to}");
        let report = eventually(&what, async || {
            let socket = reporter::udp_socket(&client.namespace, to);
            reporter::udp(&socket, bytes, ATTEMPT).ok().filter(|report| report.server == backend)
        });
        assert_eq!(report.await.client, own, "UDP to {to}");
    }
}

fn is_refused(client: &Host, to: SocketAddr) -> bool {
    let error = reporter::tcp(&client.namespace, to, ATTEMPT).err();
    error.is_some_and(|error| error.kind() == ErrorKind::ConnectionRefused)
}

/// A port on both addresses of every node.
fn on_all_nodes(docker: &Docker, port: u16) -> Vec<SocketAddr> {
    let addresses = docker.testbed.hosts[..NODES].iter().flat_map(Host::addresses);
    addresses.map(|address| (address, port).into()).collect()
}

/// The project runs on the second and third node. The first node has no container.
async fn publish_expose_and_remove(gateway: Option<&str>) {
    let mut docker = cluster().await;
    let (first, outside) = (&docker.testbed.hosts[0], &docker.testbed.hosts[NODES]);
    let services = json!({"web": {
        "weft.service": "web:80",
        "weft.service.ip": VIRTUAL_IP,
        "weft.publish": "8080:80,8080:80/udp",
    }});
    let mut backends = Vec::from([1, 2].map(|engine| {
        let directory = start(&docker, engine, gateway, &services);
        let (web, name) = (container(&docker, engine, &directory, "web"), format!("web{engine}"));
        let is_weft = web.exec(&["ip", "route"]).contains("default via 10.93.0.1 ");
        assert_eq!(is_weft, gateway == Some("weft"), "the container's default route");
        let listen = |port| Reporter::start(web.sandbox().namespace(), &name, port);
        let servers = [PORT, UNPUBLISHED_PORT].map(listen);
        (engine, directory, name, web.addresses("shop_default"), servers)
    }));
    let network = first.client.network(NETWORK, weft_agent_daemon::control::Detail::Plain).await;
    let ports = on_all_nodes(&docker, PUBLISHED);
    for (_, _, name, ..) in &backends {
        for to in &ports {
            assert_reaches(outside, *to, name).await;
        }
    }

    // Containers can connect to the published port too, on their own host and on other hosts.
    let client = container(&docker, 1, &backends[0].1, "web").sandbox();
    for to in ports.iter().filter(|to| to.is_ipv4()) {
        for (_, _, name, ..) in &backends {
            let seen = reaches_backend(client.namespace(), *to, name).await;
            let own_host = docker.testbed.hosts[1].address();
            assert_eq!(seen, own_host, "{name} through {to}");
        }
    }
    drop(client);

    let service = first.client.services(&ServiceQuery::default()).await.expect("services").items;
    assert_eq!(service[0].addresses[0], VIRTUAL_IP.parse::<IpAddr>().expect("an address"));
    for host in &docker.testbed.hosts[..2] {
        host.weft(&["expose", NETWORK]).done();
        for (_, _, name, addresses, _) in &backends {
            for address in addresses.iter().chain(&service[0].addresses) {
                assert_reaches(host, (*address, UNPUBLISHED_PORT).into(), name).await;
            }
        }
        host.weft(&["unexpose", NETWORK]).done();
    }

    // The first container caused the port to be published. The port must stay published after that
    // container is removed.
    let (engine, directory, .., servers) = backends.remove(0);
    drop(servers);
    down(&docker, engine, &directory);
    let (engine, directory, name, _, servers) = backends.remove(0);
    for to in &ports {
        assert_reaches(outside, *to, &name).await;
    }
    drop(servers);
    down(&docker, engine, &directory);
    for to in ports {
        eventually(&format!("{to} is closed"), async || is_refused(outside, to).then_some(()))
            .await;
    }
    docker.testbed.hosts.truncate(NODES);
    docker.nothing_is_left_of(&network.expect("the network")).await;
    docker.nothing_is_left().await;
}

/// Starts a container on the first host, in a network that the last host exposes.
async fn exposed(hosts: usize, flags: &[&str]) -> (Docker, Container) {
    let docker = Docker::cluster(hosts).await;
    docker.engines[0].create_network("blue", &[]);
    let web = docker.engines[0].run(&[&["--network=blue", "--name=web"], flags].concat());
    docker.testbed.hosts[hosts - 1].weft(&["expose", "blue"]).done();
    (docker, web)
}

mod tier_long {
    use super::*;

    #[tokio::test(flavor = "multi_thread")]
    async fn published_and_exposed_containers_see_the_client_with_the_engines_gateway() {
        publish_expose_and_remove(None).await;
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn published_and_exposed_containers_see_the_client_with_wefts_gateway() {
        publish_expose_and_remove(Some("weft")).await;
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn invalid_labels_are_reported_and_open_no_port() {
        let docker = cluster().await;
        let (host, outside) = (&docker.testbed.hosts[1], &docker.testbed.hosts[NODES]);
        let services = json!({
            "valid": {"weft.service": "valid", "weft.publish": "8080:80"},
            "port": {"weft.service": "port", "weft.publish": "8081:80,8082:http"},
            "typo": {"weft.service": "typo", "weft.publish": "8083:80", "weft.publish.form": "::/0"},
            "unnamed": {"weft.service": "other", "weft.publish": "8084:80"},
        });
        let directory = start(&docker, 1, None, &services);
        let _servers = ["valid", "port", "typo", "unnamed"].map(|name| {
            Reporter::start(
                container(&docker, 1, &directory, name).sandbox().namespace(),
                name,
                PORT,
            )
        });
        for reason in
            ["`http` is not a port", "`weft.publish.form` is unknown", "lacks the service's name"]
        {
            eventually(&format!("an event contains {reason}"), async || {
                let events = host.weft(&["events", "--network", NETWORK]).stdout;
                let mut unusable =
                    events.lines().filter(|line| line.contains("label `weft.publish"));
                unusable.any(|line| line.contains(reason)).then_some(())
            })
            .await;
        }
        for to in on_all_nodes(&docker, PUBLISHED) {
            reporter::reaches(&outside.namespace, to).await;
        }
        for to in (8081..=8084).flat_map(|port| on_all_nodes(&docker, port)) {
            let error = reporter::tcp(&outside.namespace, to, PATIENCE).unwrap_err();
            assert_eq!(error.kind(), ErrorKind::ConnectionRefused, "{to}");
        }
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn an_exposing_host_still_gets_replies_from_dockers_udp_ports() {
        let (docker, web) = exposed(2, &["-p=8080:80/udp", "-p=127.0.0.1:8081:81/udp"]).await;
        let _servers =
            [79, 80, 81].map(|port| Reporter::start(web.sandbox().namespace(), "web", port));
        for client in docker.testbed.hosts.iter().rev() {
            client.weft(&["expose", "blue"]).done();
            for port in [79, 81] {
                assert_reaches(client, (web.addresses("blue")[0], port).into(), "web").await;
            }
            let to = (docker.testbed.hosts[0].address(), PUBLISHED).into();
            let socket = reporter::udp_socket(&client.namespace, to);
            reporter::udp(&socket, 10, PATIENCE).expect("a reply from Docker's port");
        }
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_disconnected_container_keeps_no_routing_rules() {
        let (docker, web) = exposed(1, &[]).await;
        let has_rules = async |count: usize| {
            let has = async || (web.exec(&["ip", "rule"]).lines().count() == count).then_some(());
            eventually(&format!("the container has {count} routing rules"), has).await;
        };
        has_rules(6).await;
        for (verb, count) in [("disconnect", 3), ("connect", 6)] {
            docker.engines[0].docker(&["network", verb, "blue", "web"]).done();
            has_rules(count).await;
        }
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_client_on_a_user_defined_bridge_has_its_nodes_address() {
        let (docker, web) = exposed(1, &["--label=weft.publish=8080:80"]).await;
        let _server = Reporter::start(web.sandbox().namespace(), "web", PORT);
        let (engine, node) = (&docker.engines[0], docker.testbed.hosts[0].address());
        engine.docker(&["network", "create", "own"]).done();
        let client = engine.run(&["--network=own"]).sandbox();
        eventually("the backend sees the node's address", async || {
            let seen = reaches_backend(client.namespace(), (node, PUBLISHED).into(), "web").await;
            (seen == node).then_some(())
        })
        .await;
    }
}
