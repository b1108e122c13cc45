//! The decisions that concern a Swarm.

mod aliases;
mod down_nodes;
mod idle_services;
mod lookups;
mod membership;
mod readiness;
mod remnants;
mod repair;
mod services;
mod vips;

pub(crate) use aliases::Aliases;
pub(crate) use down_nodes::DownNodes;
pub use idle_services::{IdleServices, Task};
pub(crate) use lookups::Lookups;
pub(crate) use membership::MemberRemovals;
pub use membership::SwarmIdentity;
pub(crate) use readiness::Readiness;
pub use remnants::{Remnants, abandoned_networks, is_abandoned};
pub(crate) use repair::{AllocationRetry, NetworkRemovals};
pub(crate) use services::{ServiceRecords, networks};
pub use services::{tasks_without_network, unattached_labels};
