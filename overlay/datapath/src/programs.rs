//! The eBPF programs. Each has a folder with its C source and its maps.

pub(crate) mod balancer;
pub mod fast_path;
pub(crate) mod policy;
pub(crate) mod port_filter;
pub(crate) mod return_path;
