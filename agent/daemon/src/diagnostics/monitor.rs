//! Background checks, which record events and feed the metrics. Their cost does not depend on the
//! size of the cluster: [`tunnels`] sends one probe per second, and [`networks`] limits its own
//! share of CPU time. [`failed_hosts`] probes only the peers that do not respond to gossip.

mod failed_hosts;
mod networks;
mod tunnels;

use std::collections::BTreeSet;
use std::sync::{Arc, Mutex};

use tokio::sync::Notify;
use weft_api::NodeId;
use weft_api::control::{Check, CheckStatus};
use weft_collections::SortedMap;

use super::Prober;
use crate::control::metrics::Page;
use crate::control::metrics::families as f;
use crate::core::CoreHandle;
use crate::drivers::overlay_driver::OverlayDriver;
use crate::host::WireGuard;
use crate::runtime::locks::locked;
use crate::runtime::settings::Settings;

pub(super) use networks::pool_usage;

/// The latest results of the background checks.
#[derive(Debug, Default)]
pub(crate) struct Results {
    tunnels: Mutex<SortedMap<(NodeId, tunnels::Kind), tunnels::Status>>,
    networks: Mutex<networks::Gauges>,
    /// The peers whose hosts have stopped answering all probes.
    lost: Mutex<BTreeSet<NodeId>>,
    /// Signals an update of `tunnels` or `lost`.
    changed: Notify,
}

/// Runs the background checks.
#[derive(Debug)]
pub(crate) struct Monitor {
    pub(crate) core: CoreHandle,
    pub(crate) settings: Arc<Settings>,
    pub(crate) overlay: OverlayDriver,
    pub(crate) wireguard: Arc<WireGuard>,
    pub(crate) prober: Arc<Prober>,
    pub(crate) results: Results,
}

impl Monitor {
    /// Returns the check of each unencrypted tunnel that failed its last probe.
    pub(super) fn failing_tunnels(&self) -> SortedMap<NodeId, Check> {
        let all = locked(&self.results.tunnels);
        let vxlan = all.iter().filter(|((_, kind), _)| *kind == tunnels::Kind::Vxlan);
        vxlan.filter_map(|((peer, _), status)| Some((*peer, status.problem.clone()?))).collect()
    }

    /// Returns the peers whose tunnel of this kind passes no packets.
    fn down(&self, kind: tunnels::Kind) -> BTreeSet<NodeId> {
        let is_down = |status: &tunnels::Status| {
            !status.is_narrow
                && status.problem.as_ref().is_some_and(|check| check.status == CheckStatus::Fail)
        };
        let all = locked(&self.results.tunnels);
        all.iter()
            .filter(|(key, status)| key.1 == kind && is_down(status))
            .map(|(key, _)| key.0)
            .collect()
    }

    /// Returns the samples of `weft_pool_addresses` for the subnets that the Swarm allocates.
    pub(super) fn swarm_addresses(&self) -> Vec<([String; 3], f64)> {
        locked(&self.results.networks).swarm_addresses.clone()
    }

    /// Adds the background checks' metrics to `page`. `peers` maps each peer to the value of its
    /// `peer` label.
    pub(super) fn write_metrics(&self, page: &mut Page, peers: &SortedMap<NodeId, String>) {
        let tunnels = locked(&self.results.tunnels);
        let up = tunnels.iter().filter_map(|((peer, kind), status)| {
            let labels = [peers.get(peer)?.clone(), kind.name().to_owned()];
            Some((labels, f64::from(status.problem.is_none())))
        });
        page.each(&f::TUNNEL_UP, ["peer", "kind"], up);
        let gauges = locked(&self.results.networks);
        page.each(&f::SERVICE_BACKENDS, ["network", "service", "state"], gauges.backends.clone());
        page.each(&f::POOL_AVAILABLE, ["network", "pool"], gauges.available.clone());
    }
}
