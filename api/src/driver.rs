//! The network driver interface (libnetwork's `driverapi`).
//!
//! An endpoint's lifecycle is independent of its container's. `create_endpoint` assigns the
//! addresses, `join` puts the endpoint into a sandbox, `leave` removes it but keeps the addresses
//! for the next `join`, and `delete_endpoint` deletes it. Addresses passed to `create_endpoint` are
//! used or rejected, never replaced. If none are passed, the driver or IPAM allocates them. If the
//! addresses were already allocated on another host, `create_endpoint` only notifies the driver of
//! them.

mod callback;
mod error;
mod info;
mod ipam_data;
mod join;
pub mod legacy;
mod network;
mod object;

use std::collections::BTreeMap;

use async_trait::async_trait;

pub use callback::{
    Capability, DriverCallback, ParseScopeError, Plugin, PluginGetter, PluginHandler, Scope,
};
pub use error::DriverError;
pub use info::{Interface, InterfaceInfo, InterfaceNameInfo};
pub use ipam_data::IpamData;
pub use join::{JoinInfo, JoinResult, RouteType, StaticRoute, TableEntry};
pub use network::{NetworkInfo, NetworkRegistration};
pub use object::{EventType, ObjectType, is_valid_type};

use crate::discovery::Discover;
use crate::id::{EndpointId, NetworkId};

/// The plugin system's name for a network driver.
pub const NETWORK_PLUGIN_ENDPOINT_TYPE: &str = "NetworkDriver";

/// Arbitrary JSON options, by name.
pub type Options = BTreeMap<String, serde_json::Value>;

/// The interface that every network driver implements.
///
/// The methods are async because remote drivers are called over a socket. A call may be repeated
/// after a crash, so drivers must be idempotent.
#[async_trait]
pub trait Driver: Discover {
    /// Allocates the network's cluster-wide resources, and returns them by name.
    ///
    /// # Errors
    /// Driver-specific. Nothing is allocated on failure.
    async fn network_allocate(
        &self,
        nid: NetworkId,
        options: &BTreeMap<String, String>,
        ipv4_data: &[IpamData],
        ipv6_data: &[IpamData],
    ) -> Result<BTreeMap<String, String>, DriverError>;

    /// Frees the resources that [`Driver::network_allocate`] allocated.
    ///
    /// # Errors
    /// [`DriverError::NoNetwork`] when nothing is allocated for `nid`.
    async fn network_free(&self, nid: NetworkId) -> Result<(), DriverError>;

    /// Creates the network on this node.
    ///
    /// The driver uses `info` to subscribe to changes in the network's replicated tables.
    /// Subscriptions by a driver with local scope are ignored.
    ///
    /// # Errors
    /// Driver-specific. The network is not created on failure.
    async fn create_network(
        &self,
        nid: NetworkId,
        options: &Options,
        info: &mut dyn NetworkInfo,
        ipv4_data: &[IpamData],
        ipv6_data: &[IpamData],
    ) -> Result<(), DriverError>;

    /// Deletes the network on this node.
    ///
    /// # Errors
    /// [`DriverError::NoNetwork`]; [`DriverError::ActiveEndpoints`] while it has endpoints.
    async fn delete_network(&self, nid: NetworkId) -> Result<(), DriverError>;

    /// Creates an endpoint. The driver must use or reject the values set in `interface`, and may
    /// fill in the missing ones.
    ///
    /// # Errors
    /// [`DriverError::NoNetwork`], [`DriverError::EndpointExists`], or a rejection of the given
    /// values. The endpoint is not created on failure.
    async fn create_endpoint(
        &self,
        nid: NetworkId,
        eid: EndpointId,
        interface: &mut dyn InterfaceInfo,
        options: &Options,
    ) -> Result<(), DriverError>;

    /// Deletes an endpoint and releases its addresses.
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

    /// Prepares the endpoint's interface for the sandbox at `sandbox_key` (the path of its network
    /// namespace), and writes the interface's configuration to `info`.
    ///
    /// # Errors
    /// [`DriverError::NoNetwork`], [`DriverError::NoEndpoint`], or a driver-specific error. The
    /// endpoint is not in a sandbox after a failure.
    async fn join(
        &self,
        nid: NetworkId,
        eid: EndpointId,
        sandbox_key: &str,
        info: &mut dyn JoinInfo,
        options: &Options,
    ) -> Result<(), DriverError>;

    /// Removes the endpoint from its sandbox, but keeps its addresses.
    ///
    /// # Errors
    /// [`DriverError::NoNetwork`], [`DriverError::NoEndpoint`].
    async fn leave(&self, nid: NetworkId, eid: EndpointId) -> Result<(), DriverError>;

    /// Sets up the external connectivity that `options` specify.
    ///
    /// # Errors
    /// [`DriverError::NotImplemented`] if the driver does not support this. Callers do not treat
    /// that error as a failure.
    async fn program_external_connectivity(
        &self,
        nid: NetworkId,
        eid: EndpointId,
        options: &Options,
    ) -> Result<(), DriverError>;

    /// Reverts [`Driver::program_external_connectivity`].
    ///
    /// # Errors
    /// [`DriverError::NotImplemented`] if the driver does not support this. Callers do not treat
    /// that error as a failure.
    async fn revoke_external_connectivity(
        &self,
        nid: NetworkId,
        eid: EndpointId,
    ) -> Result<(), DriverError>;

    /// Handles a change in a table that the driver registered, as soon as this node learns of it.
    /// Called only for global-scope drivers. For a delete, `value` is the deleted value.
    async fn event_notify(
        &self,
        event: EventType,
        nid: NetworkId,
        table: &str,
        key: &str,
        value: &[u8],
    );

    /// Decodes an entry of one of this driver's tables for display.
    ///
    /// Returns the id of the object that the entry describes, and that object's properties by name.
    /// For an endpoint, the overlay driver returns the VTEP of the endpoint's host.
    fn decode_table_entry(
        &self,
        table: &str,
        key: &str,
        value: &[u8],
    ) -> (String, BTreeMap<String, String>);

    /// Returns the driver's name, such as `overlay`, which libnetwork calls the network type.
    fn network_type(&self) -> &str;

    /// Returns whether the driver is part of Weft rather than a remote plugin.
    fn is_built_in(&self) -> bool;
}
