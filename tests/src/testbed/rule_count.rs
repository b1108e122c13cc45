//! Counts the nftables rules that packets traverse.

use std::net::{Ipv6Addr, SocketAddr, UdpSocket};
use std::process::Command;
use std::sync::atomic::{AtomicU16, Ordering};

use weft_datapath::kernel::namespace::{Namespace, run_in};

use super::{PATIENCE, Ran};

/// The payload, whose length distinguishes the counted datagrams.
const PAYLOAD: [u8; 700] = [0; 700];
const COUNTER: &str = "udp length 708 counter";

/// A client, the address that it sends to, and the server, which listens on port 80.
pub type Path<'a> = (&'a Namespace, SocketAddr, &'a Namespace);

/// Returns how many of Weft's rules the host evaluates for a new UDP flow on each path.
///
/// This saves the ruleset, and loads it with a counter ahead of each rule. So no agent may be
/// active on the host.
///
/// # Panics
/// `nft` cannot load the saved ruleset, or a datagram is lost.
pub fn traversed(host: &Namespace, paths: &[Path<'_>]) -> Vec<u64> {
    let saved = nft(host, &["list ruleset"]);
    let counting = saved.lines().flat_map(|line| {
        line.contains("comment \"weft").then_some(COUNTER).into_iter().chain([line])
    });
    load(host, &counting.collect::<Vec<_>>().join("\n"));
    let mut counts = Vec::<u64>::new();
    for path in paths {
        exchange(*path);
        let listed = nft(host, &["list ruleset"]);
        let counters = listed.split(COUNTER).skip(1);
        let packets = counters.filter_map(|rest| rest.split(' ').nth(2)?.parse::<u64>().ok());
        counts.push(packets.sum::<u64>() - counts.iter().sum::<u64>());
    }
    load(host, &saved);
    assert!(!counts.contains(&0), "a path passed no rule: {counts:?}");
    counts
}

fn exchange((client, to, server): Path<'_>) {
    /// A port that was used before would continue an earlier flow.
    static CLIENT_PORT: AtomicU16 = AtomicU16::new(20_000);
    let port = CLIENT_PORT.fetch_add(1, Ordering::Relaxed);
    let [client, server] = [(client, port), (server, 80)].map(|(namespace, port)| {
        let socket = run_in(namespace, || UdpSocket::bind((Ipv6Addr::UNSPECIFIED, port)));
        let socket = socket.expect("the namespace").expect("a free port");
        socket.set_read_timeout(Some(PATIENCE)).expect("a socket option");
        socket
    });
    let exchanged = (0..2).try_for_each(|_| {
        client.send_to(&PAYLOAD, to)?;
        server.send_to(&PAYLOAD, server.recv_from(&mut [0])?.1)?;
        client.recv(&mut [0]).map(drop)
    });
    exchanged.unwrap_or_else(|error| panic!("{to}: {error}"));
}

pub(super) fn load(host: &Namespace, ruleset: &str) {
    let file = tempfile::NamedTempFile::new().expect("a file");
    std::fs::write(&file, format!("flush ruleset\n{ruleset}\n")).expect("a file");
    nft(host, &["--file", file.path().to_str().expect("a path")]);
}

fn nft(host: &Namespace, arguments: &[&str]) -> String {
    let output = run_in(host, || Command::new("nft").args(arguments).output());
    let ran = Ran::of(&output.expect("the namespace").expect("nft starts"));
    assert_eq!(ran.code, 0, "{}", ran.stderr);
    ran.stdout
}
