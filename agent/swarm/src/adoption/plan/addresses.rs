//! Keeps the Swarm from assigning a container's fixed address to another user of the new network.
//!
//! The Swarm cannot reserve an address. But it assigns addresses in ascending order, and reuses a
//! released one only after it has reached the end of the subnet. The move therefore lets a
//! temporary service use up the addresses before a gap that has room for all dynamic addresses.

use weft_collections::SortedSet;

use super::concern::Kind;
use super::{Plan, is_placeholder};
use crate::adoption::swarm::{Mode, Record, Swarm};

/// The limit of the temporary service's replicas.
const SKIPPED_MAX: u32 = 1024;

/// Returns the number of addresses to skip. Warns if no gap is large enough.
pub(super) fn to_skip(swarm: &Swarm, plan: &mut Plan) -> u32 {
    let is_in_use = |id: &str| {
        swarm.tasks.iter().any(|task| task.uses(id) && task.attached_container.is_some())
            || swarm.services.iter().any(|it| it.spec.uses(id) && !is_placeholder(&it.spec))
    };
    if plan.old.is_none() && swarm.network.as_ref().is_some_and(|it| is_in_use(&it.id)) {
        return 0;
    }
    let Some(range) = plan.new.dynamic_range else { return 0 };
    let (mut offsets, mut names) = (SortedSet::new(), Vec::new());
    for attachment in plan.record.containers.values() {
        if let Some(address) = attachment.fixed_ipv4.filter(|it| range.contains(*it)) {
            offsets.insert(address.to_bits() - range.network().to_bits());
            names.push(format!("{} ({address})", attachment.name));
        }
    }
    if offsets.is_empty() {
        return 0;
    }
    let size = range.broadcast().to_bits() - range.network().to_bits();
    let (offsets, demand) = (Vec::from_iter(offsets), demand(swarm, plan));
    // Tasks that fail at first need further addresses, so prefer a gap with room to spare.
    let found = gap(&offsets, size, demand.saturating_mul(4)).or(gap(&offsets, size, demand));
    if found.is_none() {
        names.iter().for_each(|name| plan.concerns.add(Kind::AddressAtRisk, name, ""));
    }
    found.unwrap_or_default()
}

/// Returns the offset of the fixed address that precedes the first gap with enough room, or 0.
fn gap(fixed: &[u32], size: u32, demand: u32) -> Option<u32> {
    let mut start = 0;
    for &end in fixed.iter().chain([&size]) {
        // The gateway takes one address, and moves all later ones if it precedes the gap.
        if end.saturating_sub(start) > demand.saturating_add(2) && start <= SKIPPED_MAX {
            return Some(start);
        }
        start = end.saturating_add(1).max(start);
    }
    None
}

/// Counts the addresses that the Swarm assigns during the move: to each node's load balancer, each
/// virtual IP, each task and each container.
fn demand(swarm: &Swarm, plan: &Plan) -> u32 {
    let nodes = swarm.nodes.len() as u64;
    let mut demand = nodes + plan.record.containers.len() as u64;
    for service in swarm.services.iter().filter(|it| plan.record.services.contains_key(&it.id)) {
        let tasks = match service.spec.own_mode() {
            Mode::Replicated(replicas) => replicas,
            Mode::Global | Mode::Job => nodes,
        };
        demand = demand.saturating_add(tasks).saturating_add(1);
    }
    u32::try_from(demand).unwrap_or(u32::MAX)
}

/// Whether an unfinished move cannot connect a running container, because the Swarm has given its
/// fixed address away. Only a new network frees such an address.
pub(super) fn is_given_away(swarm: &Swarm, record: &Record) -> bool {
    let mut taken = Vec::from_iter(swarm.balancer);
    for service in swarm.services.iter().filter(|service| !is_placeholder(&service.spec)) {
        taken.extend(&service.virtual_ips);
        for task in swarm.tasks_of(service).iter().filter(|task| task.is_live()) {
            taken.extend(&task.addresses);
        }
    }
    swarm.containers.iter().filter(|it| !it.state.is_connected()).any(|container| {
        let saved = record.containers.get(&container.id).filter(|saved| saved.runs);
        saved.and_then(|saved| saved.fixed_ipv4).is_some_and(|address| taken.contains(&address))
    })
}
