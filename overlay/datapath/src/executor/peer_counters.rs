//! Traffic counters per peer. The eBPF fast path always counts. Traffic through the VXLAN devices
//! (the bridge path) is counted only after the first query, so that unused counters cost nothing.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use super::Executor;
use crate::connections::Connections;
use crate::firewall::peers;
use crate::kernel::error::NetlinkError;
use crate::kernel::traffic::Traffic;

/// Per-peer totals of the traffic that bypasses the fast path. The totals never decrease, although
/// the nftables counters restart when the set of peers changes or the ruleset is flushed.
#[derive(Debug, Default)]
pub(super) struct Counts {
    /// The last reading of the installed nftables counters, by peer.
    present: BTreeMap<IpAddr, Traffic>,
    /// The totals of nftables counters that have since been replaced, by peer.
    earlier: BTreeMap<IpAddr, Traffic>,
    /// Whether the nftables counters failed and that error was already logged.
    is_refused: bool,
}

impl Counts {
    /// Stores a reading of the nftables counters. Returns false, and stores nothing, if the
    /// counters were replaced since the previous reading.
    fn store(&mut self, read: BTreeMap<IpAddr, Traffic>) -> bool {
        let has_grown = |(now, last): (&Traffic, &Traffic)| {
            now.received.packets >= last.received.packets && now.sent.packets >= last.sent.packets
        };
        if !read.keys().eq(self.present.keys())
            || !read.values().zip(self.present.values()).all(has_grown)
        {
            return false;
        }
        for (now, last) in read.into_values().zip(self.present.values_mut()) {
            for (now, last) in [(now.received, &mut last.received), (now.sent, &mut last.sent)] {
                last.packets = now.packets;
                last.bytes = last.bytes.max(now.bytes);
                last.dropped = last.dropped.max(now.dropped);
            }
        }
        true
    }

    fn reset(&mut self, hosts: &BTreeSet<IpAddr>) {
        let nothing = hosts.iter().map(|host| (*host, Traffic::default())).collect();
        for (host, traffic) in std::mem::replace(&mut self.present, nothing) {
            *self.earlier.entry(host).or_default() += traffic;
        }
    }
}

impl Executor {
    /// Reads the unencrypted VXLAN traffic on `port` to and from each host. If the kernel cannot
    /// count the bridge path, only fast path traffic is reported.
    pub async fn traffic_by_host(
        &mut self,
        hosts: &BTreeSet<IpAddr>,
        port: u16,
    ) -> BTreeMap<IpAddr, Traffic> {
        let refusal = self.count(hosts, port).await.err();
        if let Some(error) = refusal.as_ref().filter(|_| !self.counts.is_refused) {
            tracing::warn!(%error, "cannot count per-peer traffic outside the eBPF fast path");
        }
        self.counts.is_refused = refusal.is_some();
        self.counts.earlier.retain(|host, _| hosts.contains(host));
        let of = |host: &IpAddr| {
            let mut all = self.filters().fast_path_traffic(*host);
            for counted in [&self.counts.earlier, &self.counts.present] {
                all += counted.get(host).copied().unwrap_or_default();
            }
            (*host, all)
        };
        hosts.iter().map(of).collect()
    }

    async fn count(&mut self, hosts: &BTreeSet<IpAddr>, port: u16) -> Result<(), NetlinkError> {
        // A host without Weft networks must have no Weft nftables rules, so install no counters
        // there.
        if !self.connections.has_networks()? {
            return Ok(());
        }
        let (_, firewall) = self.connections.outside().await?;
        let is_whole = self.counts.store(peers::read(firewall).await?);
        if peers::count(firewall, (hosts, port), !is_whole).await? {
            self.counts.reset(hosts);
        }
        Ok(())
    }

    /// Removes the nftables counters for per-peer traffic. The next query installs them again.
    pub async fn stop_counting(&mut self) {
        remove(&mut self.connections).await;
    }
}

pub(super) async fn remove(sockets: &mut Connections) {
    let stopped = async { sockets.outside().await?.1.remove_table(peers::TABLE).await };
    if let Err(error) = stopped.await {
        tracing::warn!(%error, "cannot remove the per-peer traffic counters");
    }
}
