//! The names that renamed items had in earlier releases, re-exported at their original paths.

pub use crate::ContainerEnd as FarEnd;
pub use crate::op::Egress as WayOut;
