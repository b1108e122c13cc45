//! An engine that cannot use the pool it is offered asks again at once, and without end where it
//! gets the same one: it found a route or a name server in it that this agent did not.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use ipnetwork::IpNetwork;
use weft_api::control::ControlError;

use super::pool_id::PoolId;
use crate::control::Answer;

/// Requests for a pool of one network in a row that are taken for such an engine. Whoever uses a
/// pool asks for an address of it next.
const IN_A_ROW_MAX: u32 = 32;
/// Such an engine asks again within milliseconds. Who tries again later is counted anew.
const IN_A_ROW_WITHIN: Duration = Duration::from_secs(1);
/// Networks that are remembered; with more all are forgotten, and an engine is counted anew.
const NETWORKS_MAX: usize = 256;

/// Requests for a pool of a network, or of none, that no address was asked of since, and when the
/// last one came. `true` is IPv6.
#[derive(Debug, Default)]
pub(super) struct Repeats(BTreeMap<(Option<String>, bool), (u32, Option<Instant>)>);

impl Repeats {
    /// Counts a request for any pool.
    ///
    /// # Errors
    /// A conflict when there were too many.
    pub(super) fn count(&mut self, network: Option<&str>, v6: bool, now: Instant) -> Answer<()> {
        if self.0.len() >= NETWORKS_MAX {
            self.0.clear();
        }
        let (count, last) = self.0.entry((network.map(ToOwned::to_owned), v6)).or_default();
        let is_late = |last: Instant| now.saturating_duration_since(last) > IN_A_ROW_WITHIN;
        if last.replace(now).is_some_and(is_late) {
            *count = 0;
        }
        *count += 1;
        if *count <= IN_A_ROW_MAX {
            return Ok(());
        }
        let what = network.map_or_else(
            || "any subnet that it is offered".to_owned(),
            |network| format!("the subnet of network `{network}`"),
        );
        Err(ControlError::conflict(format!(
            "the engine does not take {what}: as it sees it, a route or a name server of this host \
             is in the way"
        ))
        .with_hint("give the subnet with --subnet: one that is named is taken"))
    }

    /// An engine uses a pool, or gives it up.
    pub(super) fn end(&mut self, pool: &PoolId) {
        let is_v6 = matches!(pool.pool, IpNetwork::V6(_));
        self.0.remove(&(pool.network.clone(), is_v6));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_what_is_asked_for_without_end_is_refused() {
        let mut repeats = Repeats::default();
        let start = Instant::now();
        let pool: PoolId = "weft-local/0123abcd/blue/10.1.0.0/24".parse().unwrap();
        for _ in 0..3 {
            for _ in 0..IN_A_ROW_MAX {
                repeats.count(Some("blue"), false, start).unwrap();
            }
            repeats.end(&pool);
        }
        for _ in 0..IN_A_ROW_MAX {
            repeats.count(Some("blue"), false, start).unwrap();
        }
        let refused = repeats.count(Some("blue"), false, start).unwrap_err();
        assert!(refused.error.contains("`blue`"), "{refused}");
        repeats.count(Some("blue"), false, start + 2 * IN_A_ROW_WITHIN).expect("a later try");
        repeats.count(None, false, start).unwrap();
        repeats.count(Some("blue"), true, start).unwrap();
    }
}
