//! Measures how fast a new container propagates to another host: Weft, Docker's NetworkDB and serf.

use std::io::{Read, Write};
use std::net::{IpAddr, Ipv4Addr, SocketAddr, TcpStream};
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use anyhow::Context;
use weft_agent_daemon::control::Detail;
use weft_api::Mac;
use weft_datapath::kernel::namespace::{Namespace, run_in};
use weft_planner::names;
use weft_tests::testbed::{Docker, Host, Testbed, eventually};

use super::contenders::NETWORK;
use crate::kernel_watch::KernelWatch;

const WRITES: u8 = 30;
/// The gossip interval of Docker and serf.
const GOSSIP_MS: u64 = 200;
/// Timeout for one update. Docker's full sync, every 30 s, recovers lost updates.
const TIMEOUT: Duration = Duration::from_secs(35);
/// The port of the diagnostic server of Docker's NetworkDB, through which entries can be written.
const DIAGNOSTICS: u16 = 2000;
const SERF_PORT: u16 = 7946;
const SERF_CALLS: u16 = 7373;

/// Waits before a write, so that the writes are spread evenly over the gossip interval.
async fn pause(number: u8) {
    // Spread the pauses over the gossip interval. 67 is coprime to `GOSSIP_MS`, so all values of
    // `number` below `GOSSIP_MS` give different pauses.
    let pause = u64::from(number) * 67 % GOSSIP_MS;
    tokio::time::sleep(Duration::from_millis(pause)).await;
}

/// Times from the attach call until the other host's kernel has the container's entries.
pub(crate) async fn of_weft(testbed: &Testbed) -> anyhow::Result<Vec<Duration>> {
    let [first, second] = [&testbed.hosts[0], &testbed.hosts[1]];
    let network = second.client.network(NETWORK, Detail::Plain).await?.id;
    let pin = second.run_dir().join("netns").join(names::namespace(network));
    let mut watch = KernelWatch::open(&Namespace::open(pin)?)?;
    let mut times = Vec::new();
    for number in 0..WRITES {
        let name = format!("news-{number}");
        let sandbox = testbed.sandbox(&name);
        pause(number).await;
        watch.skip();
        let begin = Instant::now();
        let made = first.attach(NETWORK, &name, &sandbox).await;
        let mac = made.mac.context("an endpoint has a MAC")?;
        times.push(watch.both_of(mac, TIMEOUT).await? - begin);
    }
    Ok(times)
}

/// Times from writing an entry to one engine's NetworkDB until the other host's kernel has it. The
/// entry has the overlay driver's format, but no container exists.
pub(crate) async fn of_docker(docker: &mut Docker) -> anyhow::Result<Vec<Duration>> {
    let settings = format!(r#"{{"init": true, "network-diagnostic-port": {DIAGNOSTICS}}}"#);
    docker.engines[0].reload(&settings);
    let network = ["network", "inspect", "--format", "{{.Id}}", NETWORK];
    let network = docker.engines[0].docker(&network).line();
    let [first, second] = [&docker.testbed.hosts[0], &docker.testbed.hosts[1]];
    eventually("the engine's diagnostics answer", async || get(first, "/ready").ok()).await;
    let mut watch = KernelWatch::open(&sandbox_of_network(second, &network)?)?;
    let mut times = Vec::new();
    for number in 100..100 + WRITES {
        let mac = Mac::from_bytes([2, 0x42, 10, 96, 0, number]);
        let record = peer_record(number, mac, first.address());
        let entry = format!("nid={network}&key=news{number}&value={record}");
        let path = format!("/createentry?unsafe&tname=overlay_peer_table&{entry}");
        pause(number).await;
        watch.skip();
        let begin = Instant::now();
        let answer = get(first, &path)?;
        anyhow::ensure!(answer.contains("OK"), "the engine rejected the entry: {answer}");
        times.push(watch.both_of(mac, TIMEOUT).await? - begin);
    }
    Ok(times)
}

/// Opens the namespace in which an engine keeps a network's bridge and VXLAN device.
fn sandbox_of_network(host: &Host, network: &str) -> anyhow::Result<Namespace> {
    let directory = host.run_dir().join("../docker/netns");
    let (wanted, balancer) = (format!("-{}", &network[..10]), "lb_");
    for entry in std::fs::read_dir(&directory)?.flatten() {
        let name = entry.file_name().into_string().unwrap_or_default();
        if name.ends_with(&wanted) && !name.starts_with(balancer) {
            return Ok(Namespace::open(entry.path())?);
        }
    }
    anyhow::bail!("the engine has no namespace for network {network}")
}

/// URL-encodes a `PeerRecord` of libnetwork's overlay driver (overlay.proto): three strings.
fn peer_record(number: u8, mac: Mac, host: IpAddr) -> String {
    let fields = [format!("10.96.0.{number}/24"), mac.to_string(), host.to_string()];
    let mut record = String::new();
    for (field, text) in (1_u8..).zip(fields) {
        let head = [field << 3 | 2, text.len() as u8];
        record.extend(head.iter().chain(text.as_bytes()).map(|octet| format!("%{octet:02x}")));
    }
    record
}

fn get(host: &Host, path: &str) -> anyhow::Result<String> {
    let mut stream = dial(host, DIAGNOSTICS)?;
    stream.write_all(format!("GET {path} HTTP/1.0\r\n\r\n").as_bytes())?;
    let mut answer = String::new();
    stream.read_to_string(&mut answer)?;
    Ok(answer)
}

/// Connects to a server that listens only on a host's loopback interface.
fn dial(host: &Host, port: u16) -> anyhow::Result<TcpStream> {
    let at = SocketAddr::from((Ipv4Addr::LOCALHOST, port));
    let stream = run_in(&host.namespace, || TcpStream::connect(at))??;
    stream.set_read_timeout(Some(TIMEOUT))?;
    Ok(stream)
}

/// A serf agent, killed on drop.
struct Serf(Child);

impl Drop for Serf {
    fn drop(&mut self) {
        // `drop` cannot report errors.
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

impl Serf {
    fn start(host: &Host, more: &[String]) -> anyhow::Result<Self> {
        let mut command = Command::new("serf");
        command
            .args(["agent", &format!("-node={}", host.name)])
            .arg(format!("-bind={}:{SERF_PORT}", host.address()))
            .arg(format!("-rpc-addr=127.0.0.1:{SERF_CALLS}"))
            .args(more)
            .stdin(Stdio::null())
            .stdout(Stdio::null())
            .stderr(Stdio::null());
        Ok(Self(run_in(&host.namespace, || command.spawn())??))
    }
}

/// Times a user event from one serf agent to the other, without any kernel update. Returns `None`
/// if serf is not installed.
pub(crate) async fn of_serf(testbed: &Testbed) -> anyhow::Result<Option<Vec<Duration>>> {
    if Command::new("serf").arg("version").stdout(Stdio::null()).status().is_err() {
        return Ok(None);
    }
    let [first, second] = [&testbed.hosts[0], &testbed.hosts[1]];
    let _first = Serf::start(first, &[])?;
    let seed = format!("-retry-join={}", first.address());
    let _second = Serf::start(second, &[seed, "-retry-interval=1s".to_owned()])?;
    let mut sender = serf_call(first).await;
    let mut receiver = serf_call(second).await;
    receiver.write_all(b"\x82\xa7Command\xa6stream\xa3Seq\x01\x81\xa4Type\xa4user")?;
    receiver.set_read_timeout(Some(Duration::from_millis(500)))?;
    // Events sent before the agents have joined are lost.
    let first = async || {
        send_event(&mut sender, "hello").ok()?;
        wait_for_event(&mut receiver, "hello").ok()
    };
    eventually("agents of serf meet", first).await;
    receiver.set_read_timeout(Some(TIMEOUT))?;
    let mut times = Vec::new();
    for number in 0..WRITES {
        let name = format!("news-{number:03}");
        pause(number).await;
        let begin = Instant::now();
        send_event(&mut sender, &name)?;
        wait_for_event(&mut receiver, &name)?;
        times.push(begin.elapsed());
    }
    Ok(Some(times))
}

/// Connects to a serf agent's RPC port. Each message is a MessagePack header and body.
async fn serf_call(host: &Host) -> TcpStream {
    eventually("serf answers", async || {
        let mut stream = dial(host, SERF_CALLS).ok()?;
        let hello = b"\x82\xa7Command\xa9handshake\xa3Seq\x00\x81\xa7Version\x01";
        stream.write_all(hello).ok().map(|()| stream)
    })
    .await
}

/// Sends a user event. The name must be shorter than 32 bytes.
fn send_event(stream: &mut TcpStream, name: &str) -> anyhow::Result<()> {
    let mut event = b"\x82\xa7Command\xa5event\xa3Seq\x02\x83\xa4Name".to_vec();
    event.push(0xa0 | name.len() as u8);
    event.extend(name.as_bytes());
    event.extend(b"\xa7Payload\xa0\xa8Coalesce\xc2");
    Ok(stream.write_all(&event)?)
}

/// Reads until an event with this name arrives.
fn wait_for_event(stream: &mut TcpStream, name: &str) -> anyhow::Result<()> {
    let wanted = name.as_bytes();
    let (mut received, mut buffer) = (Vec::<u8>::new(), [0; 4096]);
    while !received.windows(wanted.len()).any(|part| part == wanted) {
        let read = stream.read(&mut buffer)?;
        anyhow::ensure!(read > 0, "serf hung up");
        received.extend(&buffer[..read]);
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_peer_record_is_three_strings_of_protobuf() {
        let mac = Mac::from_bytes([2, 0x42, 10, 96, 0, 7]);
        let record = peer_record(7, mac, Ipv4Addr::new(1, 2, 3, 4).into());
        let octets: Vec<u8> = record
            .split('%')
            .skip(1)
            .map(|hex| u8::from_str_radix(hex, 16).expect("an octet"))
            .collect();
        assert_eq!(octets, b"\x0a\x0c10.96.0.7/24\x12\x1102:42:0a:60:00:07\x1a\x071.2.3.4");
    }
}
