//! Reviews a policy before it is applied: runs its tests, and finds selectors that match nothing.

use std::collections::BTreeSet;

use crate::check::{Checked, Checker};
use crate::compile::TooLarge;
use crate::decide::Verdict;
use crate::policy::{Expected, Mode, Policy};
use crate::selector::Selector;
use crate::table::Table;
use crate::topology::{Match, Member, Party, Topology};

/// The number of failures and of warnings after which the review stops looking for more.
const FINDINGS_MAX: usize = 20;

/// The findings of a review, as sentences.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Review {
    /// The tests that do not hold.
    pub failures: Vec<String>,
    /// Probable mistakes.
    pub warnings: Vec<String>,
}

/// Reviews a policy beside the network's `others`. The tests see the policy as enforced.
///
/// # Errors
/// The network's tables would be too large.
pub fn review(
    policy: &Policy,
    others: &[&Policy],
    topology: &Topology,
) -> Result<Review, TooLarge> {
    Table::compile(&[others, &[policy]].concat(), topology)?;
    let enforced = Policy { mode: Mode::Enforce, ..policy.clone() };
    let mut all = [others, &[&enforced]].concat();
    all.retain(|policy| policy.mode == Mode::Enforce);
    Ok(Review { failures: failures(policy, &all, topology)?, warnings: warnings(policy, topology) })
}

fn failures(
    policy: &Policy,
    all: &[&Policy],
    topology: &Topology,
) -> Result<Vec<String>, TooLarge> {
    if policy.tests.is_empty() {
        return Ok(Vec::new());
    }
    let selectors = policy.tests.iter().flat_map(|test| [&test.from, &test.to]);
    let checker = Checker::new(all, topology, selectors.collect())?;
    let failures = (1..).zip(&policy.tests).filter_map(|(number, test)| {
        let wrong = if test.is == Expected::Allowed { Verdict::Denied } else { Verdict::Allowed };
        let Checked { from, to, decision } =
            checker.with_verdict((&test.from, &test.to), test.port, wrong).next()?;
        let (from, to, verdict, reason) = (&from[0], &to[0], wrong.words(), decision.reason);
        Some(format!("test {number} {test} fails: `{from}` to `{to}` is {verdict}: {reason}"))
    });
    Ok(failures.take(FINDINGS_MAX).collect())
}

fn warnings(policy: &Policy, topology: &Topology) -> Vec<String> {
    let parties: Vec<Party> = topology.members.iter().map(Member::party).collect();
    let is_used = |one: &Selector| parties.iter().any(|party| party.matches(one) == Match::Yes);
    let tested = policy.tests.iter().flat_map(|test| [&test.from, &test.to]);
    let selectors: BTreeSet<_> = policy.selectors().chain(tested).collect();
    let unused = selectors.into_iter().filter(|one| one.is_identity() && !is_used(one));
    let warning = |selector: &Selector| {
        let text = format!("`{selector}` matches no running container");
        let Selector::Name(name) = selector else { return text };
        let service = Selector::Service(name.clone());
        if is_used(&service) { format!("{text}; did you mean `{service}`?") } else { text }
    };
    unused.take(FINDINGS_MAX).map(warning).collect()
}
