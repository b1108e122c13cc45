//! The keys that several of the load balancer's maps share.

use std::net::IpAddr;

use crate::bpf::map::{Address, c_struct};

/// A backend of a virtual IP. Both addresses are equal for a direct connection whose port was
/// translated.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Target {
    pub(super) network: u16,
    pub(super) service: IpAddr,
    pub(super) backend: IpAddr,
}

c_struct! {
    pub(super) struct HeaderKey { pub(super) network: u32, pub(super) address: Address }
    pub(super) struct BackendKey { pub(super) service: HeaderKey, pub(super) address: Address }
}

impl From<Target> for BackendKey {
    fn from(Target { network, service, backend }: Target) -> Self {
        let service = HeaderKey { network: network.into(), address: service.into() };
        Self { service, address: backend.into() }
    }
}
