//! The answers of the engine's DNS server. A decision reads them, and so causes the queries.

use std::net::IpAddr;
use std::time::Instant;

use weft_collections::SortedMap;

use crate::engine::ContainerNetwork;
use crate::plan::Query;

/// The result of a query.
#[derive(Debug, Clone)]
pub(super) struct Answer {
    pub(super) asked_at: Instant,
    /// `None` if the query failed.
    pub(super) addresses: Option<Vec<IpAddr>>,
}

#[derive(Debug, Default)]
struct Entry {
    answer: Option<Answer>,
    /// When the query in flight was sent.
    asked_at: Option<Instant>,
    is_used: bool,
}

/// The latest answer for each of the engine's network ids and each name.
#[derive(Debug, Default)]
pub(crate) struct Lookups {
    entries: SortedMap<(String, String), Entry>,
    queries: Vec<Query>,
}

/// A task's sandbox and network, in which a name is resolved.
pub(super) type Origin<'a> = (&'a str, &'a ContainerNetwork);

impl Lookups {
    /// Returns the latest answer. Sends a query if the answer is older than `since`.
    pub(super) fn latest(
        &mut self,
        (sandbox, place): Origin<'_>,
        name: &str,
        since: Instant,
        now: Instant,
    ) -> Option<Answer> {
        let (network, name) = (place.network.clone(), format!("{name}.{}", place.network_name));
        let entry = self.entries.entry((network.clone(), name.clone())).or_default();
        entry.is_used = true;
        if entry.asked_at.is_none() && entry.answer.as_ref().is_none_or(|it| it.asked_at < since) {
            entry.asked_at = Some(now);
            self.queries.push(Query { sandbox: sandbox.to_owned(), name, network });
        }
        entry.answer.clone()
    }

    /// Like [`Self::latest`], but returns `None` instead of an answer that is older than `since`.
    pub(super) fn since(
        &mut self,
        origin: Origin<'_>,
        name: &str,
        since: Instant,
        now: Instant,
    ) -> Option<Answer> {
        self.latest(origin, name, since, now).filter(|answer| answer.asked_at >= since)
    }

    /// Drops the answers that the round did not read, and returns its queries.
    pub(crate) fn end_round(&mut self) -> Vec<Query> {
        self.entries.retain(|_, it| std::mem::take(&mut it.is_used) || it.asked_at.is_some());
        std::mem::take(&mut self.queries)
    }

    pub(crate) fn handle_answer(&mut self, query: Query, addresses: Option<Vec<IpAddr>>) {
        if let Some(entry) = self.entries.get_mut(&(query.network, query.name))
            && let Some(asked_at) = entry.asked_at.take()
        {
            entry.answer = Some(Answer { asked_at, addresses });
        }
    }
}
