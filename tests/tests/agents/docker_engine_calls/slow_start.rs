//! An overloaded engine that takes minutes to move an interface into its container.

use std::time::Duration;

use serde_json::Value;
use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader};
use tokio::net::{UnixListener, UnixStream};
use tokio::task::JoinSet;
use weft_tests::callers::plugins;
use weft_tests::testbed::eventually;

use super::engine::{Engine, NetworkSpec, Version};

/// Longer than the agent waits for an engine that it cannot follow, and than two further scans.
const START_TIME: Duration = Duration::from_secs(75);

/// Serves the API of an engine without running containers. Aborting it closes all connections.
async fn serve(listener: UnixListener) {
    let mut connections = JoinSet::new();
    while let Ok((stream, _)) = listener.accept().await {
        connections.spawn(answer(stream));
    }
}

async fn answer(mut stream: UnixStream) -> Option<()> {
    let (reader, mut writer) = stream.split();
    let mut lines = BufReader::new(reader).lines();
    loop {
        let request = lines.next_line().await.ok()??;
        while !lines.next_line().await.ok()??.is_empty() {}
        let response = match request.split([' ', '?']).nth(1)? {
            "/events" => "HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n",
            "/info" => "HTTP/1.1 200 OK\r\nContent-Length: 12\r\n\r\n{\"Swarm\":{}}",
            _ => "HTTP/1.1 200 OK\r\nContent-Length: 2\r\n\r\n[]",
        };
        writer.write_all(response.as_bytes()).await.ok()?;
    }
}

mod tier_long {
    use super::*;

    #[tokio::test(flavor = "multi_thread")]
    async fn an_interface_waits_for_a_slow_engine_until_the_engine_exits() {
        let (testbed, mut callers) = plugins(1, "local", "").await;
        std::fs::create_dir_all(testbed.path("h1/docker")).unwrap();
        let listener = UnixListener::bind(testbed.path("h1/docker/docker.sock")).unwrap();
        let api = tokio::spawn(serve(listener));
        let engine = Engine::start(Version::V26, callers.remove(0));
        let network = engine.create("blue", &NetworkSpec::default());
        let endpoint = engine.run(&network, "", &Value::Null);
        let link = endpoint.joined["InterfaceName"]["SrcName"].as_str().unwrap();
        let is_on_host =
            async || testbed.hosts[0].kernel().await.links.iter().any(|(_, name)| name == link);
        tokio::time::sleep(START_TIME).await;
        assert!(is_on_host().await, "the engine can still move {link}");
        api.abort();
        eventually("the interface is deleted", async || (!is_on_host().await).then_some(())).await;
    }
}
