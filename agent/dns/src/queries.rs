//! Decides who answers a container's DNS query: this resolver, Docker's embedded DNS server, or the
//! host's name servers.

mod bridges;

use std::io;
use std::net::{IpAddr, SocketAddr};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use tokio::time::{Instant, timeout, timeout_at};
use weft_datapath::kernel::namespace::Namespace;
use weft_names::{Directory, Inspection, TASKS, Transport, View, Withheld};

use super::egress::passes;
use super::socket_pool::{Route, SocketPool};
use super::sockets::{self, DNS, SERVER};
use super::{Shared, engine_lookup, name_servers, upstream};

/// How long DNS queries wait for the Docker Engine to report a container's networks. This time plus
/// `PROBE_TIMEOUT` is below the 5 s after which glibc and musl time out.
const HOLD_MAX: Duration = Duration::from_secs(3);
/// How long Docker's embedded DNS server may take to resolve the name of a local container.
const PROBE_TIMEOUT: Duration = Duration::from_secs(1);

type BuildProbe = fn(&Directory, &[u8], &View) -> Option<Vec<u8>>;

/// Resolves the queries of one namespace.
pub(super) struct Queries {
    shared: Arc<Shared>,
    namespace: Arc<Namespace>,
    pool: SocketPool,
    /// Whether the namespace has the engine's DNS server.
    has_engine: bool,
    /// Whether Docker attached the container to its Weft network, so that the resolver also knows
    /// the container's other Docker networks. False for a container attached only manually.
    is_engine_endpoint: bool,
    /// The deadline until which queries wait for Docker to report the container's networks. All
    /// queries share it, so that a report that never arrives delays the container only once.
    hold_until: Mutex<Option<Instant>>,
}

impl Queries {
    pub(super) async fn new(
        shared: Arc<Shared>,
        namespace: Arc<Namespace>,
        is_engine_endpoint: bool,
    ) -> Self {
        let has_engine = is_engine_endpoint || sockets::connect(&namespace).await.is_ok();
        let pool = SocketPool::new(namespace.clone());
        shared.lookups.iter().for_each(|counter| counter.restart(namespace.inode()));
        Self {
            shared,
            namespace,
            pool,
            has_engine,
            is_engine_endpoint,
            hold_until: Mutex::default(),
        }
    }

    /// Answers a query from the resolver's own records. Returns `None` if the query must be
    /// forwarded, or must wait for Docker to report the container's networks.
    pub(super) fn answer_now(&self, query: &[u8], transport: Transport) -> Option<Vec<u8>> {
        if self.is_pending() || self.needs_probe(query) {
            None
        } else {
            self.answer(query, transport)
        }
    }

    /// Counts the outcome of a query. `took` is `None` for an immediate answer.
    pub(super) fn count(&self, query: &[u8], response: Option<&[u8]>, took: Option<Duration>) {
        if let Some(counter) = &self.shared.lookups {
            counter.add(self.namespace.inode(), query, response, took);
        }
    }

    /// Answers a query, waiting or forwarding it if needed. Returns `None` if the query is
    /// malformed, or if Docker's embedded DNS server is down.
    pub(super) async fn resolve(&self, query: &[u8], transport: Transport) -> Option<Vec<u8>> {
        let is_unsure = !self.wait_for_inspection().await || self.needs_probe(query);
        let is_engines = is_unsure && self.engine_precedes(query).await;
        if !is_engines && let Some(answer) = self.answer(query, transport) {
            return Some(answer);
        }
        let withheld =
            self.shared.view(self.namespace.inode(), |all, view| all.withheld(query, view))?;
        if let Some(withheld) = withheld {
            return Some(self.resolve_withheld(withheld, query, transport).await);
        }
        let is_internal = self.shared.view(self.namespace.inode(), |_, view| view.is_internal)?;
        let is_denied = is_internal
            && self.is_engine_endpoint
            && !self.engine_knows(query, Directory::alias_probe).await;
        if !self.has_engine {
            if let Some(response) = self.ask_bridges(query, transport).await {
                return Some(response);
            }
            let Ok(servers) = self.shared.servers() else { return weft_names::fail(query) };
            self.forward(&servers, query, transport).await
        } else if is_denied {
            // A container with only internal networks must not resolve outside names. Deny the
            // query here, because older Docker Engines would forward it to a name server on the
            // host's loopback interface.
            weft_names::deny(query)
        } else if self.is_engine_endpoint && !is_engines && !is_internal {
            self.filter_for_engine(query, transport).await
        } else {
            self.forward_to_engine(query, transport).await
        }
    }

    /// Lets the engine answer only from the networks of other drivers.
    async fn resolve_withheld(
        &self,
        withheld: Withheld,
        query: &[u8],
        transport: Transport,
    ) -> Vec<u8> {
        for (probe, alternative) in withheld.alternatives.iter().filter(|_| self.has_engine) {
            let Some(found) = self.engine_records(Some(probe.clone())).await else {
                return weft_names::fail(query).unwrap_or_default();
            };
            if withheld.accepts(&found)
                && let Ok(response) = self.ask_engine(alternative, transport).await
                // The container may have exited since the probe.
                && weft_names::addresses(&response)
                    .is_none_or(|found| found.is_empty() || withheld.accepts(&found))
                && let Some(response) = weft_names::unqualify(&response, query)
            {
                return response;
            }
        }
        withheld.response
    }

    async fn forward(
        &self,
        servers: &[SocketAddr],
        query: &[u8],
        transport: Transport,
    ) -> Option<Vec<u8>> {
        let route = |server| self.route(server, query, transport);
        upstream::forward(&self.pool, servers, route, query, transport).await
    }

    /// Selects the route to a name server, and counts the query. Returns `None` if it is denied.
    fn route(&self, server: IpAddr, query: &[u8], transport: Transport) -> Option<Route> {
        let inode = self.namespace.inode();
        let (is_internal, is_container) = self.shared.view(inode, |_, view| {
            let mut subnets = view.networks.iter().flat_map(|network| &network.subnets);
            (view.is_internal, subnets.any(|subnet| subnet.contains(server)))
        })?;
        let flows = self.shared.evaluate(inode, server, transport);
        // With only internal networks, the query succeeds only if another CNI plugin has given the
        // container a route. A query to another container is left to the data path's filter.
        if is_internal || is_container && !flows.is_empty() {
            // In the container, a loopback address may reach this resolver itself.
            return (!server.is_loopback()).then_some(Route::Container);
        }
        self.shared.queries.add(&flows, query);
        passes(&flows).then_some(Route::Host)
    }

    /// Passes a query to the engine, unless the engine might forward it from the host's namespace
    /// to a denied server. The resolver then queries the allowed servers itself.
    async fn filter_for_engine(&self, query: &[u8], transport: Transport) -> Option<Vec<u8>> {
        let (shared, inode) = (&self.shared, self.namespace.inode());
        if shared.is_filtered(inode)
            && !shared
                .view(inode, |all, view| view.has_own_servers || all.is_for_engine(query, view))?
        {
            let Ok(servers) = name_servers::of_engine() else {
                // The engine's servers are unknown, and a policy may deny them.
                if !self.engine_knows(query, Directory::engine_probe).await {
                    return weft_names::fail(query);
                }
                return self.forward_to_engine(query, transport).await;
            };
            let flows: Vec<_> =
                servers.iter().map(|one| shared.evaluate(inode, one.ip(), transport)).collect();
            if flows.iter().all(|flows| passes(flows)) {
                shared.queries.add(flows.first().map_or(&[], Vec::as_slice), query);
            } else if !self.engine_knows(query, Directory::engine_probe).await {
                return self.forward(&servers, query, transport).await;
            }
        }
        self.forward_to_engine(query, transport).await
    }

    fn answer(&self, query: &[u8], transport: Transport) -> Option<Vec<u8>> {
        self.shared.view(self.namespace.inode(), |directory, view| {
            directory.answer_in(query, view, transport, self.shared.shuffle_seed())
        })?
    }

    fn needs_probe(&self, query: &[u8]) -> bool {
        self.shared.view(self.namespace.inode(), |all, view| all.needs_probe(query, view))
            == Some(true)
    }

    fn hold_until(&self) -> MutexGuard<'_, Option<Instant>> {
        self.hold_until.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn is_pending(&self) -> bool {
        let inspection = self.shared.view(self.namespace.inode(), |_, view| view.inspection);
        let is_pending = inspection == Some(Inspection::Pending);
        if !is_pending {
            *self.hold_until() = None;
        }
        is_pending
    }

    /// Waits until the Docker Engine has reported the container's networks. Returns false on
    /// timeout.
    async fn wait_for_inspection(&self) -> bool {
        let mut changes = self.shared.views_changed.subscribe();
        while self.is_pending() {
            let deadline = *self.hold_until().get_or_insert_with(|| Instant::now() + HOLD_MAX);
            if !matches!(timeout_at(deadline, changes.changed()).await, Ok(Ok(()))) {
                return false;
            }
        }
        true
    }

    /// Returns whether Docker's own answer to the query takes precedence over Weft's.
    ///
    /// It does if Docker's embedded DNS server finds the name in a network that the container
    /// searches before the Weft network with that name. The check uses DNS instead of Docker's API,
    /// because a starting engine serves DNS to its restarted containers long before it serves its
    /// API.
    async fn engine_precedes(&self, query: &[u8]) -> bool {
        let probe = self.shared.view(self.namespace.inode(), |all, view| all.probe(query, view));
        let Some((probe, later)) = probe.flatten() else { return false };
        let found = self.engine_records(Some(probe)).await.unwrap_or_default();
        found.first().is_some_and(|address| !later.iter().any(|subnet| subnet.contains(*address)))
    }

    /// Returns whether the engine has a record for the query that `build` returns.
    async fn engine_knows(&self, query: &[u8], build: BuildProbe) -> bool {
        let probe = self.shared.view(self.namespace.inode(), |all, view| build(all, query, view));
        self.engine_records(probe.flatten()).await.is_some_and(|found| !found.is_empty())
    }

    /// Sends a query that the engine cannot forward. `None` if there is no query or no response.
    async fn engine_records(&self, probe: Option<Vec<u8>>) -> Option<Vec<IpAddr>> {
        let probe = probe.filter(|_| self.has_engine)?;
        let socket = self.pool.connect_to_engine().ok()?;
        timeout(PROBE_TIMEOUT, engine_lookup::lookup(&socket, &probe)).await.ok()?.ok()
    }

    /// Returns whether the engine has answered with its record of a removed alias (ADR 52).
    async fn is_removed_alias(&self, query: &[u8], response: &[u8]) -> bool {
        let inode = self.namespace.inode();
        let name =
            self.shared.view(inode, |all, view| all.unpublished_alias(query, response, view));
        let Some(name) = name.flatten() else { return false };
        let [own, tasks] = ["", TASKS].map(|prefix| weft_names::ask(0, &format!("{prefix}{name}")));
        // An external name can have a virtual IP too, and a new alias has tasks.
        self.engine_records(own).await.is_some_and(|found| !found.is_empty())
            && self.engine_records(tasks).await.is_some_and(|found| found.is_empty())
    }

    async fn forward_to_engine(&self, query: &[u8], transport: Transport) -> Option<Vec<u8>> {
        let qualified =
            self.shared.view(self.namespace.inode(), |all, view| all.qualify(query, view))?;
        if let Some(qualified) = qualified
            && let Ok(response) = self.ask_engine(&qualified, transport).await
            && let Some(response) = weft_names::unqualify(&response, query)
        {
            return Some(response);
        }
        let response = self.ask_engine(query, transport).await.ok()?;
        if !self.is_removed_alias(query, &response).await {
            return Some(response);
        }
        // The alias may have hidden an external name, which the engine would not forward.
        let uses_host = |_: &Directory, view: &View| !view.is_internal && !view.has_own_servers;
        let uses_host = self.shared.view(self.namespace.inode(), uses_host)?;
        let servers = if uses_host { name_servers::of_engine().ok()? } else { Vec::new() };
        self.forward(&servers, query, transport).await
    }

    async fn ask_engine(&self, query: &[u8], transport: Transport) -> io::Result<Vec<u8>> {
        upstream::exchange(&self.pool, (SERVER, DNS).into(), Route::Engine, query, transport).await
    }
}

#[cfg(test)]
mod tests {
    use std::pin::pin;

    use futures_util::FutureExt;
    use weft_names::{Sandbox, Update, Upstream};

    use super::*;

    const PATH: &str = "/run/docker/netns/web";

    fn report(inspection: Inspection) -> Update {
        let sandbox = Sandbox {
            path: PATH.to_owned(),
            id: String::new(),
            behind: Upstream::Engine,
            networks: Vec::new(),
            others: Vec::new(),
            engine_told: inspection == Inspection::Done,
            netns: None,
        };
        let mut view = View::default();
        view.inspection = inspection;
        Update::View(sandbox, view)
    }

    #[tokio::test]
    async fn held_query_continues_as_soon_as_the_engine_reports_the_container() {
        let shared = Arc::new(Shared::default());
        let namespace = Arc::new(Namespace::current().unwrap());
        shared.places().insert(namespace.inode(), [(PATH.to_owned(), 1)].into());
        shared.apply_update(report(Inspection::Pending));
        let queries = Queries::new(shared.clone(), namespace, true).await;
        let mut held = pin!(queries.wait_for_inspection());
        assert_eq!(held.as_mut().now_or_never(), None);
        shared.apply_update(report(Inspection::Done));
        assert_eq!(held.now_or_never(), Some(true));
    }
}
