//! Merges the checks of several nodes.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use weft_agent_client::views::{Finding, Findings};
use weft_api::control::{Check, CheckStatus};

/// Returns the warning that is shown for a node that did not send its checks.
pub fn missing(node: &str, reason: &str) -> Check {
    let hint = format!("run `weft doctor` on `{node}`");
    Check::warn("agent", format!("the checks of `{node}` are missing: {reason}"), hint)
}

/// Takes each node's name and `weft doctor` results, and merges identical results from different
/// nodes into one entry. Problems are sorted first.
pub fn merge(all: Vec<(String, Vec<Check>)>) -> Findings {
    let mut merged: BTreeMap<_, (Check, BTreeSet<String>)> = BTreeMap::new();
    for (node, checks) in all {
        for check in checks {
            let key = (Reverse(check.status), check.check.clone(), check.detail.clone());
            merged.entry(key).or_insert((check, BTreeSet::new())).1.insert(node.clone());
        }
    }
    let finding = |(mut check, nodes): (Check, BTreeSet<String>)| {
        if check.status == CheckStatus::Ok && check.detail.is_empty() {
            "passed".clone_into(&mut check.detail);
        }
        Finding { check, nodes: nodes.into_iter().collect() }
    };
    Findings { checks: merged.into_values().map(finding).collect() }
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
}
