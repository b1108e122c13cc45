//! Implements libnetwork's `Driver` contract with the overlay driver's typed calls.

use std::collections::BTreeMap;

use async_trait::async_trait;
use ipnetwork::IpNetwork;
use weft_api::discovery::{Discover, Discovery};
use weft_api::driver::{
    Driver, DriverError, EventType, InterfaceInfo, IpamData, JoinInfo, NetworkInfo, ObjectType,
    Options,
};
use weft_api::error::Error;
use weft_api::{EndpointId, Mac, NetworkId};
use weft_planner::{Addresses, ContainerEnd, PEER_TABLE, names};

use super::options::{definition_from, far_end_from, limits_from, stamp_from};
use super::{OverlayDriver, portmap};

/// The name prefix that engines give to interfaces handed to them.
const HANDED_PREFIX: &str = "eth";

#[async_trait]
impl Driver for OverlayDriver {
    async fn network_allocate(
        &self,
        _nid: NetworkId,
        _options: &BTreeMap<String, String>,
        _ipv4_data: &[IpamData],
        _ipv6_data: &[IpamData],
    ) -> Result<BTreeMap<String, String>, DriverError> {
        // A network's VNIs are allocated when the network is defined, so there is nothing to
        // allocate here.
        Ok(BTreeMap::new())
    }

    async fn network_free(&self, _nid: NetworkId) -> Result<(), DriverError> {
        Ok(())
    }

    async fn create_network(
        &self,
        nid: NetworkId,
        options: &Options,
        info: &mut dyn NetworkInfo,
        ipv4_data: &[IpamData],
        ipv6_data: &[IpamData],
    ) -> Result<(), DriverError> {
        let mut definition = definition_from(nid, options, ipv4_data, ipv6_data)?;
        self.network_type.clone_into(&mut definition.driver);
        self.make_network(Box::new(definition)).await?;
        info.table_event_register(PEER_TABLE, ObjectType::Endpoint)?;
        Ok(())
    }

    async fn delete_network(&self, nid: NetworkId) -> Result<(), DriverError> {
        self.end_network(nid).await
    }

    async fn create_endpoint(
        &self,
        nid: NetworkId,
        eid: EndpointId,
        interface: &mut dyn InterfaceInfo,
        options: &Options,
    ) -> Result<(), DriverError> {
        let (v4, v6) = (interface.address(), interface.address_ipv6());
        let mac = match (interface.mac_address(), v4, v6) {
            (Some(mac), ..) => mac,
            (None, Some(IpNetwork::V4(v4)), _) => Mac::from_ipv4(v4.ip()),
            (None, _, Some(IpNetwork::V6(v6))) => Mac::from_ipv6(v6.ip()),
            (None, ..) => {
                return Err(Error::invalid_parameter(
                    "endpoint has no address: the overlay driver allocates none itself",
                )
                .into());
            }
        };
        let limits = limits_from(options)?;
        let addresses = Addresses { v4, v6, mac, stamp: stamp_from(options)?, replaces: None };
        self.make_endpoint(nid, eid, addresses, limits).await?;
        if interface.mac_address().is_none() {
            interface.set_mac_address(mac)?;
        }
        Ok(())
    }

    async fn delete_endpoint(&self, nid: NetworkId, eid: EndpointId) -> Result<(), DriverError> {
        self.end_endpoint(nid, eid).await
    }

    async fn endpoint_oper_info(
        &self,
        nid: NetworkId,
        eid: EndpointId,
    ) -> Result<Options, DriverError> {
        let published = self.published(nid, eid).await?;
        if published.is_empty() {
            return Ok(Options::new());
        }
        Ok(Options::from([(portmap::PORT_MAP.to_owned(), portmap::to_value(&published))]))
    }

    async fn join(
        &self,
        nid: NetworkId,
        eid: EndpointId,
        sandbox_key: &str,
        info: &mut dyn JoinInfo,
        options: &Options,
    ) -> Result<(), DriverError> {
        let far = far_end_from(sandbox_key, options)?;
        let handed = matches!(far, ContainerEnd::Handed(_));
        let record = self.join_endpoint(nid, eid, sandbox_key.to_owned(), far).await?;
        if handed {
            // The engine moves the interface into the container itself. Report only the interface's
            // current name and its name prefix in the container. The caller decides whether the
            // endpoint gets a gateway.
            info.interface_name().set_names(&names::handed(eid), HANDED_PREFIX)?;
        } else {
            // This driver has already moved the interface into the sandbox and set its gateways and
            // routes, so the caller must not add a gateway.
            info.disable_gateway_service();
        }
        info.add_table_entry(PEER_TABLE, &eid.to_string(), &record)?;
        Ok(())
    }

    async fn leave(&self, nid: NetworkId, eid: EndpointId) -> Result<(), DriverError> {
        self.leave_sandbox(nid, eid).await
    }

    async fn program_external_connectivity(
        &self,
        nid: NetworkId,
        eid: EndpointId,
        options: &Options,
    ) -> Result<(), DriverError> {
        // Outbound NAT is set up when the network is created, so this call only has to publish the
        // endpoint's ports.
        let bindings = portmap::bindings_from(options)?;
        Ok(self.publish_ports(nid, eid, bindings).await?)
    }

    async fn revoke_external_connectivity(
        &self,
        nid: NetworkId,
        eid: EndpointId,
    ) -> Result<(), DriverError> {
        self.unpublish(nid, eid).await
    }

    async fn event_notify(
        &self,
        event: EventType,
        nid: NetworkId,
        table: &str,
        key: &str,
        value: &[u8],
    ) {
        if table != PEER_TABLE {
            return;
        }
        let (key, value) = (key.to_owned(), value.to_vec());
        self.submit(move |task| {
            if let Err(refusal) = task.planner.event_notify(event, nid, PEER_TABLE, &key, &value) {
                tracing::debug!(%refusal, network = %nid, key, "peer record refused");
            }
        })
        .await;
        self.peer_changes.notify_waiters();
    }

    fn decode_table_entry(
        &self,
        table: &str,
        key: &str,
        value: &[u8],
    ) -> (String, BTreeMap<String, String>) {
        weft_planner::decode_table_entry(table, key, value)
    }

    fn network_type(&self) -> &str {
        self.network_type
    }

    fn is_built_in(&self) -> bool {
        true
    }
}

#[async_trait]
impl Discover for OverlayDriver {
    async fn discover_new(&self, _event: &Discovery) -> Result<(), DriverError> {
        // Nothing to do: this driver learns about other hosts from the records in the peer table.
        Ok(())
    }

    async fn discover_delete(&self, _event: &Discovery) -> Result<(), DriverError> {
        Ok(())
    }
}
