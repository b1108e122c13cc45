//! Control API requests for the quorum: the voters that agree on the removal of nodes (ADR 54).

use hyper::Method;
use serde::{Deserialize, Serialize};
use weft_api::NodeId;
use weft_api::control::MemberState;

use crate::client::{Called, Client, Target};

/// The reason why a disposable node refuses allocations.
pub const PAUSED: &str = "allocations are paused, because this node has `forget_after_seconds` \
    and cannot reach a majority of the voters";
/// The remedy for [`PAUSED`], and for a lost majority.
pub const RECONNECT: &str = "start or reconnect the voters that `weft quorum status` lists; if \
    they are permanently down, see `weft forget --failed --dry-run`";

const PATH: &str = "/cluster/quorum";

/// Whether the cluster removes dead nodes on evidence, or why not.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum AutomaticRemoval {
    /// It does.
    Active,
    /// The quorum is not enabled.
    Disabled,
    /// Half of the voters or more are unreachable.
    NoMajority,
    /// A member last ran an unsupported release.
    OlderRelease,
    /// There are fewer than three voters.
    TooFewVoters,
}

/// A member's part in the quorum, and the evidence on which it can be removed.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct QuorumNode {
    /// The node's id.
    pub id: NodeId,
    /// The node's name.
    pub name: String,
    /// The node's state.
    pub state: MemberState,
    /// Whether the node is a voter.
    pub voter: bool,
    /// Whether the node last ran an unsupported release, and is therefore refused.
    pub older_release: bool,
    /// The node's setting, if it is disposable.
    pub forget_after_seconds: Option<u32>,
    /// The id of the Swarm node whose removal counts as evidence.
    pub swarm_node: Option<String>,
}

/// The response of `GET /cluster/quorum`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct QuorumStatus {
    /// Whether the cluster has voters.
    pub enabled: bool,
    /// The number of voters.
    pub voters: usize,
    /// The number of voters that can vote now.
    pub reachable_voters: usize,
    /// Whether that is more than half of the voters.
    pub has_majority: bool,
    /// Whether this disposable node refuses allocations.
    pub allocation_paused: bool,
    /// Whether dead nodes are removed on evidence.
    pub automatic_removal: AutomaticRemoval,
    /// The members, sorted by name. `weft status` omits them.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub nodes: Vec<QuorumNode>,
}

impl QuorumStatus {
    /// Describes the quorum in one line.
    pub fn summary(&self) -> String {
        let limitation = match self.automatic_removal {
            AutomaticRemoval::Disabled => return "not enabled".to_owned(),
            AutomaticRemoval::Active => "",
            AutomaticRemoval::NoMajority => "; without a majority, no node can be removed",
            AutomaticRemoval::OlderRelease => {
                "; automatic removal is suspended while a node runs an unsupported release"
            }
            AutomaticRemoval::TooFewVoters => "; automatic removal needs three",
        };
        format!("{} of {} voters reachable{limitation}", self.reachable_voters, self.voters)
    }

    /// Lists the names of the matching members for a message, or returns `None` if there are none.
    pub fn names(&self, matches: impl Fn(&QuorumNode) -> bool) -> Option<String> {
        let nodes = self.nodes.iter().filter(|node| matches(node));
        let names: Vec<String> = nodes.map(|node| format!("`{}`", node.name)).collect();
        (!names.is_empty()).then(|| crate::failed_nodes::abridged(&names))
    }
}

impl Client {
    /// Returns the quorum as the agent sees it.
    pub async fn quorum_status(&self) -> Called<QuorumStatus> {
        self.get(Target::new(PATH)).await
    }

    /// Enables the quorum. Succeeds if it is enabled already.
    pub async fn enable_quorum(&self) -> Called<QuorumStatus> {
        self.send(Method::POST, Target::new(PATH), &()).await
    }
}
