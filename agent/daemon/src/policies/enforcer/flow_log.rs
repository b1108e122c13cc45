//! This host's flows, counted by service or name.

use std::net::IpAddr;
use std::time::{Duration, Instant};

use weft_agent_client::policy::{Flow, FlowKey, FlowQuery};
use weft_api::{Mac, NetworkId};
use weft_collections::{SharedSort, SortedMap, SortedSet};
use weft_datapath::executor::{FlowEnd, FlowRecord};
use weft_policy::{MESH_MAC, Perimeter, Port, Publisher, Selector, Topology, Verdict, Zone};

use super::Networks;
use crate::runtime::journal::now_ms;

const FLOWS_MAX: usize = 10_000;
/// Beyond this many flows, new outside clients are counted together as `outside`.
const OUTSIDE_CLIENTS_MAX: usize = 1000;

#[derive(Debug)]
pub(super) struct FlowLog {
    /// The count, and the time of the last connection.
    flows: SortedMap<FlowKey, (u64, u64)>,
    is_saved: bool,
    saved_at: Option<Instant>,
}

/// Returns the selector under which flows from or to an address are listed.
pub(crate) fn selector_at(topology: &Topology, address: IpAddr) -> Selector {
    let named = topology.member_at(address).and_then(|member| topology.selector_of(member));
    let host = topology.hosts.contains(&address).then_some(Selector::Host);
    named.or(host).unwrap_or(Selector::Cidr(address.into()))
}

/// Returns the backends that a container's connection to a host's port reaches, with their ports.
pub(crate) fn backends_at(
    (topology, perimeter): (&Topology, &Perimeter),
    (address, port): (IpAddr, Port),
) -> SortedSet<(Selector, Port)> {
    let published = perimeter.ports_at(address);
    let published = published.filter_map(|(_, it)| Some((it, it.binding.target_of(port)?)));
    let backends = published.flat_map(|(published, target)| {
        let members =
            topology.members.iter().filter(|it| published.backends.contains(&it.endpoint));
        members.filter_map(move |member| Some((topology.selector_of(member)?, target)))
    });
    backends.collect()
}

/// Returns the task's port for a port of the routing mesh.
fn mesh_target(perimeter: &Perimeter, port: Port) -> Port {
    let mut mesh = perimeter.ports.iter().filter(|it| it.binding.publisher == Publisher::Mesh);
    mesh.find_map(|it| it.binding.target_of(port)).unwrap_or(port)
}

/// The selectors of the containers, from the current topologies and then from earlier ones.
fn selectors(network: NetworkId, all: [&Networks; 2]) -> SortedMap<Mac, Selector> {
    let topologies = all.into_iter().rev().filter_map(|all| Some(&all.get(&network)?.topology));
    let named = topologies.flat_map(|topology| {
        topology.members.iter().filter_map(|one| Some((one.mac, topology.selector_of(one)?)))
    });
    named.collect()
}

impl FlowLog {
    pub(super) fn new(stored: Vec<Flow>) -> Self {
        let flows = stored.into_iter().map(|flow| (flow.key, (flow.count, flow.last_ms)));
        Self { flows: flows.collect(), is_saved: true, saved_at: None }
    }

    /// Adds the kernel's records. `networks` are the current state and an earlier one.
    pub(super) fn add(&mut self, records: &[FlowRecord], networks: [&Networks; 2]) {
        let (mut by_network, now_ms) = (SortedMap::new(), now_ms());
        // No rule can name port 0, and no server listens on it.
        let has_port = |it: &&FlowRecord| it.port.number != 0 || !it.port.protocol.has_ports();
        for record in records.iter().filter(has_port) {
            let Some(network) = networks[0].get(&record.network) else { continue };
            let (id, topology) = (record.network, &network.topology);
            let containers = by_network.entry(id).or_insert_with(|| selectors(id, networks));
            let name = |FlowEnd { address, owner, .. }| match owner {
                Some(MESH_MAC) => Selector::Outside,
                Some(mac) if !mac.is_unicast() => Selector::Containers,
                Some(mac) => {
                    containers.get(&mac).cloned().unwrap_or(Selector::Cidr(address.into()))
                }
                None if topology.hosts.contains(&address) => Selector::Host,
                None => Selector::Cidr(address.into()),
            };
            let (source, destination) = (name(record.from), name(record.to));
            let FlowRecord { mut port, verdict, from, to, .. } = *record;
            if from.owner == Some(MESH_MAC) {
                port = mesh_target(&network.perimeter, port);
            } else if to.owner == Some(MESH_MAC) {
                // No rule can allow this, and `learn` would open all egress on the port.
                continue;
            }
            let mut key =
                FlowKey { network: network.name.clone(), source, destination, port, verdict };
            if self.flows.len() >= OUTSIDE_CLIENTS_MAX
                && !self.flows.contains_key(&key)
                && from.owner.is_none()
                && topology.zone_of(from.address.into()) == Zone::Outside
            {
                key.source = Selector::Outside;
            }
            let backends = backends_at((topology, &network.perimeter), (to.address, port));
            let servers = backends.into_iter().chain([(key.destination.clone(), port)]);
            for (destination, port) in servers {
                let flow = self.flows.entry(FlowKey { destination, port, ..key.clone() });
                let (count, last_ms) = flow.or_default();
                (*count, *last_ms) = (count.saturating_add(record.count), now_ms);
            }
            self.is_saved = false;
        }
        if self.flows.len() > FLOWS_MAX {
            self.shrink();
        }
    }

    /// Drops flows of the client that has the most, so that a port scan displaces only itself.
    fn shrink(&mut self) {
        let mut newest_first: Vec<_> = std::mem::take(&mut self.flows).into_iter().collect();
        newest_first.shared_sort_by_key(|(_, (_, last_ms))| std::cmp::Reverse(*last_ms));
        let mut counts = SortedMap::<Selector, usize>::new();
        let mut rank =
            |key: &FlowKey| *counts.entry(key.source.clone()).and_modify(|n| *n += 1).or_default();
        let mut ranked: Vec<_> =
            newest_first.into_iter().map(|flow| (rank(&flow.0), flow)).collect();
        ranked.shared_sort_by_key(|(rank, _)| *rank);
        self.flows = ranked.into_iter().take(FLOWS_MAX * 9 / 10).map(|(_, flow)| flow).collect();
    }

    /// Drops the flows of networks that no longer have a policy.
    pub(super) fn keep(&mut self, networks: &Networks) {
        let names: SortedSet<_> = networks.values().map(|network| &network.name).collect();
        let before = self.flows.len();
        self.flows.retain(|key, _| names.contains(&key.network));
        if self.flows.len() < before {
            (self.is_saved, self.saved_at) = (false, None);
        }
    }

    pub(super) fn select(&self, query: &FlowQuery) -> Vec<Flow> {
        let age_ms = query.within_s.map_or(u64::MAX, |seconds| seconds.saturating_mul(1000));
        let since_ms = now_ms().saturating_sub(age_ms);
        let selected = self.flows.iter().filter(|(key, (_, last_ms))| {
            query.network.as_ref().is_none_or(|name| *name == key.network)
                && !(query.denied && key.verdict == Verdict::Allowed)
                && *last_ms >= since_ms
        });
        selected.map(|(key, &(count, last_ms))| Flow { key: key.clone(), count, last_ms }).collect()
    }

    /// Returns all flows if they have changed and were not saved within `interval`.
    pub(super) fn unsaved(&mut self, interval: Duration) -> Option<Vec<Flow>> {
        if self.is_saved || self.saved_at.is_some_and(|at| at.elapsed() < interval) {
            return None;
        }
        (self.is_saved, self.saved_at) = (true, Some(Instant::now()));
        Some(self.select(&FlowQuery::default()))
    }
}

#[cfg(test)]
mod tests {
    use weft_policy::Protocol;

    use super::*;

    #[test]
    fn a_port_scan_does_not_displace_older_flows_of_other_clients() {
        let flow = |source: &str, number, last_ms| {
            let (network, source) = ("blue".to_owned(), source.parse().unwrap());
            let (port, verdict) = (Port { protocol: Protocol::TCP, number }, Verdict::WouldDeny);
            let key = FlowKey { network, source, destination: Selector::Host, port, verdict };
            Flow { key, count: 1, last_ms }
        };
        let backup = flow("name:backup", 5432, 1);
        let scan = (1..=u16::MAX).map(|port| flow("name:scanner", port, 2));
        let mut log = FlowLog::new(scan.chain([backup.clone()]).collect());
        log.add(&[], [&Networks::new(); 2]);
        let kept = log.select(&FlowQuery::default());
        assert!(kept.len() <= FLOWS_MAX && kept.contains(&backup));
    }
}
