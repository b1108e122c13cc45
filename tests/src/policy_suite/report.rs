//! Collects the disagreements of a run, grouped by kind.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};

/// The number of examples that are printed for one kind of disagreement.
const EXAMPLES_MAX: usize = 12;

#[derive(Debug, Default)]
struct Group {
    count: usize,
    seeds: BTreeSet<u64>,
    /// The first example for each kind of path.
    examples: BTreeMap<String, String>,
}

/// The results of a run.
#[derive(Debug, Default)]
pub struct Report {
    groups: RefCell<BTreeMap<&'static str, Group>>,
    counts: RefCell<BTreeMap<&'static str, usize>>,
}

impl Report {
    pub(super) fn add(&self, seed: u64, kind: &'static str, class: String, detail: &str) {
        let mut groups = self.groups.borrow_mut();
        let group = groups.entry(kind).or_default();
        group.count += 1;
        if group.seeds.insert(seed) {
            eprintln!("seed {seed}: {kind}: {class}: {detail}");
        }
        group.examples.entry(class).or_insert_with(|| format!("seed {seed}: {detail}"));
    }

    pub(super) fn has(&self, kind: &str) -> bool {
        self.groups.borrow().contains_key(kind)
    }

    pub(super) fn has_failed(&self, seed: u64) -> bool {
        self.groups.borrow().values().any(|group| group.seeds.contains(&seed))
    }

    pub(super) fn count(&self, what: &'static str, more: usize) {
        *self.counts.borrow_mut().entry(what).or_default() += more;
    }

    /// Prints what was compared.
    ///
    /// # Panics
    /// There were disagreements, or most checks or traces gave no certain answer.
    pub fn finish(self) {
        let counts = self.counts.into_inner();
        eprintln!("compared: {counts:?}");
        let mut lines = Vec::new();
        for (kind, Group { count, seeds, examples }) in self.groups.into_inner() {
            lines.push(format!("{kind}: {count} times, with the seeds {seeds:?}"));
            let shown = examples.iter().step_by(examples.len().div_ceil(EXAMPLES_MAX));
            lines.extend(shown.map(|(class, detail)| format!("  {class}: {detail}")));
        }
        assert!(lines.is_empty(), "disagreements:\n{}", lines.join("\n"));
        assert!(counts.get("uncertain checks") < counts.get("certain checks"), "{counts:?}");
        assert!(counts.get("uncertain traces") <= counts.get("certain traces"), "{counts:?}");
    }
}
