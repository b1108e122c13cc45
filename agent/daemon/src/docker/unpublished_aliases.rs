//! Finds the aliases that policies select, for tasks whose service no manager has published.
//!
//! A worker's API lists no aliases, but its DNS server confirms an alias once the task is ready.

use std::collections::BTreeSet;
use std::convert::Infallible;
use std::time::Duration;

use futures_util::future::join_all;
use tokio::time::sleep;
use weft_collections::SortedSet;
use weft_names::TASKS;
use weft_node::access::swarm_services;
use weft_node::endpoints::{Endpoint, EndpointCommand};
use weft_policy::Selector;

use super::Plugin;
use super::vips::resolve;

const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// The number of DNS queries per interval.
const QUERIES_MAX: usize = 64;

/// A ready task, and the engine's name of its network.
type Task = (Endpoint, String);

impl Plugin {
    /// Tests each task once for each name, because a change of aliases replaces the tasks.
    pub(super) async fn find_unpublished_aliases(&self) -> Infallible {
        let mut tested = SortedSet::new();
        loop {
            sleep(POLL_INTERVAL).await;
            let (tasks, mut queries) = (self.unpublished_tasks().await, Vec::new());
            let earlier = std::mem::take(&mut tested);
            for task in &tasks {
                for alias in self.possible_aliases(&task.0) {
                    let key = (task.0.id, alias);
                    if earlier.contains(&key) {
                        tested.insert(key);
                    } else if queries.len() < QUERIES_MAX {
                        queries
                            .push(async move { self.test_alias(task, &key.1).await.map(|()| key) });
                    }
                }
            }
            let answered = join_all(queries).await;
            tested.extend(answered.into_iter().flatten());
        }
    }

    async fn unpublished_tasks(&self) -> Vec<Task> {
        let tasks: Vec<_> = self.dns.containers().tasks().map(|(_, task)| task.clone()).collect();
        if tasks.is_empty() {
            return Vec::new();
        }
        let read = self.core.with_node(move |node, _| {
            let records = swarm_services::all(node);
            let unpublished = tasks.into_iter().filter_map(|task| {
                let endpoint = node.endpoints().of_engine(&task.endpoint)?;
                let record = records.get(&(endpoint.network, task.service?));
                let is_ready = !endpoint.sandbox.as_ref()?.serves.is_empty();
                let is_published = record.is_some_and(|record| record.id == task.service_id);
                (is_ready && !is_published).then(|| (endpoint.clone(), task.network_name))
            });
            unpublished.collect()
        });
        read.await.unwrap_or_default()
    }

    /// Lists the aliases with which a task would match further `service:` selectors.
    fn possible_aliases(&self, task: &Endpoint) -> BTreeSet<String> {
        let mut aliases = BTreeSet::new();
        let Some(network) = self.engine_endpoints.policies(task.network) else { return aliases };
        let suffix = format!(".{}", network.name.to_ascii_lowercase());
        for selector in network.policies().into_iter().flat_map(|policy| policy.selectors()) {
            let Selector::Service(name) = selector else { continue };
            let name = name.strip_prefix(TASKS).unwrap_or(name);
            aliases.extend(name.strip_suffix(&suffix).into_iter().chain([name]).map(str::to_owned));
        }
        aliases.retain(|alias| !task.hostnames.iter().any(|name| name.eq_ignore_ascii_case(alias)));
        aliases
    }

    /// Adds an alias to a task's names if the engine confirms it. Returns `None` after an error.
    async fn test_alias(&self, (task, network): &Task, alias: &str) -> Option<()> {
        let (id, added) = (task.id, [format!("{TASKS}{alias}"), alias.to_owned()]);
        let name = format!("{TASKS}{alias}.{network}");
        let found = resolve(&task.sandbox.as_ref()?.key, &name).await.ok()?;
        if !task.addresses().any(|address| found.contains(&address.ip())) {
            return Some(());
        }
        let rename = self.core.with_node(move |node, now| {
            let names = [&node.endpoints().get(id)?.hostnames[..], &added].concat();
            node.order(id, EndpointCommand::Rename(names), None, now);
            Some(())
        });
        rename.await.ok()?
    }
}
