//! Restarts the agents of a converged cluster, whose containers all keep running.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::time::Duration;

use rand::RngExt;
use rand::seq::SliceRandom;
use weft_api::{EndpointId, NetworkId};
use weft_collections::SortedMap;
use weft_names::{ContainerRecord, InNetwork};

use super::invariant::{Invariant, ensure};
use super::model::{NamespaceState, View};
use super::{Crash, Nodes};

/// Long enough for a stopped peer to count as unreachable, and for every sync delay to end.
const OUTAGE: Duration = Duration::from_secs(25);
/// Each agent that restarts is stopped this many times.
const STOPS: usize = 2;
const AGENTS_MAX: usize = 4;

/// A host's forwarding entries, and each container's names and virtual IPs.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Baseline {
    kernel: SortedMap<String, NamespaceState>,
    records: SortedMap<EndpointId, ContainerRecord>,
}

impl Nodes {
    /// Stops and starts agents in a random order, and checks [`Invariant::RestartsLoseNothing`]
    /// after every change of a catalog or a kernel. The cluster must have converged.
    pub fn restart_in_random_order(&mut self) {
        (self.vanishing, self.odd_drivers) = (false, false);
        self.baselines = self.members().map(|host| (host, self.baseline(host))).collect();
        let mut hosts: Vec<usize> = self.members().collect();
        hosts.shuffle(&mut self.rng);
        hosts.truncate(AGENTS_MAX);
        let mut steps = hosts.repeat(2 * STOPS);
        steps.shuffle(&mut self.rng);
        let outage_after = self.rng.random_range(0..=steps.len());
        let mut stopped = SortedMap::new();
        for (step, host) in steps.into_iter().enumerate() {
            let before = stopped.remove(&host);
            if before.is_some() {
                self.restart(host);
            }
            // The host has completed a `weft leave` that was in its last stage.
            if self.hosts[host].identity.is_none() {
                continue;
            }
            if let Some(before) = before {
                let after = self.selected_backends(host);
                self.hold(ensure(after == before, Invariant::RestartsLoseNothing, || {
                    format!("host {host} selects {after:?} after its restart, not {before:?}")
                }));
            } else {
                stopped.insert(host, self.selected_backends(host));
                self.crash(host, Crash::Now);
            }
            let pause = Duration::from_millis(1 << self.rng.random_range(0..11));
            self.run(if step == outage_after { OUTAGE } else { pause });
        }
        self.quiet(2 * OUTAGE);
        self.baselines.clear();
    }

    /// Returns the addresses to which a host sends the new connections of each virtual IP.
    pub fn selected_backends(&self, host: usize) -> SortedMap<(NetworkId, IpAddr), Vec<IpAddr>> {
        let all = self.node(host).catalog().networks().flat_map(|(id, network)| {
            network.backends().into_iter().map(move |(address, all)| {
                ((id, address), all.into_iter().flat_map(|one| one.addresses.clone()).collect())
            })
        });
        all.collect()
    }

    /// Returns the backends that a host's resolver would select for a virtual IP without eBPF.
    pub fn resolver_backends(
        &self,
        host: usize,
        (network, ip): (NetworkId, IpAddr),
    ) -> BTreeSet<IpAddr> {
        let networks = [InNetwork { network, name: String::new() }];
        self.process(host).directory.zone().backends(&networks).remove(&ip).unwrap_or_default()
    }

    fn baseline(&self, host: usize) -> Baseline {
        let records = self.process(host).directory.zone().all();
        let records = records.map(|(_, endpoint, record, _)| (endpoint, record.clone())).collect();
        Baseline { kernel: View::kernel(self, host), records }
    }

    pub(super) fn check_baseline(&self, host: usize) {
        let Some(expected) = self.baselines.get(&host) else { return };
        let actual = self.baseline(host);
        self.hold(ensure(actual == *expected, Invariant::RestartsLoseNothing, || {
            format!("host {host} has {actual:?}, not {expected:?}")
        }));
    }
}
