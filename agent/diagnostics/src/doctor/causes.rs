//! Groups the findings of `weft doctor` by their cause, for the command and for the web UI.
//!
//! Nodes of every release send only a check's ID and its text, so the rules match on those. A
//! finding that no rule recognises stays a problem of its own.

use std::cmp::Reverse;

use serde::Serialize;
use weft_agent_client::failed_nodes::abridged;
use weft_agent_client::quorum::RECONNECT;
use weft_agent_client::views::Finding;
use weft_api::control::{Check, CheckStatus};
use weft_collections::{SharedSort, SortedMap, SortedSet};

/// The checks that add nothing to the cause that explains them.
const REDUNDANT: [&str; 3] = ["agent", "probes", "tunnels"];

/// One cause, with the findings that follow from it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct Problem {
    /// What is wrong, and the fix.
    #[serde(flatten)]
    pub cause: Finding,
    /// The names of the peers that cannot be reached, if that is the cause.
    pub peers: Vec<String>,
    /// The descriptions of the findings that need no fix of their own.
    pub effects: Vec<String>,
}

impl From<Finding> for Problem {
    fn from(cause: Finding) -> Self {
        Self { cause, peers: Vec::new(), effects: Vec::new() }
    }
}

impl Problem {
    fn explains(&self, other: &Self) -> bool {
        let (cause, effect) = (&self.cause.check, &other.cause.check);
        let is_peer = cause.check.starts_with("peer") && cause.status == CheckStatus::Fail;
        let has_failed = is_peer && !cause.detail.starts_with("between ");
        let is_path = is_peer || cause.check.contains("tunnel");
        let covers = |names: &[String]| {
            is_peer && !names.is_empty() && names.iter().all(|name| self.peers.contains(name))
        };
        let count = |words: &str| effect.detail.matches(words).count();
        let has_hint = |start: &str| effect.hint.as_ref().is_some_and(|it| it.starts_with(start));
        match effect.check.as_str() {
            "agent" => covers(&other.cause.nodes),
            "capacity" => has_failed,
            "peers" => has_failed && effect.status == CheckStatus::Warn,
            "probes" => is_peer,
            "quorum" => has_failed && (has_hint(RECONNECT) || has_hint("add nodes")),
            // Each backend that is down is listed as `NAME on HOST`.
            "services" => is_path && count("(unreachable)") >= count(" on ").max(1),
            "tunnels" if effect.detail.starts_with("not probed") => cause.check == "port vxlan",
            "tunnels" => is_path && has_hint("see "),
            _ => has_failed && covers(&other.peers),
        }
    }
}

/// A fault that one node has found on its path to a peer.
struct PathFault<'a> {
    /// The check's ID without the peer's name.
    kind: &'a str,
    /// The peer and the reporting node. The local node's name is empty in its own report.
    ends: [&'a str; 2],
    detail: String,
    check: &'a Check,
}

impl PathFault<'_> {
    /// Returns whether the description refers to the reporting node.
    fn is_local(&self) -> bool {
        self.detail.contains("this host") || self.detail.contains("this node")
    }
}

/// Returns one problem for each cause of the warnings and failures, with the worst first.
pub fn problems(findings: &[Finding]) -> Vec<Problem> {
    let (mut failed, mut faults, mut others) = (SortedMap::new(), Vec::new(), Vec::new());
    for finding in findings.iter().filter(|it| it.check.status != CheckStatus::Ok) {
        let check = &finding.check;
        let (kind, peer) = ["peer", "tunnel", "encrypted tunnel"]
            .into_iter()
            .find_map(|kind| Some((kind, check.check.strip_prefix(kind)?.strip_prefix(' ')?)))
            .unwrap_or_default();
        let gossip = check.detail.split_once("cannot reach it directly");
        let gossip = gossip.map(|it| format!("the gossip path is blocked: no reply{}", it.1));
        if let Some(detail) = gossip.or(kind.ends_with("tunnel").then(|| check.detail.clone())) {
            let local = finding.nodes.is_empty().then_some("");
            for node in finding.nodes.iter().map(String::as_str).chain(local) {
                faults.push(PathFault { kind, ends: [peer, node], detail: detail.clone(), check });
            }
        } else if kind == "peer" && check.detail.ends_with(" is unreachable") {
            failed.insert(peer, check);
        } else {
            let peers = Vec::from_iter((kind == "peer").then(|| peer.to_owned()));
            others.push(Problem { peers, ..Problem::from(finding.clone()) });
        }
    }
    let mut all = Vec::from_iter(failed_peers(&failed));
    all.extend(blocked_paths(faults));
    all.append(&mut others);
    // A cause precedes its effects, and so is at least as severe.
    all.shared_sort_by_key(|Problem { cause: Finding { check, .. }, .. }| {
        (Reverse(check.status), !check.check.starts_with("peer"))
    });
    let mut causes: Vec<Problem> = Vec::new();
    for problem in all {
        let Some(cause) = causes.iter_mut().find(|cause| cause.explains(&problem)) else {
            causes.push(problem);
            continue;
        };
        let Check { check, detail, .. } = problem.cause.check;
        if !REDUNDANT.contains(&check.as_str()) && !cause.effects.contains(&detail) {
            cause.effects.push(detail);
        }
    }
    causes
}

/// Combines the unreachable peers, which share their effects and their fix.
fn failed_peers(failed: &SortedMap<&str, &Check>) -> Option<Problem> {
    let (peer, first) = failed.first_key_value()?;
    let mut check = Check::clone(first);
    if failed.len() == 1 {
        let address = first.detail.trim_end_matches(" is unreachable");
        check.detail = format!("`{peer}` is unreachable at {address}");
    } else {
        check.check = "peers".to_owned();
        check.detail = format!("{} are unreachable", listed(failed.keys().copied().collect()));
    }
    let peers = failed.keys().copied().map(str::to_owned).collect();
    Some(Problem { peers, ..Problem::from(Finding { check, nodes: Vec::new() }) })
}

/// Combines the paths that have the same fault. Both ends of a path report its fault, and the more
/// specific description is kept.
fn blocked_paths(mut faults: Vec<PathFault<'_>>) -> Vec<Problem> {
    faults.shared_sort_by_key(|it| (!it.is_local(), it.detail.contains("no reply")));
    let (mut seen, mut groups) = (SortedSet::new(), SortedMap::<&str, Vec<&PathFault<'_>>>::new());
    for fault in &faults {
        let ([peer, node], summary) = (fault.ends, fault.detail.split(':').next());
        let is_first = seen.insert((peer.min(node), peer.max(node), summary, fault.check.status));
        if is_first || fault.is_local() {
            groups.entry(fault.detail.as_str()).or_default().push(fault);
        }
    }
    groups.values().map(|group| blocked_path(group)).collect()
}

/// Names the problem after the host that all of its paths share. `group` is not empty.
fn blocked_path(group: &[&PathFault<'_>]) -> Problem {
    let first = group[0];
    let shared = first.ends.into_iter().find(|end| group.iter().all(|it| it.ends.contains(end)));
    let ends = group.iter().flat_map(|it| it.ends).filter(|end| Some(*end) != shared);
    let place = match shared {
        Some(host) => format!("{} and {}", quoted(host), listed(ends.collect())),
        None => listed(ends.collect()),
    };
    let peer = shared.filter(|host| !host.is_empty());
    let check = Check {
        check: format!("{}{}", first.kind, peer.map_or("s".to_owned(), |it| format!(" {it}"))),
        detail: format!("between {place}, {}", first.detail),
        ..first.check.clone()
    };
    let nodes = group.iter().filter(|it| it.is_local()).map(|it| it.ends[1].to_owned());
    let nodes = Vec::from_iter(nodes.collect::<SortedSet<_>>());
    let peers = Vec::from_iter(peer.map(str::to_owned));
    Problem { peers, ..Problem::from(Finding { check, nodes }) }
}

fn quoted(node: &str) -> String {
    if node.is_empty() { "this node".to_owned() } else { format!("`{node}`") }
}

fn listed(nodes: SortedSet<&str>) -> String {
    abridged(&Vec::from_iter(nodes.into_iter().map(quoted)))
}

#[cfg(test)]
mod tests {
    use weft_api::NodeId;
    use weft_api::control::{MemberResource, MemberState};

    use super::*;
    use crate::doctor::merge::{merge, missing};
    use crate::doctor::tunnels::{Outcome, PeerProbe, ProbeSettings, judge};
    use crate::doctor::{membership, peers, probes};
    use crate::tunnels::{Fault, Path};

    /// Returns one line for each problem of the nodes' checks, and one for each effect.
    fn lines(reports: Vec<(&str, Vec<Check>)>) -> Vec<String> {
        let named = reports.into_iter().map(|(node, checks)| (node.to_owned(), checks));
        let mut lines = Vec::new();
        for Problem { cause, effects, .. } in problems(&merge(named.collect()).checks) {
            let Finding { check, nodes } = cause;
            lines.push(format!("{} [{}] {}", check.check, nodes.concat(), check.detail));
            lines.extend(effects.iter().map(|effect| format!("effect: {effect}")));
        }
        lines
    }

    fn member(name: &str, state: MemberState) -> MemberResource {
        let (id, address) = (NodeId::default(), "192.0.2.2:7950".parse().unwrap());
        let name = name.to_owned();
        MemberResource { id, name, address, state, boot: 1, this: false, encrypted: None }
    }

    fn blocked(names: &[&str], fault: Fault) -> Vec<Check> {
        let settings = ProbeSettings { size: 1450, port: 4789, uplink: None };
        let outcome = Outcome::Path(Path::Blocked(fault));
        let probe =
            |name: &&str| PeerProbe { id: NodeId::default(), name: (*name).to_owned(), outcome };
        judge(&settings, &Vec::from_iter(names.iter().map(probe)))
    }

    fn assert_starts(lines: &[String], starts: &[&str]) {
        let matches = lines.iter().zip(starts).all(|(line, start)| line.starts_with(*start));
        assert!(matches && lines.len() == starts.len(), "{lines:#?}");
    }

    #[test]
    fn a_stopped_host_is_one_problem_and_hides_no_other() {
        let mut checks = peers(&[member("h2", MemberState::Failed)]);
        checks.extend([
            probes(64, 30),
            Check::warn("capacity", "failed node `h2` holds 8 VNIs", "forget it"),
            Check::warn("services", "`a` is 1/2 healthy; down: a on h2 (unreachable)", "trace"),
            Check::warn("services", "`b` is 1/3; down: b on h1, b on h2 (unreachable)", "trace"),
        ]);
        let missing = vec![missing("h2", "the node is unreachable")];
        let expected = [
            "peer h2 [] `h2` is unreachable at 192.0.2.2:7950",
            "effect: failed node `h2` holds",
            "effect: `a` is 1/2 healthy",
            "services [h1h3] `b` is 1/3",
        ];
        let reports = vec![("h1", checks.clone()), ("h2", missing), ("h3", checks)];
        assert_starts(&lines(reports), &expected);
    }

    #[test]
    fn a_node_that_is_cut_off_has_one_problem() {
        let checks = peers(&["h2", "h3"].map(|name| member(name, MemberState::Failed)));
        let expected = ["peers [] `h2`, `h3` are unreachable", "effect: 0 of 2 are reachable"];
        assert_starts(&lines(vec![("h1", checks)]), &expected);
    }

    #[test]
    fn a_blocked_host_is_one_problem_with_the_most_specific_cause() {
        for (fault, nodes, cause) in
            [(Fault::Silence, "", "probes get no reply"), (Fault::Forbidden, "h2", "this host's")]
        {
            let reports = vec![
                ("h1", blocked(&["h2"], Fault::Silence)),
                ("h2", blocked(&["h1", "h3"], fault)),
                ("h3", blocked(&["h2"], Fault::Silence)),
            ];
            let place = "between `h2` and `h1`, `h3`";
            let expected = format!("tunnel h2 [{nodes}] {place}, the path is blocked: {cause}");
            assert_starts(&lines(reports), &[expected.as_str()]);
        }
    }

    #[test]
    fn a_blocked_gossip_port_is_one_problem() {
        let address = "192.0.2.2:7950".parse().unwrap();
        let report = |peer: &str| membership::indirect_peer(peer, address, "TCP");
        let reports = vec![("h1", vec![report("h2")]), ("h2", vec![report("h1"), report("h3")])];
        let expected = "peer h2 [] between `h2` and `h1`, `h3`, the gossip path is blocked: no \
                        reply on TCP port 7950";
        assert_starts(&lines(reports), &[expected]);
    }

    #[test]
    fn a_blocked_gossip_port_hides_no_blocked_tunnel() {
        let mut checks = blocked(&["h2"], Fault::Silence);
        checks.push(membership::indirect_peer("h2", "192.0.2.2:7950".parse().unwrap(), "TCP"));
        assert_starts(&lines(vec![("h1", checks)]), &["peer h2", "tunnel h2"]);
    }

    #[test]
    fn both_hosts_are_named_if_both_block_their_tunnel() {
        let forbids = |peer| blocked(&[peer], Fault::Forbidden);
        let found = lines(vec![("h1", forbids("h2")), ("h2", forbids("h1"))]);
        assert!(found.len() == 1 && found[0].contains("[h1h2]"), "{found:?}");
    }

    #[test]
    fn local_tunnels_with_different_faults_stay_separate() {
        let checks = [blocked(&["h2", "h3"], Fault::Silence), blocked(&["h4"], Fault::Closed)];
        let local = |check| Finding { check, nodes: Vec::new() };
        let found = problems(&Vec::from_iter(checks.concat().into_iter().map(local)));
        let details = Vec::from_iter(found.into_iter().map(|it| it.cause.check.detail));
        assert_starts(&details, &["between this node and `h2`, `h3`,", "between `h4` and this"]);
    }
}
