use std::collections::VecDeque;

use weft_api::Mac;

use super::health::{DOWN_AFTER, FLAP_WINDOW};
use super::*;
use crate::peers::Transport;

const SECOND: Duration = Duration::from_secs(1);
const STEP: Duration = Duration::from_millis(5);

fn tunnel(number: u128) -> Tunnel {
    Tunnel { node: NodeId::from_bytes(number.to_be_bytes()), transport: Transport::Vxlan }
}

/// A prober and the network to its peers. The first peer's verdict is observed.
struct Fixture {
    prober: Reachability,
    now: Instant,
    replies: VecDeque<(Instant, u64)>,
    is_kernel: bool,
    sent: usize,
}

impl Fixture {
    #[expect(clippy::disallowed_methods, reason = "the start of the virtual time")]
    fn new(count: u128, is_kernel: bool) -> Self {
        let (now, address) = (Instant::now(), [192, 0, 2, 1].into());
        let target = Target {
            address,
            reply_mac: Mac::from_bytes([6; 6]),
            is_used: true,
            expects_kernel: is_kernel,
            is_live: true,
            stored: None,
        };
        let tunnels = (0..count).map(|number| (tunnel(number), target)).collect();
        let members = [(tunnel(0).node, (address, false))].into_iter().collect();
        let mut prober = Reachability::new(7, now);
        prober.set_targets(Targets { tunnels, members, ..Targets::default() });
        let mut fixture = Self { prober, now, replies: VecDeque::new(), is_kernel, sent: 0 };
        fixture.run(SECOND * 2, |_| Some(Duration::ZERO));
        fixture
    }

    /// Returns for how long the first peer was avoided. `round_trip` is `None` for a lost probe.
    fn run(&mut self, span: Duration, round_trip: impl Fn(usize) -> Option<Duration>) -> Duration {
        let (end, mut avoided) = (self.now + span, Duration::ZERO);
        while self.now < end {
            self.now += STEP;
            while let Some((_, id)) = self.replies.pop_front_if(|(at, _)| *at <= self.now) {
                self.prober.handle_reply(id, self.is_kernel, self.now);
            }
            if self.prober.poll_timeout().is_some_and(|at| at <= self.now) {
                for probe in self.prober.handle_timeout(self.now) {
                    self.sent += 1;
                    self.replies.extend(round_trip(self.sent).map(|it| (self.now + it, probe.id)));
                }
            }
            if self.prober.paths.len() == 1 && self.verdict().is_some_and(|it| it != Verdict::Up) {
                avoided += STEP;
            }
        }
        avoided
    }

    fn verdict(&self) -> Option<Verdict> {
        self.prober.verdicts(self.now).tunnels.get(&tunnel(0)).copied()
    }
}

#[test]
fn a_dead_host_is_avoided_within_800_ms_in_every_phase_of_the_interval() {
    for phase in 0..50 {
        let mut fixture = Fixture::new(1, true);
        fixture.run(STEP * phase, |_| Some(Duration::ZERO));
        fixture.run(Duration::from_millis(800), |_| None);
        assert_eq!(fixture.verdict(), Some(Verdict::Silent), "phase {phase}");
        fixture.run(DOWN_AFTER, |_| None);
        assert_eq!(fixture.verdict(), Some(Verdict::Down));
        assert!(fixture.run(SECOND * 3, |_| Some(Duration::ZERO)) < SECOND * 2);
    }
}

#[test]
fn an_agent_that_answers_may_stall_for_six_seconds() {
    let mut fixture = Fixture::new(1, false);
    assert_eq!(fixture.run(SECOND * 6, |_| None), Duration::ZERO);
    fixture.run(SECOND * 3, |_| None);
    assert_eq!(fixture.verdict(), Some(Verdict::Down));
}

#[test]
fn a_stopped_agent_that_answered_is_excused_while_its_gossip_port_responds() {
    let (mut fixture, node) = (Fixture::new(1, false), tunnel(0).node);
    for is_silent in [false, false, false, false, true] {
        assert_eq!(fixture.verdict(), Some(Verdict::Up));
        fixture.prober.handle_gossip_probe(node, is_silent);
        fixture.run(SECOND * 5, |_| None);
    }
    assert_eq!(fixture.verdict(), Some(Verdict::Down));
    fixture.prober.handle_gossip_probe(node, false);
    assert_eq!(fixture.verdict(), Some(Verdict::Down));
}

#[test]
fn loss_delay_and_a_stall_of_the_prober_accuse_no_peer() {
    let hash = |number: usize| xxhash_rust::xxh3::xxh3_64(&number.to_be_bytes());
    let mut fixture = Fixture::new(1, true);
    let lossy = |number| (hash(number) % 10 != 0).then_some(Duration::ZERO);
    assert_eq!(fixture.run(SECOND * 3600, lossy), Duration::ZERO);
    let delayed = |number| Some(Duration::from_millis(300 + hash(number) % 200));
    assert_eq!(fixture.run(SECOND * 600, delayed), Duration::ZERO);
    fixture.replies.clear();
    fixture.run(INTERVAL, |_| None);
    fixture.now += SECOND * 60;
    assert_eq!(fixture.run(SECOND, |_| Some(Duration::ZERO)), Duration::ZERO);
}

#[test]
fn each_flap_doubles_the_time_until_the_host_is_used_again() {
    let mut fixture = Fixture::new(1, true);
    for hold in [1, 2, 4, 8, 16, 30, 30] {
        fixture.run(SECOND, |_| None);
        let avoided = fixture.run(SECOND * (hold + 2), |_| Some(Duration::ZERO));
        assert_eq!(avoided.as_secs(), u64::from(hold));
    }
    fixture.run(FLAP_WINDOW, |_| Some(Duration::ZERO));
    fixture.run(SECOND, |_| None);
    assert_eq!(fixture.run(SECOND * 3, |_| Some(Duration::ZERO)).as_secs(), 1);
}

#[test]
fn the_probe_rate_is_bounded_in_a_large_cluster() {
    for count in [10, 30, 500] {
        let mut fixture = Fixture::new(count, true);
        fixture.sent = 0;
        fixture.run(SECOND * 25, |_| Some(Duration::ZERO));
        assert!((950..=1050).contains(&fixture.sent), "{count}: {}", fixture.sent);
        fixture.sent = 0;
        fixture.run(SECOND * 21, |_| None);
        assert!(fixture.sent <= 21 * 1000, "{count}: {}", fixture.sent);
    }
}

#[test]
fn a_host_is_lost_only_if_its_gossip_port_and_its_tunnel_are_silent() {
    let (mut fixture, node) = (Fixture::new(1, true), tunnel(0).node);
    for round_trip in [Some(Duration::ZERO), None] {
        for _ in 0..LOST_AFTER_PROBES {
            assert!(fixture.prober.verdicts(fixture.now).hosts.lost.is_empty());
            fixture.run(SECOND * 5, |_| round_trip);
            fixture.prober.handle_gossip_probe(node, true);
        }
        fixture.run(SECOND, |_| round_trip);
    }
    assert_eq!(fixture.prober.verdicts(fixture.now).hosts.lost.len(), 1);
}

#[test]
fn a_reply_with_a_guessed_or_old_id_is_ignored() {
    let mut fixture = Fixture::new(1, true);
    let old = fixture.prober.handle_timeout(fixture.now + INTERVAL)[0].id;
    fixture.run(REPLY_AGE_MAX * 2, |_| None);
    for id in [old, u64::from(fixture.prober.millis(fixture.now))] {
        fixture.prober.handle_reply(id, true, fixture.now);
    }
    assert_eq!(fixture.verdict(), Some(Verdict::Down));
}
