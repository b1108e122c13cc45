//! Merges the checks of several nodes.

use std::cmp::Reverse;
use std::collections::BTreeSet;

use weft_agent_client::text::listed;
use weft_agent_client::views::{
    Code, Condition, DetailParts, Finding, Findings, SharedFinding, Subject,
};
use weft_api::control::CheckStatus;
use weft_collections::SortedMap;

const VARIANTS_LISTED_MAX: usize = 4;

/// The specifics of one warning, each with the nodes that reported them.
type Variants = SortedMap<String, BTreeSet<String>>;

/// Returns the warning that is shown for a node that did not send its checks.
pub fn missing(node: &str, reason: &str) -> Finding {
    let hint = format!("run `weft doctor` on `{node}`");
    let summary = format!("the checks of `{node}` are missing");
    Finding::warn(Condition::ChecksMissing(node), summary, hint).with_specifics(reason)
}

/// Takes each node's name and `weft doctor` results, and merges the results that have the same
/// code, subject, summary and hint into one entry. Problems are sorted first.
pub fn merge(all: Vec<(String, Vec<Finding>)>) -> Findings {
    let mut merged: SortedMap<_, (Finding, Variants)> = SortedMap::new();
    for (node, findings) in all {
        for mut finding in findings {
            let DetailParts { summary, specifics } = take_parts(&mut finding);
            let Finding { check, status, hint, code, subject, .. } = finding.clone();
            // A check that passed has one entry, also across releases.
            let condition = (status != CheckStatus::Ok).then_some((code, subject));
            let key = (Reverse(status), check, summary, hint, condition);
            let (first, variants) =
                merged.entry(key).or_insert_with(|| (finding.clone(), Variants::new()));
            combine(first, &finding);
            variants.entry(specifics).or_default().insert(node.clone());
        }
    }
    let mut checks = Vec::new();
    for ((_, _, summary, ..), (mut finding, variants)) in merged {
        if variants.len() > 1 {
            finding.detail = format!("{summary}: {}", describe(&variants));
        } else if finding.status == CheckStatus::Ok && finding.detail.is_empty() {
            "passed".clone_into(&mut finding.detail);
        }
        let nodes: BTreeSet<String> = variants.into_values().flatten().collect();
        checks.push(SharedFinding { finding, nodes: nodes.into_iter().collect() });
    }
    Findings { checks }
}

/// Takes a warning's summary and specifics, such as a list of the node's containers. Failures stay
/// whole, because their causes need different fixes.
fn take_parts(finding: &mut Finding) -> DetailParts {
    let parts = finding.arguments.parts.take().filter(|_| finding.status == CheckStatus::Warn);
    parts.unwrap_or_else(|| DetailParts {
        summary: finding.detail.clone(),
        specifics: String::new(),
    })
}

/// Makes the values of a merged entry hold for one more finding.
fn combine(merged: &mut Finding, other: &Finding) {
    if (merged.code, &merged.subject) != (other.code, &other.subject) {
        (merged.code, merged.subject) = (Some(Code::Passed), Some(Subject::CLUSTER));
    }
    if let (Some(down), Some(other)) =
        (&mut merged.arguments.backends_down, other.arguments.backends_down)
    {
        down.unhealthy = down.unhealthy.max(other.unhealthy);
        down.unreachable = down.unreachable.max(other.unreachable);
    }
}

fn describe(variants: &Variants) -> String {
    let shown = variants.iter().take(VARIANTS_LISTED_MAX);
    let shown = shown.map(|(specifics, nodes)| format!("{specifics} (on {})", listed(nodes)));
    let more = variants.len().saturating_sub(VARIANTS_LISTED_MAX);
    let rest = (more > 0).then(|| format!("and {more} more, which `weft doctor NODE` shows"));
    shown.chain(rest).collect::<Vec<_>>().join("; ")
}

#[cfg(test)]
mod tests {
    use super::*;

    fn unidentified(network: &str, containers: &str, hint: &str) -> Vec<Finding> {
        let condition = Condition::PolicyContainersUnidentified(network);
        vec![Finding::warn(condition, format!("in {network}"), hint).with_specifics(containers)]
    }

    #[test]
    fn equal_results_are_merged_and_problems_come_first() {
        let ok = Finding::ok(Condition::DiskOk, "");
        let down = Finding::fail(Condition::PeerUnreachable("c"), "down", "start it");
        let merged = merge(vec![
            ("b".to_owned(), vec![ok.clone(), down.clone()]),
            ("c".to_owned(), vec![missing("c", "no response")]),
            ("a".to_owned(), vec![ok, down]),
        ]);
        let lines =
            merged.checks.iter().map(|one| format!("{} {}", one.finding.check, one.nodes.concat()));
        assert_eq!(lines.collect::<Vec<_>>(), ["peer c ab", "agent c", "disk ab"]);
        assert_eq!(merged.checks[2].finding.code, Some(Code::DiskOk));
    }

    #[test]
    fn a_passed_check_has_one_entry_whatever_its_codes() {
        let on = Finding::ok(Condition::FastPathOn, "");
        let of_later_release = Finding { code: None, subject: None, ..on.clone() };
        for other in [Finding::ok(Condition::FastPathOff, ""), of_later_release] {
            let merged =
                merge(vec![("a".to_owned(), vec![other]), ("b".to_owned(), vec![on.clone()])]);
            let [SharedFinding { finding, nodes }] = &merged.checks[..] else {
                panic!("{merged:?}")
            };
            assert_eq!((finding.code, nodes.len()), (Some(Code::Passed), 2));
        }
    }

    #[test]
    fn warnings_that_need_different_fixes_stay_separate() {
        let report = |node: &str| (node.to_owned(), unidentified("blue", "db", node));
        assert_eq!(merge(vec![report("a"), report("b")]).checks.len(), 2);
    }

    #[test]
    fn a_warning_that_lists_each_nodes_containers_appears_once() {
        let report =
            |node: &str, network, list| (node.to_owned(), unidentified(network, list, "fix"));
        let merged = merge(vec![
            report("a", "blue", "db"),
            report("b", "blue", "web"),
            report("c", "blue", "web"),
            report("d", "red", "web"),
        ]);
        let details: Vec<_> = merged.checks.iter().map(|one| &one.finding.detail).collect();
        assert_eq!(details, ["in blue: db (on a); web (on b, c)", "in red: web"]);
        assert_eq!(merged.checks[0].nodes, ["a", "b", "c"]);
    }
}
