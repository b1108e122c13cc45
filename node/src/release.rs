//! Reads a member's release (ADR 50) and the boot of its host (ADR 47) from its boot nonce.
//!
//! Later releases start their boot nonce with a marker. The nonce is part of a member's identity,
//! so the answer is known for failed members too, and changes with an upgrade or a rollback.

use weft_networkdb::Member;

use crate::{Node, tunnel_ends};

const MARKER: u64 = 0x57_4654;
/// The marker's last bit, which nodes since 0.5.0 set in an encrypted cluster (ADR 71).
const ENCRYPTS: u64 = 1 << MARKER_SHIFT;
const RANDOM_BITS: u32 = 24;
const MARKER_SHIFT: u32 = RANDOM_BITS + u16::BITS;

/// Builds a boot nonce of this release from a random number and the kernel's boot id.
pub fn boot_nonce(random: u64, host_boot: Option<&str>) -> u64 {
    let host_boot = u64::from(host_boot.map_or(0, host_boot_hash));
    (MARKER << MARKER_SHIFT) | (host_boot << RANDOM_BITS) | (random >> (u64::BITS - RANDOM_BITS))
}

/// Marks a boot nonce as that of a node that encrypts new networks by default.
pub const fn mark_encrypting(nonce: u64) -> u64 {
    nonce | ENCRYPTS
}

/// Returns whether a boot nonce has passed through [`mark_encrypting`].
pub const fn is_encrypting(nonce: u64) -> bool {
    !is_older(nonce) && nonce & ENCRYPTS != 0
}

/// Hashes a kernel's boot id. The result is never 0, which stands for an unknown id.
pub(crate) fn host_boot_hash(id: &str) -> u16 {
    (xxhash_rust::xxh3::xxh3_64(id.as_bytes()) as u16).max(1)
}

/// Returns the hash of the kernel's boot id on a member's host, if the member has sent it.
pub(crate) fn host_boot_of(member: &Member) -> Option<u16> {
    let hash = (member.boot.nonce >> RANDOM_BITS) as u16;
    (!is_older(member.boot.nonce) && hash != 0).then_some(hash)
}

/// Lists the peers, also failed ones, that last ran release 0.3.0 or earlier.
pub fn older_members(node: &Node) -> impl Iterator<Item = &Member> {
    let peers = node.db().members().filter(|one| one.id != node.id() && !one.state.is_gone());
    peers.filter(|one| is_older(one.boot.nonce))
}

/// Lists the peers, also failed ones, that are not known to run release 0.5.0 or later in their
/// current boot. A peer that has just joined or restarted is listed until its record arrives.
pub fn members_before_0_5(node: &Node) -> impl Iterator<Item = &Member> {
    node.db().members().filter(|one| !one.state.is_gone() && !runs_0_5(node, one))
}

/// Returns whether a member is known to run release 0.5.0 or later in its current boot.
pub fn runs_0_5(node: &Node, member: &Member) -> bool {
    member.id == node.id() || tunnel_ends::written_in(node.db(), member.id) == Some(member.boot)
}

/// Returns whether release 0.3.0 or earlier generated a boot nonce.
pub const fn is_older(nonce: u64) -> bool {
    (nonce & !ENCRYPTS) >> MARKER_SHIFT != MARKER
}

/// Returns whether any peer is among the [`older_members`].
pub(crate) fn is_mixed(node: &Node) -> bool {
    older_members(node).next().is_some()
}
