//! The DNS records of each network, and the construction of responses.
//!
//! [`Directory`] holds a resolver's state: the records from the networks' tables in a [`Zone`], and
//! the sandboxes that it serves. [`answer()`] parses a query and builds the response, or leaves the
//! query for an upstream server. This crate has no I/O and no clock.

mod answer;
mod clients;
mod directory;
mod egress;
mod projects;
mod query;
mod search;
mod update;
mod view;
mod zone;

pub use answer::{Querier, Transport, answer, deny, fail};
pub use clients::{Host, Sandbox, Upstream};
pub use directory::Directory;
pub use directory::balancing::FlowBackends;
pub use directory::withheld::Withheld;
pub use egress::{EgressFilter, QueryFlow};
pub use projects::{
    Choice, Membership, NameKind, NameMode, NameRule, Project, ProjectNames, ProjectService,
    ProjectUpdate, UniqueNames,
};
pub use query::{addresses, ask, unqualify};
pub use update::Update;
pub use view::{Inspection, View, ViewNetwork};
pub use zone::ContainerStatus;
pub use zone::swarm::{SwarmRecord, service_of_task};
pub use zone::{ContainerRecord, InNetwork, ServiceRecord, TASKS, Zone};
