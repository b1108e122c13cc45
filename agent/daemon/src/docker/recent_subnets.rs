//! Remembers the default subnets of networks that were just deleted.
//!
//! An engine gets a network's subnet before it creates the network, and another engine can delete
//! the network in between. Whichever node creates the network again must choose the same subnet,
//! because the first engine can no longer change it.

use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use ipnetwork::IpNetwork;
use weft_agent_diagnostics::doctor::overlap;
use weft_api::Definition;
use weft_collections::SortedMap;
use weft_ipam::{Holding, Space};
use weft_node::{State, host_routes};

use super::network_match::{has_name_or_subnet, is_created_by_docker};
use super::pools::Pools;
use crate::control::Answer;

/// How long a deleted network's subnets are remembered.
const KEPT_FOR: Duration = Duration::from_secs(20);

/// For each network name and subnet, the time of the deletion, or `None` while the network exists.
type Subnets = SortedMap<(String, IpNetwork), Option<Instant>>;

/// The subnets of the engines' current and recently deleted networks.
#[derive(Debug, Default)]
pub(super) struct RecentSubnets(Mutex<Subnets>);

impl RecentSubnets {
    fn current(&self) -> MutexGuard<'_, Subnets> {
        let mut all = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        all.retain(|_, deleted| deleted.is_none_or(|at| at.elapsed() < KEPT_FOR));
        all
    }

    fn update(&self, definitions: &[Definition]) {
        let mut all = self.current();
        for deleted in all.values_mut() {
            deleted.get_or_insert_with(Instant::now);
        }
        for network in definitions.iter().filter(|one| is_created_by_docker(one)) {
            all.extend(network.subnets.iter().map(|one| ((network.name.clone(), one.pool), None)));
        }
    }

    fn latest(&self, name: &str, v6: bool) -> Option<IpNetwork> {
        let all = self.current();
        let matching = all.iter().filter(|((of, pool), _)| of == name && pool.is_ipv6() == v6);
        matching.max_by_key(|(_, at)| (at.is_none(), **at)).map(|((_, pool), _)| *pool)
    }
}

impl Pools {
    pub(super) async fn follow_subnets(&self) {
        loop {
            let changed = self.definitions.changed();
            self.state.recent_subnets.update(&self.definitions.all().await.unwrap_or_default());
            changed.await;
        }
    }

    /// Returns the subnet that a network of this name just had, if Weft could choose it now.
    pub(super) async fn recent_subnet(&self, name: &str, v6: bool) -> Answer<Option<IpNetwork>> {
        let Some(pool) = self.state.recent_subnets.latest(name, v6) else { return Ok(None) };
        let (holdings, state) = (self.core.holdings().await?, self.core.state().await?);
        Ok(is_free_default(&state, &holdings, name, pool).then_some(pool))
    }
}

/// Returns whether `pool` is a default subnet that overlaps no host route and no other network.
fn is_free_default(state: &State, holdings: &[Holding], name: &str, pool: IpNetwork) -> bool {
    let is_default = holdings.iter().any(|holding| {
        matches!(holding.space, Space::Blocks(blocks)
            if blocks.block_prefix == pool.prefix() && blocks.pool.contains(pool.ip()))
    });
    let mut others = state.definitions().filter(|other| other.name != name);
    is_default
        && !others.any(|other| has_name_or_subnet(other, None, Some(pool)))
        && !host_routes::of_members(state).iter().any(|route| overlap(route.to, pool))
}
