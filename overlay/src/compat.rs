//! Released names of renamed items. Each is re-exported at its released path.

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
