//! Tests of publishing ports and reporting them in libnetwork's format.

use std::io::{Read, Write};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::os::fd::{AsFd, AsRawFd};
use std::time::Duration;

use serde_json::{Value, json};
use socket2::Socket;
use weft_agent_daemon::drivers::overlay_driver::portmap::PORT_MAP;
use weft_api::driver::{Driver, DriverError, Options};
use weft_api::error::Kind;
use weft_datapath::kernel::namespace::{Namespace, make_anonymous, run_in};

use crate::bed::{Fixture, NETWORK, Run, eid};

const TIMEOUT: Duration = Duration::from_secs(5);

pub(super) fn path_of(namespace: &Namespace) -> String {
    format!("/proc/{}/fd/{}", std::process::id(), namespace.as_fd().as_raw_fd())
}

pub(super) fn tcp(port: u16, host_port: u16) -> Value {
    json!([{
        "Proto": 6, "IP": "", "Port": port,
        "HostIP": "", "HostPort": host_port, "HostPortEnd": host_port,
    }])
}

pub(super) async fn publish(run: &Run, n: u8, ports: Value) -> Result<Value, DriverError> {
    let options = Options::from([(PORT_MAP.to_owned(), ports)]);
    run.driver.program_external_connectivity(NETWORK, eid(n), &options).await?;
    Ok(port_map(run, n).await)
}

async fn port_map(run: &Run, n: u8) -> Value {
    let info = run.driver.endpoint_oper_info(NETWORK, eid(n)).await.unwrap();
    info.get(PORT_MAP).cloned().unwrap_or_default()
}

/// Connects to a port on the host's loopback address while the endpoint listens on port 80.
pub(super) fn connect_to_port(
    bed: &Fixture,
    sandbox: &Namespace,
    host_port: u16,
) -> std::io::Result<()> {
    let server = run_in(sandbox, || TcpListener::bind("0.0.0.0:80")).unwrap()?;
    let server = Socket::from(server);
    server.set_read_timeout(Some(TIMEOUT))?;
    let ask = SocketAddr::from(([127, 0, 0, 1], host_port));
    let mut client = run_in(&bed.host, || TcpStream::connect_timeout(&ask, TIMEOUT)).unwrap()?;
    client.set_read_timeout(Some(TIMEOUT))?;
    let (mut accepted, _) = TcpListener::from(server).accept()?;
    accepted.write_all(b"here")?;
    client.read_exact(&mut [0; 4])
}

#[tokio::test]
async fn port_is_published_reported_kept_and_revoked() {
    let bed = Fixture::open().await;
    let run = bed.run().await;
    let sandbox = make_anonymous().unwrap();
    run.join(1, &path_of(&sandbox), &[]).await.unwrap();
    let published = publish(&run, 1, tcp(80, 0)).await.unwrap();
    let host_port = u16::try_from(published[0]["HostPort"].as_u64().unwrap()).unwrap();
    let expected = json!([{
        "Proto": 6, "IP": "10.66.0.11", "Port": 80,
        "HostIP": "0.0.0.0", "HostPort": host_port, "HostPortEnd": host_port,
    }]);
    assert_eq!(published, expected);
    connect_to_port(&bed, &sandbox, host_port).unwrap();
    assert_eq!(publish(&run, 1, tcp(80, 0)).await.unwrap(), expected, "publishing is idempotent");
    run.driver.revoke_external_connectivity(NETWORK, eid(1)).await.unwrap();
    run.driver.revoke_external_connectivity(NETWORK, eid(1)).await.unwrap();
    assert_eq!(port_map(&run, 1).await, Value::Null);
    assert!(connect_to_port(&bed, &sandbox, host_port).is_err());
    run.end().await;
}

#[tokio::test]
async fn port_in_use_is_refused_until_its_endpoint_leaves() {
    let bed = Fixture::open().await;
    let run = bed.run().await;
    let (one, two) = (make_anonymous().unwrap(), make_anonymous().unwrap());
    run.join(1, &path_of(&one), &[]).await.unwrap();
    run.join(2, &path_of(&two), &[]).await.unwrap();
    publish(&run, 1, tcp(80, 8080)).await.unwrap();
    let taken = publish(&run, 2, tcp(80, 8080)).await.unwrap_err();
    assert_eq!(taken.kind(), Kind::Forbidden);
    assert_eq!(taken.to_string(), "tcp port `0.0.0.0:8080` of this host is in use");
    assert_eq!(port_map(&run, 2).await, Value::Null);
    connect_to_port(&bed, &one, 8080).unwrap();
    run.driver.leave(NETWORK, eid(1)).await.unwrap();
    publish(&run, 2, tcp(80, 8080)).await.unwrap();
    connect_to_port(&bed, &two, 8080).unwrap();
    run.end().await;
}

#[tokio::test]
async fn restart_republishes_the_reported_ports() {
    let bed = Fixture::open().await;
    let sandbox = make_anonymous().unwrap();
    let first = bed.run().await;
    first.join(1, &path_of(&sandbox), &[]).await.unwrap();
    let published = publish(&first, 1, tcp(80, 0)).await.unwrap();
    let host_port = u16::try_from(published[0]["HostPort"].as_u64().unwrap()).unwrap();
    first.end().await;
    connect_to_port(&bed, &sandbox, host_port).expect("without an agent");
    let second = bed.run().await;
    second.join(1, &path_of(&sandbox), &[]).await.unwrap();
    assert_eq!(publish(&second, 1, published.clone()).await.unwrap(), published);
    second.driver.set_restored().await;
    connect_to_port(&bed, &sandbox, host_port).unwrap();
    second.end().await;
}

#[tokio::test]
async fn an_internal_network_publishes_nothing() {
    let bed = Fixture::internal().await;
    let run = bed.run().await;
    let sandbox = make_anonymous().unwrap();
    run.join(1, &path_of(&sandbox), &[]).await.unwrap();
    let refused = publish(&run, 1, tcp(80, 8080)).await.unwrap_err();
    assert_eq!(refused.kind(), Kind::Forbidden);
    let none = publish(&run, 1, Value::Null).await.unwrap();
    assert_eq!(none, Value::Null, "publishing no ports succeeds");
    run.end().await;
}
