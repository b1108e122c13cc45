//! Scenarios of `weft network encrypt`, for the native suites and for a guest with the kernel's
//! WireGuard. A capture in the hosts' namespaces decides whether traffic is encrypted.

mod connection;

use std::net::{IpAddr, Ipv4Addr, UdpSocket};
use std::process::{Child, Stdio};
use std::time::{Duration, Instant};

use weft_agent_daemon::control::Detail;
use weft_api::control::EndpointResource;

pub use self::connection::Connection;
use crate::testbed::{
    Capture, Host, PATIENCE, Ran, Sandbox, Testbed, addresses, bind_in, eventually, knows, transfer,
};

/// The steps of the command, as an agent logs them.
pub const STEPS: [&str; 5] = ["check", "start", "connect", "connect_back", "switch"];
/// The subject of doctor's finding about an unfinished command.
pub const UNFINISHED: &str = "encryption change";
/// The size of a transfer, which fills many packets.
const TRANSFER_BYTES: usize = 200_000;
/// How often a kill is tried, because an agent may pass a step before the signal arrives.
pub const KILL_ATTEMPTS: usize = 6;

/// Two containers of one network, on the first two hosts.
#[derive(Debug)]
pub struct Pair {
    /// The container on the first host.
    pub near: (Sandbox, EndpointResource),
    /// The container on the second host.
    pub far: (Sandbox, EndpointResource),
}

impl Pair {
    /// Creates a network with these flags of `weft network create`, and attaches the containers.
    pub async fn create(testbed: &Testbed, network: &str, flags: &[&str]) -> Self {
        testbed.hosts[0].weft(&[&["network", "create", network], flags].concat()).done();
        knows(&testbed.hosts[1].client, network).await;
        let near = testbed.attach(0, network, &format!("{network}-near")).await;
        let far = testbed.attach(1, network, &format!("{network}-far")).await;
        near.0.reaches(&addresses(&far.1)).await;
        Self { near, far }
    }

    /// Detaches and deletes both containers.
    pub async fn detach(self, testbed: &Testbed) {
        for (host, (sandbox, endpoint)) in testbed.hosts.iter().zip([self.near, self.far]) {
            host.detach(&endpoint.name).await;
            sandbox.vanish();
        }
    }

    /// Opens a busy connection to the far container's first address.
    pub fn connect(&self) -> Connection {
        Connection::open(self.near.0.namespace(), self.far.0.namespace(), addresses(&self.far.1)[0])
    }

    /// See [`is_readable`].
    pub async fn is_readable(&self, testbed: &Testbed) -> bool {
        is_readable(testbed, [&self.near.0, &self.far.0], &addresses(&self.far.1)).await
    }

    /// Returns whether the far container receives a datagram that the first host sends as
    /// unencrypted VXLAN.
    pub async fn accepts_plaintext(&self, testbed: &Testbed, network: &str) -> bool {
        const PORT: u16 = 7000;
        let found = testbed.hosts[0].client.network(network, Detail::Plain).await;
        let vni = found.expect("the network").subnets[0].vni.get();
        let receiver = bind_in(self.far.0.namespace(), || UdpSocket::bind(("0.0.0.0", PORT)));
        receiver.set_read_timeout(Some(Duration::from_millis(200))).expect("an option");
        let sender = bind_in(&testbed.hosts[0].namespace, || {
            UdpSocket::bind((testbed.hosts[0].address(), 0))
        });
        let packet = vxlan_datagram(vni, [&self.near.1, &self.far.1], PORT);
        (0..5).any(|_| {
            sender.send_to(&packet, (testbed.hosts[1].address(), 4789)).expect("a route");
            receiver.recv(&mut [0]).is_ok()
        })
    }
}

/// Builds the payload of a VXLAN packet with an empty UDP datagram between two endpoints.
fn vxlan_datagram(vni: u32, [from, to]: [&EndpointResource; 2], port: u16) -> Vec<u8> {
    let ip = |endpoint| match addresses(endpoint)[0] {
        IpAddr::V4(address) => address.octets(),
        IpAddr::V6(_) => Ipv4Addr::UNSPECIFIED.octets(),
    };
    let mac = |endpoint: &EndpointResource| endpoint.mac.expect("a MAC").octets().to_vec();
    let mut header = [&[0x45, 0, 0, 28, 0, 0, 0, 0, 64, 17, 0, 0][..], &ip(from), &ip(to)].concat();
    let words = header.chunks(2).map(|word| u32::from(u16::from_be_bytes([word[0], word[1]])));
    let sum: u32 = words.sum();
    let checksum = !(((sum & 0xffff) + (sum >> 16)) as u16);
    header[10..12].copy_from_slice(&checksum.to_be_bytes());
    let vxlan = [[8, 0, 0, 0], (vni << 8).to_be_bytes()].concat();
    let udp = [port.to_be_bytes(), port.to_be_bytes(), [0, 8], [0, 0]].concat();
    [vxlan, mac(to), mac(from), vec![8, 0], header, udp].concat()
}

/// Makes a large transfer to each address, and returns whether any host saw its plaintext.
///
/// # Panics
/// A transfer fails.
pub async fn is_readable(testbed: &Testbed, [near, far]: [&Sandbox; 2], to: &[IpAddr]) -> bool {
    let captures = Vec::from_iter(testbed.hosts.iter().map(|host| Capture::on(&host.namespace)));
    for address in to {
        let moved = transfer(near, far, *address, "transfer", TRANSFER_BYTES, PATIENCE).await;
        moved.unwrap_or_else(|error| panic!("the transfer to {address}: {error}"));
    }
    let captured = Vec::from_iter(captures.into_iter().map(Capture::end));
    assert!(captured.iter().any(|it| it.bytes > TRANSFER_BYTES as u64), "{captured:?}");
    captured.iter().any(|it| !it.labels.is_empty())
}

/// Runs the command on a host, which must succeed.
pub fn encrypt(host: &Host, network: &str) {
    host.weft(&["network", "encrypt", network]).done();
}

/// Encrypts a dual-stack network under a busy connection, and returns that connection's pause.
pub async fn switches_under_traffic(testbed: &Testbed) -> Duration {
    let pair = Pair::create(testbed, "blue", &["--ipv6"]).await;
    assert!(pair.is_readable(testbed).await && pair.accepts_plaintext(testbed, "blue").await);
    let before = pair.near.0.link("eth0").await;
    let connection = pair.connect();
    connection.continues().await;
    encrypt(testbed.hosts.last().expect("a host"), "blue");
    assert!(!pair.is_readable(testbed).await);
    let pause = connection.end().await;
    assert!(!pair.accepts_plaintext(testbed, "blue").await);
    let after = pair.near.0.link("eth0").await;
    assert!(after.index == before.index && after.mtu < before.mtu, "{before:?} {after:?}");
    pair.near.0.reaches_in_full(&addresses(&pair.far.1), after.mtu).await;
    pause
}

/// Runs the command on the first host, and kills a host's agent when that agent starts a step.
/// Starts the agent again, and returns the command's result and whether the kill hit the step.
pub async fn interrupt(
    testbed: &mut Testbed,
    network: &str,
    (victim, step): (usize, &str),
) -> (Ran, bool) {
    let start = testbed.hosts[victim].log().len();
    let steps = |host: &Host| {
        let log = host.log();
        let lines = log[start..].lines().filter(|line| line.contains("encrypting networks"));
        Vec::from_iter(lines.filter_map(|line| Some(line.rsplit_once('=')?.1.to_owned())))
    };
    let mut command = testbed.hosts[0].command(&["network", "encrypt", network]);
    let mut command: Child =
        command.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().expect("weft starts");
    let (host, deadline) = (&mut testbed.hosts[victim], Instant::now() + PATIENCE);
    while !steps(host).iter().any(|logged| logged == step) {
        if command.try_wait().expect("our own child").is_some_and(|it| !it.success()) {
            panic!("{:?}", Ran::of(&command.wait_with_output().expect("our own child")));
        }
        assert!(Instant::now() < deadline, "{} never starts step {step}", host.name);
        std::thread::sleep(Duration::from_micros(200));
    }
    host.kill();
    let is_hit = steps(host).last().is_some_and(|last| last == step);
    host.start(&[]);
    testbed.settled().await;
    (Ran::of(&command.wait_with_output().expect("our own child")), is_hit)
}

/// Kills a host's agent at a step of the command. The network must work afterwards, with the same
/// connection, and must be encrypted as soon as this command or its repetition succeeds.
pub async fn survives_a_kill(testbed: &mut Testbed, victim: usize, step: &str) {
    for attempt in 0..KILL_ATTEMPTS {
        let network = format!("{step}-{victim}-{attempt}");
        let pair = Pair::create(testbed, &network, &[]).await;
        let connection = pair.connect();
        let (ran, is_hit) = interrupt(testbed, &network, (victim, step)).await;
        eprintln!("{network}: hit {is_hit}, exit code {}: {}", ran.code, ran.stderr.trim());
        if ran.code != 0 {
            connection.continues().await;
            if victim == 0 && is_hit && step != STEPS[0] {
                testbed.hosts[1].finds(UNFINISHED, &format!("network encrypt {network}`")).await;
            }
            eventually("the repeated command succeeds", async || {
                (testbed.hosts[1].weft(&["network", "encrypt", &network]).code == 0).then_some(())
            })
            .await;
        }
        assert!(!pair.is_readable(testbed).await, "{network} after {ran:?}");
        connection.end().await;
        testbed.hosts[victim].finds_well(UNFINISHED).await;
        pair.detach(testbed).await;
        if is_hit {
            return;
        }
    }
    panic!("no kill has hit step {step} on host {victim}");
}
