//! Tunnel traffic counters per network.

use std::collections::BTreeMap;

use weft_api::{NetworkId, Vni};
use weft_planner::names;

use super::Executor;
use crate::kernel::error::NetlinkError;
use crate::kernel::namespace;
use crate::kernel::traffic::{self, ETHERNET_HEADER_BYTES, Traffic, TunnelTraffic};
use crate::programs::fast_path::{FastPath, transit};

impl Executor {
    /// Reads each network's traffic to and from other hosts, on the VXLAN devices and on the fast
    /// path. Networks that are not built on this host are omitted.
    ///
    /// # Errors
    /// When the kernel query fails.
    pub async fn tunnel_traffic(
        &mut self,
        networks: &[(NetworkId, Vec<Vni>)],
    ) -> Result<BTreeMap<NetworkId, TunnelTraffic>, NetlinkError> {
        let mut all = BTreeMap::new();
        for (id, vnis) in networks {
            let name = names::namespace(*id);
            if !namespace::is_pinned(self.pin_path(&name)) {
                continue;
            }
            let mut sum = TunnelTraffic::default();
            for vni in vnis {
                let added = self.add_traffic(&name, *vni, &mut sum).await;
                added.inspect_err(|error| self.connections.reset_after(error))?;
            }
            all.insert(*id, sum);
        }
        Ok(all)
    }

    async fn add_traffic(
        &mut self,
        namespace: &str,
        vni: Vni,
        sum: &mut TunnelTraffic,
    ) -> Result<(), NetlinkError> {
        let both = self.connections.both(namespace).await?;
        let network = both.network.connection;
        sum.device += with_ethernet_headers(traffic::of(network, &names::vxlan(vni)).await?);
        if let Some(fast_path) = self.filters.program::<FastPath>() {
            let sum = sum.shortcut.get_or_insert_default();
            *sum += fast_path.segment_traffic(vni);
            *sum += transit::drops(both.host.connection, network, vni.into()).await?;
        }
        Ok(())
    }
}

/// A VXLAN device counts packets without their Ethernet headers, unlike a container's interface.
fn with_ethernet_headers(mut traffic: Traffic) -> Traffic {
    for flow in [&mut traffic.received, &mut traffic.sent] {
        flow.bytes += flow.packets * ETHERNET_HEADER_BYTES;
    }
    traffic
}
