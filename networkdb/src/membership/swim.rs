//! The settings of foca (the SWIM library), and the outbox that collects foca's output.

use std::collections::VecDeque;
use std::num::{NonZeroU8, NonZeroUsize};
use std::time::Duration;

use foca::{Notification, OwnedNotification, PeriodicParams, Runtime, Timer};
use weft_api::NodeId;

use crate::config::Timing;
use crate::membership::identity::Identity;

/// The packet loss rate that dissemination is designed for.
const LOSS: f64 = 0.3;
/// The acceptable probability that a gossiped membership update misses some node, at the packet
/// loss rate `LOSS`.
const MISS: f64 = 1e-3;

/// Ignores an error of foca. It has rejected a stale or malformed input, and SWIM tolerates losses.
pub(super) fn ignore(_: Result<(), foca::Error>) {}

/// Returns how many times a member update is gossiped: `(ln N + ln(1/MISS)) / (1 - LOSS)` for N
/// members, rounded up. With foca's own presets, updates miss members in small clusters.
pub(crate) fn max_transmissions(members: usize) -> NonZeroU8 {
    let n = f64::from(u32::try_from(members.max(1)).unwrap_or(u32::MAX));
    let wanted = ((n.ln() + (1.0 / MISS).ln()) / (1.0 - LOSS)).ceil();
    NonZeroU8::new(wanted as u8).unwrap_or(NonZeroU8::MAX)
}

/// Returns the suspicion timeout, which grows with the logarithm of the cluster size.
pub(crate) fn suspicion(timing: &Timing, members: usize) -> Duration {
    let n = f64::from(u32::try_from(members.max(1)).unwrap_or(u32::MAX));
    timing.suspicion.mul_f64(n.log10().max(1.0))
}

fn count(n: usize) -> NonZeroUsize {
    NonZeroUsize::new(n).unwrap_or(NonZeroUsize::MIN)
}

pub(crate) fn settings(timing: &Timing, packet: usize, members: usize) -> foca::Config {
    foca::Config {
        probe_period: timing.probe_period,
        probe_rtt: timing.probe_rtt,
        num_indirect_probes: count(3),
        max_transmissions: max_transmissions(members),
        suspect_to_down_after: suspicion(timing, members),
        // Keep `Down` records until the process exits. They do not block a returning node, because
        // that node uses a new SWIM identity.
        remove_down_after: None,
        max_packet_size: count(packet),
        notify_down_members: true,
        periodic_announce: Some(PeriodicParams {
            frequency: Duration::from_secs(30),
            num_members: count(1),
        }),
        // Disable foca's periodic datagrams to failed peers; Weft reconnects to them on streams
        // instead. A failed peer may have restarted, and then cannot decrypt datagrams addressed to
        // its previous process.
        periodic_announce_to_down_members: None,
        // foca gossips only while it has updates, so this causes no traffic in an idle cluster.
        periodic_gossip: Some(PeriodicParams {
            frequency: Duration::from_millis(200),
            num_members: count(3),
        }),
    }
}

/// foca's runtime, which collects its packets, timers and notifications.
#[derive(Debug, Default)]
pub(crate) struct Outbox {
    pub(crate) packets: VecDeque<(NodeId, Vec<u8>)>,
    pub(crate) timers: VecDeque<(Duration, Timer<Identity>)>,
    pub(crate) notifications: VecDeque<OwnedNotification<Identity>>,
}

impl Outbox {
    /// Returns whether the notifications include a failed probe.
    pub(crate) fn probe_failed(&self) -> bool {
        self.notifications.iter().any(|n| matches!(n, OwnedNotification::ProbeFailed(..)))
    }
}

impl Runtime<Identity> for Outbox {
    fn notify(&mut self, notification: Notification<'_, Identity>) {
        let noise =
            matches!(notification, Notification::DataReceived(_) | Notification::DataSent(_));
        if !noise {
            self.notifications.push_back(notification.to_owned());
        }
    }

    fn send_to(&mut self, to: Identity, data: &[u8]) {
        self.packets.push_back((to.node, data.to_vec()));
    }

    fn submit_after(&mut self, event: Timer<Identity>, after: Duration) {
        self.timers.push_back((after, event));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn transmissions_follow_the_formula() {
        let expected = [(1, 10), (2, 11), (10, 14), (25, 15), (100, 17), (1000, 20)];
        for (members, transmissions) in expected {
            assert_eq!(max_transmissions(members).get(), transmissions, "{members}");
        }
    }
}
