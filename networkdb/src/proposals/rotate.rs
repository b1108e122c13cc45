//! Proposals that rotate the cluster key. The new key becomes primary once every required node has
//! it.
//!
//! The proposal contains only fingerprints; the key itself is sent on a stream before each
//! proposal. A node that accepts the proposal decrypts with the new key from then on, but keeps
//! encrypting with the old key until the replicated key ring makes the new key primary. In any
//! order of events, no node encrypts with a key that an accepting node lacks.

use std::time::Instant;

use super::Proposals;
use super::message::{ProposalBody, ProposalId, Refusal, Subject};
use super::view::{RotationStatus, View};
use crate::keys::Fingerprint;

/// The subject of a rotation, as shown in errors.
pub(super) const NAME: &str = "the cluster's key";

/// Returns whether a key rotation cannot be evaluated yet: this node lacks the old or the new key,
/// or messages encrypted with the previous key may still be in flight.
pub(super) fn is_early(body: &ProposalBody, view: &dyn View, now: Instant) -> bool {
    let ProposalBody::Rotate { key, rotation, base, .. } = body else { return false };
    match view.rotation_status(*rotation, *key, *base) {
        RotationStatus::Ready => view.next_rotation_at().is_some_and(|until| until > now),
        RotationStatus::Early => true,
        RotationStatus::Done | RotationStatus::Superseded => false,
    }
}

pub(super) fn objection(
    rotation: u64,
    key: Fingerprint,
    base: Fingerprint,
    view: &dyn View,
) -> Option<Refusal> {
    match view.rotation_status(rotation, key, base) {
        RotationStatus::Ready | RotationStatus::Early => None,
        RotationStatus::Done | RotationStatus::Superseded => Some(Refusal::Rotated),
    }
}

impl Proposals {
    /// Handles a change of the key ring, which `view` already reflects.
    pub(crate) fn on_keys(&mut self, view: &dyn View, now: Instant) {
        self.release_done_of(|subject| matches!(subject, Subject::Rotate(_)), view);
        self.on_view_changed(view, now);
    }

    /// Returns whether a rotation that this node started is in progress.
    pub(crate) fn is_rotating(&self) -> bool {
        self.own.values().any(|own| matches!(own.body, ProposalBody::Rotate { .. }))
    }

    /// Returns the pending key rotations that this node and its peers have proposed.
    pub(crate) fn rotations(&self) -> impl Iterator<Item = (ProposalId, Fingerprint)> {
        let held = self.held.iter().map(|(proposal, held)| (*proposal, &held.record.body));
        self.open_proposals().chain(held).filter_map(|(proposal, body)| match body {
            ProposalBody::Rotate { key, .. } => Some((proposal, *key)),
            ProposalBody::Define { .. } | ProposalBody::Delete(_) | ProposalBody::Forget { .. } => {
                None
            }
        })
    }
}
