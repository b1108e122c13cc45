//! Packets are counted by peer as long as somebody asks.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::time::{Duration, Instant};

use weft_overlay::netlink::traffic::Traffic;

use super::OverlayTask;

/// How long after a question. Prometheus takes what is older than half of this for stale.
const COUNTED_FOR: Duration = Duration::from_secs(600);

impl OverlayTask {
    pub(super) async fn traffic_by_host(
        &mut self,
        hosts: &BTreeSet<IpAddr>,
    ) -> BTreeMap<IpAddr, Traffic> {
        self.counts_until = Some(Instant::now() + COUNTED_FOR);
        self.executor.traffic_by_host(hosts, self.planner.host().vxlan_port).await
    }

    pub(super) async fn stop_counting_unasked(&mut self) {
        if self.counts_until.take_if(|until| *until <= Instant::now()).is_some() {
            self.executor.stop_counting().await;
        }
    }
}
