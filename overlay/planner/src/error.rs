//! The planner's errors.

use std::net::IpAddr;

use ipnetwork::IpNetwork;
use weft_api::{EndpointId, Mac, NetworkId, Vni};

use crate::record::RecordError;

/// Why the planner rejected a call. A rejected call changes no state and emits no operation.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum PlanError {
    /// libnetwork's `ErrNoNetwork`: the network was not created on this node.
    #[error("network {0} does not exist")]
    NoNetwork(NetworkId),
    /// The network already exists on this node.
    #[error("network {0} already exists")]
    NetworkExists(NetworkId),
    /// The network still has local endpoints.
    #[error("network {network} still has {endpoints} endpoints")]
    NetworkBusy {
        /// The network.
        network: NetworkId,
        /// The number of local endpoints.
        endpoints: usize,
    },
    /// The definition has no subnet.
    #[error("network {0} has no subnet")]
    NoSubnet(NetworkId),
    /// Two pools of one definition overlap.
    #[error("pools {0} and {1} of one network overlap")]
    PoolsOverlap(IpNetwork, IpNetwork),
    /// A gateway lies outside of its pool.
    #[error("gateway {gateway} is not an address of pool {pool}")]
    GatewayOutside {
        /// The gateway.
        gateway: IpAddr,
        /// Its pool.
        pool: IpNetwork,
    },
    /// Another network on this node uses the VNI.
    #[error("vni {vni} is used by network {by}")]
    VniTaken {
        /// The VNI.
        vni: Vni,
        /// The network that uses it.
        by: NetworkId,
    },
    /// Another network's id begins with the same digits, so both networks would get the same
    /// namespace and link names.
    #[error("network {0} would get the same device names as network {1}")]
    NameTaken(NetworkId, NetworkId),
    /// The network is encrypted, and this node has no keys.
    #[error("network {0} is encrypted, and this node has no keys yet")]
    NoKeys(NetworkId),
    /// The requested MTU does not fit this host's uplink.
    #[error("mtu {asked} is too large for this host: the uplink carries at most {maximum}")]
    MtuTooLarge {
        /// The MTU that the network's definition requests.
        asked: u32,
        /// The uplink's MTU minus the encapsulation overhead.
        maximum: u32,
    },
    /// The MTU is below the minimum of the network's address families.
    #[error("mtu {mtu} is too small: the network's addresses need at least {minimum}")]
    MtuTooSmall {
        /// The MTU from the network's definition, or else derived from the uplink's MTU.
        mtu: u32,
        /// The minimum MTU in bytes: 68 (RFC 791) or, with IPv6, 1280 (RFC 8200).
        minimum: u32,
    },
    /// libnetwork's `ErrNoEndpoint`: the endpoint was not created on this node.
    #[error("endpoint {0} does not exist")]
    NoEndpoint(EndpointId),
    /// libnetwork's `ErrEndpointExists`.
    #[error("endpoint {0} already exists")]
    EndpointExists(EndpointId),
    /// The endpoint is joined to a sandbox, and must leave the sandbox first.
    #[error("endpoint {0} is joined to a sandbox")]
    EndpointJoined(EndpointId),
    /// The endpoint cannot leave, because it is not joined to a sandbox.
    #[error("endpoint {0} is not joined to a sandbox")]
    NotJoined(EndpointId),
    /// An endpoint needs an address.
    #[error("endpoint {0} has no address")]
    NoAddress(EndpointId),
    /// The address is not a usable host address in any pool of the network.
    #[error("address {address} is not a host address of network {network}")]
    AddressOutside {
        /// The network.
        network: NetworkId,
        /// The address.
        address: IpAddr,
    },
    /// The IPv4 and the IPv6 address of an endpoint are in subnets with different VNIs.
    #[error("pools {0} and {1} have different VNIs: one endpoint cannot be in both")]
    TwoSegments(IpNetwork, IpNetwork),
    /// An IPv6 address was given as IPv4, or the other way round.
    #[error("address {0} has the wrong address family")]
    WrongFamily(IpNetwork),
    /// The address is the network's gateway.
    #[error("address {0} is the gateway address")]
    AddressIsGateway(IpAddr),
    /// Another endpoint of this node has the address.
    #[error("address {address} belongs to endpoint {by}")]
    AddressTaken {
        /// The address.
        address: IpAddr,
        /// The endpoint that has the address.
        by: EndpointId,
    },
    /// The MAC is multicast, zero, or the gateway's.
    #[error("mac {0} is not valid for an endpoint")]
    BadMac(Mac),
    /// Another endpoint of this node has the same MAC on the same VNI.
    #[error("mac {mac} belongs to endpoint {by}")]
    MacTaken {
        /// The MAC.
        mac: Mac,
        /// The endpoint that has the MAC.
        by: EndpointId,
    },
    /// Ports cannot be published, because the network has no egress: it is internal or has no
    /// gateway.
    #[error("cannot publish ports: network {0} is internal or has no gateway")]
    NoWayOut(NetworkId),
    /// The endpoint has no address in the family of the host address.
    #[error("endpoint {endpoint} has no address that host address {address} can forward to")]
    CannotPublish {
        /// The endpoint.
        endpoint: EndpointId,
        /// The host's address.
        address: IpAddr,
    },
    /// The endpoint would publish more than [`crate::publish::PUBLISHED_MAX`] ports.
    #[error("endpoint {0} would publish too many ports ({1})")]
    TooManyPorts(EndpointId, usize),
    /// The name is not a valid Linux interface name.
    #[error("invalid interface name `{0}`: use 1 to 15 bytes without slash, colon or space")]
    BadInterfaceName(String),
    /// Another endpoint has that interface name in that sandbox.
    #[error("interface {ifname} in the container's namespace belongs to endpoint {by}")]
    InterfaceTaken {
        /// The interface.
        ifname: String,
        /// The endpoint that has the interface.
        by: EndpointId,
    },
}

/// Why the planner rejected a change to the cluster's table of endpoints. The rejected event
/// changes nothing and is counted in [`crate::Counters`].
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum Refusal {
    /// The network was not created on this node.
    #[error("network {0} does not exist")]
    NoNetwork(NetworkId),
    /// The event is for a table other than the overlay driver's peer table.
    #[error("table {0} does not belong to the overlay driver")]
    OtherTable(String),
    /// The key is not an endpoint id.
    #[error("key {0:?} is not an endpoint id")]
    BadKey(String),
    /// The value is not a peer record.
    #[error("peer record of endpoint {0}: {1}")]
    Malformed(EndpointId, RecordError),
    /// An address of the peer is the gateway's, or not a host address of the network.
    #[error("address {address} of peer {endpoint} is not a host address of its network")]
    AddressOutside {
        /// The peer.
        endpoint: EndpointId,
        /// The address.
        address: IpAddr,
    },
    /// The remote endpoint's addresses are in subnets with different VNIs, which its single
    /// interface cannot serve.
    #[error("addresses of peer {0} are in subnets with different VNIs")]
    TwoSegments(EndpointId),
    /// The peer's MAC is multicast, zero, or the gateway's.
    #[error("mac {mac} of peer {endpoint} is not valid for an endpoint")]
    BadMac {
        /// The peer.
        endpoint: EndpointId,
        /// The MAC.
        mac: Mac,
    },
    /// This node's tunnels cannot reach the address of the peer's host.
    #[error("host address {vtep} of peer {endpoint} is unreachable from this node")]
    BadVtep {
        /// The peer.
        endpoint: EndpointId,
        /// The address.
        vtep: IpAddr,
    },
    /// The network has [`crate::PEERS_MAX`] peers already.
    #[error("network {0} has reached the limit of remote endpoints")]
    Full(NetworkId),
}
