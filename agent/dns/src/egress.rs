//! Applies network policies to forwarded queries, and counts the queries for `weft flows`.

use std::net::IpAddr;
use std::sync::{Mutex, MutexGuard, PoisonError};

use tokio::sync::Notify;
use weft_collections::SortedMap;
use weft_names::{QueryFlow, Transport};
use weft_policy::Verdict;

use super::Shared;

/// The number of flows that can wait for the agent. Further flows are not counted.
const FLOWS_MAX: usize = 10_000;

/// The queries that the agent has not received yet.
#[derive(Debug, Default)]
pub(super) struct QueryCounts {
    counts: Mutex<SortedMap<QueryFlow, u64>>,
    pub(super) added: Notify,
}

impl QueryCounts {
    fn counts(&self) -> MutexGuard<'_, SortedMap<QueryFlow, u64>> {
        self.counts.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(super) fn add(&self, flows: &[QueryFlow], query: &[u8]) {
        for flow in flows {
            let mut counts = self.counts();
            if counts.len() < FLOWS_MAX {
                // Imitated probes must not fill the table.
                let probe = QueryFlow::probe_id(query).filter(|_| counts.len() < FLOWS_MAX / 100);
                *counts.entry(QueryFlow { probe, ..*flow }).or_default() += 1;
            }
            self.added.notify_one();
        }
    }

    /// Removes counts until `send` returns false.
    pub(super) fn drain(&self, send: impl Fn((QueryFlow, u64)) -> bool) {
        let mut counts = self.counts();
        while counts.first_key_value().is_some_and(|(flow, count)| send((*flow, *count))) {
            counts.pop_first();
        }
    }
}

/// Whether all networks' policies let a query pass.
pub(super) fn passes(flows: &[QueryFlow]) -> bool {
    flows.iter().all(|flow| flow.verdict != Verdict::Denied)
}

impl Shared {
    /// Whether any policy applies to a namespace's forwarded queries.
    pub(super) fn is_filtered(&self, namespace: u64) -> bool {
        let (places, directory) = (self.places(), self.read());
        let mut paths = places.get(&namespace).into_iter().flat_map(SortedMap::keys);
        paths.any(|path| directory.egress_filters().iter().any(|it| it.clients.contains_key(path)))
    }

    /// Returns the verdict of each network whose policies apply to a namespace's query.
    pub(super) fn evaluate(
        &self,
        namespace: u64,
        server: IpAddr,
        transport: Transport,
    ) -> Vec<QueryFlow> {
        let (places, directory) = (self.places(), self.read());
        let paths = places.get(&namespace).into_iter().flat_map(SortedMap::keys);
        let flows = paths.flat_map(|path| {
            let filters = directory.egress_filters().iter();
            filters.filter_map(move |it| it.evaluate(path, server, transport == Transport::Tcp))
        });
        flows.collect()
    }
}
