//! Network policies: which containers may open connections to which (ADR 43).
//!
//! A [`Policy`] has rules, whose [`Selector`]s match the two ends of a connection. [`decide()`]
//! evaluates the rules for one connection, and names the deciding rule. [`Table::compile`] turns
//! the same rules into lookup tables for the data path. Nothing here does I/O.
//!
//! This crate is internal.

mod ambiguity;
mod check;
mod closed_ports;
mod compile;
mod decide;
mod gaps;
mod hashes;
mod labels;
mod learn;
mod overlap;
mod perimeter;
mod policy;
mod ports;
mod predict;
mod reason;
mod review;
mod same;
mod scoped;
mod selector;
mod site;
mod table;
mod text;
mod topology;
mod yaml;

pub use check::{Checked, Checker};
pub use compile::Exceeded;
pub use compile::{Class, ENTRIES_MAX, Flags, Pair, PortPrefix, TooLarge};
pub use decide::{Decision, Verdict, decide};
pub use labels::Labels;
pub use learn::learn;
pub use policy::{Expected, Isolation, LimitError, Mode, POLICIES_MAX, Policy, Rule, Test};
pub use ports::{Port, PortError, Ports, Protocol};
pub use review::{Review, review};
pub use selector::{Selector, SelectorError};
pub use table::{Compiler, PreferredTable};
pub use table::{End, Table};
pub use topology::{Identity, Member, Party, Topology, Zone};
pub use {
    ambiguity::ambiguous_names,
    closed_ports::{ClosedPort, closed_ports},
    compile::{MESH_CLASS, MESH_MAC},
    gaps::Gaps,
    hashes::LabelHashes,
    labels::LabelValue,
    learn::{keep_general_rules, omit_project_flows},
    overlap::adds_to,
    perimeter::{Binding, Perimeter, PublishedPort, Publisher},
    predict::{Prediction, Predictor},
    reason::{Judgement, Reason, ReasonCode},
    review::{run_tests, unmatched},
    scoped::{Interfaces, PolicySet, ScopedPolicy},
    site::{Interface, Site, Via},
};

#[cfg(test)]
mod tests;
