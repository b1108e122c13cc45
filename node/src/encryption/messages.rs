//! The messages between a command's node and the members, as JSON. The serialised names are part of
//! the protocol.

use std::fmt;

use serde::{Deserialize, Serialize};
use weft_api::NodeId;
use xxhash_rust::xxh3::xxh3_64;

use crate::state::State;

/// The networks that a command encrypts.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Scope {
    /// The current and all later networks with this name.
    Name(String),
    /// All current networks, and by default all later ones.
    All,
}

impl Scope {
    /// Returns whether the scope includes the networks with this name.
    pub fn includes(&self, name: &str) -> bool {
        match self {
            Self::Name(own) => own == name,
            Self::All => true,
        }
    }

    pub(super) fn key(&self) -> &str {
        match self {
            Self::Name(name) => name,
            Self::All => "",
        }
    }

    pub(super) fn of_key(key: &str) -> Self {
        if key.is_empty() { Self::All } else { Self::Name(key.to_owned()) }
    }
}

/// A step of a command. All members complete a step before the next one starts.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Step {
    /// Tests the host and its containers, and changes nothing.
    Check,
    /// Creates the WireGuard device.
    Start,
    /// Measures the path to each peer that has a higher id.
    Connect,
    /// Measures the path to each peer that has a lower id, and tests the containers again.
    ConnectBack,
    /// Replaces the VXLAN devices, lowers the MTU, and verifies the result in the kernel.
    Switch,
}

impl fmt::Display for Step {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Check => "check",
            Self::Start => "start",
            Self::Connect => "connect",
            Self::ConnectBack => "connect_back",
            Self::Switch => "switch",
        })
    }
}

/// The reason why a member has not completed a step.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Obstacle {
    /// The member has failed.
    Unreachable,
    /// The member's release cannot encrypt a running network.
    OldRelease,
    /// The member has sent no report.
    Silent,
    /// The member lacks a cluster-wide record of the command.
    MissingRecord,
    /// The member's list of members differs from that of the command's node.
    OtherMembers,
    /// The host cannot run WireGuard.
    NoWireguard {
        /// The error.
        error: String,
        /// The remedy on that host.
        hint: String,
    },
    /// The network's MTU does not suit the host's uplink with WireGuard's overhead.
    Mtu {
        /// The network's name.
        network: String,
        /// The error.
        error: String,
    },
    /// The MTU of a container's interface cannot be lowered.
    Container {
        /// The container's name.
        name: String,
        /// The error.
        error: String,
    },
    /// This peer does not answer inside WireGuard.
    NoSession(NodeId),
    /// The path to this peer is too narrow for a tunnel over IPv6.
    NarrowPath(NodeId),
    /// This peer runs release 0.6.0, which does not adapt to the narrow path.
    NarrowPathToEarlierRelease(NodeId),
    /// The network with this name is unencrypted on the member, or is being created so.
    Plaintext(String),
    /// The member's kernel could not be read or changed. Holds the error.
    Kernel(String),
}

impl Obstacle {
    /// Returns whether the obstacle normally needs an operator.
    pub(super) const fn is_lasting(&self) -> bool {
        match self {
            Self::Unreachable
            | Self::OldRelease
            | Self::NoWireguard { .. }
            | Self::Mtu { .. }
            | Self::NarrowPath(_)
            | Self::NarrowPathToEarlierRelease(_)
            | Self::Container { .. } => true,
            Self::Silent
            | Self::MissingRecord
            | Self::OtherMembers
            | Self::NoSession(_)
            | Self::Plaintext(_)
            | Self::Kernel(_) => false,
        }
    }
}

#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Message {
    Request(Request),
    Report(Report),
}

/// Asks a member to take a step. It is repeated until the member reports no obstacle.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct Request {
    /// Identifies one step of one command.
    pub(super) round: u64,
    pub(super) scope: Scope,
    pub(super) step: Step,
    /// In [`Step::Switch`], keys of the committed records. A lost push would otherwise interrupt
    /// the member's traffic until its next comparison of records.
    pub(super) committed: Vec<String>,
    /// In [`Step::Switch`], another batch of networks follows, so only the committed ones count.
    pub(super) is_partial: bool,
}

#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct Report {
    pub(super) round: u64,
    /// See [`hash_of_members`].
    pub(super) members: u64,
    pub(super) obstacles: Vec<Obstacle>,
}

/// Hashes the ids of the current members, including failed ones. Equal hashes prove that the
/// command's node knows each host that the reporting member has admitted.
pub(super) fn hash_of_members(state: &State) -> u64 {
    let members = state.members().filter(|member| !member.state.is_gone());
    members.map(|member| xxh3_64(member.id.as_bytes())).fold(0, u64::wrapping_add)
}
