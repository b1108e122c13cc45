//! Subnets and addresses that no endpoint has: those of gateways and services, and the
//! reservations that an engine makes before it creates networks and endpoints.

use std::net::IpAddr;
use std::time::Duration;

use ipnetwork::IpNetwork;
use tokio::sync::Notify;
use weft_api::control::AgentError;
use weft_api::{Mac, NetworkId};
use weft_ipam::{Block, BlockWant, Purpose, Request, Space, Want};
use weft_node::endpoints::{AllocatedBy, Reply};
use weft_node::{Expired, Node, ReservationRequest};

use crate::control::Answer;
use crate::core::CoreHandle;
use crate::core::identity::random_endpoint_id;
use crate::drivers::ipam_driver;
use crate::networks::requests;
use crate::runtime::clock::now_s;
use crate::runtime::errors::{ipam_error, no_cluster};

/// How long an address that a Swarm leader allocated stays reserved after its release, in seconds.
///
/// Several containers may have requested the same address, and a release call does not identify its
/// container. Another of them may therefore still create an endpoint with the address.
pub(crate) const LINGERING_S_MAX: u64 = 30;
/// Retry delay after a failure to expire reservations.
const EXPIRY_RETRY: Duration = Duration::from_secs(30);

/// A request for an address reservation.
#[derive(Debug, Clone)]
pub(crate) struct RequestedAddress {
    /// The network.
    pub(crate) network: NetworkId,
    /// The subnet within that network.
    pub(crate) pool: IpNetwork,
    /// A specific address, or `None` for any free one.
    pub(crate) address: Option<IpAddr>,
    /// The range to allocate from if no address is specified.
    pub(crate) within: Option<IpNetwork>,
    /// The interface's MAC.
    pub(crate) mac: Option<Mac>,
    /// The container's name, which engines send from version 29 on.
    pub(crate) name: Option<String>,
    /// The allocator of the address.
    pub(crate) by: AllocatedBy,
}

/// Allocates, reserves and releases addresses and subnets.
#[derive(Debug)]
pub(crate) struct Addresses {
    core: CoreHandle,
    /// Wakes the garbage collection of Docker Engine resources.
    gc_due: Notify,
}

impl Addresses {
    pub(crate) fn new(core: CoreHandle) -> Self {
        Self { core, gc_due: Notify::new() }
    }

    /// Reserves an address for a future endpoint. A repeated request, recognised by its MAC
    /// address, gets the same address until the endpoint is created.
    pub(crate) async fn reserve(&self, wanted: RequestedAddress) -> Answer<IpNetwork> {
        let RequestedAddress { network, pool, address, within, mac, name, by } = wanted;
        let (endpoint, now_s) = (random_endpoint_id()?, now_s());
        let request =
            ReservationRequest { network, pool, address, within, mac, by, endpoint, now_s };
        let reply = requests::submit(&self.core, move |node, call, now| {
            node.reserve_reusing(request, name, call, now);
        })
        .await?;
        self.wake_gc();
        let Reply::Address(address) = reply else {
            return Err(AgentError::internal("unexpected reply to an address request"));
        };
        Ok(address)
    }

    /// Releases a reservation that no endpoint has used.
    pub(crate) async fn cancel_reservation(
        &self,
        network: NetworkId,
        address: IpAddr,
    ) -> Answer<()> {
        let now_s = now_s();
        self.core.with_node(move |node, now| node.let_go(network, address, now_s, now)).await
    }

    /// Frees expired address reservations, and returns the seconds until the next expiry.
    ///
    /// A reservation that no endpoint uses expires `waiting_s_max` seconds after it was made,
    /// `lingering_s_max` seconds after the engine released it, or when its network is deleted.
    pub(crate) async fn expire_reservations(
        &self,
        waiting_s_max: u64,
        lingering_s_max: u64,
    ) -> Answer<Option<u64>> {
        let (ages, now_s) = ((waiting_s_max, lingering_s_max), now_s());
        let expired = self.core.with_core(move |core, now| {
            let Some(node) = core.node_mut() else { return (Vec::new(), None) };
            let Expired { given_back, next_s } = node.expire_bookings(ages, now_s, now);
            let is_gone = |network| node.definition(network).is_none();
            (given_back.into_iter().map(|one| (is_gone(one.network), one)).collect(), next_s)
        });
        let (given_back, next_s): (Vec<_>, _) = expired.await?;
        for (is_gone, one) in given_back {
            let (network, address, by) = (one.network, one.address.ip(), one.by.name());
            let why = if is_gone { "network deleted" } else { "reservation expired" };
            tracing::info!(%network, %address, by, "{why}; address released");
        }
        Ok(next_s)
    }

    /// Releases address reservations when they have been unused for `unused_s_max` seconds.
    pub(crate) async fn expire(&self, unused_s_max: u64) {
        loop {
            let pause = match self.expire_reservations(unused_s_max, LINGERING_S_MAX).await {
                Ok(left) => left.map_or(Duration::MAX, |left_s| Duration::from_secs(left_s.max(1))),
                Err(error) => {
                    tracing::debug!(%error, "cannot release unused addresses");
                    EXPIRY_RETRY
                }
            };
            _ = tokio::time::timeout(pause, self.gc_due.notified()).await;
        }
    }

    /// Wakes [`Self::expire`].
    pub(crate) fn wake_gc(&self) {
        self.gc_due.notify_one();
    }

    /// Reserves a subnet from the default pools that overlaps neither `avoid` nor any member's
    /// on-link subnets.
    pub(crate) async fn reserve_pool(
        &self,
        want: BlockWant,
        avoid: Vec<IpNetwork>,
    ) -> Answer<IpNetwork> {
        let reserve = move |node: &mut Node, call, now| node.reserve_pool(want, avoid, call, now);
        let Reply::Block(Block::Pool(pool)) = requests::submit(&self.core, reserve).await? else {
            return Err(AgentError::internal("unexpected reply to a pool request"));
        };
        Ok(pool)
    }

    /// Gives a reserved subnet that no network has used back to the default pools.
    pub(crate) async fn return_pool(&self, pool: IpNetwork) -> Answer<()> {
        ipam_driver::return_pool(&self.core, pool).await
    }

    /// Allocates an address for something other than an endpoint, such as a gateway or an auxiliary
    /// address.
    pub(crate) async fn allocate_held(
        &self,
        network: NetworkId,
        pool: IpNetwork,
        want: Want,
        within: Option<IpNetwork>,
        purpose: Purpose,
    ) -> Answer<IpNetwork> {
        let request = Request { space: Space::Subnet { network, pool }, want, within, purpose };
        let allocated =
            ipam_driver::allocate(&self.core, request).await.map_err(|_| no_cluster())?;
        match (allocated, want) {
            (Ok(address), _) => Ok(address),
            (Err(error), Want::Exact(address) | Want::Replay(address)) => {
                let error = ipam_driver::with_hint(error);
                Err(requests::address_refused(&self.core, network, address, error).await)
            }
            (Err((error, None)), _) => Err(ipam_error(error)),
            (Err((error, Some(hint))), _) => {
                Err(AgentError::unavailable(error.to_string()).with_hint(hint))
            }
        }
    }

    /// Lists the addresses of a pool that are allocated for the purpose that `purpose` gives them.
    pub(crate) async fn held_for(
        &self,
        network: NetworkId,
        pool: IpNetwork,
        purpose: fn(IpAddr) -> Purpose,
    ) -> Answer<Vec<IpAddr>> {
        let space = Space::Subnet { network, pool };
        let held = self.core.allocations(vec![space]).await?.into_values().flatten();
        Ok(held.filter(|(ip, one)| *one == purpose(*ip)).map(|(ip, _)| ip).collect())
    }

    /// Releases an address that does not belong to an endpoint, if it is allocated for `purpose`.
    pub(crate) async fn release_held(
        &self,
        network: NetworkId,
        pool: IpNetwork,
        address: std::net::IpAddr,
        purpose: Purpose,
    ) -> Answer<()> {
        let space = Space::Subnet { network, pool };
        ipam_driver::release(&self.core, (space, address), Some(purpose)).await
    }
}
