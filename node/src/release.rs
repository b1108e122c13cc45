//! Decodes the markers of the releases that announce no [capabilities](crate::capabilities), and
//! writes those that release 0.5.0 reads (ADR 85). No other module tests a release. Only a rule
//! of the handshake, which precedes all records, justifies a new marker.
//!
//! | Marker | Since |
//! | --- | --- |
//! | The boot nonce starts with a constant, and has a hash of the kernel's boot id | 0.4.0 |
//! | The constant's last bit is set in an encrypted cluster | 0.5.0 |
//! | The renewal number starts at [`FIRST_RENEWAL`] | 0.5.0 |
//! | The tunnel record has the writer's boot, and in 0.5.0 has no extension | 0.5.0 |
//! | The renewal number starts at [`FIRST_RENEWAL_SINCE_0_6`] | 0.6.0 |

use weft_api::Boot;
use weft_api::mesh::is_mesh_address;
use weft_networkdb::{FIRST_RENEWAL, FIRST_RENEWAL_SINCE_0_6, Markers, Member, NetworkDb};

use crate::capabilities::Capability;
use crate::{Node, encryption, tunnel_ends};

/// The releases that cannot share a cluster with this one, for messages.
pub const UNSUPPORTED: &str = "Weft 0.3.0 or earlier";
/// The way from an unsupported release to this one, for messages.
pub const UPGRADE_PATH: &str = "one release at a time: install 0.4.0 first, then 0.5.0";

// The refusals are text, because the refused releases can only print them.
const REFUSAL_OF_UNSUPPORTED: &str = "Weft 0.3.0 or earlier cannot share a cluster with 0.6.0 or \
    later; upgrade the older node one release at a time: install 0.4.0 first, then 0.5.0";
const REFUSAL_BY_ARCHIVE: &str = "the cluster has archived its old records, and needs Weft 0.5.0 \
    or later on every node; upgrade this host, then join again";
const REFUSAL_BY_ENCRYPTION: &str = "the cluster was created with `weft init --encrypted`, and \
    needs Weft 0.5.0 or later on every node; upgrade this host, then join again";
const REFUSAL_BY_MESH: &str = "the cluster has mesh nodes, which need Weft 0.6.0 or later; \
    upgrade this host, or run `weft leave` on the mesh nodes";
const REFUSAL_BY_ENCRYPT_ALL: &str = "the cluster was encrypted with `weft network encrypt --all`, \
    and needs Weft 0.6.0 or later on every node; upgrade this host, then join again";

pub(crate) const CAPABILITIES_OF_0_5: &[Capability] = &[
    Capability::Archive,
    Capability::AddedDockerFlag,
    Capability::EncryptionDefault,
    Capability::EngineStatus,
    Capability::KernelProbeReplies,
    Capability::ProjectPolicies,
    Capability::VoteRanks,
];

const MARKER: u64 = 0x57_4654;
/// The marker's last bit, which stands for [`Capability::EncryptionDefault`] (ADR 71).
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
    (!is_older(member.boot.nonce) && hash != 0).then_some(hash)
}

/// Returns the capabilities that a tunnel record of the current boot implies, or `None` if the
/// record's extension announces them.
pub(crate) fn implied_by_record(extension: &[u8]) -> Option<&'static [Capability]> {
    extension.is_empty().then_some(CAPABILITIES_OF_0_5)
}

/// Returns whether a running node's release is unsupported. A program that uses this library has
/// its own boot nonce, and is recognised by its renewal number.
pub const fn is_unsupported(peer: Markers) -> bool {
    is_older(peer.boot.nonce) && peer.renewal < FIRST_RENEWAL
}

/// Returns whether an agent's stored boot is that of an unsupported release.
pub const fn is_unsupported_boot(boot: Boot) -> bool {
    is_older(boot.nonce)
}

/// Returns whether a peer last ran an unsupported release. Such a peer is never live, although its
/// agent may be running.
pub fn is_unsupported_member(node: &Node, member: &Member) -> bool {
    member.id != node.id()
        && !member.state.is_live()
        && !member.state.is_gone()
        && is_older(member.boot.nonce)
        && tunnel_ends::extension(node.db(), member).is_none()
}

/// Lists the peers that last ran an unsupported release.
pub fn unsupported_members(node: &Node) -> impl Iterator<Item = &Member> {
    node.db().members().filter(|member| is_unsupported_member(node, member))
}

/// Returns whether an earlier release, which admits the unsupported ones, ran this node last.
/// Restore `node` with its stored boot.
pub fn is_being_upgraded(node: &Node) -> bool {
    let Some(own) = node.db().member(node.id()) else { return false };
    let announcement = tunnel_ends::last_extension(node.db(), own.id).unwrap_or_default();
    is_older(own.boot.nonce) || announcement.is_empty()
}

/// Refuses the nodes of unsupported releases, and treats those that are members as failed. Call it
/// before the first input.
pub fn refuse_unsupported(db: &mut NetworkDb) {
    db.exclude_peers(is_unsupported, REFUSAL_OF_UNSUPPORTED);
}

/// Refuses the nodes that lack [`Capability::EncryptionDefault`], in an encrypted cluster.
pub fn require_encryption_default(db: &mut NetworkDb) {
    db.add_handshake_rule(|_, peer| {
        let is_capable = !is_older(peer.boot.nonce) && peer.boot.nonce & ENCRYPTS != 0;
        (!is_capable).then_some(REFUSAL_BY_ENCRYPTION)
    });
}

/// Refuses the nodes that lack [`Capability::Archive`], once the cluster has an archive.
pub(crate) fn require_archive(db: &mut NetworkDb) {
    db.add_handshake_rule(|db, peer| {
        let is_capable = peer.renewal >= FIRST_RENEWAL;
        (!is_capable && db.record_store().is_archiving()).then_some(REFUSAL_BY_ARCHIVE)
    });
}

/// Refuses the nodes that lack [`Capability::LiveEncryption`], once a record makes encryption the
/// cluster's default.
pub(crate) fn require_live_encryption(db: &mut NetworkDb) {
    db.add_handshake_rule(|db, peer| {
        let is_capable = peer.renewal >= FIRST_RENEWAL_SINCE_0_6;
        (!is_capable && encryption::has_default(db.record_store()))
            .then_some(REFUSAL_BY_ENCRYPT_ALL)
    });
}

/// Refuses the nodes that lack [`Capability::Mesh`] while a mesh node is a member. They could not
/// reach it, and so could make no cluster-wide change.
pub(crate) fn require_mesh_support(db: &mut NetworkDb) {
    db.add_handshake_rule(|db, peer| {
        let is_mesh_node = |it: &Member| is_mesh_address(it.addr.ip()) && !it.state.is_gone();
        (peer.renewal < FIRST_RENEWAL_SINCE_0_6 && db.members().any(is_mesh_node))
            .then_some(REFUSAL_BY_MESH)
    });
}

/// Returns whether a boot nonce lacks the marker, as those of release 0.3.0 and earlier do.
const fn is_older(nonce: u64) -> bool {
    (nonce & !ENCRYPTS) >> MARKER_SHIFT != MARKER
}

#[cfg(test)]
mod tests {
    use super::*;

    fn peer(nonce: u64, renewal: u32) -> Markers {
        Markers { boot: Boot { counter: 1, nonce }, renewal }
    }

    #[test]
    fn only_a_node_without_any_marker_is_unsupported() {
        let (random, marked) = (0x0123_4567_89ab_cdef, boot_nonce(u64::MAX, Some("boot")));
        assert!(is_unsupported(peer(random, 0)), "release 0.3.0");
        assert!(is_unsupported(peer(random, 7)), "release 0.3.0 after false failures");
        assert!(!is_unsupported(peer(marked, 0)), "release 0.4.0");
        assert!(!is_unsupported(peer(mark_encrypting(marked), FIRST_RENEWAL)), "release 0.5.0");
        assert!(!is_unsupported(peer(random, FIRST_RENEWAL)), "a user of the library");
    }

    #[test]
    fn the_refusal_names_the_releases_and_the_upgrade_path() {
        assert!(REFUSAL_OF_UNSUPPORTED.starts_with(UNSUPPORTED));
        assert!(REFUSAL_OF_UNSUPPORTED.ends_with(UPGRADE_PATH));
    }
}
