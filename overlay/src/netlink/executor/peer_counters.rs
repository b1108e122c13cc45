//! What goes between this host and each other one. The shortcut counts by itself; the plain way is
//! counted from the first question on, so that it costs nothing where nobody asks.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use super::Executor;
use crate::netlink::error::NetlinkError;
use crate::netlink::traffic::Traffic;

/// What took the plain way. The sums never fall, though the kernel's counters begin anew when
/// members change or somebody flushes the rules.
#[derive(Debug, Default)]
pub(super) struct Counts {
    /// By the counters that there are, when they were last read.
    present: BTreeMap<IpAddr, Traffic>,
    /// By those before them.
    earlier: BTreeMap<IpAddr, Traffic>,
    /// The kernel refused to count, and that was said.
    is_refused: bool,
}

impl Counts {
    /// Takes a reading. False where it is not of the counters that were read last.
    fn follow(&mut self, read: BTreeMap<IpAddr, Traffic>) -> bool {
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

    fn begin_anew(&mut self, hosts: &BTreeSet<IpAddr>) {
        let nothing = hosts.iter().map(|host| (*host, Traffic::default())).collect();
        for (host, traffic) in std::mem::replace(&mut self.present, nothing) {
            *self.earlier.entry(host).or_default() += traffic;
        }
    }
}

impl Executor {
    /// Reads what came from each of these hosts and went there, by plain tunnels of this port.
    /// Where the kernel refuses to count the plain way, that of the shortcut is told all the same.
    pub async fn traffic_by_host(
        &mut self,
        hosts: &BTreeSet<IpAddr>,
        port: u16,
    ) -> BTreeMap<IpAddr, Traffic> {
        let refusal = self.count(hosts, port).await.err();
        if let Some(error) = refusal.as_ref().filter(|_| !self.counts.is_refused) {
            tracing::warn!(%error, "by peer, only packets of the shortcut are counted");
        }
        self.counts.is_refused = refusal.is_some();
        self.counts.earlier.retain(|host, _| hosts.contains(host));
        let of = |host: &IpAddr| {
            let mut all = self.shortcut_traffic(*host);
            for counted in [&self.counts.earlier, &self.counts.present] {
                all += counted.get(host).copied().unwrap_or_default();
            }
            (*host, all)
        };
        hosts.iter().map(of).collect()
    }

    async fn count(&mut self, hosts: &BTreeSet<IpAddr>, port: u16) -> Result<(), NetlinkError> {
        // A host without networks has nothing of ours.
        if !self.has_networks()? {
            return Ok(());
        }
        let (_, firewall) = self.connections.outside().await?;
        let is_whole = self.counts.follow(firewall.counted_peers().await?);
        if !is_whole || !self.counts.present.keys().eq(hosts) {
            firewall.count_peers(hosts, port).await?;
            self.counts.begin_anew(hosts);
        }
        Ok(())
    }

    /// Counts nothing on the plain way until somebody asks again.
    pub async fn stop_counting(&mut self) {
        let stopped = async { self.connections.outside().await?.1.count_no_peers().await };
        if let Err(error) = stopped.await {
            tracing::warn!(%error, "the host goes on counting packets of tunnels");
        }
    }
}
