//! The names that renamed items had in earlier releases, re-exported at their original paths.

pub use crate::ContainerEnd as FarEnd;
pub use crate::op::Egress as WayOut;

#[cfg(feature = "netlink")]
pub(crate) mod netlink {
    pub use crate::netlink::{
        blocking_routes as barred, egress as way_out, exempt_addresses as spared,
        fast_path as shortcut,
    };
}

#[cfg(feature = "netlink")]
pub(crate) mod nft {
    pub use crate::netlink::nft::dns_redirect as lookups;
}

#[cfg(feature = "netlink")]
pub(crate) mod fast_path {
    pub use crate::netlink::fast_path::LocalVtep as Own;
}

#[cfg(feature = "netlink")]
pub(crate) mod neighbour_tables {
    pub use crate::netlink::neighbour_tables::LowThreshold as Low;
}

#[cfg(feature = "netlink")]
pub(crate) mod neigh {
    pub use crate::netlink::neigh::CachedNeighbour as Memory;
}

#[cfg(feature = "netlink")]
pub(crate) mod traffic {
    pub use crate::netlink::traffic::TunnelTraffic as Tunnelled;
}

#[cfg(feature = "netlink")]
pub(crate) mod dns_redirect {
    pub use crate::netlink::nft::dns_redirect::DnsRedirect as Lookups;
}

#[cfg(feature = "netlink")]
pub(crate) mod services {
    pub use crate::netlink::nft::services::ServiceBackends as Behind;
}
