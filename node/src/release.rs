//! Distinguishes the members that run release 0.3.0 or earlier (ADR 50).
//!
//! Later releases start their boot nonce with a marker. The nonce is part of a member's identity,
//! so the answer is known for failed members too, and changes with an upgrade or a rollback.

use weft_networkdb::Member;

use crate::Node;

const MARKER: u64 = 0x57_4654;
const RANDOM_BITS: u32 = 40;

/// Turns a random number into a boot nonce of this release.
pub const fn boot_nonce(random: u64) -> u64 {
    (MARKER << RANDOM_BITS) | (random >> (u64::BITS - RANDOM_BITS))
}

/// Lists the peers, also failed ones, that last ran release 0.3.0 or earlier.
pub fn older_members(node: &Node) -> impl Iterator<Item = &Member> {
    let peers = node.db().members().filter(|one| one.id != node.id() && !one.state.is_gone());
    peers.filter(|one| one.boot.nonce >> RANDOM_BITS != MARKER)
}

/// Returns whether any peer is among the [`older_members`].
pub(crate) fn is_mixed(node: &Node) -> bool {
    older_members(node).next().is_some()
}
