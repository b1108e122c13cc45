//! A manager's API behind a proxy that closes every idle connection.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use serde_json::json;
use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader};
use tokio::net::{UnixListener, UnixStream};
use tokio::sync::watch;
use weft_tests::callers::plugins;
use weft_tests::testbed::eventually;

#[derive(Default)]
struct Proxy {
    /// The event streams send a service event and a container event at each change.
    events: watch::Sender<()>,
    denies_objects: AtomicBool,
    has_listed_services: AtomicBool,
    has_read_service: AtomicBool,
}

impl Proxy {
    async fn serve(self: Arc<Self>, mut stream: UnixStream) -> Option<()> {
        let mut lines = BufReader::new(&mut stream).lines();
        let request = lines.next_line().await.ok()??;
        while !lines.next_line().await.ok()??.is_empty() {}
        let (status, body) = match request.split([' ', '?']).nth(1)? {
            "/events" => return self.send_events(stream).await,
            "/info" => (200, json!({"Swarm": {"NodeID": "m1", "ControlAvailable": true}})),
            "/services" | "/services/s1" | "/containers/c1/json" | "/configs/weft-adoption"
                if self.denies_objects.load(Ordering::SeqCst) =>
            {
                (403, json!({"message": "denied by the proxy"}))
            }
            "/containers/c1/json" => (404, json!({"message": "No such container: c1"})),
            "/configs/weft-adoption" => (404, json!({"message": "config not found"})),
            "/services" => {
                self.has_listed_services.store(true, Ordering::SeqCst);
                (200, json!([]))
            }
            "/services/s1" => {
                self.has_read_service.store(true, Ordering::SeqCst);
                (200, json!({"ID": "s1", "Spec": {"Name": "web"}}))
            }
            _ => (200, json!([])),
        };
        let length = body.to_string().len();
        let response = format!("HTTP/1.1 {status} \r\nContent-Length: {length}\r\n\r\n{body}");
        stream.write_all(response.as_bytes()).await.ok()
    }

    async fn send_events(&self, mut stream: UnixStream) -> Option<()> {
        let mut events = self.events.subscribe();
        stream.write_all(b"HTTP/1.1 200 OK\r\n\r\n").await.ok()?;
        let service = json!({"Type": "service", "Action": "update", "Actor": {"ID": "s1"}});
        let container = json!({"Type": "container", "Action": "rename", "Actor": {"ID": "c1"}});
        while events.changed().await.is_ok() {
            stream.write_all(format!("{service}\n{container}\n").as_bytes()).await.ok()?;
        }
        None
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn services_are_read_after_closed_connections_and_doctor_reports_a_denial() {
    let (testbed, callers) = plugins(1, "global", "").await;
    std::fs::create_dir_all(testbed.path("h1/docker")).unwrap();
    let listener = UnixListener::bind(testbed.path("h1/docker/docker.sock")).unwrap();
    let proxy = Arc::new(Proxy::default());
    let served = proxy.clone();
    tokio::spawn(async move {
        while let Ok((stream, _)) = listener.accept().await {
            tokio::spawn(served.clone().serve(stream));
        }
    });
    callers[0].call("NetworkDriver.GetCapabilities", json!({}));
    let is_set = |flag: &AtomicBool| flag.load(Ordering::SeqCst).then_some(());
    eventually("the services are listed", async || is_set(&proxy.has_listed_services)).await;
    eventually("an event causes a read of its service", async || {
        proxy.events.send_replace(());
        is_set(&proxy.has_read_service)
    })
    .await;

    proxy.denies_objects.store(true, Ordering::SeqCst);
    proxy.events.send_replace(());
    testbed.hosts[0].finds("swarm service", "denied by the proxy").await;
    testbed.hosts[0].finds("swarm adoption", "denied by the proxy").await;
    testbed.hosts[0].finds("docker names", "container `c1` failed").await;

    proxy.denies_objects.store(false, Ordering::SeqCst);
    proxy.events.send_replace(());
    testbed.hosts[0].finds_well("docker names").await;
    testbed.hosts[0].finds_well("swarm adoption").await;
}
