//! Tracks which local Swarm tasks are ready, and which virtual IPs they serve.
//!
//! The engine's DNS server lists a task from when it is healthy until two seconds before it is
//! stopped. No event announces the latter, so each agent polls its own engine. An engine knows its
//! own tasks without Docker's gossip.

use std::collections::BTreeSet;
use std::convert::Infallible;
use std::net::IpAddr;
use std::time::Duration;

use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use tokio::time::{Instant, sleep_until};
use weft_collections::{SortedMap, SortedSet};
use weft_node::access::swarm_services::{self, SwarmServices, task_names};
use weft_node::endpoints::{Endpoint, EndpointCommand, Sandbox};

use super::Plugin;
use super::vips::{Service, healthy_tasks};
use crate::engine_api::ContainerNetwork;

/// The poll interval while a local task of a service is not a healthy backend yet.
const FAST_POLL_INTERVAL: Duration = Duration::from_millis(100);
/// How long fast polling lasts after a service's tasks have changed.
const FAST_POLL_DURATION: Duration = Duration::from_secs(3);
/// Minimum interval between reads of a service's virtual IP (VIP).
const READ_AGAIN_MIN: Duration = Duration::from_secs(2);
/// Maximum interval between reads of a service's VIP.
const READ_AGAIN_MAX: Duration = Duration::from_secs(300);
/// The normal poll interval. It is well below the two seconds between the removal of a task from
/// the engine's DNS and the stop of that task.
const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// The engine's endpoint ids of the tasks, per service and network.
type Tasks = SortedMap<Service, Vec<String>>;

/// The cached state of a Swarm service.
///
/// An update of `--endpoint-mode` adds or removes the service's virtual IPs (VIPs). The VIPs are
/// therefore read again after each change of tasks, and then at growing intervals.
struct ServiceState {
    /// The virtual IPs to which the local engine resolves the service's name. Empty with
    /// `--endpoint-mode dnsrr`.
    addresses: BTreeSet<IpAddr>,
    /// The local tasks that were healthy when the VIP was read.
    read_for: BTreeSet<String>,
    read_again_at: Instant,
    /// The service's tasks as last seen: the endpoint ids of the local tasks, and the addresses of
    /// the healthy tasks on all hosts.
    tasks: (BTreeSet<String>, BTreeSet<IpAddr>),
    changed_at: Instant,
}

impl ServiceState {
    fn new() -> Self {
        let (now, read_for, tasks) = (Instant::now(), BTreeSet::new(), Default::default());
        Self { addresses: BTreeSet::new(), read_for, read_again_at: now, tasks, changed_at: now }
    }

    fn note(&mut self, health: &TaskHealth) {
        let tasks =
            (health.here.keys().cloned().collect(), health.healthy.iter().copied().collect());
        if tasks != self.tasks {
            (self.tasks, self.changed_at) = (tasks, Instant::now());
            self.read_again_at = self.read_again_at.min(self.changed_at + READ_AGAIN_MIN);
        }
    }
}

/// A Swarm service's endpoints on this host, keyed by Docker's endpoint id, and the addresses of
/// the service's healthy tasks.
struct TaskHealth {
    here: SortedMap<String, (Endpoint, Sandbox)>,
    healthy: Vec<IpAddr>,
}

impl Plugin {
    /// Tracks which of this engine's tasks are healthy backends.
    pub(super) async fn follow_tasks(&self) -> Infallible {
        let mut services = SortedMap::new();
        let (mut waited_for, mut next) = (SortedSet::new(), Instant::now());
        loop {
            let tasks = self.tasks();
            services.retain(|service, _| tasks.contains_key(service));
            let is_time = next <= Instant::now();
            if is_time {
                next = Instant::now() + POLL_INTERVAL;
            }
            let due = tasks.into_iter().filter(|(one, _)| is_time || waited_for.contains(one));
            // Query concurrently, so that a starting service does not delay the others.
            let asked = due.map(async |(service, endpoints)| {
                let health = self.query_tasks(&service, endpoints).await;
                (service, health)
            });
            let mut asked: FuturesUnordered<_> = asked.collect();
            let mut waiting = SortedSet::new();
            let records = self.update_aliases().await;
            while let Some((service, health)) = asked.next().await {
                let known = services.entry(service.clone()).or_insert_with(ServiceState::new);
                let looked = match health {
                    Ok(Some(health)) => {
                        self.update_backends(&service, health, known, &records).await
                    }
                    Ok(None) => Ok(true),
                    Err(error) => Err(error),
                };
                match looked {
                    Ok(false) if known.changed_at.elapsed() < FAST_POLL_DURATION => {
                        waiting.insert(service);
                    }
                    Ok(_) => {}
                    Err(error) => {
                        tracing::debug!(
                            service = service.name, %error,
                            "cannot refresh service tasks; keeping previous backends"
                        );
                    }
                }
            }
            waited_for = waiting;
            let soon = Instant::now() + FAST_POLL_INTERVAL;
            sleep_until(if waited_for.is_empty() { next } else { next.min(soon) }).await;
        }
    }

    /// Returns a container's names in a network, with the service's aliases if it is a task.
    pub(super) async fn names_with_aliases(&self, place: &ContainerNetwork) -> Vec<String> {
        if place.service.is_none() {
            return place.names.clone();
        }
        let task = place.clone();
        let names = self.core.with_node(move |node, _| {
            let endpoint = node.endpoints().of_engine(&task.endpoint)?;
            Some(task_names(&swarm_services::all(node), &task.service_id, endpoint, task.names))
        });
        names.await.ok().flatten().unwrap_or_else(|| place.names.clone())
    }

    /// Applies changed aliases to the local tasks. Returns the records if there is a task.
    async fn update_aliases(&self) -> SwarmServices {
        let tasks: Vec<_> = self.dns.containers().tasks().map(|(_, task)| task.clone()).collect();
        if tasks.is_empty() {
            return SwarmServices::new();
        }
        let update = self.core.with_node(move |node, now| {
            let records = swarm_services::all(node);
            for task in tasks {
                let Some(endpoint) = node.endpoints().of_engine(&task.endpoint) else { continue };
                let names = task_names(&records, &task.service_id, endpoint, task.names);
                if endpoint.sandbox.is_some() && names != endpoint.hostnames {
                    let id = endpoint.id;
                    node.order(id, EndpointCommand::Rename(names), None, now);
                }
            }
            records
        });
        update.await.unwrap_or_default()
    }

    /// Lists this engine's Swarm tasks by service and network.
    ///
    /// Omits tasks whose health check has not succeeded yet.
    fn tasks(&self) -> Tasks {
        let mut tasks = Tasks::new();
        let containers = self.dns.containers();
        for (name, place) in containers.tasks().filter(|(_, place)| !place.is_starting) {
            let service = Service {
                name: name.to_owned(),
                id: place.service_id.clone(),
                network: place.network.clone(),
                network_name: place.network_name.clone(),
            };
            tasks.entry(service).or_default().push(place.endpoint.clone());
        }
        tasks
    }

    /// Queries the engine's DNS server for a service's healthy tasks. Returns `None` for networks
    /// of other drivers.
    async fn query_tasks(
        &self,
        service: &Service,
        endpoints: Vec<String>,
    ) -> anyhow::Result<Option<TaskHealth>> {
        let here = self.engine_endpoints.joined(endpoints).await?;
        if here.is_empty() {
            return Ok(None);
        }
        // The engine logs an error for an unknown name, so do not ask if all tasks are stopping.
        let running = here.iter().find(|(id, _)| !self.dns.containers().is_stopping(id));
        let healthy = match running {
            Some((_, (_, sandbox))) => healthy_tasks(&sandbox.key, service).await?,
            None => Vec::new(),
        };
        Ok(Some(TaskHealth { here, healthy }))
    }

    /// Announces the healthy local tasks to the members. Returns false to be polled again soon.
    async fn update_backends(
        &self,
        service: &Service,
        health: TaskHealth,
        known: &mut ServiceState,
        records: &SwarmServices,
    ) -> anyhow::Result<bool> {
        known.note(&health);
        let backends = health.here.iter().filter(|(_, (endpoint, _))| {
            endpoint.addresses().any(|address| health.healthy.contains(&address.ip()))
        });
        let backends: BTreeSet<String> = backends.map(|(id, _)| id.clone()).collect();
        // Withdraw stopping tasks first, without waiting for further queries.
        for (id, (endpoint, sandbox)) in &health.here {
            if !backends.contains(id) && !sandbox.serves.is_empty() {
                self.endpoints.set_served(endpoint.id, Vec::new()).await?;
            }
        }
        let mut is_settled = backends.len() == health.here.len()
            || (backends.is_empty() && !known.read_for.is_empty());
        let Some((first, sandbox)) = backends.first().map(|id| &health.here[id]) else {
            return Ok(is_settled);
        };
        if !backends.is_subset(&known.read_for) || known.read_again_at <= Instant::now() {
            let resolved = self.resolve_vips(&sandbox.key, first.network, service, &health.healthy);
            let resolved = resolved.await;
            // If the name is unknown just after a change, query again soon. The engine adds a
            // service's DNS name slightly later than that of the service's first task.
            let is_early = resolved.is_none() && known.changed_at.elapsed() < FAST_POLL_DURATION;
            let pause = known.changed_at.elapsed().clamp(READ_AGAIN_MIN, READ_AGAIN_MAX);
            known.read_again_at = Instant::now() + if is_early { Duration::ZERO } else { pause };
            let is_first_read = known.read_for.is_empty();
            known.read_for = backends.clone();
            is_settled &= !is_early;
            // If the engine returned no VIPs, keep the previously read ones. If there are none, as
            // after an agent restart, use the VIPs for which the tasks are already backends.
            let served = || backends.iter().flat_map(|id| health.here[id].1.serves.clone());
            match resolved {
                Some(addresses) => known.addresses = addresses,
                None if is_first_read => {
                    known.addresses =
                        served().filter(|one| !health.healthy.contains(one)).collect();
                }
                None => {}
            }
        }
        let vips = self.vips_to_serve(first.network, service, &known.addresses, records);
        let vips = vips.await?;
        for (endpoint, sandbox) in backends.iter().map(|id| &health.here[id]) {
            // Without a VIP, a task serves its own address, which marks it as ready.
            let own = endpoint.addresses().map(|address| address.ip());
            let serves = if vips.is_empty() { own.collect() } else { vips.clone() };
            if sandbox.serves != serves {
                self.endpoints.set_served(endpoint.id, serves).await?;
            }
        }
        Ok(is_settled)
    }
}
