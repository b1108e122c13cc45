//! Sends DNS records, services and the list of sandboxes to the resolver process, and the services'
//! backends to the load balancer.

mod balancing;
mod views;

use std::collections::{BTreeMap, BTreeSet};
use std::convert::Infallible;
use std::io;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use self::balancing::Balancing;
use self::views::{Joined, Views};
use tokio::net::UnixStream;
use tokio::sync::{mpsc, watch};
use tokio::time::{Instant, MissedTickBehavior};
use tokio_util::sync::CancellationToken;
use weft_agent_client::config;
use weft_api::driver::Scope;
use weft_names::{Host, InNetwork, Update};
use weft_node::services::{self, Service};
use weft_node::{HOSTNAMES_TABLE, Hostnames, Node};

use super::endpoint_changes::{Change, EndpointChanges};
use super::resolver_process::Resolver;
use crate::control::Answer;
use crate::core::CoreHandle;
use crate::dns_state::DnsState;
use crate::overlay_driver::OverlayDriver;
use crate::settings::Settings;

/// The resolver's socket in the run directory. A new resolver process connects to the socket to
/// take over from the running one.
const SOCKET: &str = "dns.sock";
/// The domain suffix of network names for programs on the host. The host's resolver can forward
/// this domain to Weft.
const DOMAIN: &str = "weft";
/// Initial delay before the resolver is restarted. It doubles on repeated exits.
const RESTART_DELAY: Duration = Duration::from_millis(250);
const RESTART_DELAY_MAX: Duration = Duration::from_secs(30);
/// Interval for checking whether this node is in a cluster.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// Interval for checking that the eBPF load balancer has not given up in the background.
const BALANCER_CHECK_INTERVAL: Duration = Duration::from_secs(5);

/// Starts the DNS server process, and keeps its records current.
#[derive(Debug)]
pub(crate) struct DnsSync {
    core: CoreHandle,
    settings: Arc<Settings>,
    overlay: OverlayDriver,
    dns: Arc<DnsState>,
}

impl DnsSync {
    pub(crate) const fn new(
        core: CoreHandle,
        settings: Arc<Settings>,
        overlay: OverlayDriver,
        dns: Arc<DnsState>,
    ) -> Self {
        Self { core, settings, overlay, dns }
    }

    /// Keeps a resolver process running until `stop`. The process outlives the agent.
    pub(crate) async fn run(&self, stop: CancellationToken) {
        let keep = async {
            let socket = self.settings.run_dir.join(SOCKET);
            let mut pause = RESTART_DELAY;
            loop {
                self.needs_resolver(&socket).await;
                let begun = Instant::now();
                let error = self.run_resolver(&socket).await;
                // Reset the backoff if the resolver had been running for a while.
                pause = if begun.elapsed() > RESTART_DELAY_MAX {
                    RESTART_DELAY
                } else {
                    (pause * 2).min(RESTART_DELAY_MAX)
                };
                let again_ms = pause.as_millis();
                tracing::warn!(%error, again_ms, "restarting the resolver");
                self.dns.lost(error.to_string());
                tokio::time::sleep(pause).await;
            }
        };
        tokio::select! {
            () = stop.cancelled() => {}
            () = keep => {}
        }
    }

    /// Starts a resolver and sends it updates until it exits. Returns the exit reason.
    async fn run_resolver(&self, socket: &Path) -> io::Error {
        let mut resolver = match Resolver::start(socket) {
            Ok(resolver) => resolver,
            Err(error) => return error,
        };
        self.dns.begun();
        let Err(lost) = self.sync_all(&mut resolver).await;
        // Read the resolver's last reports, which may explain the exit.
        let last_reports = async {
            loop {
                match resolver.report().await {
                    Ok(report) => self.dns.note(report),
                    Err(ended) => return ended,
                }
            }
        };
        tokio::time::timeout(POLL_INTERVAL, last_reports).await.unwrap_or(lost)
    }

    /// Waits until a resolver process is needed. That is the case once a sandbox exists, or at once
    /// if the previous run's resolver is still running and needs updates about its sandboxes.
    async fn needs_resolver(&self, socket: &Path) {
        // Start the resolver in advance for a Docker Engine, whose first container sends DNS
        // queries as soon as it starts, and if the resolver listens on the host.
        let settings = &self.settings;
        let is_asked = settings.docker.as_ref().is_some_and(|docker| docker.scope == Scope::Local)
            || settings.names.listen.is_some();
        if is_asked || UnixStream::connect(socket).await.is_ok() {
            return;
        }
        // No earlier resolver is running. Remove the files that one may have left, as after a
        // reboot.
        weft_agent_dns::sweep(socket);
        let mut endpoints = EndpointChanges::default();
        while self.endpoint_changes(&mut endpoints).await.iter().all(|(_, joined)| joined.is_none())
        {
            self.dns.moved.notified().await;
        }
    }

    /// Sends the resolver the full state, and then each change.
    ///
    /// # Errors
    /// The resolver exited.
    async fn sync_all(&self, resolver: &mut Resolver) -> io::Result<Infallible> {
        loop {
            let mut served = Served::default();
            resolver.send(&[Update::SyncStart]).await?;
            let changes = self.changes(&mut served).await;
            let follow = self.core.with_core(|core, _| core.follow_containers());
            let Some((present, mut more)) = unless_stopping(follow).await else {
                // Outside a cluster there are no containers.
                resolver.send(&changes).await?;
                resolver.send(&[Update::SyncEnd]).await?;
                // Also wake when an endpoint joins, so that the first container after `weft init`
                // or `weft join` gets DNS without waiting for the poll interval.
                let _ = tokio::time::timeout(POLL_INTERVAL, self.dns.moved.notified()).await;
                continue;
            };
            let mut balancing = Balancing::default();
            balancing.built_in = served.sandboxes.built_in_networks();
            self.send_records(resolver, present, &mut balancing).await?;
            resolver.send(&changes).await?;
            self.send_changes(resolver, &mut more, (&mut served, &mut balancing)).await?;
        }
    }

    /// Sends changes until a full resync is needed.
    async fn send_changes(
        &self,
        resolver: &mut Resolver,
        more: &mut mpsc::Receiver<Update>,
        (served, balancing): (&mut Served, &mut Balancing),
    ) -> io::Result<()> {
        let mut balancer_check = tokio::time::interval(BALANCER_CHECK_INTERVAL);
        balancer_check.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let mut synced = self.dns.synced.subscribe();
        loop {
            tokio::select! {
                update = more.recv() => {
                    // The node left its cluster, or this task fell behind.
                    let Some(update) = update else { return Ok(()) };
                    let records = [update].into_iter().chain(queued(more)).collect();
                    self.send_records(resolver, records, balancing).await?;
                }
                () = self.dns.moved.notified() => {
                    let changes = self.changes(served).await;
                    balancing.built_in = served.sandboxes.built_in_networks();
                    // Send the records before the sandbox changes. Once the resolver has a
                    // sandbox's DNS view, it answers the waiting queries, which may ask for the
                    // container's own name.
                    self.send_records(resolver, queued(more), balancing).await?;
                    resolver.send(&changes).await?;
                }
                () = becomes_true(&mut synced), if !balancing.is_complete() => {
                    balancing.complete();
                    self.send_records(resolver, queued(more), balancing).await?;
                    resolver.send(&[Update::SyncEnd]).await?;
                }
                _ = balancer_check.tick(), if balancing.is_relied_on() => {
                    let update = balancing.announce(&self.overlay).await;
                    resolver.send(update.as_slice()).await?;
                }
                report = resolver.report() => self.dns.note(report?),
            }
        }
    }

    /// Applies container records to the load balancer, and then sends them to the resolver.
    async fn send_records(
        &self,
        resolver: &mut Resolver,
        records: Vec<Update>,
        balancing: &mut Balancing,
    ) -> io::Result<()> {
        balancing.note(&records);
        let mut updates = Vec::from_iter(balancing.apply(&self.overlay).await);
        updates.extend(self.with_identities(records).await);
        resolver.send(&updates).await
    }

    /// Returns the DNS records, preceded by updates that give the container id for each record.
    async fn with_identities(&self, records: Vec<Update>) -> Vec<Update> {
        if records.is_empty() {
            return Vec::new();
        }
        let updates = self.core.with_core(move |core, _| {
            let ids = core.node().map(|node| identities(node, &records)).unwrap_or_default();
            ids.into_iter().chain(records).collect()
        });
        unless_stopping(updates).await
    }

    /// Returns the changes to sandboxes, services and host settings since the last update.
    async fn changes(&self, served: &mut Served) -> Vec<Update> {
        let joined = self.endpoint_changes(&mut served.endpoints).await;
        let (host, services) = (self.host_names().await, self.own_services().await);
        let mut changes = Vec::new();
        if served.services.as_ref() != Some(&services) {
            changes.push(Update::Services(served.services.insert(services).clone()));
        }
        if served.host.as_ref() != Some(&host) {
            changes.push(Update::Host(served.host.insert(host).clone()));
        }
        let containers = self.dns.containers();
        let (views, removed) = served.sandboxes.update(joined, &containers);
        let sets = served.sandboxes.engine_sets().into_iter();
        let others: BTreeMap<_, _> = sets.map(|set| (set.clone(), containers.names(set))).collect();
        drop(containers);
        for (set, names) in &others {
            if served.others.get(set) != Some(names) {
                changes.push(Update::EngineNames { set: set.clone(), names: names.clone() });
            }
        }
        served.others = others;
        changes.extend(views);
        for path in removed {
            self.dns.forget(&path);
            changes.push(Update::SandboxRemoved(path));
        }
        changes
    }

    /// Returns the DNS settings for programs on this host.
    async fn host_names(&self) -> Host {
        let config::Names { listen, servers } = self.settings.names.clone();
        let networks = self.core.with_core(|core, _| {
            let Some(node) = core.node() else { return Vec::new() };
            let attached = node.db().own_attachments().into_iter();
            let of = |network| {
                let name = &node.db().definition(network)?.name;
                // Reverse lookups return the first name.
                let names = [format!("{name}.{DOMAIN}"), name.clone()];
                Some(names.map(|name| InNetwork { network, name }))
            };
            attached.filter_map(of).flatten().collect::<Vec<InNetwork>>()
        });
        let networks = if listen.is_some() { unless_stopping(networks).await } else { Vec::new() };
        Host { listen, networks, servers }
    }

    /// Returns the services of all networks that this node is attached to.
    async fn own_services(&self) -> Vec<weft_names::ServiceRecord> {
        let services = self.core.with_core(|core, _| {
            let services = core.node().map(services::here).unwrap_or_default().into_iter();
            let served = services.map(|Service { network, name, addresses }| {
                weft_names::ServiceRecord { network, name: name.name, addresses }
            });
            served.collect()
        });
        unless_stopping(services).await
    }

    /// Returns the endpoints that have changed, each with its sandbox if it has one.
    async fn endpoint_changes(&self, endpoints: &mut EndpointChanges) -> Vec<Change<Joined>> {
        let mut known = std::mem::take(endpoints);
        let read = self.core.with_core(move |core, _| (known.read(core.node(), Joined::of), known));
        let changes;
        (changes, *endpoints) = unless_stopping(read).await;
        changes
    }
}

/// Takes the records that are already in the queue.
fn queued(records: &mut mpsc::Receiver<Update>) -> Vec<Update> {
    (0..records.len()).map_while(|_| records.try_recv().ok()).collect()
}

fn identities(node: &Node, records: &[Update]) -> Vec<Update> {
    // A lookup by key does not find the entries of unreachable nodes, but listing the table does.
    // Cache each network's listing.
    let mut listed = BTreeMap::new();
    let ids = records.iter().filter_map(|record| {
        let &Update::Container { network, endpoint, .. } = record else { return None };
        let key = endpoint.to_string();
        let entry = node.db().entry(network, HOSTNAMES_TABLE, &key).or_else(|| {
            let table = listed.entry(network).or_insert_with(|| {
                let entries = node.db().walk_counting(network, HOSTNAMES_TABLE).into_iter();
                entries.map(|entry| (entry.key.clone(), entry)).collect::<BTreeMap<_, _>>()
            });
            table.remove(key.as_str())
        })?;
        let container = format!("{}/{}", entry.owner, Hostnames::container_id(&entry.value)?);
        Some(Update::Identity(network, endpoint, container))
    });
    ids.collect()
}

/// Waits for the core's response, and forever if the agent is stopping. An empty result would clear
/// the resolver's records, which it must keep serving.
async fn unless_stopping<T>(answer: impl Future<Output = Answer<T>>) -> T {
    match answer.await {
        Ok(answer) => answer,
        Err(_) => std::future::pending().await,
    }
}

async fn becomes_true(flag: &mut watch::Receiver<bool>) {
    if flag.wait_for(|value| *value).await.is_err() {
        std::future::pending().await
    }
}

/// The state last sent to the resolver, apart from container records.
#[derive(Debug, Default)]
struct Served {
    /// The DNS settings for programs on the host. `None` means that they were not sent yet. Even
    /// empty settings must be sent once, because the resolver may have inherited older ones.
    host: Option<Host>,
    services: Option<Vec<weft_names::ServiceRecord>>,
    endpoints: EndpointChanges,
    sandboxes: Views,
    others: BTreeMap<String, BTreeSet<String>>,
}
