//! The Docker Engine plugin, which is both a network driver and an IPAM driver.
//!
//! [`PluginServer`] turns requests into calls of [`Plugin`]. Three properties of the engine shape
//! the design:
//!
//! - It retries calls, so every call is idempotent and is persisted before the response.
//! - It holds locks during calls, so the calls do not wait for its API, which `engine_api` follows.
//!   Only a Swarm leader's calls read the Swarm's objects, with a timeout.
//! - Its requests carry little context. An address's purpose is inferred (`address_purpose`), the
//!   network is identified by an option or by its subnet (`networks`), and releases carry only a
//!   pool id (`pool_id`).

mod address_purpose;
mod deletions;
mod endpoints;
mod first_connections;
mod hosts_file;
mod interface_name;
mod ipam;
mod leader_addresses;
mod multicast;
mod names;
mod network_match;
mod networks;
mod pool_id;
mod pool_retries;
mod pools;
mod provisioner;
mod recent_subnets;
mod reconciler;
mod records;
pub(crate) mod recovery;
mod refusals;
mod server;
mod settings;
mod swarm;
pub(crate) mod swarm_gossip;
mod tasks;
mod transient;

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::{Duration, Instant};

use tokio::sync::{Notify, watch};
use weft_agent_client::config;
use weft_agent_client::docker_names::{SWARM_PLUGIN, is_swarm_network};
use weft_agent_docker::engine::ImageTrust;
use weft_agent_docker::orphans::Orphans;
use weft_agent_docker::provisioning::Drivers;
use weft_api::control::AgentError;
use weft_api::driver::Scope;

use crate::control::Answer;
use crate::control::metrics::Calls;
use crate::core::CoreHandle;
use crate::core::definitions::Definitions;
use crate::endpoints::dns_state::DnsState;
use crate::endpoints::docker::{EngineEndpoints, Holds};
use crate::engine::{EngineApi, EngineState};
use crate::host::HostRouting;
use crate::networks::Networks;
use crate::networks::addresses::Addresses;
use crate::runtime::cloned::cloned;
use crate::runtime::journal::Journal;
use crate::runtime::locks::locked;
use crate::runtime::supervisor::RequestTasks;
use crate::services::discovery::Services;
use deletions::Deletions;
use endpoints::EndpointDriver;
use ipam::IpamDriver;
use leader_addresses::LeaderAddresses;
use multicast::MulticastRoutes;
use names::NamePublisher;
use pool_retries::PoolRetries;
use pools::Pools;
use reconciler::Reconciler;
use records::Records;
use recovery::Recovery;
use refusals::Refusals;

pub(crate) use interface_name::INTERFACE_NAME;
pub(crate) use provisioner::{Provisioner, admit};
pub use server::PluginServer;
pub(crate) use tasks::DockerTasks;

/// How long a call waits for a network that was just created on another node.
const DEFINITION_TIMEOUT: Duration = Duration::from_secs(5);
/// Maximum length of a Docker id, in bytes. Real ids have 64 or 25.
const ID_BYTES_MAX: usize = 128;

/// One of the engine's drivers: `weft` for local networks, or `weft:latest` for a Swarm's.
#[derive(Debug)]
pub struct Plugin {
    scope: Scope,
    /// The plugin's name in the engine.
    name: String,
    core: CoreHandle,
    journal: Journal,
    tasks: RequestTasks,
    calls: Arc<Calls>,
    definitions: Arc<Definitions>,
    networks: Arc<Networks>,
    engine_endpoints: Arc<EngineEndpoints>,
    holds: Arc<Holds>,
    state: Arc<State>,
    ipam: IpamDriver,
    endpoints: Arc<EndpointDriver>,
    pools: Arc<Pools>,
    deletions: Arc<Deletions>,
    pub(crate) engine: Arc<EngineApi>,
    pub(crate) provisioner: Arc<Provisioner>,
    pub(crate) background: Arc<DockerTasks>,
}

/// The components that the plugin uses.
#[derive(Debug)]
pub(crate) struct Handles {
    pub(crate) core: CoreHandle,
    pub(crate) data_dir: std::path::PathBuf,
    pub(crate) journal: Journal,
    pub(crate) tasks: RequestTasks,
    pub(crate) calls: Arc<Calls>,
    pub(crate) access_changes: watch::Sender<()>,
    pub(crate) dns: Arc<DnsState>,
    pub(crate) engine_state: EngineState,
    pub(crate) definitions: Arc<Definitions>,
    pub(crate) addresses: Arc<Addresses>,
    pub(crate) routing: Arc<HostRouting>,
    pub(crate) networks: Arc<Networks>,
    pub(crate) engine_endpoints: Arc<EngineEndpoints>,
    pub(crate) holds: Arc<Holds>,
    pub(crate) services: Arc<Services>,
}

/// The state that both drivers and the background tasks share. Hold a guard of its locks briefly,
/// and never across an await.
#[derive(Debug, Default)]
struct State {
    records: Mutex<Records>,
    granted: Mutex<LeaderAddresses>,
    orphans: Mutex<Orphans>,
    pool_retries: Mutex<PoolRetries>,
    /// Held while a pool is selected and reserved.
    pools: tokio::sync::Mutex<()>,

    /// Wakes the reconciler.
    wake: Notify,
    /// Wakes the garbage collection of pools and networks.
    cluster_gc: Notify,
    discovered: watch::Sender<BTreeSet<IpAddr>>,
    refusals: Refusals,
    recent_subnets: recent_subnets::RecentSubnets,
    /// Whether the configured plugin's scope is global.
    is_global: bool,
    /// Whether the engine has the managed plugin `weft:latest` beside the local driver `weft`.
    has_relay: AtomicBool,
}

impl State {
    fn records(&self) -> MutexGuard<'_, Records> {
        locked(&self.records)
    }

    fn granted(&self) -> MutexGuard<'_, LeaderAddresses> {
        locked(&self.granted)
    }

    fn orphans(&self) -> MutexGuard<'_, Orphans> {
        locked(&self.orphans)
    }

    fn pool_retries(&self) -> MutexGuard<'_, PoolRetries> {
        locked(&self.pool_retries)
    }

    fn serves_swarm(&self) -> bool {
        self.is_global || self.has_relay.load(Ordering::Relaxed)
    }

    fn discover(&self, address: IpAddr) {
        self.discovered.send_if_modified(|known| known.insert(address));
    }
}

impl Plugin {
    /// Creates the plugin for one engine.
    pub(crate) fn with_handles(
        handles: Handles,
        config: &config::Docker,
        trust: ImageTrust,
    ) -> Arc<Self> {
        let Handles { core, journal, tasks, calls, access_changes, dns, engine_state, .. } =
            handles;
        let Handles { definitions, addresses, routing, networks, engine_endpoints, holds, .. } =
            handles;
        let (services, data_dir) = (handles.services, handles.data_dir);
        let (scope, name, unused_s_max) = (config.scope, &config.name, config.unused.as_secs());
        let is_global = scope == Scope::Global;
        let state = Arc::new(State { is_global, ..State::default() });
        let engine = Arc::new(EngineApi::new(&config.engine, trust));
        let multicast = Arc::new(MulticastRoutes::new(core.clone()));
        let endpoints = Arc::new(cloned!(EndpointDriver {
            multicast,
            tasks,
            dns,
            definitions,
            holds,
            engine_endpoints,
            engine,
            engine_state,
            state
        }));
        let recovery =
            Arc::new(cloned!(Recovery { core, endpoints, engine, journal, state, name }));
        let swarm = if is_global { name } else { SWARM_PLUGIN }.to_owned();
        let provisioner = Arc::new(cloned!(Provisioner {
            core, journal, definitions, routing, holds, engine, recovery;
            drivers: Drivers { local: (!is_global).then(|| name.clone()), swarm },
            requests: watch::Sender::default(),
            report: watch::Sender::default()
        }));
        let deletions = Arc::new(cloned!(Deletions {
            core,
            definitions,
            networks,
            holds,
            engine,
            provisioner,
            state
        }));
        let pools = Arc::new(cloned!(Pools {
            core, definitions, addresses, routing, networks, holds, deletions, state;
            unused_s_max
        }));
        let reconciler = Arc::new(cloned!(Reconciler {
            core,
            state,
            engine,
            engine_state,
            engine_endpoints,
            endpoints,
            deletions,
            recovery
        }));
        let names = cloned!(NamePublisher {
            core,
            tasks,
            engine_endpoints,
            engine_state,
            services,
            dns,
            access_changes
        });
        let background = Arc::new(cloned!(DockerTasks {
            core, state, engine, addresses, pools, deletions, provisioner;
            data_dir, names, reconciler, multicast
        }));
        let ipam = cloned!(IpamDriver {
            name, core, definitions, addresses, holds, pools, deletions, endpoints, state;
            scope
        });
        Arc::new(cloned!(Self {
            name, core, journal, tasks, calls, definitions, networks, engine_endpoints, holds,
            state, endpoints, pools, deletions, engine, provisioner, background;
            scope, ipam
        }))
    }

    /// Returns a second driver instance that shares this one's state and serves Swarm networks. The
    /// engine reaches it through the managed plugin `weft:latest`, which relays calls to the agent.
    pub(crate) fn for_swarm(&self) -> Arc<Self> {
        let (scope, name) = (Scope::Global, SWARM_PLUGIN.to_owned());
        let ipam = IpamDriver { scope, name: name.clone(), ..self.ipam.clone() };
        Arc::new(cloned!(self => Self {
            core, journal, tasks, calls, definitions, networks, engine_endpoints, holds, state,
            endpoints, pools, deletions, engine, provisioner, background;
            scope, name, ipam
        }))
    }

    /// Restores the state that the previous run persisted.
    ///
    /// # Errors
    /// A record cannot be decoded, or the agent is stopping.
    pub async fn restore(&self) -> crate::control::Answer<()> {
        let records = self.core.records(records::PREFIX).await?;
        let restored = self.state.records().restore(&records);
        restored.and_then(|()| self.state.granted().restore(&records)).map_err(|error| {
            AgentError::internal(format!("cannot decode a record of the Docker plugin: {error}"))
        })?;
        let unjoined = self.engine_endpoints.unjoined().await?;
        self.state.orphans().restore(&unjoined, Instant::now());
        Ok(())
    }

    /// Returns the scope of the engine's networks.
    pub const fn scope(&self) -> Scope {
        self.scope
    }

    /// Subscribes to the addresses of the other nodes in the engine's Swarm.
    pub fn discovered(&self) -> watch::Receiver<BTreeSet<IpAddr>> {
        self.state.discovered.subscribe()
    }

    /// Records a call. Only the managed plugin `weft:latest` relays calls to a global driver.
    fn note_call(&self) {
        self.state.orphans().handle_call(Instant::now());
        self.state.has_relay.fetch_or(self.scope == Scope::Global, Ordering::Relaxed);
    }
}

/// Validates the syntax of an id.
fn checked_id<'a>(member: &str, id: &'a str) -> Answer<&'a str> {
    let fits = |c: char| c.is_ascii_alphanumeric() || "_.-".contains(c);
    if id.is_empty() {
        return Err(AgentError::invalid(format!("`{member}` is missing in the request")));
    }
    if id.len() > ID_BYTES_MAX || !id.chars().all(fits) {
        return Err(AgentError::invalid(format!("`{member}` is not a valid Docker id")));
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
