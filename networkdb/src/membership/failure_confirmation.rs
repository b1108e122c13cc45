//! Confirms that this node is not isolated before it declares a suspected peer down.
//!
//! When a suspicion expires, this node repeatedly asks three peers for their record of the suspect,
//! until one peer replies. A reply proves connectivity in both directions, and its records are
//! merged as usual. A stalled or isolated node gets no reply, and therefore delays declaring peers
//! down. A suspicion lasts at most eight times its timeout, which is also the longest extension
//! that the local health score (`health.rs`) can cause.

use std::time::{Duration, Instant};

use weft_api::NodeId;
use weft_collections::SortedMap;

use crate::membership::health::Health;
use crate::membership::identity::Record;

/// Number of peers that are asked at a time whether a node suspected of failure is alive.
const ASKED: usize = 3;
/// Interval between requests.
pub(crate) const ASK_PERIOD: Duration = Duration::from_millis(200);

/// What to do when a peer that is suspected of failure has not refuted the suspicion in time.
#[derive(Debug, PartialEq, Eq)]
#[must_use]
pub(crate) enum Decision {
    /// Declare the suspect down.
    Dead,
    /// Ask these peers for their record of the node that is suspected of failure, and extend the
    /// suspicion by [`ASK_PERIOD`].
    Ask(Vec<NodeId>),
}

#[derive(Debug)]
struct Confirmation {
    until: Instant,
    answered: bool,
}

/// Expired suspicions that await confirmation.
#[derive(Debug, Default)]
pub(crate) struct Confirmations {
    confirmations: SortedMap<NodeId, Confirmation>,
    /// Round-robin position among the peers to ask.
    cursor: usize,
}

impl Confirmations {
    /// Decides what to do about a peer suspected of failure, once the timeout `suspicion` has
    /// expired. `others` are the peers that can be asked whether the suspect is alive.
    pub(crate) fn rule(
        &mut self,
        suspect: NodeId,
        others: &[NodeId],
        suspicion: Duration,
        health: &mut Health,
        now: Instant,
    ) -> Decision {
        let until = now + suspicion * Health::WORST;
        let doubt =
            self.confirmations.entry(suspect).or_insert(Confirmation { until, answered: false });
        if doubt.answered {
            // The probes failed because peers are dead. Without the reset, each dead peer would
            // delay the detection of the next one.
            health.reset();
        }
        if doubt.answered || doubt.until <= now || others.is_empty() {
            self.confirmations.remove(&suspect);
            return Decision::Dead;
        }
        let asked = others.iter().cycle().skip(self.cursor % others.len());
        self.cursor = self.cursor.wrapping_add(ASKED);
        Decision::Ask(asked.take(ASKED.min(others.len())).copied().collect())
    }

    /// Marks the question about a node suspected of failure as answered, if a peer sent its record
    /// of that node. Records that the suspected node sent about itself do not count.
    pub(crate) fn on_records(&mut self, from: NodeId, records: &[Record]) {
        for record in records.iter().filter(|record| record.id().node != from) {
            if let Some(doubt) = self.confirmations.get_mut(&record.id().node) {
                doubt.answered = true;
            }
        }
    }

    /// Stops waiting for replies about a node that is no longer suspected.
    pub(crate) fn drop_suspect(&mut self, node: NodeId) {
        self.confirmations.remove(&node);
    }
}

#[cfg(test)]
mod tests {
    use weft_api::Boot;

    use super::*;
    use crate::membership::identity::{Identity, Standing};

    const SUSPICION: Duration = Duration::from_secs(4);

    fn node(byte: u8) -> NodeId {
        NodeId::from_bytes([byte; 16])
    }

    fn record_of(of: NodeId) -> Record {
        let addr = "10.0.0.1:7950".parse().unwrap();
        let identity =
            Identity { node: of, boot: Boot::default(), renewal: 0, addr, name: String::new() };
        Record::new(identity, 0, Standing::Suspect)
    }

    #[test]
    #[expect(clippy::disallowed_methods, reason = "a test needs one instant to count from")]
    fn a_suspect_is_dead_once_another_member_answered() {
        let now = Instant::now();
        let mut confirmations = Confirmations::default();
        let others = [node(1), node(2), node(3), node(4)];
        let asked = confirmations.rule(node(9), &others, SUSPICION, &mut Health::default(), now);
        assert_eq!(asked, Decision::Ask(vec![node(1), node(2), node(3)]));
        // Records from the suspect itself, or about other nodes, do not count as replies.
        confirmations.on_records(node(9), &[record_of(node(9))]);
        confirmations.on_records(node(1), &[record_of(node(5))]);
        let asked = confirmations.rule(
            node(9),
            &others,
            SUSPICION,
            &mut Health::default(),
            now + ASK_PERIOD,
        );
        assert_eq!(asked, Decision::Ask(vec![node(4), node(1), node(2)]));
        confirmations.on_records(node(4), &[record_of(node(9))]);
        assert_eq!(
            confirmations.rule(
                node(9),
                &others,
                SUSPICION,
                &mut Health::default(),
                now + ASK_PERIOD
            ),
            Decision::Dead
        );
    }

    #[test]
    #[expect(clippy::disallowed_methods, reason = "a test needs one instant to count from")]
    fn an_isolated_node_waits_for_a_bounded_time() {
        let mut now = Instant::now();
        let begin = now;
        let mut confirmations = Confirmations::default();
        while confirmations.rule(node(9), &[node(1)], SUSPICION, &mut Health::default(), now)
            != Decision::Dead
        {
            now += ASK_PERIOD;
        }
        assert_eq!(now - begin, SUSPICION * 7);
    }

    #[test]
    #[expect(clippy::disallowed_methods, reason = "a test needs one instant to count from")]
    fn without_other_peers_a_suspect_is_declared_down_immediately() {
        let mut confirmations = Confirmations::default();
        assert_eq!(
            confirmations.rule(node(9), &[], SUSPICION, &mut Health::default(), Instant::now()),
            Decision::Dead
        );
    }
}
