//! Reviews a policy before it is applied: runs its tests, and finds selectors that match nothing.

use std::borrow::Cow;

use weft_collections::SortedSet;

use crate::compile::{Index, TooLarge};
use crate::decide::Verdict;
use crate::policy::{Expected, Mode, Policy};
use crate::policy_set::PolicySet;
use crate::predict::{Prediction, Predictor, Summary};
use crate::selector::Selector;
use crate::site::Site;
use crate::table::Table;
use crate::topology::{Member, Topology};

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

/// Runs a policy's tests beside the network's `others`, as if the policy were enforced.
///
/// # Errors
/// The network's tables would be too large.
pub fn run_tests(policy: &Policy, others: &PolicySet<'_>, site: &Site) -> Result<Review, TooLarge> {
    let enforced = Policy { mode: Mode::Enforce, ..policy.clone() };
    let with = |policy| PolicySet::from_iter(others.all().chain([policy]));
    Table::build(&with(policy), &site.topology, &site.perimeter).map_err(|_| TooLarge)?;
    let mut review = Review::default();
    if policy.tests.is_empty() {
        return Ok(review);
    }
    let selectors = policy.tests.iter().flat_map(|test| [&test.from, &test.to]).collect();
    let predictor = Predictor::new(with(&enforced).enforced(), Cow::Borrowed(site), selectors)?;
    for (number, test) in (1..).zip(&policy.tests) {
        let first = |is_wanted: fn(&Summary) -> bool| {
            predictor.select((&test.from, &test.to), test.port, is_wanted).next()
        };
        let (wrong, failed) = match test.is {
            Expected::Allowed => (Verdict::Denied, first(|it| it.direct == Verdict::Denied)),
            Expected::Denied => (Verdict::Allowed, first(Summary::is_certainly_open)),
        };
        if let Some(Prediction { from, to, reason, .. }) = failed {
            let (from, to, is) = (&from[0], &to[0], wrong.words());
            let text = format!("test {number} {test} fails: `{from}` to `{to}` is {is}: {reason}");
            review.failures.push(text);
        } else if review.warnings.len() < FINDINGS_MAX
            && let Some(row) = first(|it| it.doubt.is_some())
        {
            let doubts = Vec::from_iter(row.bypass.into_iter().chain(row.uncertain)).join("; ");
            review.warnings.push(format!("test {number} {test} may not hold: {doubts}"));
        }
        if review.failures.len() == FINDINGS_MAX {
            break;
        }
    }
    Ok(review)
}

/// Returns the first selectors of names and labels that match no running container.
pub fn unmatched<'a>(
    selectors: impl IntoIterator<Item = &'a Selector>,
    topology: &Topology,
) -> Vec<&'a Selector> {
    let mut selectors: SortedSet<_> = selectors.into_iter().filter(|it| it.is_identity()).collect();
    let index = Index::new(&selectors);
    for party in topology.members.iter().map(Member::party) {
        index.matching(&party).for_each(|used| _ = selectors.remove(used));
    }
    selectors.into_iter().take(FINDINGS_MAX).collect()
}
