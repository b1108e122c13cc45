//! Sends DNS records, services and the list of sandboxes to the resolver process.

mod views;

use std::collections::{BTreeMap, BTreeSet};
use std::convert::Infallible;
use std::io;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use tokio::net::UnixStream;
use tokio::sync::{mpsc, watch};
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use weft_agent_client::config;
use weft_names::{Host, InNetwork, Sandbox, Update, View};
use weft_node::services::{self, Service};
use weft_node::{HOSTNAMES_TABLE, Hostnames, Node};

use self::views::Joined;
use super::resolver_process::Resolver;
use crate::control::Answer;
use crate::controller::Controller;

/// The resolver's socket in the run directory, by which the next one finds it.
const SOCKET: &str = "dns.sock";
/// What stands behind the names of networks for the host's programs, whose own resolver can send
/// all that ends so to this one.
const DOMAIN: &str = "weft";
/// After which pause a resolver that ended is started again; doubles where it ends again.
const AGAIN: Duration = Duration::from_millis(250);
const AGAIN_MAX: Duration = Duration::from_secs(30);
/// How often it is looked whether this node is in a cluster.
const LOOK_EVERY: Duration = Duration::from_secs(1);

/// Whose lookups are answered.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Serves {
    /// Those of an engine, too.
    All,
    /// Those of an engine for their services only: in a Swarm it knows all names itself.
    AllButEngines,
}

/// Starts the DNS server process, and keeps its records current.
#[derive(Debug)]
pub(crate) struct DnsSync {
    controller: Arc<Controller>,
}

impl DnsSync {
    pub(crate) const fn new(controller: Arc<Controller>) -> Self {
        Self { controller }
    }

    /// Keeps a resolver beside this agent until `stop`. It goes on then.
    pub(crate) async fn run(&self, serves: Serves, stop: CancellationToken) {
        let keep = async {
            let socket = self.controller.settings().run_dir.join(SOCKET);
            let mut pause = AGAIN;
            loop {
                self.needs_resolver(serves, &socket).await;
                let begun = Instant::now();
                let error = self.run_resolver(&socket, serves).await;
                // One that worked before is missed; one that does not is no news.
                pause =
                    if begun.elapsed() > AGAIN_MAX { AGAIN } else { (pause * 2).min(AGAIN_MAX) };
                let again_ms = pause.as_millis();
                tracing::warn!(%error, again_ms, "the resolver is started again");
                self.controller.dns().lost(error.to_string());
                tokio::time::sleep(pause).await;
            }
        };
        tokio::select! {
            () = stop.cancelled() => {}
            () = keep => {}
        }
    }

    /// Starts a resolver, and tells it all until it ends. Returns how it did.
    async fn run_resolver(&self, socket: &Path, serves: Serves) -> io::Error {
        let mut resolver = match Resolver::start(socket) {
            Ok(resolver) => resolver,
            Err(error) => return error,
        };
        self.controller.dns().begun();
        let Err(lost) = self.tell_all(&mut resolver, serves).await;
        // It may have said why.
        let last_words = async {
            loop {
                match resolver.report().await {
                    Ok(report) => self.controller.dns().note(report),
                    Err(ended) => return ended,
                }
            }
        };
        tokio::time::timeout(LOOK_EVERY, last_words).await.unwrap_or(lost)
    }

    /// Waits until there is something for a resolver to do: a sandbox, or one of an earlier start
    /// that is to hear what became of its own.
    async fn needs_resolver(&self, serves: Serves, socket: &Path) {
        // An engine's first container looks names up as soon as it runs.
        let is_asked = serves == Serves::All || self.controller.settings().names.listen.is_some();
        if is_asked || UnixStream::connect(socket).await.is_ok() {
            return;
        }
        // After a reboot only files are left of the last one.
        weft_agent_dns::sweep(socket);
        while self.sandboxes(serves).await.sandboxes.is_empty() {
            self.controller.dns().moved.notified().await;
        }
    }

    /// Tells a resolver all there is, and what changes from then on.
    ///
    /// # Errors
    /// It ended.
    async fn tell_all(&self, resolver: &mut Resolver, serves: Serves) -> io::Result<Infallible> {
        loop {
            let mut served = Served::default();
            resolver.tell(&[Update::SyncStart]).await?;
            let changes = self.changes(&mut served, serves).await;
            let follow = self.controller.core(|core, _| core.follow_containers());
            let Some((present, mut more)) = unless_stopping(follow).await else {
                // Without a cluster there are none.
                resolver.tell(&changes).await?;
                resolver.tell(&[Update::SyncEnd]).await?;
                // The first attachment after `weft init` or `weft join` must not wait for a poll.
                let _ =
                    tokio::time::timeout(LOOK_EVERY, self.controller.dns().moved.notified()).await;
                continue;
            };
            resolver.tell(&self.with_identities(present).await).await?;
            resolver.tell(&changes).await?;
            self.tell_changes(resolver, &mut more, &mut served, serves).await?;
        }
    }

    /// Tells what changes, until all is to be told anew.
    async fn tell_changes(
        &self,
        resolver: &mut Resolver,
        more: &mut mpsc::Receiver<Update>,
        served: &mut Served,
        serves: Serves,
    ) -> io::Result<()> {
        let mut whole = self.controller.dns().whole.subscribe();
        let mut is_whole = false;
        loop {
            tokio::select! {
                told = more.recv() => {
                    // The node left its cluster, or this fell behind.
                    let Some(told) = told else { return Ok(()) };
                    let records = [told].into_iter().chain(queued(more)).collect();
                    resolver.tell(&self.with_identities(records).await).await?;
                }
                () = self.controller.dns().moved.notified() => {
                    let changes = self.changes(served, serves).await;
                    // A view releases held queries, which may ask for the container's own name.
                    resolver.tell(&self.with_identities(queued(more)).await).await?;
                    resolver.tell(&changes).await?;
                }
                () = becomes_true(&mut whole), if !is_whole => {
                    resolver.tell(&[Update::SyncEnd]).await?;
                    is_whole = true;
                }
                report = resolver.report() => self.controller.dns().note(report?),
            }
        }
    }

    /// Prepends the container id of each DNS record.
    async fn with_identities(&self, records: Vec<Update>) -> Vec<Update> {
        if records.is_empty() {
            return Vec::new();
        }
        let updates = self.controller.core(move |core, _| {
            let ids = core.node().map(|node| identities(node, &records)).unwrap_or_default();
            ids.into_iter().chain(records).collect()
        });
        unless_stopping(updates).await
    }

    /// What changed of the sandboxes since it was told.
    async fn changes(&self, served: &mut Served, serves: Serves) -> Vec<Update> {
        let now = self.sandboxes(serves).await;
        let mut changes = Vec::new();
        if served.services != now.services {
            changes.extend(now.services.clone().map(Update::Services));
        }
        if served.host != now.host {
            changes.extend(now.host.clone().map(Update::Host));
        }
        for (set, names) in &now.others {
            if served.others.get(set) != Some(names) {
                changes.push(Update::EngineNames { set: set.clone(), names: names.clone() });
            }
        }
        for (path, sandbox) in &now.sandboxes {
            if served.sandboxes.get(path) != Some(sandbox) {
                let (sandbox, view) = sandbox.clone();
                changes.push(Update::View(sandbox, view));
            }
        }
        for path in served.sandboxes.keys().filter(|path| !now.sandboxes.contains_key(*path)) {
            self.controller.dns().forget(path);
            changes.push(Update::SandboxRemoved(path.clone()));
        }
        *served = now;
        changes
    }

    /// What is to be done for this host's own programs.
    async fn host_names(&self) -> Host {
        let config::Names { listen, servers } = self.controller.settings().names.clone();
        let networks = self.controller.core(|core, _| {
            let Some(node) = core.node() else { return Vec::new() };
            let attached = node.db().own_attachments().into_iter();
            let of = |network| {
                let name = &node.db().definition(network)?.name;
                // The first name is the one that an address is said to have.
                let names = [format!("{name}.{DOMAIN}"), name.clone()];
                Some(names.map(|name| InNetwork { network, name }))
            };
            attached.filter_map(of).flatten().collect::<Vec<InNetwork>>()
        });
        let networks = if listen.is_some() { unless_stopping(networks).await } else { Vec::new() };
        Host { listen, networks, servers }
    }

    /// The services of all networks that this node takes part in.
    async fn own_services(&self) -> Vec<weft_names::Served> {
        let services =
            self.controller.core(|core, _| {
                let services = core.node().map(services::here).unwrap_or_default().into_iter();
                let served = services.map(|Service { network, name, addresses }| {
                    weft_names::Served { network, name: name.name, addresses }
                });
                served.collect()
            });
        unless_stopping(services).await
    }

    /// The sandboxes that endpoints are in, with all their networks.
    async fn sandboxes(&self, serves: Serves) -> Served {
        let joined = self.controller.core(move |core, _| {
            let Some(node) = core.node() else { return Vec::new() };
            let joined = node.endpoints().all().filter_map(|one| Joined::of(node, one, serves));
            joined.collect::<Vec<Joined>>()
        });
        let joined = unless_stopping(joined).await;
        let (host, services) = (Some(self.host_names().await), Some(self.own_services().await));
        let containers = self.controller.dns().containers();
        let sandboxes = views::build(joined, &containers);
        let sets: BTreeSet<_> = sandboxes.values().flat_map(|(one, _)| &one.others).collect();
        let others = sets.into_iter().map(|set| (set.clone(), containers.names(set))).collect();
        Served { host, services, sandboxes, others }
    }
}

/// Takes the records that are already in the queue.
fn queued(records: &mut mpsc::Receiver<Update>) -> Vec<Update> {
    (0..records.len()).map_while(|_| records.try_recv().ok()).collect()
}

fn identities(node: &Node, records: &[Update]) -> Vec<Update> {
    // Entries of unreachable nodes are only found by listing the table.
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

/// Waits for what the core answers. One that stops answers nothing, which is not to say that there
/// is nothing: the resolver goes on with what it was told.
async fn unless_stopping<T>(answer: impl Future<Output = Answer<T>>) -> T {
    match answer.await {
        Ok(answer) => answer,
        Err(_) => std::future::pending().await,
    }
}

async fn becomes_true(told: &mut watch::Receiver<bool>) {
    if told.wait_for(|told| *told).await.is_err() {
        std::future::pending().await
    }
}

/// What the resolver was told beside the names.
#[derive(Debug, Default)]
struct Served {
    /// Nothing is none of these, and not that there are none: an earlier resolver may know some.
    host: Option<Host>,
    services: Option<Vec<weft_names::Served>>,
    sandboxes: BTreeMap<String, (Sandbox, View)>,
    others: BTreeMap<String, BTreeSet<String>>,
}
