//! The markers in an agent's boot nonce (ADR 85).
//!
//! The nonce starts with a constant, followed by a hash of the kernel's boot id. Release 0.6.0
//! refuses a peer in an encrypted cluster unless the constant's last bit is set.

use weft_networkdb::Member;

const MARKER: u64 = 0x57_4654;

/// The marker's last bit (ADR 71).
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

/// Hashes a kernel's boot id. The result is never 0, which stands for an unknown id.
pub(crate) fn host_boot_hash(id: &str) -> u16 {
    (xxhash_rust::xxh3::xxh3_64(id.as_bytes()) as u16).max(1)
}

/// Returns the hash of the kernel's boot id on a member's host, if the member has sent it.
pub(crate) fn host_boot_of(member: &Member) -> Option<u16> {
    let hash = (member.boot.nonce >> RANDOM_BITS) as u16;
    (!lacks_marker(member.boot.nonce) && hash != 0).then_some(hash)
}

/// Returns whether a boot nonce lacks the marker, as those of release 0.3.0 and earlier do.
pub(crate) const fn lacks_marker(nonce: u64) -> bool {
    (nonce & !ENCRYPTS) >> MARKER_SHIFT != MARKER
}
