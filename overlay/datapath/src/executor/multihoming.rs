//! Exceptions to the gateway's source check for containers on several networks.
//!
//! Such a container has one default route, so packets from all its addresses leave through one
//! network's gateway. That gateway must accept the addresses from the other networks too.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use weft_api::{EndpointId, NetworkId};
use weft_collections::SortedMap;
use weft_planner::Planner;

use super::Executor;
use crate::firewall::guard::NetworkGuard;
use crate::kernel::error::NetlinkError;

impl Executor {
    /// Lets each network's gateway accept the source addresses that its containers have in other
    /// networks, except in internal networks. `sandboxes` maps each joined endpoint to the key that
    /// identifies its container's sandbox. This also repairs the gateways' other rules.
    pub async fn allow_multihoming(
        &mut self,
        planner: &Planner,
        sandboxes: &BTreeMap<EndpointId, &str>,
    ) {
        // With one network, no container has an address in another.
        let is_possible = planner.egress_networks().count() > 1;
        let mut foreign =
            if is_possible { foreign_sources(planner, sandboxes) } else { SortedMap::new() };
        self.pending_guards.clear();
        for network in planner.egress_networks() {
            let sources = foreign.remove(&network.id).unwrap_or_default();
            let guard = NetworkGuard {
                pools: network.egress.iter().flat_map(|egress| egress.pools.clone()).collect(),
                multihomed: sources.into_iter().map(Into::into).collect(),
                vxlan_port: Some(planner.host().vxlan_port),
            };
            let namespace = &network.namespace;
            if let Err(error) = self.apply_guard(namespace, &guard).await {
                tracing::warn!(%error, namespace, "could not update the source addresses that the \
                     gateway accepts");
                self.pending_guards.insert(namespace.clone(), guard);
            }
        }
    }

    /// Repeats the failed updates of [`Self::allow_multihoming`], which has logged their errors.
    pub(super) async fn retry_multihoming(&mut self, planner: &Planner) {
        for (namespace, guard) in std::mem::take(&mut self.pending_guards) {
            let exists = planner.egress_networks().any(|it| it.namespace == namespace);
            if exists && self.apply_guard(&namespace, &guard).await.is_err() {
                self.pending_guards.insert(namespace, guard);
            }
        }
    }

    async fn apply_guard(
        &mut self,
        namespace: &str,
        guard: &NetworkGuard,
    ) -> Result<(), NetlinkError> {
        let network = self.connections.network(namespace).await?;
        let applied = guard.apply(network.firewall().await?.0).await;
        network.reopen_after(applied)
    }
}

/// Returns for each network the addresses that its containers have in other networks.
fn foreign_sources(
    planner: &Planner,
    sandboxes: &BTreeMap<EndpointId, &str>,
) -> SortedMap<NetworkId, BTreeSet<IpAddr>> {
    let mut addresses = SortedMap::<&str, Vec<IpAddr>>::new();
    for endpoint in planner.egress_networks().flat_map(|network| network.local_endpoints()) {
        if let Some(sandbox) = sandboxes.get(&endpoint.id) {
            addresses.entry(sandbox).or_default().extend(endpoint.addresses);
        }
    }
    let sources = planner.egress_networks().map(|network| {
        let all =
            network.local_endpoints().filter_map(|one| addresses.get(sandboxes.get(&one.id)?));
        (network.id, all.flatten().copied().filter(|ip| !network.contains(*ip)).collect())
    });
    sources.collect()
}
