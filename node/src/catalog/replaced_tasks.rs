//! Finds the tasks that the Swarm has replaced although they may still run (ADR 88).
//!
//! A service with one replica, such as a database, must not have clients on two tasks. The replaced
//! task therefore counts as gone: it has no rank and no forwarding entry, so its connections are
//! reset. The mark outlasts the manager's report, which ends if the manager fails too.

use weft_api::ranking::BackendState;
use weft_api::{EndpointId, NetworkId};
use weft_collections::SortedMap;
use weft_names::service_of_task;

use super::{Catalog, Container, Network};

/// The state of the search for replaced tasks.
#[derive(Debug, Clone, Default)]
pub(super) struct ReplacedTasks {
    /// The catalog at the last search. `None` while no task is down or marked.
    searched: Option<Catalog>,
}

impl ReplacedTasks {
    /// Call this for each changed container, so that a healthy cluster needs no search.
    pub(super) fn handle_change(&mut self, container: &Container) {
        if is_candidate(container) {
            self.searched.get_or_insert_default();
        }
    }

    /// Updates the marks. Returns the networks in which one has changed.
    pub(super) fn update(&mut self, catalog: &mut Catalog) -> Vec<NetworkId> {
        let Some(searched) = self.searched.take() else { return Vec::new() };
        let mut changed = Vec::new();
        for id in catalog.changed_networks(&searched) {
            let network = catalog.network(id);
            for (endpoint, is_replaced) in new_marks(&network) {
                let marked =
                    network.record(endpoint).map(|it| Container { is_replaced, ..it.clone() });
                catalog.set(id, endpoint, marked);
                changed.push(id);
            }
        }
        let is_needed = catalog.is_unchanged_since(&searched)
            || catalog.networks().any(|(_, it)| it.containers().any(|(_, one)| is_candidate(one)));
        self.searched = is_needed.then(|| catalog.clone());
        changed
    }
}

const fn is_candidate(container: &Container) -> bool {
    container.is_swarm_node_down || container.is_replaced
}

fn new_marks(network: &Network) -> Vec<(EndpointId, bool)> {
    let mut services = SortedMap::<&str, Vec<(EndpointId, &Container)>>::new();
    let mut marks = Vec::new();
    for (endpoint, container) in network.containers() {
        // The node has returned and stopped the task, whose record can remain for a while.
        if container.is_replaced
            && !container.is_swarm_node_down
            && container.is_ready != Some(true)
        {
            marks.push((endpoint, false));
        } else if let Some(service) = service_of_task(&container.names) {
            services.entry(service).or_default().push((endpoint, container));
        }
    }
    for (service, tasks) in services {
        let slot = slot_of(service, tasks[0].1);
        let is_single = slot.is_some() && tasks.iter().all(|(_, it)| slot_of(service, it) == slot);
        let is_serving = |it: &Container| it.is_ready == Some(true) && it.state().probably_works();
        let has_replacement = is_single && tasks.iter().any(|(_, it)| is_serving(it));
        for (endpoint, task) in &tasks {
            // A wrong mark, as from an outdated report, must not keep the only task from serving.
            let is_in_service = || {
                let unmarked = Container { is_replaced: false, ..(*task).clone() };
                let is_rival = |other: &Container| {
                    slot_of(service, other) == slot_of(service, task)
                        && other.state() < BackendState::Offline
                };
                unmarked.state() == BackendState::Healthy
                    && !tasks.iter().any(|(_, it)| is_rival(it))
            };
            let is_outdated = task.is_swarm_node_down && task.is_ready == Some(true);
            if task.is_replaced && is_in_service() {
                marks.push((*endpoint, false));
            } else if !task.is_replaced && is_outdated && has_replacement {
                marks.push((*endpoint, true));
            }
        }
    }
    marks
}

/// A task's name is `SERVICE.SLOT.ID`. A global service has its node's id as the slot.
fn slot_of<'a>(service: &str, task: &'a Container) -> Option<&'a str> {
    let name = task.names.first()?;
    let (prefix, rest) = name.split_at_checked(service.len())?;
    let (slot, _) = rest.strip_prefix('.')?.split_once('.')?;
    prefix.eq_ignore_ascii_case(service).then_some(slot)
}
