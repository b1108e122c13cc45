//! The built-in network and IPAM drivers, and the clients of third-party drivers.

pub mod ipam_driver;
pub mod overlay_driver;
pub mod plugins;
pub mod registry;
pub(crate) mod third_party;
