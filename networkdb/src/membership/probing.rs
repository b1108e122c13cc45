//! Probe statistics, for metrics.

use std::time::{Duration, Instant};

use foca::{Header, Message, ProbeNumber};
use weft_api::NodeId;

use crate::membership::health::Probe;
use crate::membership::identity::Identity;
use crate::times::DurationHistogram;
use crate::wire::codec;

/// Histogram buckets, up to the probe timeout.
const BOUNDS: &[Duration] = &[
    Duration::from_micros(250),
    Duration::from_micros(500),
    Duration::from_millis(1),
    Duration::from_micros(2_500),
    Duration::from_millis(5),
    Duration::from_millis(10),
    Duration::from_millis(25),
    Duration::from_millis(50),
    Duration::from_millis(100),
    Duration::from_millis(250),
    Duration::from_millis(500),
];

/// Statistics of the probes since startup.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Probing {
    /// Number of probes sent.
    pub sent: u64,
    /// Number of probes that timed out.
    pub missed: u64,
    /// Round-trip times of direct replies.
    pub round_trips: DurationHistogram,
    /// The target, number and send time of the last probe.
    asked: Option<(NodeId, ProbeNumber, Instant)>,
}

impl Default for Probing {
    fn default() -> Self {
        Self { sent: 0, missed: 0, round_trips: DurationHistogram::new(BOUNDS), asked: None }
    }
}

impl Probing {
    /// Counts a finished probe.
    pub(crate) const fn note(&mut self, outcome: Probe) {
        self.sent += 1;
        if matches!(outcome, Probe::Missed) {
            self.missed += 1;
        }
    }

    /// Records the send time of any ping among the outgoing packets.
    pub(crate) fn ask<'p>(
        &mut self,
        packets: impl Iterator<Item = &'p (NodeId, Vec<u8>)>,
        now: Instant,
    ) {
        for (to, bytes) in packets {
            if let Ok((Header { message: Message::Ping(number), .. }, _)) =
                codec::decode_prefix::<Header<Identity>>(bytes)
            {
                self.asked = Some((*to, number, now));
            }
        }
    }

    /// Records the round-trip time if an incoming packet acknowledges the last ping.
    pub(crate) fn on_packet(&mut self, from: NodeId, message: &Message<Identity>, now: Instant) {
        if let Message::Ack(answered) = message
            && let Some((_, _, since)) =
                self.asked.take_if(|(to, number, _)| (*to, *number) == (from, *answered))
        {
            self.round_trips.note(now.saturating_duration_since(since));
        }
    }
}
