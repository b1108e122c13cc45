//! Per-peer packet counters, which are active only while they are being read.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::time::{Duration, Instant};

use weft_datapath::kernel::traffic::Traffic;

use super::OverlayTask;

/// How long per-peer counting continues after the counters were read. It is twice the five minutes
/// after which Prometheus treats a series as stale.
const COUNTED_FOR: Duration = Duration::from_secs(600);

impl OverlayTask {
    pub(in super::super) async fn traffic_by_host(
        &mut self,
        hosts: &BTreeSet<IpAddr>,
    ) -> BTreeMap<IpAddr, Traffic> {
        self.counts_until = Some(Instant::now() + COUNTED_FOR);
        self.executor.traffic_by_host(hosts, self.planner.host().vxlan_port).await
    }

    pub(super) async fn stop_idle_counting(&mut self) {
        if self.counts_until.take_if(|until| *until <= Instant::now()).is_some() {
            self.executor.stop_counting().await;
        }
    }
}
