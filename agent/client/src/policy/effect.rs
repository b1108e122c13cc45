//! What a dry run predicts for the recorded flows, and what it could not know.

use std::fmt;

use serde::{Deserialize, Serialize};

use super::{Applied, Flow, MissingNode};

/// The effect of an edit on the recorded flows that have passed at least once.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RecordedEffect {
    /// The number of such flows.
    pub examined: usize,
    /// The flows that pass now, and would be denied.
    pub denied: Vec<Flow>,
    /// The flows that would be denied for some containers or paths, or whose verdict depends on
    /// the labels of a stopped container.
    pub uncertain: Vec<Flow>,
    /// The number of flows that are denied both before and after the edit.
    pub already_denied: usize,
    /// Why the edit may deny more than these flows.
    pub gaps: Vec<RecordingGap>,
}

/// A reason why a dry run may lack flows.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "code", rename_all = "snake_case")]
pub enum RecordingGap {
    /// No flow that passed is recorded.
    NothingRecorded,
    /// The policy waits for its network.
    NoNetwork,
    /// A node did not respond.
    NodeMissing(MissingNode),
    /// A node has rebooted.
    FlowsLost {
        /// The node's name.
        node: String,
        /// The seconds since the reboot.
        age_s: u64,
    },
    /// A node cannot run the policy filter.
    NodeUnfiltered {
        /// The node's name.
        node: String,
    },
    /// The new policy has `interfaces: all`, but no current one has.
    DockerInterfaces,
    /// The policies in force are not the stored ones.
    TableOutdated,
    /// A reason that a later release has added.
    #[serde(other)]
    Other,
}

impl fmt::Display for RecordingGap {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::NothingRecorded => f.write_str(
                "no flow that passed is recorded, so only open TCP connections were examined; run \
                 `weft policy audit NETWORK`, and use the application for a while",
            ),
            Self::NoNetwork => f.write_str("the network does not exist, so no flow is recorded"),
            Self::NodeMissing(MissingNode { node, reason }) => {
                write!(f, "the flows of node `{node}` were not examined: {reason}")
            }
            Self::FlowsLost { node, age_s } => write!(
                f,
                "node `{node}` lost its recorded flows in a reboot {} h {} min ago",
                age_s / 3600,
                age_s / 60 % 60
            ),
            Self::NodeUnfiltered { node } => {
                write!(f, "node `{node}` records no flows, because it cannot enforce policies")
            }
            Self::DockerInterfaces => f.write_str(
                "the flows of Docker's published ports and egress are not recorded, because no \
                 current policy has `interfaces: all`; run `weft policy audit NETWORK`, and use \
                 the application for a while",
            ),
            Self::TableOutdated => f.write_str(
                "the current policies are not in force, so the comparison with them may be wrong; \
                 `weft policy ls` shows the cause",
            ),
            Self::Other => f.write_str("some flows were not examined"),
        }
    }
}

impl Applied {
    /// Records what a dry run could not know, as a value and as a warning.
    pub fn add_gap(&mut self, gap: RecordingGap) {
        self.warnings.push(gap.to_string());
        self.recorded.get_or_insert_default().gaps.push(gap);
    }
}
