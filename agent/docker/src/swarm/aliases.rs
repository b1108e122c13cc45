//! Gives the local tasks the aliases and labels of their services.
//!
//! If no manager has published a service, its aliases are unknown, because a worker's API lists
//! none. The engine's DNS server then confirms those that policies select, once the task is ready.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use weft_api::EndpointId;
use weft_collections::SortedMap;
use weft_names::TASKS;
use weft_node::State;
use weft_node::access::swarm_services::{SwarmServices, task_names};
use weft_node::endpoints::Endpoint;
use weft_node::labels::EngineLabels;

use super::lookups::Lookups;
use super::readiness::endpoint_ids;
use crate::identity::labels_of;
use crate::plan::{Inputs, Plan};

/// The delay after a failed query.
const RETRY_DELAY: Duration = Duration::from_millis(500);
/// The number of aliases that are tested at a time.
const TESTS_MAX: usize = 64;

/// For each task and possible alias: when its test begins, or `None` once the engine has answered.
/// One answer suffices, because a change of aliases replaces the tasks.
#[derive(Debug, Default)]
pub(crate) struct Aliases(SortedMap<(EndpointId, String), Option<Instant>>);

/// The names and labels that a local task must have.
#[derive(Debug)]
pub(crate) struct TaskNames {
    pub(crate) id: EndpointId,
    pub(crate) names: Vec<String>,
    pub(crate) has_new_names: bool,
    pub(crate) labels: EngineLabels,
}

impl Aliases {
    pub(crate) fn decide(
        &mut self,
        state: &State,
        inputs: &Inputs<'_>,
        records: &SwarmServices,
        lookups: &mut Lookups,
        plan: &mut Plan,
        now: Instant,
    ) -> Vec<TaskNames> {
        let (mut earlier, mut running) = (std::mem::take(&mut self.0), 0);
        let (ids, mut all) = (endpoint_ids(state), Vec::new());
        for (service, place) in inputs.engine.containers.tasks() {
            let task = ids.get(&place.endpoint).and_then(|id| state.endpoints().get(*id));
            let Some(task) = task else { continue };
            let Some(sandbox) = &task.sandbox else { continue };
            let mut names = task_names(records, &place.service_id, task, place.names.clone());
            let record = records.get(&(task.network, service.to_owned()));
            let is_published = record.is_some_and(|record| record.id == place.service_id);
            let is_testable = !is_published && !sandbox.serves.is_empty();
            for alias in is_testable.then(|| possible(state, task, inputs)).into_iter().flatten() {
                let (name, key) = (format!("{TASKS}{alias}"), (task.id, alias));
                let mut test = earlier.remove(&key).unwrap_or(Some(now));
                if let Some(since) = test.filter(|at| plan.is_due(*at, now) && running < TESTS_MAX)
                {
                    let answer = lookups.since((&sandbox.key, place), &name, since, now);
                    match answer.map(|answer| answer.addresses) {
                        None => running += 1,
                        Some(None) => plan.wake_at(*test.insert(now + RETRY_DELAY)),
                        Some(Some(found)) => {
                            test = None;
                            if task.addresses().any(|address| found.contains(&address.ip())) {
                                names.extend([name, key.1.clone()]);
                            }
                        }
                    }
                }
                self.0.insert(key, test);
            }
            let Some(container) = inputs.engine.containers.of_endpoint(&place.endpoint) else {
                continue;
            };
            let labels = labels_of(records, task.network, container, place);
            let has_new_names = names != task.hostnames;
            all.push(TaskNames { id: task.id, names, has_new_names, labels });
        }
        all
    }
}

/// Lists the aliases with which a task would match further `service:` selectors.
fn possible(state: &State, task: &Endpoint, inputs: &Inputs<'_>) -> BTreeSet<String> {
    let mut aliases = BTreeSet::new();
    let suffix = format!(".{}", state.network_name(task.network).to_ascii_lowercase());
    for name in (inputs.selected_names)(task.network) {
        let name = name.strip_prefix(TASKS).unwrap_or(&name);
        aliases.extend(name.strip_suffix(&suffix).into_iter().chain([name]).map(str::to_owned));
    }
    aliases.retain(|alias| !task.hostnames.iter().any(|name| name.eq_ignore_ascii_case(alias)));
    aliases
}
