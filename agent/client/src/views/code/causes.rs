//! The groups of codes that can explain another finding.

use super::Code;

/// A peer is marked as failed.
pub(super) const FAILED_PEER: &[Code] = &[
    Code::PeerUnreachable,
    Code::PeerFlapping,
    Code::PeerReplaced,
    Code::PeerInOtherCluster,
    Code::PeerReleaseUnsupported,
];
/// The gossip path to a live peer is blocked.
pub(super) const BLOCKED_GOSSIP: &[Code] = &[Code::PeerGossipBlocked];
/// The Swarm has given up on a node.
pub(super) const DOWN_IN_SWARM: &[Code] = &[Code::SwarmNodeDown];
/// Another program has a port of Weft.
pub(super) const BUSY_PORT: &[Code] = &[Code::PortInUse];
/// A service lacks healthy backends.
pub(super) const BAD_SERVICE: &[Code] = &[Code::ServiceDown, Code::ServiceDegraded];
/// Containers' packets do not leave the host.
pub const BROKEN_EGRESS: &[Code] = &[
    Code::FirewallBlocks,
    Code::FirewallLegacyBlocks,
    Code::GatewayBridgeBroken,
    Code::GatewayRulesMissing,
    Code::UplinkNotForwarding,
    Code::RoutingRuleDiverts,
];
/// The state of all of a node's tunnels is bad or unknown.
pub(super) const ALL_TUNNELS: &[Code] =
    &[Code::TunnelsFaulty, Code::TunnelsNotProbed, Code::UplinkCongested];
/// The tunnel to one peer has a fault.
pub const TUNNEL_FAULT: &[Code] = &[
    Code::TunnelCongested,
    Code::TunnelLossy,
    Code::TunnelProbeLate,
    Code::TunnelMtuTooSmall,
    Code::TunnelHandshakeFailed,
    Code::TunnelRejected,
    Code::TunnelNoReply,
    Code::TunnelSourceRejected,
    Code::TunnelPortClosed,
    Code::TunnelPortMismatch,
    Code::TunnelNoRoute,
    Code::TunnelBlockedLocally,
    Code::TunnelFlapping,
    Code::PathMissing,
    Code::PathMtuTooSmall,
];
