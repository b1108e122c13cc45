//! The IPAM driver interface (libnetwork's `ipamapi`).

mod error;

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Arc;

use async_trait::async_trait;
use ipnetwork::IpNetwork;

pub use error::IpamError;

use crate::cidr::parse_cidr;

/// The plugin system's name for an IPAM driver.
pub const PLUGIN_ENDPOINT_TYPE: &str = "IpamDriver";
/// The option that specifies the purpose of a requested address.
pub const REQUEST_ADDRESS_TYPE: &str = "RequestAddressType";
/// The prefix of libnetwork's labels.
pub const PREFIX: &str = "com.docker.network";
/// The option that requests sequential allocation (the address after the last one allocated)
/// instead of the first free address.
pub const ALLOC_SERIAL_PREFIX: &str = "com.docker.network.ipam.serial";
/// The value of [`REQUEST_ADDRESS_TYPE`] for a gateway, and the gateway's key in a pool's metadata
/// (libnetwork's `netlabel.Gateway`).
pub const GATEWAY: &str = "com.docker.network.gateway";

/// The interface of built-in and remote IPAM drivers.
#[async_trait]
pub trait Ipam: Send + Sync {
    /// Returns the names of the default local and the default global address space.
    ///
    /// # Errors
    /// Driver-specific.
    async fn get_default_address_spaces(&self) -> Result<(String, String), IpamError>;

    /// Allocates the requested pool, or one that the driver chooses.
    ///
    /// # Errors
    /// [`IpamError::InvalidAddressSpace`], [`IpamError::InvalidPool`],
    /// [`IpamError::InvalidSubPool`], [`IpamError::PoolOverlap`].
    async fn request_pool(&self, request: PoolRequest) -> Result<AllocatedPool, IpamError>;

    /// Releases a pool.
    ///
    /// # Errors
    /// [`IpamError::BadPool`].
    async fn release_pool(&self, pool_id: &str) -> Result<(), IpamError>;

    /// Allocates `address`, or any free address of the pool. Returns it with the pool's prefix
    /// length, and the driver's metadata.
    ///
    /// # Errors
    /// [`IpamError::BadPool`], [`IpamError::NoAvailableIps`], [`IpamError::IpAlreadyAllocated`],
    /// [`IpamError::IpOutOfRange`].
    async fn request_address(
        &self,
        pool_id: &str,
        address: Option<IpAddr>,
        options: &BTreeMap<String, String>,
    ) -> Result<(IpNetwork, BTreeMap<String, String>), IpamError>;

    /// Releases an address.
    ///
    /// # Errors
    /// [`IpamError::BadPool`], [`IpamError::IpOutOfRange`].
    async fn release_address(&self, pool_id: &str, address: IpAddr) -> Result<(), IpamError>;

    /// Returns whether the driver is part of Weft rather than a remote plugin.
    fn is_built_in(&self) -> bool;
}

/// A request for a pool.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct PoolRequest {
    /// The address space to allocate from. It is required, and only the IPAM driver interprets it.
    pub address_space: String,
    /// The requested pool; `None` lets the driver choose.
    pub pool: Option<IpNetwork>,
    /// The range of `pool` for dynamic allocation; `None` means the whole pool.
    pub sub_pool: Option<IpNetwork>,
    /// Driver-specific options, which the driver may ignore.
    pub options: BTreeMap<String, String>,
    /// Whether to allocate an IPv6 pool, if `pool` is not set.
    pub v6: bool,
}

impl PoolRequest {
    /// Parses a request from its string fields. An empty string means unset.
    ///
    /// # Errors
    /// [`IpamError::InvalidAddressSpace`] for an empty space, [`IpamError::InvalidPool`] for a
    /// malformed pool, [`IpamError::InvalidSubPool`] for a sub-pool that is malformed, without
    /// a pool or outside of it.
    pub fn parse(address_space: &str, pool: &str, sub_pool: &str) -> Result<Self, IpamError> {
        if address_space.is_empty() {
            return Err(IpamError::InvalidAddressSpace);
        }
        let optional = |text: &str, error| match text {
            "" => Ok(None),
            text => parse_cidr(text).map(Some).map_err(|_| error),
        };
        let pool = optional(pool, IpamError::InvalidPool)?;
        let sub_pool = optional(sub_pool, IpamError::InvalidSubPool)?;
        let fits = match (pool, sub_pool) {
            (_, None) => true,
            (None, Some(_)) => false,
            (Some(pool), Some(sub)) => {
                sub.is_ipv6() == pool.is_ipv6()
                    && sub.prefix() >= pool.prefix()
                    && pool.contains(sub.ip())
            }
        };
        if !fits {
            return Err(IpamError::InvalidSubPool);
        }
        let v6 = pool.is_some_and(|pool| pool.is_ipv6());
        let address_space = address_space.to_owned();
        Ok(Self { address_space, pool, sub_pool, options: BTreeMap::new(), v6 })
    }
}

/// An allocated pool.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct AllocatedPool {
    /// The driver's opaque id for the pool.
    pub pool_id: String,
    /// The pool.
    pub pool: IpNetwork,
    /// Additional addresses that the driver reserved, by well-known name ([`GATEWAY`]).
    pub meta: BTreeMap<String, String>,
}

/// An IPAM driver's requirements of its caller.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Capability {
    /// Address requests must include the endpoint's MAC address.
    pub requires_mac_address: bool,
    /// At startup, the caller must repeat the pool and address requests of existing networks.
    pub requires_request_replay: bool,
}

/// Registers IPAM drivers.
pub trait Registerer: Send + Sync {
    /// Registers `driver` as `name`, with no requirements.
    ///
    /// # Errors
    /// Forbidden if `name` already has a driver, which stays registered.
    fn register_ipam_driver(&self, name: &str, driver: Arc<dyn Ipam>) -> Result<(), IpamError>;

    /// Registers `driver` as `name`, with its requirements.
    ///
    /// # Errors
    /// Forbidden if `name` already has a driver, which stays registered.
    fn register_ipam_driver_with_capabilities(
        &self,
        name: &str,
        driver: Arc<dyn Ipam>,
        capability: Capability,
    ) -> Result<(), IpamError>;
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn request_is_parsed_from_strings() {
        let request = PoolRequest::parse("s", "10.0.0.0/16", "10.0.3.0/24").unwrap();
        assert_eq!(request.sub_pool, Some("10.0.3.0/24".parse().unwrap()));
        assert!(!request.v6);
        assert!(PoolRequest::parse("s", "fd00::/64", "").unwrap().v6);
        assert_eq!(PoolRequest::parse("s", "", "").unwrap().pool, None);
    }

    #[test]
    fn error_identifies_the_invalid_field() {
        let table = [
            ("", "", "", IpamError::InvalidAddressSpace),
            ("s", "10.0.0.0", "", IpamError::InvalidPool),
            ("s", "10.0.0.0/40", "", IpamError::InvalidPool),
            ("s", "", "10.0.0.0/24", IpamError::InvalidSubPool),
            ("s", "10.0.0.0/16", "x", IpamError::InvalidSubPool),
            ("s", "10.0.0.0/16", "10.0.0.0/8", IpamError::InvalidSubPool),
            ("s", "10.0.0.0/16", "10.1.0.0/24", IpamError::InvalidSubPool),
            ("s", "10.0.0.0/16", "fd00::/64", IpamError::InvalidSubPool),
        ];
        for (space, pool, sub_pool, error) in table {
            assert_eq!(PoolRequest::parse(space, pool, sub_pool), Err(error));
        }
    }

    #[test]
    fn the_well_known_names_are_libnetworks() {
        assert_eq!(ALLOC_SERIAL_PREFIX, format!("{PREFIX}.ipam.serial"));
        assert_eq!(GATEWAY, format!("{PREFIX}.gateway"));
        assert_eq!(
            (PLUGIN_ENDPOINT_TYPE, REQUEST_ADDRESS_TYPE),
            ("IpamDriver", "RequestAddressType")
        );
    }
}
