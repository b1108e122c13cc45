//! Evaluates policies for all the connections between two selectors.

use std::borrow::Cow;
use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};

use crate::compile::TooLarge;
use crate::decide::{Decision, Verdict};
use crate::policy::Policy;
use crate::ports::Port;
use crate::predict::Predictor;
use crate::scoped::PolicySet;
use crate::selector::Selector;
use crate::topology::Topology;

/// The verdict for some clients and servers that the policies do not distinguish.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Checked {
    /// The clients' names.
    pub from: Vec<String>,
    /// The servers' names.
    pub to: Vec<String>,
    /// The verdict and its cause.
    #[serde(flatten)]
    pub decision: Decision,
}

/// Compiled policies, with the parties that some selectors stand for.
pub struct Checker<'a> {
    predictor: Predictor<'a>,
}

impl<'a> Checker<'a> {
    /// Prepares checks between these selectors.
    ///
    /// # Errors
    /// The tables would be too large.
    pub fn new(
        policies: &'a [&'a Policy],
        topology: &Topology,
        selectors: BTreeSet<&'a Selector>,
    ) -> Result<Self, TooLarge> {
        let site = Cow::Owned(topology.clone().into());
        Ok(Self { predictor: Predictor::new(PolicySet::unscoped(policies), site, selectors)? })
    }

    /// Returns the connections from `from` to `to` that have this verdict.
    pub fn with_verdict(
        &self,
        (from, to): (&Selector, &Selector),
        port: Port,
        verdict: Verdict,
    ) -> impl Iterator<Item = Checked> {
        self.predictor.with_verdict((from, to), port, verdict).map(|row| row.checked)
    }
}
