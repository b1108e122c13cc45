//! Addresses an engine asks for ahead of their endpoints.

use std::net::IpAddr;
use std::sync::LazyLock;
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use ipnetwork::IpNetwork;
use weft_api::control::ControlError;
use weft_api::{Mac, NetworkId};
use weft_node::endpoints::{AllocatedBy, Reply};
use weft_node::{Book, Expired};

use crate::control::Answer;
use crate::controller::Controller;
use crate::controller::endpoints::fresh_endpoint;

/// How long an address of a Swarm's leader that was let go stays for whoever named it last and is
/// yet to come, in seconds.
pub(crate) const LINGERING_S_MAX: u64 = 30;
/// Pause after an attempt to give addresses back that failed.
const EXPIRY_RETRY: Duration = Duration::from_secs(30);

/// Which address is wanted.
#[derive(Debug, Clone)]
pub(crate) struct AddressWanted {
    /// Its network.
    pub(crate) network: NetworkId,
    /// The pool of that network.
    pub(crate) pool: IpNetwork,
    /// This one, or any.
    pub(crate) address: Option<IpAddr>,
    /// Sub-pool that any address is taken from.
    pub(crate) within: Option<IpNetwork>,
    /// The interface's MAC.
    pub(crate) mac: Option<Mac>,
    /// Who allocates it.
    pub(crate) by: AllocatedBy,
}

impl Controller {
    /// Takes an address for an endpoint to come. A request repeated before that endpoint is made,
    /// which the MAC tells, gets the same address.
    pub(crate) async fn book_address(&self, wanted: AddressWanted) -> Answer<IpNetwork> {
        let AddressWanted { network, pool, address, within, mac, by } = wanted;
        let (endpoint, now_s) = (fresh_endpoint()?, now_s());
        let book = Book { network, pool, address, within, mac, by, endpoint, now_s };
        let reply = self.ask(move |node, call, now| node.book_address(book, call, now)).await?;
        self.engines.notify_one();
        let Reply::Address(address) = reply else {
            return Err(ControlError::internal("an address was asked for, and none was answered"));
        };
        Ok(address)
    }

    /// Lets an address go that no endpoint took.
    pub(crate) async fn let_go(&self, network: NetworkId, address: IpAddr) -> Answer<()> {
        let now_s = now_s();
        self.node(move |node, now| node.let_go(network, address, now_s, now)).await
    }

    /// Gives back what no endpoint took, when it has waited for `waiting_s_max` or lingered for
    /// `lingering_s_max` seconds, or when its network is gone. Returns how many seconds the next
    /// one has left.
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
            let why = if is_gone { "its network is gone" } else { "no endpoint took it" };
            tracing::info!(%network, %address, by, "{why}; it is given back");
        }
        Ok(next_s)
    }

    /// Gives back what no endpoint took until `stop`, on a node without a Docker plugin, which does
    /// so among its chores.
    pub(crate) async fn expire_until(&self, stop: tokio_util::sync::CancellationToken) {
        loop {
            let pause = match self.expire_bookings(LINGERING_S_MAX, LINGERING_S_MAX).await {
                Ok(left) => left.map(|left_s| Duration::from_secs(left_s.max(1))),
                Err(error) => {
                    tracing::debug!(%error, "unused addresses were not given back");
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

    /// Waits until an address is booked or a sandbox of an engine is gone.
    pub(crate) async fn engines_changed(&self) {
        self.engines.notified().await;
    }
}

/// Seconds since 1970 by the wall clock at this agent's start, and by the monotonic one since: only
/// ages are told from it, and a clock that is set while the agent runs changes none.
pub(crate) fn now_s() -> u64 {
    static START: LazyLock<(u64, Instant)> = LazyLock::new(|| {
        let wall = SystemTime::now().duration_since(UNIX_EPOCH);
        (wall.map_or(0, |since| since.as_secs()), Instant::now())
    });
    START.0 + START.1.elapsed().as_secs()
}

/// What an earlier start kept as a time: where the clock was set back since, it is now. Else what
/// waits would wait until the clock is there again.
pub(crate) fn since_s(kept_s: u64) -> u64 {
    kept_s.min(now_s())
}
