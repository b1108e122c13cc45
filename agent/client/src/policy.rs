//! Control API requests for network policies, and for the flows that they have judged.

mod effect;
pub mod file;

use hyper::Method;
use serde::{Deserialize, Serialize};
use weft_policy::{Interfaces, Mode, Policy, Port, Prediction, Reason, Selector, Verdict};

use crate::client::{Called, Client, Target, segment};
use crate::views::{Subject, SubjectKind};

pub use crate::views::MissingNode;
pub use effect::{RecordedEffect, RecordingGap};

/// The body of `POST /policies`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ApplyRequest {
    /// Replaces the network's policy of the same name.
    pub policy: Policy,
    /// Changes nothing, and lists the flows that the policy would deny.
    #[serde(default)]
    pub dry_run: bool,
    /// If no network has exactly this name, the policy waits for one.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub before_network: bool,
}

/// The result of applying or removing a policy.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Applied {
    /// Whether the policy differs from the one that it replaces.
    pub changed: bool,
    /// Probable mistakes, and traffic that the policy cannot filter.
    pub warnings: Vec<String>,
    /// For a dry run, the live flows that the edit would deny.
    pub cut: Vec<Flow>,
    /// For a dry run, the effect on the recorded flows.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub recorded: Option<RecordedEffect>,
    /// The nodes on which the change is not in force yet.
    pub pending: Vec<MissingNode>,
    /// The policy waits for its network.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub waiting: bool,
}

/// A policy in a listing.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PolicySummary {
    /// The policy's name.
    pub name: String,
    /// The network's name.
    pub network: String,
    /// Whether denied packets are dropped.
    pub mode: Mode,
    /// Where the policy applies.
    #[serde(default)]
    pub interfaces: Interfaces,
    /// The number of allow rules.
    pub allow_rules: usize,
    /// The number of deny rules.
    pub deny_rules: usize,
    /// The node on which the policy was applied.
    pub applied_on: String,
    /// The nodes whose concurrent edits were discarded.
    pub overruled: Vec<String>,
    /// Why this node cannot compile the network's policies.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub error: Option<String>,
    /// The policy waits for the next network of that name.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub waiting: bool,
}

/// One row of the response of `POST /networks/{network}/policy-check`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct CheckResult {
    /// The ends, the verdict and its reason.
    #[serde(flatten)]
    pub prediction: Prediction,
    /// The deciding policy, or else the network.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub subject: Option<Subject>,
}

impl CheckResult {
    /// Adds the subject to a prediction for `network`.
    pub fn new(network: &str, prediction: Prediction) -> Self {
        let subject = verdict_subject(network, prediction.direct().map(|direct| &direct.reason));
        Self { prediction, subject: Some(subject) }
    }
}

/// Returns the subject of a verdict in `network`: the deciding policy, or else the network.
pub fn verdict_subject(network: &str, reason: Option<&Reason>) -> Subject {
    match reason.and_then(Reason::policy) {
        Some(policy) => Subject::new(SubjectKind::Policy, policy).in_network(network),
        None => Subject::new(SubjectKind::Network, network),
    }
}

/// The body of `POST /networks/{network}/policy-check`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct CheckRequest {
    /// The clients.
    pub from: Selector,
    /// The servers.
    pub to: Selector,
    /// The servers' port.
    pub port: Port,
}

/// The body of `POST /networks/{network}/policy-learn`.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct LearnRequest {
    /// Also isolates the containers' outgoing connections.
    pub egress: bool,
}

/// A policy that allows the recorded flows.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Learned {
    /// The policy.
    pub policy: Policy,
    /// Why the policy may be incomplete.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub warnings: Vec<String>,
    /// The nodes whose flows are missing.
    pub missing: Vec<MissingNode>,
    /// The other policies that allow recorded flows for which this one has no rule.
    pub depends_on: Vec<String>,
}

/// The connections from one kind of client to one port, with one verdict.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct FlowKey {
    /// The network's name.
    pub network: String,
    /// The client's service, name or address.
    pub source: Selector,
    /// The server's service, name or address.
    pub destination: Selector,
    /// The server's port.
    pub port: Port,
    /// The verdict.
    pub verdict: Verdict,
}

/// A flow and its statistics.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Flow {
    /// The ends and the verdict.
    #[serde(flatten)]
    pub key: FlowKey,
    /// The number of connections. Each retry of a denied connection counts.
    pub count: u64,
    /// The time of the last one, in milliseconds since 1970.
    pub last_ms: u64,
}

/// The query of `GET /flows`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct FlowQuery {
    /// Selects one network.
    pub network: Option<String>,
    /// Leaves out the allowed flows.
    pub denied: bool,
    /// Leaves out the flows without a connection in this many seconds.
    pub within_s: Option<u64>,
}

/// The flows of all nodes.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Flows {
    /// Sorted by network, source and destination.
    pub items: Vec<Flow>,
    /// The nodes whose flows are missing.
    pub missing: Vec<MissingNode>,
}

impl Client {
    /// Runs a policy's tests, stores it, and waits until all reachable nodes enforce it.
    pub async fn apply_policy(&self, request: &ApplyRequest) -> Called<Applied> {
        self.send(Method::POST, Target::new("/policies"), request).await
    }

    /// Lists the policies of all networks.
    pub async fn policies(&self) -> Called<Vec<PolicySummary>> {
        self.get(Target::new("/policies")).await
    }

    /// Returns one policy.
    pub async fn policy(&self, network: &str, name: &str) -> Called<Policy> {
        self.get(policy(network, name)).await
    }

    /// Removes a policy, and waits until all reachable nodes have removed it.
    pub async fn remove_policy(&self, network: &str, name: &str) -> Called<Applied> {
        self.send(Method::DELETE, policy(network, name), &()).await
    }

    /// Lists the flows that the removal of a policy would deny.
    pub async fn predict_removal(&self, network: &str, name: &str) -> Called<Applied> {
        let path = format!("/networks/{}/policies/{}/removal", segment(network), segment(name));
        self.get(Target::new(path)).await
    }

    /// Evaluates a network's policies for a connection, without sending packets.
    pub async fn check_policy(
        &self,
        network: &str,
        request: &CheckRequest,
    ) -> Called<Vec<CheckResult>> {
        let target = Target::new(format!("/networks/{}/policy-check", segment(network)));
        self.send(Method::POST, target, request).await
    }

    /// Adds a policy without rules, unless the network's flows are already recorded.
    pub async fn audit(&self, network: &str) -> Called<Applied> {
        let target = Target::new(format!("/networks/{}/policy-audit", segment(network)));
        self.send(Method::POST, target, &()).await
    }

    /// Writes a policy from a network's recorded flows.
    pub async fn learn_policy(&self, network: &str, request: LearnRequest) -> Called<Learned> {
        let target = Target::new(format!("/networks/{}/policy-learn", segment(network)));
        self.send(Method::POST, target, &request).await
    }

    /// Lists the flows that all nodes have recorded.
    pub async fn flows(&self, query: &FlowQuery) -> Called<Flows> {
        let target = Target::new("/flows")
            .optional("network", &query.network)
            .optional("denied", &query.denied.then(|| "true".to_owned()))
            .optional("within_s", &query.within_s.map(|seconds| seconds.to_string()));
        self.get(target).await
    }
}

fn policy(network: &str, name: &str) -> Target {
    Target::new(format!("/networks/{}/policies/{}", segment(network), segment(name)))
}
