//! Tracks the backends of Swarm services' virtual IPs.
//!
//! The engine load-balances only in its built-in networks. In plugin networks, its DNS server still
//! returns each service's VIP and healthy tasks. A task is listed from when it is healthy until two
//! seconds before it is stopped. Each agent therefore queries its own engine for the local tasks,
//! and announces them to the other members.

use std::collections::{BTreeMap, BTreeSet};
use std::convert::Infallible;
use std::net::IpAddr;
use std::time::Duration;

use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use tokio::time::{Instant, sleep_until, timeout};
use weft_names::TASKS;
use weft_node::endpoints::{Endpoint, Sandbox};

use super::Plugin;
use crate::engine_api::EngineApi;

/// Poll interval while a task is not healthy yet, and how long it applies after a change. It is
/// limited because the engine forwards the query upstream while no task is healthy.
const FAST_POLL_INTERVAL: Duration = Duration::from_millis(100);
const FAST_POLL_DURATION: Duration = Duration::from_secs(3);
/// Minimum and maximum interval between reads of a service's VIP.
const READ_AGAIN_MIN: Duration = Duration::from_secs(2);
const READ_AGAIN_MAX: Duration = Duration::from_secs(300);
/// Normal poll interval, well below the engine's delay before it stops a task.
const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// DNS query timeout, below the engine's delay before it stops a task.
const QUERY_TIMEOUT: Duration = Duration::from_secs(1);

/// The engine's endpoint ids of the tasks, per service and network.
type Tasks = BTreeMap<Service, Vec<String>>;

/// The service VIPs read in one round, by network and service name.
type VipsByNetwork = BTreeMap<String, BTreeMap<String, Option<IpAddr>>>;

/// The cached state of a service.
///
/// The engine reports the VIP of an arbitrary task, and tasks disagree while `--endpoint-mode`
/// changes. The VIP is therefore read again after each change of tasks, with backoff.
struct ServiceState {
    /// The VIP; `None` with `--endpoint-mode dnsrr`.
    address: Option<IpAddr>,
    /// The local tasks that were healthy when the VIP was read.
    read_for: BTreeSet<String>,
    read_again_at: Instant,
    /// The local tasks, and the healthy tasks of all hosts.
    tasks: (BTreeSet<String>, BTreeSet<IpAddr>),
    changed_at: Instant,
}

impl ServiceState {
    fn new() -> Self {
        let (now, read_for, tasks) = (Instant::now(), BTreeSet::new(), Default::default());
        Self { address: None, read_for, read_again_at: now, tasks, changed_at: now }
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

#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
struct Service {
    name: String,
    /// The engine's id of the network.
    network: String,
    network_name: String,
}

/// A service's local endpoints by engine id, and the addresses of its healthy tasks.
struct TaskHealth {
    here: BTreeMap<String, (Endpoint, Sandbox)>,
    healthy: Vec<IpAddr>,
}

impl Plugin {
    /// Tracks which of this engine's tasks are healthy backends.
    pub(super) async fn follow_tasks(&self, engine: &EngineApi) -> Infallible {
        let mut services = BTreeMap::new();
        let (mut waited_for, mut next) = (BTreeSet::new(), Instant::now());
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
            let (mut waiting, mut read) = (BTreeSet::new(), VipsByNetwork::new());
            while let Some((service, health)) = asked.next().await {
                let known = services.entry(service.clone()).or_insert_with(ServiceState::new);
                let looked = match health {
                    Ok(Some(health)) => {
                        self.update_backends(engine, &service, health, known, &mut read).await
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

    fn tasks(&self) -> Tasks {
        let mut tasks = Tasks::new();
        for (name, place) in self.controller.dns().containers().tasks() {
            let service = Service {
                name: name.to_owned(),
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
        let here = self.controller.engine_endpoints_in_place(endpoints).await?;
        let Some((_, sandbox)) = here.values().next() else { return Ok(None) };
        let name = format!("{TASKS}{}.{}", service.name, service.network_name);
        // While no task is healthy, the engine forwards the query upstream, which may not respond.
        let healthy =
            timeout(QUERY_TIMEOUT, weft_agent_dns::ask_engine(&sandbox.key, &name)).await??;
        Ok(Some(TaskHealth { here, healthy }))
    }

    /// Announces the healthy local tasks to the members. Returns whether all are healthy.
    async fn update_backends(
        &self,
        engine: &EngineApi,
        service: &Service,
        health: TaskHealth,
        known: &mut ServiceState,
        read: &mut VipsByNetwork,
    ) -> anyhow::Result<bool> {
        known.note(&health);
        let backends = health.here.iter().filter(|(_, (endpoint, _))| {
            endpoint.addresses().any(|address| health.healthy.contains(&address.ip()))
        });
        let backends: BTreeSet<String> = backends.map(|(id, _)| id.clone()).collect();
        // Withdraw stopping tasks first, without waiting for the engine's API.
        for (id, (endpoint, sandbox)) in &health.here {
            if !backends.contains(id) && !sandbox.serves.is_empty() {
                self.controller.serve(endpoint.id, Vec::new()).await?;
            }
        }
        if !backends.is_subset(&known.read_for) || known.read_again_at <= Instant::now() {
            let pause = known.changed_at.elapsed().clamp(READ_AGAIN_MIN, READ_AGAIN_MAX);
            known.read_again_at = Instant::now() + pause;
            if !read.contains_key(&service.network) {
                let all = engine.virtual_addresses(&service.network).await?;
                read.insert(service.network.clone(), all);
            }
            // A service that is not listed yet is read again later.
            if let Some(&address) = read[&service.network].get(&service.name) {
                (known.address, known.read_for) = (address, backends.clone());
            }
        }
        for (endpoint, sandbox) in backends.intersection(&known.read_for).map(|id| &health.here[id])
        {
            let serves: Vec<IpAddr> = known.address.into_iter().collect();
            if sandbox.serves != serves {
                self.controller.serve(endpoint.id, serves).await?;
            }
        }
        Ok(backends.len() == health.here.len())
    }
}
