//! Collects the data for `weft doctor`, `trace`, `ping`, `events`, `traffic` and the metrics.
//!
//! This component reads the controller, the kernel and other agents. The rules that evaluate its
//! observations are in `weft-agent-diagnostics`.

mod added_addresses;
mod doctor;
mod events;
mod metrics;
mod peer_requests;
mod trace;
mod traffic;
mod tunnels;

use std::sync::Arc;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use weft_agent_diagnostics::stall::StallDetector;
use weft_agent_diagnostics::tunnels::Tunnels;

use crate::controller::Controller;
use crate::docker::Plugin;
use crate::supervisor::TaskGroup;

pub use doctor::kernel;
pub(crate) use metrics::server::MetricsServer;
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
    requests: peer_requests::PeerRequests,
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
            requests: peer_requests::PeerRequests::default(),
        }
    }

    /// Starts the stall detector, and answers the probes and requests of peers.
    pub(crate) fn start(self: &Arc<Self>, tasks: &mut TaskGroup) {
        tasks.spawn_on(self, |this, stop| async move { this.stalls.run(stop).await });
        tasks.spawn_on(self, |this, stop| async move { this.answer_probes(stop).await });
        tasks.spawn_on(self, Self::serve_peer_requests);
        tasks.spawn_on(self, Self::publish_events);
    }
}
