//! Breaks the engine's pool request loop. If a pool overlaps a route or DNS server that the agent
//! did not detect, the engine retries immediately, and forever if it gets the same pool.

use std::time::{Duration, Instant};

use ipnetwork::IpNetwork;
use weft_api::control::AgentError;
use weft_collections::SortedMap;

use super::pool_id::PoolId;
use crate::control::Answer;

/// More consecutive pool requests than this for one network indicate that the engine is in a retry
/// loop. An engine that accepts a pool requests an address next, which resets the count.
const CONSECUTIVE_MAX: u32 = 32;
/// A looping engine retries within milliseconds. A longer gap resets the count.
const CONSECUTIVE_GAP_MAX: Duration = Duration::from_secs(1);
/// Maximum number of tracked networks. Exceeding it resets all counts.
const NETWORKS_MAX: usize = 256;

/// The number of pool requests since the last address request, and the time of the latest. The key
/// is the optional network name and whether the pool is IPv6.
#[derive(Debug, Default)]
pub(super) struct PoolRetries(SortedMap<(Option<String>, bool), (u32, Option<Instant>)>);

impl PoolRetries {
    /// Counts a request that specifies no subnet.
    ///
    /// # Errors
    /// A conflict if the limit is exceeded.
    pub(super) fn count(&mut self, network: Option<&str>, v6: bool, now: Instant) -> Answer<()> {
        if self.0.len() >= NETWORKS_MAX {
            self.0.clear();
        }
        let (count, last) = self.0.entry((network.map(ToOwned::to_owned), v6)).or_default();
        let is_late = |last: Instant| now.saturating_duration_since(last) > CONSECUTIVE_GAP_MAX;
        if last.replace(now).is_some_and(is_late) {
            *count = 0;
        }
        *count += 1;
        if *count <= CONSECUTIVE_MAX {
            return Ok(());
        }
        let what = network.map_or_else(
            || "every offered subnet".to_owned(),
            |network| format!("the subnet of network `{network}`"),
        );
        Err(AgentError::conflict(format!(
            "the engine rejects {what}: it detects an overlap with a route or DNS server of \
             this host"
        ))
        .with_hint("specify the subnet with --subnet; the engine accepts an explicit subnet"))
    }

    /// Resets the count when the engine uses or releases the pool.
    pub(super) fn end(&mut self, pool: &PoolId) {
        let is_v6 = matches!(pool.pool, IpNetwork::V6(_));
        self.0.remove(&(pool.network.clone(), is_v6));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_request_loop_is_rejected() {
        let mut pool_retries = PoolRetries::default();
        let start = Instant::now();
        let pool: PoolId = "weft-local/0123abcd/blue/10.1.0.0/24".parse().unwrap();
        for _ in 0..3 {
            for _ in 0..CONSECUTIVE_MAX {
                pool_retries.count(Some("blue"), false, start).unwrap();
            }
            pool_retries.end(&pool);
        }
        for _ in 0..CONSECUTIVE_MAX {
            pool_retries.count(Some("blue"), false, start).unwrap();
        }
        let refused = pool_retries.count(Some("blue"), false, start).unwrap_err();
        assert!(refused.message.contains("`blue`"), "{refused}");
        pool_retries
            .count(Some("blue"), false, start + 2 * CONSECUTIVE_GAP_MAX)
            .expect("a later try");
        pool_retries.count(None, false, start).unwrap();
        pool_retries.count(Some("blue"), true, start).unwrap();
    }
}
