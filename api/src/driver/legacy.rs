//! libnetwork's driver API of 2015, with an adapter to the current API.
//!
//! In the legacy API an endpoint has a list of interfaces, each with an id, and a driver also sets
//! the paths of container files. [`LegacyAdapter`] turns such a driver into a
//! [`Driver`](super::Driver). The current API sees only the first interface; the others are
//! available from [`LegacyAdapter::interfaces`] and [`LegacyAdapter::joined`].

mod adapter;
mod endpoint;
mod join;

use async_trait::async_trait;
use ipnetwork::IpNetwork;

pub use adapter::LegacyAdapter;
pub use endpoint::{LegacyEndpoint, LegacyInterface};
pub use join::{LegacyJoin, LegacyNames};

use crate::driver::{DriverError, Options};
use crate::error::Error;
use crate::id::{EndpointId, Mac, NetworkId};

/// A network driver that implements libnetwork's API of 2015.
#[async_trait]
pub trait LegacyDriver: Send + Sync {
    /// Pushes configuration to the driver.
    ///
    /// # Errors
    /// Driver-specific.
    async fn config(&self, options: &Options) -> Result<(), DriverError>;

    /// Creates the network.
    ///
    /// # Errors
    /// Driver-specific.
    async fn create_network(&self, nid: NetworkId, options: &Options) -> Result<(), DriverError>;

    /// Deletes the network.
    ///
    /// # Errors
    /// [`DriverError::NoNetwork`].
    async fn delete_network(&self, nid: NetworkId) -> Result<(), DriverError>;

    /// Creates an endpoint. The driver must use or reject the interfaces in `info`. If there are
    /// none, it may add any number.
    ///
    /// # Errors
    /// [`DriverError::NoNetwork`], [`DriverError::EndpointExists`], or a rejection of the
    /// interfaces.
    async fn create_endpoint(
        &self,
        nid: NetworkId,
        eid: EndpointId,
        info: &mut dyn EndpointInfo,
        options: &Options,
    ) -> Result<(), DriverError>;

    /// Deletes an endpoint.
    ///
    /// # Errors
    /// [`DriverError::NoNetwork`], [`DriverError::NoEndpoint`].
    async fn delete_endpoint(&self, nid: NetworkId, eid: EndpointId) -> Result<(), DriverError>;

    /// Returns the driver's operational data for an endpoint.
    ///
    /// # Errors
    /// [`DriverError::NoNetwork`], [`DriverError::NoEndpoint`].
    async fn endpoint_oper_info(
        &self,
        nid: NetworkId,
        eid: EndpointId,
    ) -> Result<Options, DriverError>;

    /// Prepares the endpoint's interfaces for a sandbox.
    ///
    /// # Errors
    /// Driver-specific.
    async fn join(
        &self,
        nid: NetworkId,
        eid: EndpointId,
        sandbox_key: &str,
        info: &mut dyn LegacyJoinInfo,
        options: &Options,
    ) -> Result<(), DriverError>;

    /// Removes the endpoint from its sandbox.
    ///
    /// # Errors
    /// [`DriverError::NoNetwork`], [`DriverError::NoEndpoint`].
    async fn leave(&self, nid: NetworkId, eid: EndpointId) -> Result<(), DriverError>;

    /// Returns the driver's name, which libnetwork calls the network type.
    fn network_type(&self) -> &str;
}

/// Lets a driver read or populate an endpoint's interface list.
pub trait EndpointInfo: Send {
    /// Returns the endpoint's interfaces. If the caller supplied any, the driver cannot add more.
    fn interfaces(&self) -> Vec<&dyn LegacyInterfaceInfo>;

    /// Adds an interface. `id` is local to the endpoint.
    ///
    /// # Errors
    /// Forbidden if the caller supplied interfaces or `id` is in use; invalid parameter if an
    /// address has the wrong family. The list is unchanged on failure.
    fn add_interface(
        &mut self,
        id: i32,
        mac: Option<Mac>,
        ipv4: Option<IpNetwork>,
        ipv6: Option<IpNetwork>,
    ) -> Result<(), Error>;
}

/// Read access to one of an endpoint's interfaces.
pub trait LegacyInterfaceInfo: Send + Sync {
    /// Returns the interface's id within the endpoint.
    fn id(&self) -> i32;

    /// Returns the MAC address.
    fn mac_address(&self) -> Option<Mac>;

    /// Returns the IPv4 address.
    fn address(&self) -> Option<IpNetwork>;

    /// Returns the IPv6 address.
    fn address_ipv6(&self) -> Option<IpNetwork>;
}

/// Lets a driver name one of an endpoint's interfaces.
pub trait LegacyInterfaceNameInfo: Send {
    /// Returns the id that the driver assigned in `create_endpoint`.
    fn id(&self) -> i32;

    /// Sets the interface to move and its name in the sandbox.
    ///
    /// # Errors
    /// Forbidden if the names are already set; invalid parameter if `src_name` is empty.
    fn set_names(&mut self, src_name: &str, dst_name: &str) -> Result<(), Error>;
}

/// Collects a container's network configuration from a driver.
pub trait LegacyJoinInfo: Send {
    /// Returns one object per interface, on which the driver sets its names.
    fn interface_names(&mut self) -> Vec<&mut dyn LegacyInterfaceNameInfo>;

    /// Sets the IPv4 default gateway.
    ///
    /// # Errors
    /// Invalid parameter if it is not an IPv4 address; forbidden if it is already set.
    fn set_gateway(&mut self, gateway: std::net::IpAddr) -> Result<(), Error>;

    /// Sets the IPv6 default gateway.
    ///
    /// # Errors
    /// Invalid parameter if it is not an IPv6 address; forbidden if it is already set.
    fn set_gateway_ipv6(&mut self, gateway: std::net::IpAddr) -> Result<(), Error>;

    /// Sets the file to use as the container's /etc/hosts.
    ///
    /// # Errors
    /// Forbidden if it is already set.
    fn set_hosts_path(&mut self, path: &str) -> Result<(), Error>;

    /// Sets the file to use as the container's /etc/resolv.conf.
    ///
    /// # Errors
    /// Forbidden if it is already set.
    fn set_resolv_conf_path(&mut self, path: &str) -> Result<(), Error>;
}

#[cfg(test)]
mod tests;
