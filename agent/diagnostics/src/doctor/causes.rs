//! Groups the findings of `weft doctor` by their cause, for the command and for the web UI.
//!
//! The table of [codes](Code) says which conditions explain which. A finding with a later
//! release's code stays a problem of its own.

mod paths;

use std::cmp::Reverse;
use std::net::SocketAddr;

use serde::Serialize;
use weft_agent_client::failed_nodes::abridged;
use weft_agent_client::views::{
    BROKEN_EGRESS, Code, FailingPath, Finding, SharedFinding, Subject, SubjectKind,
};
use weft_api::control::CheckStatus;
use weft_collections::{SharedSort, SortedMap, SortedSet};

use self::paths::PathFault;

/// The findings that add nothing to the cause that explains them.
const REDUNDANT: [Code; 4] =
    [Code::ChecksMissing, Code::ProbesLost, Code::TunnelsFaulty, Code::TunnelsNotProbed];
/// What clients observe. These findings follow the others of their status, which can explain them.
const SYMPTOMS: [Code; 3] =
    [Code::ConnectionsFailing, Code::LookupsFailing, Code::NameServerFailing];
/// The findings about membership, which precede the others of their status.
const MEMBERSHIP: [Code; 10] = [
    Code::AddressOutdated,
    Code::PeerFlapping,
    Code::PeersCutOff,
    Code::PeerSuspect,
    Code::PeerUnreachable,
    Code::PeerReplaced,
    Code::PeerInOtherCluster,
    Code::PeerReleaseUnsupported,
    Code::PeerGossipBlocked,
    Code::PeerNameDuplicate,
];

/// One cause, with the findings that follow from it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct Problem {
    /// What is wrong, and the fix.
    #[serde(flatten)]
    pub cause: SharedFinding,
    /// The names of the peers that cannot be reached, if that is the cause.
    pub peers: Vec<String>,
    /// The descriptions of the findings that need no fix of their own.
    pub effects: Vec<String>,
    /// The two ends of each faulty path between hosts. An empty name stands for this node.
    #[serde(skip)]
    paths: Vec<[String; 2]>,
}

impl From<SharedFinding> for Problem {
    fn from(cause: SharedFinding) -> Self {
        Self { cause, peers: Vec::new(), effects: Vec::new(), paths: Vec::new() }
    }
}

impl Problem {
    fn explains(&self, SharedFinding { finding: effect, nodes }: &SharedFinding) -> bool {
        let Some((cause, code)) = self.cause.finding.code.zip(effect.code) else { return false };
        if !code.is_explained_by(cause) {
            return false;
        }
        if effect.is_any(&SYMPTOMS) {
            return effect.arguments.path.as_ref().is_some_and(|path| self.is_on(path, nodes));
        }
        let row = code.row();
        if row.subject == SubjectKind::Node && row.is_named {
            return effect
                .subject_name()
                .is_some_and(|node| self.peers.iter().any(|it| it == node));
        }
        if row.subject == SubjectKind::Service {
            // An unhealthy backend on a reachable host needs its own fix.
            return effect.arguments.backends_down.is_some_and(|down| down.unhealthy == 0);
        }
        true
    }

    /// Returns whether the cause lies on the path of failing traffic from the nodes `clients`.
    fn is_on(&self, path: &FailingPath, clients: &[String]) -> bool {
        let SharedFinding { finding: cause, nodes } = &self.cause;
        let Some(Subject { kind, name, network }) = &cause.subject else { return false };
        if cause.is_any(BROKEN_EGRESS) {
            return path.is_egress && clients.iter().all(|client| nodes.contains(client));
        }
        if *kind == SubjectKind::Service {
            let is_named =
                |own: &String| name.as_ref().is_some_and(|it| it.eq_ignore_ascii_case(own));
            return path.names.iter().any(is_named)
                && (path.network.is_none() || path.network == *network);
        }
        if !self.paths.is_empty() {
            let is_client = |end: &String| clients.is_empty() || clients.contains(end);
            let mut directions = self.paths.iter().flat_map(|[a, b]| [(a, b), (b, a)]);
            return directions.any(|(from, to)| is_client(from) && path.nodes.contains(to));
        }
        self.peers.iter().chain(name).any(|node| path.nodes.contains(node))
    }
}

/// Returns one problem for each cause of the warnings and failures, with the worst first.
pub fn problems(findings: &[SharedFinding]) -> Vec<Problem> {
    let (mut failed, mut faults, mut others) = (SortedMap::new(), Vec::new(), Vec::new());
    for shared in findings.iter().filter(|it| it.finding.status != CheckStatus::Ok) {
        let finding = &shared.finding;
        let peer = finding.subject_name().filter(|_| finding.is_any(&MEMBERSHIP));
        if let Some(mut found) = PathFault::all_of(shared) {
            faults.append(&mut found);
        } else if finding.code == Some(Code::PeerUnreachable)
            && let Some((peer, address)) = peer.zip(finding.arguments.address)
        {
            failed.insert(peer, (address, finding));
        } else {
            let peers = Vec::from_iter(peer.map(str::to_owned));
            others.push(Problem { peers, ..Problem::from(shared.clone()) });
        }
    }
    let mut all = Vec::from_iter(failed_peers(&failed));
    all.extend(paths::combine(faults));
    all.append(&mut others);
    // A cause precedes its effects, and so is at least as severe.
    all.shared_sort_by_key(|Problem { cause: SharedFinding { finding, .. }, .. }| {
        (Reverse(finding.status), !finding.is_any(&MEMBERSHIP), finding.is_any(&SYMPTOMS))
    });
    let mut causes: Vec<Problem> = Vec::new();
    for problem in all {
        let effect = &problem.cause.finding;
        let Some(cause) = causes.iter_mut().find(|cause| cause.explains(&problem.cause)) else {
            causes.push(problem);
            continue;
        };
        if !effect.is_any(&REDUNDANT) && !cause.effects.contains(&effect.detail) {
            cause.effects.push(effect.detail.clone());
        }
    }
    causes
}

/// Combines the unreachable peers, which share their effects and their fix.
fn failed_peers(failed: &SortedMap<&str, (SocketAddr, &Finding)>) -> Option<Problem> {
    let (peer, (address, first)) = failed.first_key_value()?;
    let mut finding = Finding::clone(first);
    if failed.len() == 1 {
        finding.detail = format!("`{peer}` is unreachable at {address}");
    } else {
        finding.check = "peers".to_owned();
        finding.detail = format!("{} are unreachable", listed(failed.keys().copied().collect()));
        (finding.subject, finding.arguments.address) = (Some(Subject::CLUSTER), None);
    }
    let peers = failed.keys().copied().map(str::to_owned).collect();
    Some(Problem { peers, ..Problem::from(SharedFinding { finding, nodes: Vec::new() }) })
}

fn quoted(node: &str) -> String {
    if node.is_empty() { "this node".to_owned() } else { format!("`{node}`") }
}

fn listed(nodes: SortedSet<&str>) -> String {
    abridged(&Vec::from_iter(nodes.into_iter().map(quoted)))
}

#[cfg(test)]
mod tests;
