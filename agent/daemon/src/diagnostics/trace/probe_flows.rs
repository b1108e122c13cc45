//! Keeps a trace's probes out of this host's flow log, and returns their verdicts instead.

use std::collections::BTreeSet;
use std::net::IpAddr;

use weft_agent_diagnostics::probe::expected::ExpectedProbes;
use weft_api::Mac;
use weft_api::control::TraceHop;
use weft_policy::{MESH_MAC, Port, Publisher};

use super::{Tracer, container};
use crate::control::Answer;
use crate::policies::enforcer::Enforced;

/// Lists the containers and ports to which `docker-proxy` relays the probes. It does so for IPv6
/// and loopback destinations, and for clients on `docker_gwbridge`. `own` has the host's addresses.
fn relayed(
    network: &Enforced,
    probes: &ExpectedProbes,
    own: &BTreeSet<IpAddr>,
) -> Vec<(Mac, Port)> {
    let Enforced { perimeter, topology, .. } = network;
    let is_on_bridge = |ip: &IpAddr| perimeter.bridge_subnets.iter().any(|it| it.contains(*ip));
    let is_neighbour =
        probes.hosts.is_superset(own) && probes.clients.difference(own).any(is_on_bridge);
    let is_relayed =
        |ip: &IpAddr| ip.is_loopback() || own.contains(ip) && (ip.is_ipv6() || is_neighbour);
    if !probes.servers.iter().any(is_relayed) {
        return Vec::new();
    }
    let of_engine = perimeter.ports.iter().filter(|it| it.binding.publisher == Publisher::Engine);
    let servers = of_engine.filter_map(|published| {
        let target = probes.ports.iter().find_map(|port| published.binding.target_of(*port))?;
        let member =
            topology.members.iter().find(|it| published.backends.contains(&it.endpoint))?;
        Some((member.mac, target))
    });
    servers.collect()
}

impl Tracer {
    /// Keeps a trace's probes out of this host's flow log, until [`Self::denied_probes`].
    pub(super) async fn expect_probes(&self, id: u64, mut probes: ExpectedProbes) {
        if self.enforcer.networks().is_empty() {
            return;
        }
        let (mut own, mut servers) = (BTreeSet::new(), Vec::new());
        if !probes.hosts.is_empty() {
            own = container::host_addresses().await;
            servers.extend(
                self.enforcer.networks().values().flat_map(|it| relayed(it, &probes, &own)),
            );
            probes.hosts.extend(&own);
        }
        let expected = self.overlay.with_flow_reader(move |reader| {
            let expected = reader.expect_probes(id, &probes.source_ports.clone(), move |record| {
                // The routing mesh replaces both addresses, and keeps both ports.
                record.from.owner == Some(MESH_MAC) && probes.ports.contains(&record.port)
                    || probes.includes(record.from.address, record.to.address, record.port)
            });
            reader.expect_relayed(id, move |record| {
                own.contains(&record.from.address)
                    && record.to.owner.is_some_and(|mac| servers.contains(&(mac, record.port)))
            });
            expected
        });
        if let Some(Err(error)) = expected.await {
            tracing::warn!(%error, "cannot keep a trace's probes out of the flow log");
        }
    }

    /// Returns the probes that this host's filter denied or would deny, by source port.
    pub(super) async fn denied_probes(&self, id: u64) -> Answer<Vec<(u16, TraceHop)>> {
        if self.enforcer.networks().is_empty() {
            return Ok(Vec::new());
        }
        let records = self.overlay.with_flow_reader(move |reader| reader.take_probes(id)).await;
        let mut records = records.unwrap_or_default();
        // These records do not identify the client, so the trace predicts their verdict instead.
        records.retain(|(_, record)| record.from.owner != Some(MESH_MAC));
        self.explain_records(records).await
    }
}
