//! Services of a Swarm: who gets the connections of their virtual addresses.
//!
//! The engine balances in its own networks alone. In those of plugins its server of names still
//! tells each service's address, and which tasks take connections: a task is among them from when
//! it is healthy until two seconds before it is told to stop. So each agent asks for the tasks of
//! its own engine, and tells the other members.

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

/// How often it is asked while a task does not take connections yet, and for how long after a
/// change: the engine passes the question on to other servers while no task does.
const SOON: Duration = Duration::from_millis(100);
const SOON_FOR: Duration = Duration::from_secs(3);
/// Least and most time between two readings of a service's address.
const READ_AGAIN_MIN: Duration = Duration::from_secs(2);
const READ_AGAIN_MAX: Duration = Duration::from_secs(300);
/// How often otherwise: well within the time that the engine gives before it stops a task.
const LOOK_EVERY: Duration = Duration::from_millis(500);

/// How long it may take to answer: less than it gives before it stops a task.
const ANSWER_MAX: Duration = Duration::from_secs(1);

/// The tasks of one service in one network, by the engine's ids of their endpoints.
type Tasks = BTreeMap<Service, Vec<String>>;

/// The addresses of services that were read in one round, by network and name.
type Read = BTreeMap<String, BTreeMap<String, Option<IpAddr>>>;

/// What is known of a service.
///
/// The engine tells the address that any one of the tasks has of it, and while `--endpoint-mode`
/// changes they differ. So it is read again after each change of tasks, less and less often.
struct Known {
    /// None where it has none (`--endpoint-mode dnsrr`).
    address: Option<IpAddr>,
    /// This host's tasks that took connections when it was read.
    read_for: BTreeSet<String>,
    read_again_at: Instant,
    /// This host's tasks, and those of all hosts that take connections.
    tasks: (BTreeSet<String>, BTreeSet<IpAddr>),
    changed_at: Instant,
}

impl Known {
    fn new() -> Self {
        let (now, read_for, tasks) = (Instant::now(), BTreeSet::new(), Default::default());
        Self { address: None, read_for, read_again_at: now, tasks, changed_at: now }
    }

    fn note(&mut self, told: &Taking) {
        let tasks = (told.here.keys().cloned().collect(), told.taking.iter().copied().collect());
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

/// A service's endpoints on this host, by the engine's ids, and the addresses of tasks that take
/// connections.
struct Taking {
    here: BTreeMap<String, (Endpoint, Sandbox)>,
    taking: Vec<IpAddr>,
}

impl Plugin {
    /// Follows which tasks of this engine take connections.
    pub(super) async fn follow_tasks(&self, engine: &EngineApi) -> Infallible {
        let mut services = BTreeMap::new();
        let (mut waited_for, mut next) = (BTreeSet::new(), Instant::now());
        loop {
            let tasks = self.tasks();
            services.retain(|service, _| tasks.contains_key(service));
            let is_time = next <= Instant::now();
            if is_time {
                next = Instant::now() + LOOK_EVERY;
            }
            let due = tasks.into_iter().filter(|(one, _)| is_time || waited_for.contains(one));
            // Together, so that none waits for another one that is starting.
            let asked = due.map(async |(service, endpoints)| {
                let told = self.ask(&service, endpoints).await;
                (service, told)
            });
            let mut asked: FuturesUnordered<_> = asked.collect();
            let (mut waiting, mut read) = (BTreeSet::new(), Read::new());
            while let Some((service, told)) = asked.next().await {
                let known = services.entry(service.clone()).or_insert_with(Known::new);
                let looked = match told {
                    Ok(Some(told)) => self.look_at(engine, &service, told, known, &mut read).await,
                    Ok(None) => Ok(true),
                    Err(error) => Err(error),
                };
                match looked {
                    Ok(false) if known.changed_at.elapsed() < SOON_FOR => {
                        waiting.insert(service);
                    }
                    Ok(_) => {}
                    Err(error) => {
                        tracing::debug!(service = service.name, %error, "its tasks stay as told");
                    }
                }
            }
            waited_for = waiting;
            let soon = Instant::now() + SOON;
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

    /// Asks the engine which of a service's tasks take connections; none of other drivers'
    /// networks, which are not known here.
    async fn ask(
        &self,
        service: &Service,
        endpoints: Vec<String>,
    ) -> anyhow::Result<Option<Taking>> {
        let here = self.controller.engine_endpoints_in_place(endpoints).await?;
        let Some((_, sandbox)) = here.values().next() else { return Ok(None) };
        let name = format!("{TASKS}{}.{}", service.name, service.network_name);
        // While no task is healthy the engine asks others, who may not answer.
        let taking = timeout(ANSWER_MAX, weft_agent_dns::ask_engine(&sandbox.key, &name)).await??;
        Ok(Some(Taking { here, taking }))
    }

    /// Tells the members which of these tasks take connections. Returns whether all do.
    async fn look_at(
        &self,
        engine: &EngineApi,
        service: &Service,
        told: Taking,
        known: &mut Known,
        read: &mut Read,
    ) -> anyhow::Result<bool> {
        known.note(&told);
        let takers = told.here.iter().filter(|(_, (endpoint, _))| {
            endpoint.addresses().any(|address| told.taking.contains(&address.ip()))
        });
        let takers: BTreeSet<String> = takers.map(|(id, _)| id.clone()).collect();
        // Who is about to stop does not wait for the engine.
        for (id, (endpoint, sandbox)) in &told.here {
            if !takers.contains(id) && !sandbox.serves.is_empty() {
                self.controller.serve(endpoint.id, Vec::new()).await?;
            }
        }
        if !takers.is_subset(&known.read_for) || known.read_again_at <= Instant::now() {
            let pause = known.changed_at.elapsed().clamp(READ_AGAIN_MIN, READ_AGAIN_MAX);
            known.read_again_at = Instant::now() + pause;
            if !read.contains_key(&service.network) {
                let all = engine.virtual_addresses(&service.network).await?;
                read.insert(service.network.clone(), all);
            }
            // One that is not listed yet is asked for again.
            if let Some(&address) = read[&service.network].get(&service.name) {
                (known.address, known.read_for) = (address, takers.clone());
            }
        }
        for (endpoint, sandbox) in takers.intersection(&known.read_for).map(|id| &told.here[id]) {
            let serves: Vec<IpAddr> = known.address.into_iter().collect();
            if sandbox.serves != serves {
                self.controller.serve(endpoint.id, serves).await?;
            }
        }
        Ok(takers.len() == told.here.len())
    }
}
