//! Collects the data for `weft doctor`, `trace`, `ping`, `events`, `traffic` and the metrics.
//!
//! This component reads the other components, the kernel and other agents. The rules that evaluate
//! its observations are in `weft-agent-diagnostics`.

mod access;
mod added_addresses;
mod directory;
mod docker_networks;
mod doctor;
mod events;
mod inventory;
mod metrics;
mod monitor;
#[path = "peer_calls.rs"]
mod peer_client;
#[path = "peer_calls/server.rs"]
mod peer_server;
#[path = "policies/surveys.rs"]
mod policies;
mod trace;
mod traffic;
mod tunnels;
mod views;

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use weft_agent_diagnostics::stall::StallDetector;
use weft_agent_diagnostics::tunnels::Tunnels;

use crate::cluster::Cluster;
use crate::core::CoreHandle;
use crate::definitions::Definitions;
use crate::discovery::Services;
use crate::dns_state::DnsState;
use crate::docker::Plugin;
use crate::endpoints::Endpoints;
use crate::enforcer::Enforcer;
use crate::host::{Uplink, WireGuard};
use crate::metrics::Calls;
use crate::networks::Networks;
use crate::overlay_driver::OverlayDriver;
use crate::settings::Settings;
use crate::supervisor::{RequestTasks, TaskGroup};

pub use doctor::kernel;
pub(crate) use metrics::server::MetricsServer;
pub(crate) use policies::ClusterSurvey;
pub use trace::offline::OfflineTracer;

/// The diagnostics of one agent.
#[derive(Debug)]
pub(crate) struct Diagnostics {
    core: CoreHandle,
    settings: Arc<Settings>,
    overlay: OverlayDriver,
    tasks: RequestTasks,
    calls: Arc<Calls>,
    dns: Arc<DnsState>,
    enforcer: Arc<Enforcer>,
    definitions: Arc<Definitions>,
    uplink: Arc<Uplink>,
    wireguard: Arc<WireGuard>,
    cluster: Arc<Cluster>,
    networks: Arc<Networks>,
    endpoints: Arc<Endpoints>,
    services: Arc<Services>,
    docker: Option<Arc<Plugin>>,
    /// The agent's start time, since the Unix epoch.
    started_at: Duration,
    stalls: StallDetector,
    tunnels: Tunnels,
    outgoing: peer_client::Outgoing,
    incoming: peer_server::Incoming,
    watches: trace::watches::Watches,
    monitor: monitor::Monitor,
    host_paths: doctor::HostPaths,
}

impl Diagnostics {
    #[expect(clippy::too_many_arguments, reason = "the handles have distinct types")]
    pub(crate) fn new(
        core: CoreHandle,
        settings: Arc<Settings>,
        overlay: OverlayDriver,
        tasks: RequestTasks,
        calls: Arc<Calls>,
        dns: Arc<DnsState>,
        enforcer: Arc<Enforcer>,
        definitions: Arc<Definitions>,
        uplink: Arc<Uplink>,
        wireguard: Arc<WireGuard>,
        cluster: Arc<Cluster>,
        networks: Arc<Networks>,
        endpoints: Arc<Endpoints>,
        services: Arc<Services>,
        docker: Option<Arc<Plugin>>,
    ) -> Self {
        Self {
            tunnels: Tunnels::new(settings.local_address, settings.vxlan_port),
            core,
            settings,
            overlay,
            tasks,
            calls,
            dns,
            enforcer,
            definitions,
            uplink,
            wireguard,
            cluster,
            networks,
            endpoints,
            services,
            docker,
            started_at: SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default(),
            stalls: StallDetector::default(),
            outgoing: Default::default(),
            incoming: Default::default(),
            watches: Default::default(),
            monitor: Default::default(),
            host_paths: Default::default(),
        }
    }

    /// Starts the background checks, and answers the probes and requests of peers.
    pub(crate) fn start(self: &Arc<Self>, tasks: &mut TaskGroup) {
        tasks.spawn_on(self, |this, stop| async move { this.stalls.run(stop).await });
        tasks.spawn_on(self, |this, stop| async move { this.answer_probes(stop).await });
        tasks.spawn_on(self, Self::serve_peer_requests);
        tasks.spawn_on(self, Self::publish_events);
        tasks.spawn_on(self, Self::monitor);
    }
}

fn locked<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
