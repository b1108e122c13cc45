//! Evaluates policies for all the connections between two selectors.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use crate::compile::{Class, Rules, TooLarge, compile};
use crate::decide::{Decision, Verdict, decide};
use crate::policy::Policy;
use crate::ports::Port;
use crate::selector::Selector;
use crate::topology::{Party, Topology};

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

/// The parties of one class that a selector stands for.
struct Group {
    sample: Party,
    names: Vec<String>,
}

/// Compiled policies, with the parties that some selectors stand for.
pub struct Checker<'a> {
    policies: &'a [&'a Policy],
    rules: Rules,
    groups: BTreeMap<&'a Selector, BTreeMap<Class, Group>>,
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
        let of = |one| topology.parties(one).into_iter().map(move |(name, it)| ((one, name), it));
        let (names, parties): (Vec<_>, Vec<Party>) = selectors.into_iter().flat_map(of).unzip();
        let (classes, rules) = compile(policies, &parties).map_err(|_| TooLarge)?;
        let mut groups = BTreeMap::<_, BTreeMap<_, _>>::new();
        for (((selector, name), sample), class) in names.into_iter().zip(parties).zip(classes) {
            let group = groups.entry(selector).or_default().entry(class);
            let names = &mut group.or_insert(Group { sample, names: Vec::new() }).names;
            if names.last() != Some(&name) {
                names.push(name);
            }
        }
        Ok(Self { policies, rules, groups })
    }

    /// Returns the connections from `from` to `to` that have this verdict.
    pub fn with_verdict(
        &self,
        (from, to): (&Selector, &Selector),
        port: Port,
        verdict: Verdict,
    ) -> impl Iterator<Item = Checked> {
        let groups = |selector| self.groups.get(selector).into_iter().flatten();
        let (clients, servers) = (groups(from), groups(to));
        let pairs = clients.flat_map(move |client| servers.clone().map(move |it| (client, it)));
        let pairs =
            pairs.filter(move |(from, to)| self.rules.verdict(*from.0, *to.0, port) == verdict);
        pairs.map(move |((_, from), (_, to))| Checked {
            from: from.names.clone(),
            to: to.names.clone(),
            decision: decide(self.policies, (&from.sample, &to.sample), port),
        })
    }
}
