//! The names that renamed items had in earlier releases, re-exported at their original paths.

pub(crate) mod nft {
    pub use crate::firewall::dns_redirect as lookups;
}

pub(crate) mod fast_path {
    pub use crate::programs::fast_path::LocalVtep as Own;
}

pub(crate) mod neighbour_tables {
    pub use crate::kernel::neighbour_tables::LowThreshold as Low;
}

pub(crate) mod neigh {
    pub use crate::kernel::neigh::CachedNeighbour as Memory;
}

pub(crate) mod traffic {
    pub use crate::kernel::traffic::TunnelTraffic as Tunnelled;
}

pub(crate) mod dns_redirect {
    pub use crate::firewall::dns_redirect::DnsRedirect as Lookups;
}

pub(crate) mod services {
    pub use crate::firewall::services::ServiceBackends as Behind;
}
