//! These tests need root: they create namespaces connected by a veth pair.

use std::path::Path;

use weft_datapath::kernel::connection::Connection;
use weft_datapath::kernel::{address, link, veth};

use super::*;

const QUICK: PingTiming =
    PingTiming { every: Duration::from_millis(10), give_up: Duration::from_secs(5) };
/// Timing for pings that should get no reply. Tests wait for the full timeout, so it is short, but
/// still long enough for a busy host.
const SHORT: PingTiming =
    PingTiming { every: Duration::from_millis(10), give_up: Duration::from_secs(1) };

/// Two network namespaces that are not bind-mounted anywhere, connected by a veth pair.
struct Pair {
    near: Namespace,
    far: Namespace,
}

fn unpinned() -> Namespace {
    std::thread::spawn(|| {
        nix::sched::unshare(nix::sched::CloneFlags::CLONE_NEWNET).expect("root");
        Namespace::open(Path::new("/proc/thread-self/ns/net")).unwrap()
    })
    .join()
    .unwrap()
}

async fn set_up(namespace: &Namespace, addresses: &[&str]) {
    let mut connection = Connection::open(namespace).await.unwrap();
    link::set_up(&mut connection, "lo").await.unwrap();
    link::set_up(&mut connection, "eth0").await.unwrap();
    let index = link::get(&mut connection, "eth0").await.unwrap().index;
    for text in addresses {
        address::add(&mut connection, index, text.parse().unwrap()).await.unwrap();
    }
}

impl Pair {
    async fn make(mtu: u32) -> Self {
        let (near, far) = (unpinned(), unpinned());
        let mut connection = Connection::open(&near).await.unwrap();
        let end = veth::End::named("eth0");
        veth::create(&mut connection, &end, &end, &far, mtu).await.unwrap();
        set_up(&near, &["192.0.2.1/24", "2001:db8::1/64"]).await;
        set_up(&far, &["192.0.2.2/24", "2001:db8::2/64"]).await;
        let pair = Self { near, far };
        pair.wait_until_reachable().await;
        pair
    }
}

impl Pair {
    /// Waits until the namespaces reach each other. A link drops its first frames after coming up
    /// (the kernel's link watch), and neighbour requests are retried only after a second.
    async fn wait_until_reachable(&self) {
        let source = Source::open(&self.near, Families::Both, 9).unwrap();
        let probes = [Probe::small(ip("192.0.2.2")), Probe::small(ip("2001:db8::2"))];
        let answers = source.round(&probes, QUICK).await;
        assert!(answers.iter().all(Option::is_some), "{answers:?}");
    }
}

fn ip(text: &str) -> IpAddr {
    text.parse().unwrap()
}

#[tokio::test]
async fn reachable_host_replies_in_both_families_and_at_full_size_as_root() {
    let pair = Pair::make(1450).await;
    let source = Source::open(&pair.near, Families::Both, 1).unwrap();
    let probes = [
        Probe::small(ip("192.0.2.2")),
        Probe::full(ip("192.0.2.2"), 1450),
        Probe::small(ip("2001:db8::2")),
        Probe::full(ip("2001:db8::2"), 1450),
    ];
    let answers = source.round(&probes, QUICK).await;
    assert!(answers.iter().all(Option::is_some), "{answers:?}");
}

#[tokio::test]
async fn unreachable_hosts_do_not_affect_other_probes_as_root() {
    let pair = Pair::make(1450).await;
    let source = Source::open(&pair.near, Families::V4, 1).unwrap();
    let probes = [
        Probe::small(ip("192.0.2.9")),
        Probe::small(ip("192.0.2.2")),
        Probe::small(ip("2001:db8::2")),
        Probe::small(ip("198.51.100.1")),
    ];
    let answers = source.round(&probes, SHORT).await;
    let answered: Vec<_> = answers.iter().map(Option::is_some).collect();
    assert_eq!(answered, [false, true, false, false]);
}

#[tokio::test]
async fn a_packet_larger_than_the_path_is_not_answered_as_root() {
    let pair = Pair::make(1450).await;
    let source = Source::open(&pair.near, Families::V4, 1).unwrap();
    let fits = source.round(&[Probe::full(ip("192.0.2.2"), 1450)], QUICK).await;
    let larger = source.round(&[Probe::full(ip("192.0.2.2"), 1451)], SHORT).await;
    assert!(fits[0].is_some() && larger[0].is_none(), "{fits:?} {larger:?}");
}

#[tokio::test]
async fn two_sources_of_one_namespace_do_not_take_each_others_answers_as_root() {
    let pair = Pair::make(1450).await;
    let one = Source::open(&pair.near, Families::V4, 1).unwrap();
    let two = Source::open(&pair.near, Families::V4, 2).unwrap();
    let here = [Probe::small(ip("192.0.2.2"))];
    let nowhere = [Probe::small(ip("192.0.2.9"))];
    let (here, nowhere) = tokio::join!(one.round(&here, QUICK), two.round(&nowhere, SHORT));
    assert!(here[0].is_some() && nowhere[0].is_none());
}

#[tokio::test]
async fn a_late_address_answers_the_first_ping_after_it_came_as_root() {
    let pair = Pair::make(1450).await;
    let source = Source::open(&pair.near, Families::V4, 1).unwrap();
    let begin = Instant::now();
    let late = async {
        let mut connection = Connection::open(&pair.far).await.unwrap();
        let index = link::get(&mut connection, "eth0").await.unwrap().index;
        address::add(&mut connection, index, "192.0.2.3/24".parse().unwrap()).await.unwrap();
        Instant::now()
    };
    let probe = [Probe::small(ip("192.0.2.3"))];
    let (answers, _) = tokio::join!(source.round(&probe, QUICK), late);
    assert!(answers[0].unwrap().at > begin);
}

#[tokio::test]
async fn a_stream_counts_its_answers_until_it_is_stopped_as_root() {
    let pair = Pair::make(1450).await;
    let source = Source::open(&pair.near, Families::V4, 1).unwrap();
    let every = Duration::from_millis(5);
    let grace = Duration::from_secs(1);
    let stop = tokio::time::sleep(Duration::from_millis(100));
    let seen = source.stream(ip("192.0.2.2"), every, grace, stop).await;
    assert!(seen.sent >= 5, "{seen:?}");
    assert_eq!(seen.answered, seen.sent, "{seen:?}");
}

#[tokio::test]
async fn stream_to_an_unreachable_host_is_one_gap_as_root() {
    let pair = Pair::make(1450).await;
    let source = Source::open(&pair.near, Families::V4, 1).unwrap();
    let tens = |count: u64| Duration::from_millis(10 * count);
    let stop = tokio::time::sleep(tens(10));
    let seen = source.stream(ip("192.0.2.9"), tens(1), tens(2), stop).await;
    assert_eq!(seen.answered, 0);
    assert!(seen.longest_gap >= tens(10), "{seen:?}");
}
