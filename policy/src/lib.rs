//! Network policies: which containers may open connections to which (ADR 43).
//!
//! A [`Policy`] has rules, whose [`Selector`]s match the two ends of a connection. A
//! [`Predictor`] evaluates the rules for a connection, and names the deciding rule.
//! [`Table::build`] turns the same rules into lookup tables for the data path. Nothing here does
//! I/O.

mod ambiguity;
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
mod policy_set;
mod ports;
mod predict;
mod reason;
mod record;
mod review;
mod selector;
mod site;
mod table;
mod text;
mod topology;
mod yaml;

pub use ambiguity::ambiguous_names;
pub use closed_ports::{ClosedPort, closed_ports};
pub use compile::{
    Class, ENTRIES_MAX, Exceeded, Flags, MESH_CLASS, MESH_MAC, Pair, PortPrefix, TooLarge,
};
pub use decide::Verdict;
pub use gaps::Gaps;
pub use hashes::LabelHashes;
pub use labels::{LabelValue, Labels};
pub use learn::{keep_general_rules, learn, omit_project_flows};
pub use overlap::adds_to;
pub use perimeter::{Binding, Perimeter, PublishedPort, Publisher};
pub use policy::{
    Expected, Interfaces, Isolation, LimitError, Mode, POLICIES_MAX, Policy, Rule, Test,
};
pub use policy_set::PolicySet;
pub use ports::{Port, PortError, Ports, Protocol};
pub use predict::{Prediction, Predictor};
pub use reason::{Judgement, Reason, ReasonCode};
pub use review::{Review, run_tests, unmatched};
pub use selector::{SameLabel, SameLabelError, Selector, SelectorError};
pub use site::{Interface, Site, Via};
pub use table::{Compiler, End, PreferredTable, Table};
pub use topology::{Identity, Member, Party, Topology, Zone};

#[cfg(test)]
mod tests;
