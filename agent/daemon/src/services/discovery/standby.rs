//! Resets the connections to a local container that has just gone on standby (ADR 94).
//!
//! Pooled connections would otherwise keep writing to a database that has lost its service. At the
//! server's end, one reset covers the virtual IP, the published ports and the container's address.

use std::io;
use std::net::IpAddr;
use std::time::{Duration, Instant};

use weft_agent_client::views::{Severity, Topic};
use weft_agent_dns::open_namespace;
use weft_api::EndpointId;
use weft_collections::SortedMap;
use weft_datapath::kernel::resets::reset_accepted;
use weft_node::endpoints::Endpoint;

use crate::control::Answer;
use crate::core::CoreHandle;
use crate::core::catalog::{CatalogHandle, Snapshot};
use crate::runtime::clock::sleep_until;
use crate::runtime::journal::Journal;

/// For how long new connections are reset too. Other hosts may learn of a move later, and clients
/// may have cached the container's address.
const RESET_PERIOD: Duration = Duration::from_secs(10);
const RESET_INTERVAL: Duration = Duration::from_millis(200);
const RETRY_INTERVAL: Duration = Duration::from_secs(2);

/// When to reset one container's connections. The resets end only after one has succeeded.
#[derive(Debug)]
struct Schedule {
    due: Option<Instant>,
    period_end: Instant,
    has_failed: bool,
}

impl Schedule {
    fn new(now: Instant) -> Self {
        Self { due: Some(now), period_end: now + RESET_PERIOD, has_failed: false }
    }

    fn succeeded(&mut self, now: Instant) {
        self.due = (now < self.period_end).then_some(now + RESET_INTERVAL);
    }

    fn failed(&mut self, now: Instant) {
        (self.due, self.has_failed) = (Some(now + RETRY_INTERVAL), true);
    }
}

/// Follows the catalog until the agent stops. A new agent resets the connections again, because
/// its predecessor may have stopped too early.
pub(crate) async fn reset_standby_connections(
    core: CoreHandle,
    mut catalog: CatalogHandle,
    journal: Journal,
) -> Answer<()> {
    let mut schedules = SortedMap::<EndpointId, Schedule>::new();
    loop {
        let (now, standby) = (Instant::now(), local_standby(&catalog.borrow_and_update()));
        schedules.retain(|id, _| standby.contains(id));
        for id in standby {
            let schedule = schedules.entry(id).or_insert(Schedule::new(now));
            if schedule.due.is_none_or(|due| due > now) {
                continue;
            }
            let Some(endpoint) = core.read_endpoints(move |all| all.get(id).cloned()).await? else {
                schedule.succeeded(now);
                continue;
            };
            let Err(error) = reset(&endpoint) else {
                schedule.succeeded(now);
                continue;
            };
            if !schedule.has_failed {
                let text = format!(
                    "is on standby, but its open connections cannot be reset: {error}; stop the \
                     container"
                );
                journal.record((Severity::Error, Topic::Service), None, &endpoint.called(), &text);
            }
            schedule.failed(now);
        }
        let next = schedules.values().filter_map(|it| it.due).min();
        let is_idle = next.is_none_or(|next| next > now + RESET_INTERVAL);
        tokio::select! {
            () = sleep_until(next) => {}
            changed = catalog.changed(), if is_idle => {
                if changed.is_err() {
                    return Ok(());
                }
            }
        }
    }
}

fn local_standby(Snapshot { node, catalog, .. }: &Snapshot) -> Vec<EndpointId> {
    let networks = catalog.networks().filter(|(_, it)| !it.singles().is_empty());
    let all = networks.flat_map(|(_, network)| network.containers());
    all.filter(|(_, it)| it.is_standby() && Some(it.node) == *node).map(|(id, _)| id).collect()
}

fn reset(endpoint: &Endpoint) -> io::Result<()> {
    let Some(sandbox) = &endpoint.sandbox else { return Ok(()) };
    let Some(namespace) = open_namespace(&sandbox.key).map_err(io::Error::other)? else {
        return Ok(());
    };
    let addresses: Vec<IpAddr> = endpoint.addresses().map(|address| address.ip()).collect();
    let count = reset_accepted(&namespace, &addresses)?;
    if count > 0 {
        tracing::info!(container = endpoint.called(), count, "reset connections to a standby");
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_failed_reset_is_repeated_until_it_succeeds() {
        let start = Instant::now();
        let mut schedule = Schedule::new(start);
        schedule.succeeded(start);
        assert_eq!(schedule.due, Some(start + RESET_INTERVAL));

        let late = start + RESET_PERIOD * 2;
        schedule.failed(late);
        assert_eq!(schedule.due, Some(late + RETRY_INTERVAL));
        schedule.succeeded(late + RETRY_INTERVAL);
        assert_eq!(schedule.due, None);
    }
}
