//! The built-in IPAM driver, which implements libnetwork's `Ipam` interface on the cluster-wide
//! allocator.
//!
//! A pool id has the form `weft-global/NETWORK/POOL`. It includes the network, because a release
//! call has no other field that identifies the network. A pool that has no network yet is
//! `weft-global//POOL`.

use std::collections::BTreeMap;
use std::fmt;
use std::net::IpAddr;
use std::str::FromStr;

use async_trait::async_trait;
use ipnetwork::IpNetwork;
use weft_agent_diagnostics::doctor::overlap;
use weft_api::control::Answer;
use weft_api::ipam::{
    ALLOC_SERIAL_PREFIX, AllocatedPool, GATEWAY, Ipam, IpamError, PoolRequest, REQUEST_ADDRESS_TYPE,
};
use weft_api::{EndpointId, NetworkId, NodeId};
use weft_ipam::{Block, BlockWant, Granted, Purpose, Request, ReturnReason, Space, Want};

use crate::core::failed_nodes::{Pools, allocation_hint};
use crate::core::{CoreHandle, Stopped};

/// The cluster-wide address space.
pub const GLOBAL_SPACE: &str = "weft-global";
/// The IPAM address space for the requests that a Docker Engine makes for its own host, as opposed
/// to a Swarm leader's requests for all hosts.
pub const LOCAL_SPACE: &str = "weft-local";
pub use weft_node::IPAM as NAME;
/// The key of the request option that gives the id of the endpoint that will use the address.
pub const ENDPOINT: &str = "weft.endpoint.id";
/// Option with the name of an auxiliary address.
pub const AUXILIARY: &str = "weft.auxiliary";
/// Option with the sub-pool for dynamic addresses.
pub const RANGE: &str = "weft.range";
/// Option with the endpoint's MAC in an engine's request (libnetwork's `netlabel.MacAddress`).
pub const MAC_ADDRESS: &str = "com.docker.network.endpoint.macaddress";

/// The parsed form of the pool id, which is an opaque string in libnetwork's IPAM interface.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct PoolId {
    /// The pool's network; `None` before the network is defined.
    pub network: Option<NetworkId>,
    /// The pool's subnet.
    pub pool: IpNetwork,
}

impl fmt::Display for PoolId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{GLOBAL_SPACE}/")?;
        if let Some(network) = self.network {
            network.fmt(f)?;
        }
        write!(f, "/{}", self.pool)
    }
}

impl FromStr for PoolId {
    type Err = IpamError;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let mut parts = text.splitn(3, '/');
        let (Some(GLOBAL_SPACE), Some(network), Some(pool)) =
            (parts.next(), parts.next(), parts.next())
        else {
            return Err(IpamError::BadPool);
        };
        let network = match network {
            "" => None,
            id => Some(id.parse().map_err(|_| IpamError::BadPool)?),
        };
        Ok(Self { network, pool: pool.parse().map_err(|_| IpamError::BadPool)? })
    }
}

impl PoolId {
    fn space(self) -> Result<Space, IpamError> {
        let network = self.network.ok_or(IpamError::BadPool)?;
        Ok(Space::Subnet { network, pool: self.pool })
    }

    fn space_of(self, address: IpAddr) -> Result<Space, IpamError> {
        let space = self.space()?;
        self.pool.contains(address).then_some(space).ok_or(IpamError::IpOutOfRange)
    }
}

/// The built-in IPAM driver.
#[derive(Debug, Clone)]
pub struct WeftIpam {
    core: CoreHandle,
}

impl WeftIpam {
    /// Creates the driver.
    pub const fn new(core: CoreHandle) -> Self {
        Self { core }
    }

    /// Converts the result of a release. Outside a cluster, there is nothing to release.
    fn released(&self, result: Answer<()>) -> Result<(), IpamError> {
        result.or_else(|_| (!self.core.has_ended()).ok_or_else(|| no_cluster(Stopped)))
    }
}

#[async_trait]
impl Ipam for WeftIpam {
    async fn get_default_address_spaces(&self) -> Result<(String, String), IpamError> {
        Ok((LOCAL_SPACE.to_owned(), GLOBAL_SPACE.to_owned()))
    }

    async fn request_pool(&self, request: PoolRequest) -> Result<AllocatedPool, IpamError> {
        if request.address_space != GLOBAL_SPACE {
            return Err(IpamError::InvalidAddressSpace);
        }
        let pool = match request.pool {
            Some(pool) if overlaps_a_network(&self.core, pool).await? => {
                return Err(IpamError::PoolOverlap);
            }
            Some(pool) => pool,
            None => {
                let want = if request.v6 { BlockWant::Default6 } else { BlockWant::Default4 };
                let block = self
                    .core
                    .call_later(move |core, answer, now| core.take_block(want, &[], answer, now))
                    .await
                    .map_err(no_cluster)?;
                match block {
                    Ok(Granted::Block(Block::Pool(pool))) => pool,
                    Ok(Granted::Block(Block::Vni(_)) | Granted::Address(_)) => {
                        return Err(IpamError::InvalidPool);
                    }
                    Err(error) => {
                        return Err(with_hint(
                            explain(&self.core, error, Pools::Blocks(want)).await,
                        ));
                    }
                }
            }
        };
        let pool_id = PoolId { network: None, pool }.to_string();
        Ok(AllocatedPool { pool_id, pool, meta: BTreeMap::new() })
    }

    async fn release_pool(&self, pool_id: &str) -> Result<(), IpamError> {
        let id: PoolId = pool_id.parse()?;
        if id.network.is_some() {
            // Nothing to do: a pool that belongs to a network is released when the network is
            // deleted.
            return Ok(());
        }
        self.released(return_pool(&self.core, id.pool).await)
    }

    async fn request_address(
        &self,
        pool_id: &str,
        address: Option<IpAddr>,
        options: &BTreeMap<String, String>,
    ) -> Result<(IpNetwork, BTreeMap<String, String>), IpamError> {
        let id: PoolId = pool_id.parse()?;
        let request = request_of(id.space()?, address, options)?;
        let address =
            allocate(&self.core, request).await.map_err(no_cluster)?.map_err(with_hint)?;
        Ok((address, BTreeMap::new()))
    }

    /// Releases the address only if it was allocated for a local endpoint.
    ///
    /// This is called when an endpoint is deleted, whoever allocated its address. An address that a
    /// Swarm leader or another node allocated must stay allocated.
    async fn release_address(&self, pool_id: &str, address: IpAddr) -> Result<(), IpamError> {
        let space = pool_id.parse::<PoolId>()?.space_of(address)?;
        self.released(release(&self.core, (space, address), None).await)
    }

    fn is_built_in(&self) -> bool {
        true
    }
}

/// Gives a reserved subnet that no network has used back to the default pools.
pub(crate) async fn return_pool(core: &CoreHandle, pool: IpNetwork) -> Answer<()> {
    core.with_node(move |node, now| {
        node.with_ipam(now, |ipam| ipam.return_block(Block::Pool(pool), ReturnReason::Unused, now));
    })
    .await
}

/// Releases an address if it is allocated for `purpose`, or with `None` for any local endpoint.
pub(crate) async fn release(
    core: &CoreHandle,
    (space, address): (Space, IpAddr),
    purpose: Option<Purpose>,
) -> Answer<()> {
    core.with_node(move |node, now| {
        let of_endpoint = node.ipam().purpose(space, address);
        let of_endpoint = of_endpoint.filter(|it| matches!(it, Purpose::Endpoint(_)));
        if let Some(purpose) = purpose.or(of_endpoint) {
            node.with_ipam(now, |ipam| ipam.release(space, address, &purpose, now));
        }
    })
    .await
}

/// Allocates an address. A refusal for failed nodes has a hint.
///
/// # Errors
/// The node is not in a cluster, or the agent has stopped.
pub(crate) async fn allocate(
    core: &CoreHandle,
    request: Request,
) -> Result<Result<IpNetwork, (IpamError, Option<String>)>, Stopped> {
    let pools = Pools::One(request.space);
    let asked = core.call_later(move |core, answer, now| core.request(request, answer, now));
    Ok(match asked.await? {
        Ok(Granted::Address(address)) => Ok(address),
        Ok(Granted::Block(_)) => Err((IpamError::NoIpReturned, None)),
        Err(error) => Err(explain(core, error, pools).await),
    })
}

fn request_of(
    space: Space,
    address: Option<IpAddr>,
    options: &BTreeMap<String, String>,
) -> Result<Request, IpamError> {
    let serial = options.get(ALLOC_SERIAL_PREFIX).is_some_and(|value| value == "true");
    let gateway = options.get(REQUEST_ADDRESS_TYPE).is_some_and(|kind| kind == GATEWAY);
    let endpoint = options.contains_key(ENDPOINT) || options.contains_key(MAC_ADDRESS);
    let want = match address {
        // Recognise a newly elected Swarm leader that requests its predecessor's addresses again.
        // Swarm sets the option for sequential allocation on every request, but specifies an
        // address only in that case.
        Some(address) if serial && !gateway && !endpoint && !options.contains_key(AUXILIARY) => {
            Want::Replay(address)
        }
        Some(address) => Want::Exact(address),
        None if serial => Want::Serial,
        None => Want::First,
    };
    let within = options
        .get(RANGE)
        .map(|range| range.parse().map_err(|_| IpamError::InvalidSubPool))
        .transpose()?;
    let purpose = if gateway {
        Purpose::Gateway
    } else if let Some(endpoint) = options.get(ENDPOINT) {
        Purpose::Endpoint(endpoint.parse::<EndpointId>().map_err(|_| IpamError::BadPool)?)
    } else if let Some(name) = options.get(AUXILIARY) {
        Purpose::Auxiliary(name.clone())
    } else {
        Purpose::Swarm
    };
    Ok(Request { space, want, within, purpose })
}

async fn overlaps_a_network(core: &CoreHandle, pool: IpNetwork) -> Result<bool, IpamError> {
    let overlaps = core.read_snapshot(|snapshot| {
        let networks = snapshot.state().into_iter().flat_map(|state| state.definitions());
        networks.flat_map(|network| &network.subnets).any(|subnet| overlap(subnet.pool, pool))
    });
    overlaps.await.map_err(|_| no_cluster(Stopped))
}

/// Builds the error for a request that the core did not answer, because the node is not in a
/// cluster or the agent has stopped.
fn no_cluster(_: Stopped) -> IpamError {
    IpamError::Other(weft_api::error::Error::unavailable("this node is not in a cluster"))
}

/// Like [`refused`], with the hint.
async fn explain(
    core: &CoreHandle,
    error: weft_ipam::Error,
    pools: Pools,
) -> (IpamError, Option<String>) {
    let hint = allocation_hint(core, &error, pools).await;
    (refused(core, error).await, hint)
}

/// Appends the hint to the text, because `IpamError` has no field for it.
pub(crate) fn with_hint((error, hint): (IpamError, Option<String>)) -> IpamError {
    let Some(hint) = hint else { return error };
    IpamError::Other(weft_api::error::Error::unavailable(format!("{error}; {hint}")))
}

/// Converts an error of the cluster-wide allocator to an `IpamError`. The error text shows member
/// names instead of ids.
pub(crate) async fn refused(core: &CoreHandle, error: weft_ipam::Error) -> IpamError {
    use weft_api::error::Error;
    use weft_ipam::Error as Ip;
    if crate::core::quorum::is_pause(core, &error).await {
        return IpamError::Other(Error::unavailable(weft_agent_client::quorum::PAUSED));
    }
    let names = core.node_names().await;
    let name = |node: &NodeId| crate::runtime::errors::listed(&[*node], &names);
    match error {
        Ip::InvalidAddressSpace => IpamError::InvalidAddressSpace,
        Ip::InvalidPool => IpamError::InvalidPool,
        Ip::InvalidSubPool => IpamError::InvalidSubPool,
        Ip::NoIpReturned => IpamError::NoIpReturned,
        Ip::IpAlreadyAllocated => IpamError::IpAlreadyAllocated,
        Ip::IpOutOfRange => IpamError::IpOutOfRange,
        Ip::PoolOverlap => IpamError::PoolOverlap,
        Ip::BadPool => IpamError::BadPool,
        Ip::NoAvailableIps(shortage) => {
            let text = format!("{}{}", IpamError::NoAvailableIps, shortage.tell(name));
            IpamError::Other(Error::unavailable(text))
        }
        Ip::OwnerAway { owner, .. } => {
            let text = format!("the owner {} is unreachable", name(&owner));
            IpamError::Other(Error::unavailable(text))
        }
        error @ Ip::Resting(_) => IpamError::Other(Error::forbidden(error)),
        error @ (Ip::OwnerUnknown(_)
        | Ip::NotReady
        | Ip::Leaving
        | Ip::RolledBack
        | Ip::Busy
        | Ip::NoMoreBlocks(_)) => IpamError::Other(Error::unavailable(error)),
        error @ Ip::LongName(_) => IpamError::Other(Error::invalid_parameter(error)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_pool_id_names_network_and_pool() {
        for network in [None, Some(NetworkId::from_bytes([7; 16]))] {
            for pool in ["10.1.0.0/16", "fd00:1::/64"] {
                let id = PoolId { network, pool: pool.parse().unwrap() };
                assert_eq!(id.to_string().parse(), Ok(id));
            }
        }
        for text in ["", "weft-global", "weft-local//10.0.0.0/8", "weft-global/x/10.0.0.0/8"] {
            assert_eq!(text.parse::<PoolId>(), Err(IpamError::BadPool), "{text}");
        }
    }

    #[test]
    fn the_purpose_follows_the_options() {
        let space =
            Space::Subnet { network: NetworkId::default(), pool: "10.0.0.0/24".parse().unwrap() };
        let purpose = |key: &str, value: &str| {
            let options = BTreeMap::from([(key.to_owned(), value.to_owned())]);
            request_of(space, None, &options).map(|request| request.purpose)
        };
        assert_eq!(purpose(REQUEST_ADDRESS_TYPE, GATEWAY), Ok(Purpose::Gateway));
        let endpoint = EndpointId::from_bytes([1; 16]);
        assert_eq!(purpose(ENDPOINT, &endpoint.to_string()), Ok(Purpose::Endpoint(endpoint)));
        assert_eq!(purpose(AUXILIARY, "dns"), Ok(Purpose::Auxiliary("dns".to_owned())));
        assert_eq!(purpose("other", "x"), Ok(Purpose::Swarm));
        assert!(purpose(ENDPOINT, "nobody").is_err());
    }

    #[test]
    fn serial_request_with_only_an_address_is_a_replay() {
        let space =
            Space::Subnet { network: NetworkId::default(), pool: "10.0.0.0/24".parse().unwrap() };
        let address: IpAddr = "10.0.0.9".parse().unwrap();
        let endpoint = EndpointId::from_bytes([1; 16]).to_string();
        let want = |address: Option<IpAddr>, serial: &str, more: &[(&str, &str)]| {
            let serial = [(ALLOC_SERIAL_PREFIX, serial)];
            let options = serial.iter().chain(more);
            let options = options.map(|(key, value)| ((*key).to_owned(), (*value).to_owned()));
            request_of(space, address, &options.collect()).map(|request| request.want)
        };
        assert_eq!(want(Some(address), "true", &[]), Ok(Want::Replay(address)));
        assert_eq!(want(None, "true", &[]), Ok(Want::Serial));
        assert_eq!(want(Some(address), "false", &[]), Ok(Want::Exact(address)));
        for other in [
            (REQUEST_ADDRESS_TYPE, GATEWAY),
            (MAC_ADDRESS, "02:42:0a:00:00:09"),
            (ENDPOINT, &endpoint),
            (AUXILIARY, "dns"),
        ] {
            assert_eq!(want(Some(address), "true", &[other]), Ok(Want::Exact(address)));
        }
    }
}
