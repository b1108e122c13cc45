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

/// Follows the catalog until the agent stops. A new agent resets the connections again, because
/// its predecessor may have stopped too early.
pub(crate) async fn reset_standby_connections(
    core: CoreHandle,
    mut catalog: CatalogHandle,
    journal: Journal,
) -> Answer<()> {
    let mut deadlines = SortedMap::<EndpointId, Instant>::new();
    loop {
        let (now, standby) = (Instant::now(), local_standby(&catalog.borrow_and_update()));
        deadlines.retain(|id, _| standby.contains(id));
        for id in standby {
            let deadline = deadlines.entry(id).or_insert(now + RESET_PERIOD);
            if *deadline <= now {
                continue;
            }
            let endpoint = core.with_endpoints(move |all| all.get(id).cloned()).await?;
            let Some(endpoint) = endpoint else { continue };
            if let Err(error) = reset(&endpoint) {
                *deadline = now;
                let text = format!(
                    "is on standby, but its open connections cannot be reset: {error}; stop the \
                     container"
                );
                journal.record((Severity::Error, Topic::Service), None, &endpoint.called(), &text);
            }
        }
        let next = deadlines.values().any(|it| *it > now).then_some(now + RESET_INTERVAL);
        tokio::select! {
            () = sleep_until(next) => {}
            changed = catalog.changed(), if next.is_none() => {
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
