//! The features that a member supports (ADR 85).
//!
//! Each node announces its capabilities in its tunnel record, together with its boot. A member
//! supports nothing until the record of its current boot has arrived, so a rollback withdraws the
//! announcement. [`release`] supplies the capabilities of the releases that announce none.

use weft_networkdb::Member;

use crate::tunnel_ends::{self, Extension};
use crate::{Node, release};

/// A feature that other nodes rely on.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Capability {
    /// Reads the archive of removed cluster-wide records (ADR 74).
    Archive,
    /// Creates the Docker network if `--docker` is added to an existing network (ADR 61).
    AddedDockerFlag,
    /// Encrypts new networks by default in an encrypted cluster (ADR 71).
    EncryptionDefault,
    /// Keeps the [`EngineStatus`](crate::voting::EngineStatus) in its record up to date (ADR 78).
    EngineStatus,
    /// Answers the probes of unencrypted tunnels in the kernel, also while its agent is down.
    KernelProbeReplies,
    /// Encrypts a running network, and the later networks of its name (ADR 99).
    LiveEncryption,
    /// Gossips with mesh nodes through WireGuard (ADR 101).
    Mesh,
    /// Opens the ports of a service that publishes more than 64 (ADR 97).
    PortRanges,
    /// Resolves names within projects (ADR 93).
    ProjectNames,
    /// Evaluates policies with `same` or a name prefix (ADR 83).
    ProjectPolicies,
    /// Keeps the clients of a single service on its owner's containers (ADR 94).
    SingleServices,
    /// Selects the voters by rank (ADR 76).
    VoteRanks,
}

impl Capability {
    /// The capabilities of this release.
    const ALL: [Self; 12] = [
        Self::Archive,
        Self::AddedDockerFlag,
        Self::EncryptionDefault,
        Self::EngineStatus,
        Self::KernelProbeReplies,
        Self::LiveEncryption,
        Self::Mesh,
        Self::PortRanges,
        Self::ProjectNames,
        Self::ProjectPolicies,
        Self::SingleServices,
        Self::VoteRanks,
    ];

    /// Returns the name in the tunnel record, which must never change.
    const fn name(self) -> &'static str {
        match self {
            Self::Archive => "archive",
            Self::AddedDockerFlag => "added_docker_flag",
            Self::EncryptionDefault => "encryption_default",
            Self::EngineStatus => "engine_status",
            Self::KernelProbeReplies => "kernel_probe_replies",
            Self::LiveEncryption => "live_encryption",
            Self::Mesh => "mesh",
            Self::PortRanges => "port_ranges",
            Self::ProjectNames => "project_names",
            Self::ProjectPolicies => "project_policies",
            Self::SingleServices => "single_services",
            Self::VoteRanks => "vote_ranks",
        }
    }
}

/// Returns whether a member is known to have a capability in its current boot.
pub fn supports(node: &Node, member: &Member, capability: Capability) -> bool {
    if member.id == node.id() {
        return true;
    }
    let Some(extension) = tunnel_ends::extension(node.db(), member) else { return false };
    match release::implied_by_record(extension) {
        Some(implied) => implied.contains(&capability),
        None => is_announced(extension, capability),
    }
}

/// Lists the members, also failed ones, that are not known to have a capability. A peer that has
/// just joined or restarted is listed until its record arrives.
pub fn members_without(node: &Node, capability: Capability) -> impl Iterator<Item = &Member> {
    let current = node.db().members().filter(|member| !member.state.is_gone());
    current.filter(move |member| !supports(node, member, capability))
}

/// Lists the members whose record of their current boot has arrived, and lacks a capability.
pub fn members_lacking(node: &Node, capability: Capability) -> impl Iterator<Item = &Member> {
    members_without(node, capability).filter(move |member| lacks(node, member, capability))
}

/// Returns whether a member's record of its current boot has arrived, and lacks a capability.
pub(crate) fn lacks(node: &Node, member: &Member, capability: Capability) -> bool {
    tunnel_ends::extension(node.db(), member).is_some() && !supports(node, member, capability)
}

/// Lists this release's capabilities for its tunnel record.
pub(crate) fn announcement() -> Vec<String> {
    Capability::ALL.iter().map(|one| one.name().to_owned()).collect()
}

fn is_announced(extension: &[u8], capability: Capability) -> bool {
    Extension::decode(extension).capabilities.iter().any(|name| name == capability.name())
}

#[cfg(test)]
mod tests;
