//! Keeps the members of an unsupported release in the state `Failed` (ADR 85).
//!
//! Other peers may still admit such a member, and report it as alive. This node exchanges no data
//! with it, so readiness and proposals would wait for it forever if it counted as live.

use super::identity::{Identity, Record, Standing};
use super::markers::Markers;
use super::{Membership, Output};
use crate::output::Member;

/// The test that selects the peers to exclude, and the text of their refusal.
pub(crate) type Exclusion = (fn(Markers) -> bool, &'static str);

impl Membership {
    /// Returns the text of the refusal if a peer is excluded.
    pub(crate) fn exclusion_of(&self, peer: Markers) -> Option<&'static str> {
        let (is_excluded, reason) = self.exclusion?;
        is_excluded(peer).then_some(reason)
    }

    /// Returns whether a member's last known run is excluded. The member table lacks the renewal
    /// number, so only a SWIM record of the same run can supply it.
    pub(crate) fn is_excluded(&self, member: &Member) -> bool {
        if member.state.is_live() {
            return false;
        }
        let record = self.record(member.id).filter(|record| record.id().boot == member.boot);
        let renewal = record.map_or(0, |record| record.id().renewal);
        self.exclusion_of(Markers { boot: member.boot, renewal }).is_some()
    }

    /// Stores an excluded peer's run as failed, so that the caller can name that member.
    pub(crate) fn note_excluded(&mut self, peer: &Identity) {
        if peer.node == self.identity().node {
            return;
        }
        let known = self.roster.get(peer.node).map(|member| (member.boot, member.state));
        // A record that a peer has built from its disk lacks the renewal number of an admitted run.
        if known.is_some_and(|(boot, state)| boot == peer.boot && state.is_live()) {
            return;
        }
        let changes = self.roster.set(&Record::new(peer.clone(), 0, Standing::Down));
        // A failed member that returns with an excluded release has no change of state.
        if changes.is_empty() && known.is_some_and(|(boot, _)| boot < peer.boot) {
            self.outputs.extend(self.roster.write(peer.node).map(Output::Persist));
        }
        for change in changes {
            self.changed(change);
        }
    }
}
