//! The Docker Engine plugin, which is both a network driver and an IPAM driver.
//!
//! [`PluginServer`] turns requests into calls of [`Plugin`]. Three properties of the engine shape
//! the design:
//!
//! - It retries calls, so every call is idempotent and is persisted before the response.
//! - It holds locks during calls, so a separate task (`names`) reads from the engine's API. Only a
//!   Swarm leader's calls read the Swarm's objects, with a timeout.
//! - Its requests carry little context. An address's purpose is inferred (`address_purpose`), the
//!   network is identified by an option or by its subnet (`networks`), and releases carry only a
//!   pool id (`pool_id`).

mod address_purpose;
mod endpoints;
mod first_connections;
mod gc;
mod ipam;
mod leader_addresses;
mod local_driver;
mod missed_restarts;
mod names;
mod network_match;
mod networks;
mod pool_id;
mod pool_retries;
mod provisioner;
mod recent_subnets;
mod records;
mod refusals;
mod reservations;
mod server;
mod settings;
mod swarm;
mod swarm_deletion;
mod swarm_listing;
mod swarm_removals;
mod swarm_repair;
mod swarm_services;
mod tasks;
mod transient;
mod unpublished_aliases;
mod vips;

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::path::PathBuf;
use std::sync::atomic::AtomicBool;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use tokio::sync::{Notify, watch};
use weft_agent_client::config;
use weft_agent_client::docker_names::{SWARM_PLUGIN, is_swarm_network};
use weft_agent_client::engine::Engine;
use weft_api::control::ControlError;
use weft_api::driver::Scope;

use crate::addresses::Addresses;
use crate::control::Answer;
use crate::core::CoreHandle;
use crate::definitions::Definitions;
use crate::dns_state::DnsState;
use crate::endpoints::Endpoints;
use crate::engine::{EngineEndpoints, Holds};
use crate::host::HostRouting;
use crate::journal::Journal;
use crate::metrics::Calls;
use crate::networks::Networks;
use crate::supervisor::RequestTasks;
use leader_addresses::LeaderAddresses;
use pool_retries::PoolRetries;
use records::Records;
use refusals::Refusals;

pub(crate) use provisioner::admit;
pub use server::PluginServer;
pub(crate) use swarm_repair::has_unallocated;

/// How long a call waits for a network that was just created on another node.
const DEFINITION_TIMEOUT: Duration = Duration::from_secs(5);
/// Maximum length of a Docker id, in bytes. Real ids have 64 or 25.
const ID_BYTES_MAX: usize = 128;

/// One of the engine's drivers: `weft` for local networks, or `weft:latest` for a Swarm's.
#[derive(Debug)]
pub struct Plugin {
    core: CoreHandle,
    journal: Journal,
    tasks: RequestTasks,
    calls: Arc<Calls>,
    pub(crate) access_changes: watch::Sender<()>,
    dns: Arc<DnsState>,
    definitions: Arc<Definitions>,
    addresses: Arc<Addresses>,
    routing: Arc<HostRouting>,
    networks: Arc<Networks>,
    endpoints: Arc<Endpoints>,
    engine_endpoints: Arc<EngineEndpoints>,
    holds: Arc<Holds>,
    scope: Scope,
    /// The plugin's name in the engine.
    name: String,
    /// The engine's API socket.
    engine: PathBuf,
    /// How long a pool or address may stay reserved without a network or endpoint, in seconds. An
    /// engine needs far less time to use a reservation, so an older one belongs to an aborted call.
    unused_s_max: u64,
    state: Arc<State>,
}

/// The state that both drivers, their connections and the garbage collector share.
#[derive(Debug, Default)]
struct State {
    records: Mutex<Records>,
    granted: Mutex<LeaderAddresses>,
    /// Held while a pool is selected and reserved.
    pools: tokio::sync::Mutex<()>,
    /// Wakes the garbage collection that involves only this node.
    local_gc: Notify,
    /// Wakes the garbage collection that involves other members.
    cluster_gc: Notify,
    /// Signals that the Docker Engine is running. Sent on plugin calls that a stopping engine never
    /// makes. True after the first signal, so that a task that subscribes later does not miss it.
    engine_runs: watch::Sender<bool>,
    /// The agent is reading the engine's event stream.
    follows_engine: std::sync::atomic::AtomicBool,
    activity: Arc<Mutex<gc::EngineActivity>>,
    pool_retries: Mutex<PoolRetries>,
    discovered: watch::Sender<BTreeSet<IpAddr>>,
    refusals: Refusals,
    provisioner: provisioner::Provisioner,
    recent_subnets: recent_subnets::RecentSubnets,
    /// The connection for periodic reads from the engine's API.
    polled_engine: watch::Sender<Option<Engine>>,
    /// Whether the engine has the managed plugin `weft:latest` in addition to the local driver
    /// `weft`.
    has_relay: AtomicBool,
}

impl Plugin {
    /// Creates the plugin for one engine.
    #[expect(clippy::too_many_arguments, reason = "the handles have distinct types")]
    pub(crate) fn with_handles(
        core: CoreHandle,
        journal: Journal,
        tasks: RequestTasks,
        calls: Arc<Calls>,
        access_changes: watch::Sender<()>,
        dns: Arc<DnsState>,
        definitions: Arc<Definitions>,
        addresses: Arc<Addresses>,
        routing: Arc<HostRouting>,
        networks: Arc<Networks>,
        endpoints: Arc<Endpoints>,
        engine_endpoints: Arc<EngineEndpoints>,
        holds: Arc<Holds>,
        config: &config::Docker,
    ) -> Arc<Self> {
        Arc::new(Self {
            core,
            journal,
            tasks,
            calls,
            access_changes,
            dns,
            definitions,
            addresses,
            routing,
            networks,
            endpoints,
            engine_endpoints,
            holds,
            scope: config.scope,
            name: config.name.clone(),
            engine: config.engine.clone(),
            unused_s_max: config.unused.as_secs(),
            state: Arc::default(),
        })
    }

    /// Returns a second driver instance that shares this one's state and serves Swarm networks. The
    /// engine reaches it through the managed plugin `weft:latest`, which relays calls to the agent.
    pub(crate) fn for_swarm(&self) -> Arc<Self> {
        Arc::new(Self {
            core: self.core.clone(),
            journal: self.journal.clone(),
            tasks: self.tasks.clone(),
            calls: self.calls.clone(),
            access_changes: self.access_changes.clone(),
            dns: self.dns.clone(),
            definitions: self.definitions.clone(),
            addresses: self.addresses.clone(),
            routing: self.routing.clone(),
            networks: self.networks.clone(),
            endpoints: self.endpoints.clone(),
            engine_endpoints: self.engine_endpoints.clone(),
            holds: self.holds.clone(),
            scope: Scope::Global,
            name: SWARM_PLUGIN.to_owned(),
            engine: self.engine.clone(),
            unused_s_max: self.unused_s_max,
            state: self.state.clone(),
        })
    }

    /// Returns the scope of the engine's networks.
    pub const fn scope(&self) -> Scope {
        self.scope
    }

    /// Subscribes to the addresses of the other nodes in the engine's Swarm.
    pub fn discovered(&self) -> watch::Receiver<BTreeSet<IpAddr>> {
        self.state.discovered.subscribe()
    }

    /// Locks the records. Hold the guard briefly, and never across an await.
    fn records(&self) -> MutexGuard<'_, Records> {
        self.state.records.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Locks the pool retry counters. Hold the guard briefly, and never across an await.
    fn pool_retries(&self) -> MutexGuard<'_, PoolRetries> {
        self.state.pool_retries.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Locks the addresses granted to the Swarm leader. Hold the guard briefly, and never across an
    /// await.
    fn granted(&self) -> MutexGuard<'_, LeaderAddresses> {
        self.state.granted.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Validates the syntax of an id.
fn checked_id<'a>(member: &str, id: &'a str) -> Answer<&'a str> {
    let fits = |c: char| c.is_ascii_alphanumeric() || "_.-".contains(c);
    if id.is_empty() {
        return Err(ControlError::invalid(format!("`{member}` is missing in the request")));
    }
    if id.len() > ID_BYTES_MAX || !id.chars().all(fits) {
        return Err(ControlError::invalid(format!("`{member}` is not a valid Docker id")));
    }
    Ok(id)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_id_that_is_missing_or_could_be_a_path_is_refused() {
        assert!(checked_id("NetworkID", "ur8tmux5x1o7sl8c5ckjx1a5d").is_ok());
        for id in ["", "../x", "a/b", "a b", &"a".repeat(129)] {
            assert!(checked_id("NetworkID", id).is_err(), "{id}");
        }
    }
}
