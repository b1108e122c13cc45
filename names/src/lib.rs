//! The DNS records of each network, and the construction of responses.
//!
//! [`Directory`] holds a resolver's state: the records from the networks' tables in a [`Zone`], and
//! the sandboxes that it serves. [`answer()`] parses a query and builds the response, or leaves the
//! query for an upstream server. This crate has no I/O and no clock.

mod answer;
mod clients;
#[cfg(not(weft_program_only))]
mod compat;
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
#[cfg(not(weft_program_only))]
pub use compat::*;
pub use directory::Directory;
#[doc(hidden)]
pub use directory::balancing::FlowBackends;
#[doc(hidden)]
pub use directory::withheld::Withheld;
#[doc(hidden)]
pub use egress::{EgressFilter, QueryFlow};
#[doc(hidden)]
pub use projects::{
    Choice, Membership, NameKind, NameMode, NameRule, Project, ProjectNames, ProjectService,
    ProjectUpdate, UniqueNames,
};
pub use query::{addresses, ask, unqualify};
pub use update::Update;
pub use view::{Inspection, View, ViewNetwork};
#[doc(hidden)]
pub use zone::ContainerStatus;
#[doc(hidden)]
pub use zone::swarm::{SwarmRecord, service_of_task};
pub use zone::{ContainerRecord, InNetwork, ServiceRecord, TASKS, Zone};
