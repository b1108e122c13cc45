//! Address reservations that an engine makes before it creates the endpoints.

use std::net::IpAddr;
use std::sync::LazyLock;
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use ipnetwork::IpNetwork;
use weft_api::control::ControlError;
use weft_api::{Mac, NetworkId};
use weft_node::endpoints::{AllocatedBy, Reply};
use weft_node::{Expired, ReservationRequest};

use crate::control::Answer;
use crate::controller::Controller;
use crate::controller::endpoints::fresh_endpoint;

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
    /// The allocator of the address.
    pub(crate) by: AllocatedBy,
}

impl Controller {
    /// Reserves an address for a future endpoint. A repeated request, recognised by its MAC
    /// address, gets the same address until the endpoint is created.
    pub(crate) async fn book_address(&self, wanted: RequestedAddress) -> Answer<IpNetwork> {
        let RequestedAddress { network, pool, address, within, mac, by } = wanted;
        let (endpoint, now_s) = (fresh_endpoint()?, now_s());
        let book = ReservationRequest { network, pool, address, within, mac, by, endpoint, now_s };
        let reply = self.ask(move |node, call, now| node.book_address(book, call, now)).await?;
        self.engines.notify_one();
        let Reply::Address(address) = reply else {
            return Err(ControlError::internal("unexpected reply to an address request"));
        };
        Ok(address)
    }

    /// Releases a reservation that no endpoint has used.
    pub(crate) async fn let_go(&self, network: NetworkId, address: IpAddr) -> Answer<()> {
        let now_s = now_s();
        self.node(move |node, now| node.let_go(network, address, now_s, now)).await
    }

    /// Frees expired address reservations, and returns the seconds until the next expiry.
    ///
    /// A reservation that no endpoint uses expires `waiting_s_max` seconds after it was made,
    /// `lingering_s_max` seconds after the engine released it, or when its network is deleted.
    pub(crate) async fn expire_bookings(
        &self,
        waiting_s_max: u64,
        lingering_s_max: u64,
    ) -> Answer<Option<u64>> {
        let (ages, now_s) = ((waiting_s_max, lingering_s_max), now_s());
        let expired = self.core(move |core, now| {
            let Some(node) = core.node_mut() else { return (Vec::new(), None) };
            let Expired { given_back, next_s } = node.expire_bookings(ages, now_s, now);
            let is_gone = |network| node.db().definition(network).is_none();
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

    /// Releases unused address reservations when they expire, until `stop`. Runs only on nodes
    /// without the Docker plugin. On other nodes, the plugin's garbage collection does this.
    pub(crate) async fn expire_until(&self, stop: tokio_util::sync::CancellationToken) {
        loop {
            let pause = match self.expire_bookings(LINGERING_S_MAX, LINGERING_S_MAX).await {
                Ok(left) => left.map(|left_s| Duration::from_secs(left_s.max(1))),
                Err(error) => {
                    tracing::debug!(%error, "cannot release unused addresses");
                    Some(EXPIRY_RETRY)
                }
            };
            let due = async {
                match pause {
                    Some(pause) => tokio::time::sleep(pause).await,
                    None => std::future::pending().await,
                }
            };
            tokio::select! {
                () = stop.cancelled() => return,
                () = self.engines_changed() => {}
                () = due => {}
            }
        }
    }

    /// Waits until Docker's garbage collection may have new work: an address was reserved, a
    /// sandbox disappeared, or a network was deleted.
    pub(crate) async fn engines_changed(&self) {
        self.engines.notified().await;
    }
}

/// Returns Unix time in seconds: the wall clock at the agent's start plus the monotonic time since.
/// It is only used for ages, which changes to the wall clock must not affect.
pub(crate) fn now_s() -> u64 {
    static START: LazyLock<(u64, Instant)> = LazyLock::new(|| {
        let wall = SystemTime::now().duration_since(UNIX_EPOCH);
        (wall.map_or(0, |since| since.as_secs()), Instant::now())
    });
    START.0 + START.1.elapsed().as_secs()
}

/// Clamps a timestamp from an earlier run to the current time. Otherwise, setting the clock back
/// would delay expiry until the clock caught up.
pub(crate) fn since_s(kept_s: u64) -> u64 {
    kept_s.min(now_s())
}
