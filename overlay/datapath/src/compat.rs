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
    use crate::kernel::error::NetlinkError;

    impl crate::firewall::services::Services {
        /// The former name of [`Self::is_installed`].
        ///
        /// # Errors
        /// The same as that method's.
        pub async fn stand(&mut self) -> Result<bool, NetlinkError> {
            self.is_installed().await
        }
    }
}

pub(crate) mod probe {
    pub use crate::kernel::probe::exists as stands;
}

pub(crate) mod route {
    pub use crate::kernel::route::{RouteLookup as Way, route_to as way_to};
}
