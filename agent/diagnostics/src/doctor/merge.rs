//! Merges the checks of several nodes.

use std::cmp::Reverse;
use std::collections::BTreeSet;

use weft_agent_client::text::listed;
use weft_agent_client::views::{Finding, Findings};
use weft_api::control::{Check, CheckStatus};
use weft_collections::SortedMap;

const VARIANTS_LISTED_MAX: usize = 4;

/// The specifics of one warning, each with the nodes that reported them.
type Variants = SortedMap<String, BTreeSet<String>>;

/// Returns the warning that is shown for a node that did not send its checks.
pub fn missing(node: &str, reason: &str) -> Check {
    let hint = format!("run `weft doctor` on `{node}`");
    Check::warn("agent", format!("the checks of `{node}` are missing: {reason}"), hint)
}

/// Takes each node's name and `weft doctor` results, and merges the results that have the same
/// summary and hint into one entry. Problems are sorted first.
pub fn merge(all: Vec<(String, Vec<Check>)>) -> Findings {
    let mut merged: SortedMap<_, (Check, Variants)> = SortedMap::new();
    for (node, checks) in all {
        for check in checks {
            let (summary, specifics) = split(&check);
            let (summary, specifics) = (summary.to_owned(), specifics.to_owned());
            let key = (Reverse(check.status), check.check.clone(), summary, check.hint.clone());
            let (_, variants) = merged.entry(key).or_insert((check, Variants::new()));
            variants.entry(specifics).or_default().insert(node.clone());
        }
    }
    let finding = |(mut check, variants): (Check, Variants)| {
        if variants.len() > 1 {
            check.detail = format!("{}: {}", split(&check).0, describe(&variants));
        } else if check.status == CheckStatus::Ok && check.detail.is_empty() {
            "passed".clone_into(&mut check.detail);
        }
        let nodes: BTreeSet<String> = variants.into_values().flatten().collect();
        Finding { check, nodes: nodes.into_iter().collect() }
    };
    Findings { checks: merged.into_values().map(finding).collect() }
}

/// Splits a warning at its first colon into a summary and the specifics, such as a list of the
/// node's containers. Failures stay whole, because their causes need different fixes.
fn split(check: &Check) -> (&str, &str) {
    let parts = check.detail.split_once(": ").filter(|_| check.status == CheckStatus::Warn);
    parts.unwrap_or((&check.detail, ""))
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

    #[test]
    fn equal_results_are_merged_and_problems_come_first() {
        let (ok, down) = (Check::ok("disk", ""), Check::fail("peer c", "down", "start it"));
        let merged = merge(vec![
            ("b".to_owned(), vec![ok.clone(), down.clone()]),
            ("c".to_owned(), vec![missing("c", "no response")]),
            ("a".to_owned(), vec![ok, down]),
        ]);
        let lines =
            merged.checks.iter().map(|one| format!("{} {}", one.check.check, one.nodes.concat()));
        assert_eq!(lines.collect::<Vec<_>>(), ["peer c ab", "agent c", "disk ab"]);
    }

    #[test]
    fn warnings_that_need_different_fixes_stay_separate() {
        let report = |node: &str| (node.to_owned(), vec![Check::warn("x", "in blue: db", node)]);
        assert_eq!(merge(vec![report("a"), report("b")]).checks.len(), 2);
    }

    #[test]
    fn a_warning_that_lists_each_nodes_containers_appears_once() {
        let report = |node: &str, detail| (node.to_owned(), vec![Check::warn("x", detail, "fix")]);
        let merged = merge(vec![
            report("a", "in blue: db"),
            report("b", "in blue: web"),
            report("c", "in blue: web"),
            report("d", "in red: web"),
        ]);
        let details: Vec<_> = merged.checks.iter().map(|one| &one.check.detail).collect();
        assert_eq!(details, ["in blue: db (on a); web (on b, c)", "in red: web"]);
        assert_eq!(merged.checks[0].nodes, ["a", "b", "c"]);
    }
}
