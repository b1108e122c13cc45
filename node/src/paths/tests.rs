//! Direct pairs against a scripted path. The simulator tests mesh pairs.

use std::net::IpAddr;

use weft_planner::mesh::{Device, ObservedPair, PeerRoute};

use super::*;

const PEER: NodeId = NodeId::from_bytes([2; 16]);
const STEP: Duration = Duration::from_millis(10);

fn node(number: u8) -> MeshPeer {
    MeshPeer {
        node: NodeId::from_bytes([number; 16]),
        address: IpAddr::from([192, 0, 2, number]),
        key: [number; 32],
        port: 7951,
        candidates: Vec::new(),
        relay_offer: RelayOffer { has_ipv4: true, ..RelayOffer::default() },
        contact: None,
        epoch: 0,
        announced: Announcement::default(),
        is_member: true,
    }
}

struct Bench {
    paths: Paths,
    kernel: ObservedPair,
    device_mtu: u32,
    /// The largest packet that passes.
    passes: u32,
    start: Instant,
    now: Instant,
    observe_at: Instant,
    changes: Vec<(Duration, Change)>,
    first_probe: Option<Duration>,
}

impl Bench {
    /// The node `own`, with a path to [`PEER`].
    fn new(own: u8, device_mtu: u32, passes: u32) -> Self {
        #[expect(clippy::disallowed_methods, reason = "virtual time has no other origin")]
        let now = Instant::now();
        let topology = Topology::new(node(own), &[node(2)]);
        assert!(topology.layout().is_empty(), "a cluster without mesh nodes has no relay");
        let (kernel, changes, first_probe) = Default::default();
        let (paths, start, observe_at) = (Paths::new(topology, now), now, now);
        Self { paths, kernel, device_mtu, passes, start, now, observe_at, changes, first_probe }
    }

    fn run(&mut self, seconds: u64) {
        let end = self.now + Duration::from_secs(seconds);
        while self.now < end {
            if self.observe_at <= self.now {
                let peers = [(PublicKey::from_bytes([2; 32]), self.kernel)].into_iter().collect();
                self.paths
                    .handle_observation(&Observation { mtu: self.device_mtu, peers }, self.now);
                self.observe_at = self.now + self.paths.observe_interval();
            }
            for output in self.paths.handle_timeout(self.now) {
                self.execute(output);
            }
            self.now += STEP;
        }
    }

    fn execute(&mut self, output: Output) {
        match output {
            Output::Change { change, .. } => {
                self.kernel.apply(change);
                self.changes.push((self.now - self.start, change));
            }
            Output::Probe { to, size } => {
                self.first_probe.get_or_insert(self.now - self.start);
                if size <= self.passes {
                    self.kernel.has_handshake = true;
                    self.paths.handle_reply(to, size, Duration::from_millis(1), self.now);
                }
            }
            Output::Send { .. } => panic!("a direct pair sends no message"),
        }
    }

    fn route_mtu(&self) -> Option<u32> {
        self.kernel.route.map(|route| route.mtu)
    }
}

#[test]
fn a_path_that_carries_full_packets_changes_nothing() {
    for mtu in [1440, 8941] {
        let mut bench = Bench::new(1, mtu, mtu);
        bench.run(120);
        assert_eq!(bench.changes, []);
        assert_eq!(bench.paths.statuses(bench.now)[&PEER].mtu, Some(mtu));
    }
}

#[test]
fn the_route_follows_a_path_that_narrows_and_widens() {
    let mut bench = Bench::new(1, 8941, 1440);
    bench.run(1);
    assert_eq!(bench.route_mtu(), Some(1440));
    bench.passes = 1340;
    bench.kernel.sent_bytes += 1 << 20;
    bench.run(6);
    assert_eq!(bench.route_mtu(), Some(1312));
    bench.passes = 8941;
    bench.run(31);
    assert_eq!(bench.route_mtu(), None);
}

#[test]
fn a_restarted_agent_keeps_a_narrow_route() {
    let mut bench = Bench::new(1, 1440, 1340);
    bench.kernel.route = Some(PeerRoute { device: Device::Direct, mtu: 1312 });
    bench.kernel.has_handshake = true;
    bench.run(60);
    assert_eq!(bench.changes, []);
}

#[test]
fn the_two_ends_start_and_repeat_their_handshakes_at_different_times() {
    let times = [1, 3].map(|own| {
        let mut bench = Bench::new(own, 1440, 0);
        bench.run(60);
        let [(repeated, Change::RepeatHandshake)] = bench.changes[..] else {
            panic!("{:?}", bench.changes);
        };
        assert_eq!(bench.paths.statuses(bench.now)[&PEER].selected, Selected::Unreachable);
        [bench.first_probe.expect("a probe").as_millis(), repeated.as_millis()]
    });
    assert_eq!(times, [[0, 700], [300, 1300]]);
}

#[test]
fn a_test_needs_a_new_reply_to_a_large_packet() {
    let mut bench = Bench::new(1, 1440, 1440);
    bench.run(1);
    for (passes, expected) in [(100, None), (0, None), (1340, Some(1312)), (1440, Some(1440))] {
        let since = bench.now;
        bench.passes = passes;
        assert_eq!(bench.paths.test(PEER, since, bench.now), None);
        bench.run(2);
        assert_eq!(bench.paths.test(PEER, since, bench.now).and_then(|it| it.mtu), expected);
    }
}
