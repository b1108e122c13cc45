//! The differences of Docker Engine 29, which CI cannot install.

use std::net::{IpAddr, TcpListener, TcpStream};
use std::path::Path;
use std::process::Command;

use serde_json::{Value, json};
use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader};
use tokio::net::UnixListener;
use weft_datapath::kernel::namespace::run_in;
use weft_tests::callers::plugins;
use weft_tests::testbed::PATIENCE;

use super::engine::{Engine, NetworkSpec, Version};

/// Responses of engine 29.7.2 by request path, with its default settings and with
/// `DOCKER_MIN_API_VERSION=1.52`. The Swarm network `shop_default` was not allocated.
const RECORDED: &str = include_str!("engine_29.json");

/// Serves recorded responses on the engine's socket until the test ends.
fn replay(socket: &Path, responses: Value) {
    let listener = UnixListener::bind(socket).expect("a socket");
    tokio::spawn(async move {
        while let Ok((mut stream, _)) = listener.accept().await {
            let mut lines = BufReader::new(&mut stream).lines();
            let Ok(Some(request)) = lines.next_line().await else { continue };
            while lines.next_line().await.ok().flatten().is_some_and(|line| !line.is_empty()) {}
            let path = request.split(' ').nth(1).expect("a path");
            let Some(found) = responses.get(path) else { continue };
            let (status, body) = (&found["status"], found["body"].to_string());
            let (version, length) = (found["api-version"].as_str().expect("a version"), body.len());
            let response = format!(
                "HTTP/1.1 {status} \r\nApi-Version: {version}\r\n\
                 Content-Length: {length}\r\n\r\n{body}"
            );
            // The client may have disconnected.
            let _ = stream.write_all(response.as_bytes()).await;
        }
    });
}

#[tokio::test(flavor = "multi_thread")]
async fn a_swarm_network_keeps_its_name_and_cannot_evade_a_waiting_policy() {
    let (testbed, callers) = plugins(1, "global", "").await;
    let mut recorded: Value = serde_json::from_str(RECORDED).unwrap();
    std::fs::create_dir_all(testbed.path("h1/docker")).unwrap();
    let (host, socket) = (&testbed.hosts[0], testbed.path("h1/docker/docker.sock"));
    host.apply_policy("network: shop_default", &["--before-network"]).done();
    let data = json!([{"AddressSpace": "", "Gateway": "10.0.1.1/24", "Pool": "10.0.1.0/24"}]);
    let body = json!({"NetworkID": recorded["network"], "Options": {}, "IPv4Data": data});

    // The engine's socket is first missing, and then closes each connection.
    callers[0].refused("NetworkDriver.AllocateNetwork", body.clone(), &["is waiting"]);
    replay(&socket, json!({}));
    let reply = callers[0].post("NetworkDriver.AllocateNetwork", &body);
    assert!(reply.error().is_some_and(|error| error.contains("is waiting")), "{reply:?}");

    std::fs::remove_file(&socket).unwrap();
    replay(&socket, recorded["default"].take());
    callers[0].call("NetworkDriver.AllocateNetwork", body);
    host.weft(&["network", "inspect", "shop_default"]).done();
}

#[tokio::test]
async fn the_oldest_offered_api_version_is_used_if_no_tested_one_is_offered() {
    let directory = tempfile::tempdir().unwrap();
    let socket = directory.path().join("docker.sock");
    replay(&socket, serde_json::from_str::<Value>(RECORDED).unwrap()["from 1.52"].take());
    let engine = weft_agent_client::engine::Engine::connect(&socket).await.unwrap();
    assert!(engine.read::<Vec<serde_json::Value>>("/services").await.unwrap().is_empty());
}

/// Engine 29 repeats `ProgramExternalConnectivity` with all ports whenever another network takes or
/// returns one of the container's default routes.
#[tokio::test(flavor = "multi_thread")]
async fn ports_are_published_only_for_the_families_of_the_default_routes() {
    let (mut testbed, mut callers) = plugins(1, "local", "").await;
    testbed.add_host().await;
    let (host, client, sandbox) = (&testbed.hosts[0], &testbed.hosts[1], testbed.sandbox("web"));
    let mut engine = Engine::start(Version::V28, callers.remove(0));
    engine.sandbox = Some(sandbox.text().to_owned());
    let options = json!({"gateway": "weft"});
    let network = engine.create("dual", &NetworkSpec { v6: true, options, ..Default::default() });
    let endpoint = engine.run(&network, "", &Value::Null);

    let text = |value: &Value| value.as_str().unwrap().to_owned();
    let ip = |line: &str| {
        let ran = run_in(sandbox.namespace(), || Command::new("ip").args(line.split(' ')).status());
        assert!(ran.unwrap().unwrap().success(), "{line}");
    };
    let link = text(&endpoint.joined["InterfaceName"]["SrcName"]);
    host.run("ip", &["link", "set", &link, "netns", sandbox.text()]);
    ip(&format!("link set {link} up"));
    ip(&format!("address add {} dev {link}", text(&endpoint.addresses[0])));
    ip(&format!("address add {} dev {link} nodad", text(&endpoint.addresses[1])));
    ip("link add front up type bridge");
    let _server = run_in(sandbox.namespace(), || TcpListener::bind("[::]:80").unwrap()).unwrap();
    let connect = |to: IpAddr| {
        let connect = || TcpStream::connect_timeout(&(to, 8080).into(), PATIENCE);
        run_in(&client.namespace, connect).unwrap().unwrap();
    };

    let [v4, v6] = host.addresses();
    for (family, taken, kept) in [("-4", v4, v6), ("-6", v6, v4)] {
        for gateway in ["Gateway", "GatewayIPv6"] {
            ip(&format!("route replace default via {}", text(&endpoint.joined[gateway])));
        }
        engine.program_external(&endpoint);
        connect(taken);
        ip(&format!("{family} route replace default dev front"));
        engine.program_external(&endpoint);
        let bound = run_in(&host.namespace, || TcpListener::bind((taken, 8080))).unwrap();
        let _proxy = bound.expect("the other network's driver can bind the port");
        connect(kept);
    }
}
