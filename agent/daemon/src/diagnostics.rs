//! Collects the data for `weft doctor`, `trace`, `ping`, `events`, `traffic` and the metrics.
//!
//! This component reads the controller, the kernel and other agents. The rules that evaluate its
//! observations are in `weft-agent-diagnostics`.

mod access;
mod added_addresses;
mod directory;
mod doctor;
mod events;
mod metrics;
mod monitor;
mod peer_client;
mod peer_server;
mod policies;
mod trace;
mod traffic;
mod tunnels;
mod views;

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use weft_agent_diagnostics::stall::StallDetector;
use weft_agent_diagnostics::tunnels::Tunnels;

use crate::controller::Controller;
use crate::docker::Plugin;
use crate::supervisor::TaskGroup;

pub use doctor::kernel;
pub(crate) use metrics::server::MetricsServer;
pub(crate) use policies::ClusterSurvey;
pub use trace::offline::OfflineTracer;

/// The diagnostics of one agent.
#[derive(Debug)]
pub(crate) struct Diagnostics {
    controller: Arc<Controller>,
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
    pub(crate) fn new(controller: Arc<Controller>, docker: Option<Arc<Plugin>>) -> Self {
        let settings = controller.settings();
        Self {
            tunnels: Tunnels::new(settings.local_address, settings.vxlan_port),
            controller,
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
