//! Addresses that clients keep: those of restarted containers, and of declared services.

use std::io::{ErrorKind, Read, Write};
use std::net::{SocketAddr, UdpSocket};

use serde_json::json;
use weft_datapath::kernel::namespace::Namespace;
use weft_tests::testbed::lookup::resolve;
use weft_tests::testbed::policy::{Sink, send};
use weft_tests::testbed::reporter::{self, Reporter};
use weft_tests::testbed::{Docker, IMAGE, PATIENCE, Shared, bind_in, eventually};

use super::compose::{container, down, project, up};

#[tokio::test(flavor = "multi_thread")]
async fn a_declared_service_has_one_address_before_and_after_its_backends() {
    let docker = Shared::docker().await;
    let engines = [&docker.engines[0], &docker.engines[1]];
    engines.iter().for_each(|engine| engine.create_network("declared", &[]));
    let backend = ["--network=declared", "--network-alias=web", "--label=weft.service=web:80"];
    let first = engines[0].run(&backend);
    let client = engines[0].run(&["--network=declared"]);
    let (inside, first_inside) = (client.sandbox(), first.sandbox());
    let vip = resolve(inside.namespace(), "web").expect("an address");
    let own = first.addresses("declared")[0];
    assert_ne!(vip, own, "the first answer precedes the backend's listener");
    assert_eq!(resolve(first_inside.namespace(), "web"), Some(own), "for its own health check");
    let server = Reporter::start(first_inside.namespace(), "first", 80);
    assert_eq!(reporter::reaches(inside.namespace(), (vip, 80).into()).await.server, "first");

    drop((server, first_inside));
    first.remove();
    let has_no_tasks = async || resolve(inside.namespace(), "tasks.web").is_none().then_some(());
    eventually("the backend is gone", has_no_tasks).await;
    assert_eq!(resolve(inside.namespace(), "web"), Some(vip));
    let second = engines[1].run(&backend);
    let server = Reporter::start(second.sandbox().namespace(), "second", 80);
    assert_eq!(reporter::reaches(inside.namespace(), (vip, 80).into()).await.server, "second");
    drop((server, inside));
    [second, client].iter().for_each(|one| one.remove());
    engines.iter().for_each(|engine| engine.remove_network("declared"));
}

fn udp_socket(namespace: &Namespace, port: u16) -> UdpSocket {
    let socket = bind_in(namespace, || UdpSocket::bind(("0.0.0.0", port)));
    socket.set_read_timeout(Some(PATIENCE)).expect("a socket option");
    socket
}

/// Sends a datagram to a server, and returns the source address that the server sees.
fn source_at(client: &UdpSocket, server: &UdpSocket, to: SocketAddr) -> SocketAddr {
    client.send_to(b"request", to).expect("a route");
    server.recv_from(&mut [0; 16]).expect("the request").1
}

#[tokio::test(flavor = "multi_thread")]
async fn a_reused_address_passes_on_no_identity_or_connection() {
    const POLICY: &str = "network: blue\nisolate: {ingress: name:peer}\n\
        allow: [{from: label:role=web, to: name:peer}]\n\
        deny: [{from: all, to: name:new, ports: [80]}]";
    let docker = Docker::cluster(2).await;
    docker.engines.iter().for_each(|it| it.create_network("blue", &["-o", "gateway=weft"]));
    let (engine, other_host) = (&docker.engines[0], &docker.testbed.hosts[1]);
    other_host.enforce(POLICY);
    let backend =
        ["--network=blue", "--network-alias=web", "-l", "role=web", "-l", "weft.publish=8080:80"];
    let peer = docker.engines[1].run(&["--network=blue", "--name=peer"]);
    let (to_peer, peer) = (SocketAddr::new(peer.addresses("blue")[0], 53), peer.sandbox());
    let mut sink = Sink::on(peer.namespace(), 53);
    let old = engine.run(&backend);
    let (address, inside) = (old.addresses("blue"), old.sandbox());

    let _server = Reporter::start(inside.namespace(), "old", 80);
    let vip = eventually("`web` resolves", async || resolve(peer.namespace(), "web")).await;
    let mut streams = Vec::new();
    for (from, to) in
        [(peer.namespace(), (vip, 80)), (&other_host.namespace, (other_host.address(), 8080))]
    {
        reporter::reaches(from, to.into()).await;
        let stream = reporter::open(from, 0, to.into(), PATIENCE).expect("a connection");
        reporter::report_of(&stream).expect("a report");
        streams.push(stream);
    }
    let socket = udp_socket(inside.namespace(), 5000);
    socket.send_to(b"old", to_peer).expect("a route");
    sink.receives("old", 1).await;
    let outside = udp_socket(&other_host.namespace, 5001);
    let to_outside = SocketAddr::new(other_host.address(), 5001);
    let old_flow = source_at(&socket, &outside, to_outside);
    // The second backend keeps the port published.
    let allowed = engine.run(&backend).sandbox();
    let _other_server = Reporter::start(allowed.namespace(), "allowed", 80);

    old.remove();
    let new = engine.run(&["--network=blue", "--name=new"]);
    assert_eq!(new.addresses("blue"), address);
    let inside = new.sandbox();
    let [socket, own] = [5000, 5002].map(|port| udp_socket(inside.namespace(), port));
    let own_flow = source_at(&own, &outside, to_outside);
    for flow in [old_flow, own_flow] {
        outside.send_to(b"reply", flow).expect("a route");
    }
    own.recv(&mut [0; 16]).expect("the reply to its own flow");
    socket.set_nonblocking(true).expect("a socket option");
    assert!(socket.recv(&mut [0; 16]).is_err(), "the predecessor's reply arrived");

    // Both containers have been identified once their names resolve on the peer's host.
    eventually("`new` resolves", async || resolve(peer.namespace(), "new")).await;
    socket.send_to(b"new", to_peer).expect("a route");
    send(allowed.namespace(), to_peer, "allowed");
    sink.receives("allowed", 1).await;
    assert_eq!(sink.count("new"), 0);
    // The policy would drop the segments silently if they went to the new container.
    for mut stream in streams {
        let result = stream.write_all(b"more").and_then(|()| stream.read(&mut [0; 16]));
        assert_eq!(result.map_err(|it| it.kind()), Err(ErrorKind::ConnectionReset), "{stream:?}");
    }
}

mod tier_long {
    use super::*;

    #[tokio::test(flavor = "multi_thread")]
    async fn compose_keeps_a_containers_addresses() {
        let docker = Shared::docker().await;
        let engines = [&docker.engines[0], &docker.engines[1]];
        engines.iter().for_each(|engine| engine.create_network("constant", &["--ipv6"]));
        let file = json!({
            "version": "3.7",
            "services": {"app": {"image": IMAGE}, "proxy": {"image": IMAGE}},
            "networks": {"default": {"external": true, "name": "constant"}},
        });
        let directory = project(&docker, 1, "constant", &file.to_string());
        up(&docker, 1, &directory);
        let addresses = container(&docker, 1, &directory, "app").addresses("constant");
        let clients =
            [container(&docker, 1, &directory, "proxy"), engines[0].run(&["--network=constant"])];
        for command in
            [&["start", "app"][..], &["restart", "app"], &["up", "-d", "--force-recreate", "app"]]
        {
            engines[1].cli.compose(&directory, command).done();
            assert_eq!(container(&docker, 1, &directory, "app").addresses("constant"), addresses);
            for client in &clients {
                client.sandbox().reaches(&addresses).await;
            }
        }
        clients[1].remove();
        down(&docker, 1, &directory);
        engines.iter().for_each(|engine| engine.remove_network("constant"));
    }
}
