//! Keeps a container's multicast and broadcast in its Weft network, if its default route would send
//! them through `docker_gwbridge` (ADR 97).
//!
//! A socket joins a group on the interface that the routes select at that moment, so the routes
//! must exist before the container's process starts.

use std::net::IpAddr;
use std::sync::Mutex;
use std::time::Duration;

use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use tokio::sync::{Notify, watch};
use tokio::time::{Instant, sleep, timeout};
use weft_agent_client::network_options::wants;
use weft_agent_dns::open_namespace;
use weft_agent_docker::engine::Snapshot;
use weft_api::Definition;
use weft_api::plugin::network::StaticRoute;
use weft_collections::{SharedSort, SortedSet};
use weft_datapath::kernel::address;
use weft_datapath::kernel::connection::Connection;
use weft_datapath::kernel::error::NetlinkError;
use weft_datapath::kernel::multicast_routes::{Links, Routes, initial_prefixes};
use weft_datapath::kernel::namespace::{Namespace, visit};
use weft_datapath::routing::host_paths::gateway_bridge_addresses;
use weft_datapath::watch::Changes;
use weft_node::State;
use weft_node::endpoints::EgressProvider;

use crate::core::CoreHandle;
use crate::runtime::locks::locked;

/// How long the engine may take to start and report a container.
const START_TIMEOUT: Duration = Duration::from_secs(30);
/// How often the agent looks for a namespace that the engine has yet to create.
const NAMESPACE_INTERVAL: Duration = Duration::from_millis(10);
/// How often the agent checks whether the start has ended.
const END_INTERVAL: Duration = Duration::from_millis(100);
/// libnetwork's type of a route without a next hop.
const CONNECTED: i64 = 1;

/// Maintains the multicast routes of the engine's containers.
#[derive(Debug)]
pub(super) struct MulticastRoutes {
    core: CoreHandle,
    /// The joins that [`Self::run`] has yet to follow.
    joins: Mutex<Vec<Join>>,
    wake: Notify,
    /// Keeps an outdated decision from overwriting a newer one.
    updating: tokio::sync::Mutex<()>,
}

#[derive(Debug)]
struct Join {
    sandbox: String,
    engine_endpoint: String,
}

/// A sandbox's endpoint in a network that is not internal.
struct Candidate {
    network: String,
    is_multicast: bool,
    egress: EgressProvider,
    addresses: Vec<IpAddr>,
}

impl MulticastRoutes {
    pub(super) fn new(core: CoreHandle) -> Self {
        let (joins, wake, updating) = Default::default();
        Self { core, joins, wake, updating }
    }

    /// Starts to follow a sandbox's routes after an endpoint has joined a network that is not
    /// internal. Returns the routes that the engine must add.
    pub(super) async fn handle_join(
        &self,
        sandbox: &str,
        engine_endpoint: &str,
    ) -> Vec<StaticRoute> {
        let join =
            Join { sandbox: sandbox.to_owned(), engine_endpoint: engine_endpoint.to_owned() };
        locked(&self.joins).push(join);
        self.wake.notify_one();
        // Engines before version 28 create the namespace later, and then make no further call. A
        // second endpoint with the same routes would fail the container's start.
        let is_first = matches!(&self.candidates(sandbox).await[..], [only]
            if only.egress == EgressProvider::Engine && only.addresses.iter().any(IpAddr::is_ipv4));
        if !is_first || !matches!(open_namespace(sandbox), Ok(None)) {
            return Vec::new();
        }
        let route = |destination| StaticRoute {
            destination,
            route_type: CONNECTED,
            next_hop: String::new(),
        };
        initial_prefixes().iter().map(ToString::to_string).map(route).collect()
    }

    /// Updates a sandbox's routes, if its namespace exists.
    pub(super) async fn update(&self, sandbox: &str) {
        let updated = match open_namespace(sandbox) {
            Ok(Some(namespace)) => self.update_in(sandbox, &namespace).await,
            opened => opened.map(drop),
        };
        if let Err(error) = updated {
            tracing::warn!(sandbox, %error, "cannot update a container's multicast routes");
        }
    }

    async fn update_in(&self, sandbox: &str, namespace: &Namespace) -> Result<(), NetlinkError> {
        let _updating = self.updating.lock().await;
        let connection = &mut Connection::open(namespace).await?;
        let routes = Routes::read(connection).await?;
        // The engine is still adding interfaces, or only internal networks are left.
        let Some(gateway) = routes.gateway() else { return Ok(()) };
        let bridge = gateway_bridge_addresses().await?;
        let mut links = Links::default();
        if bridge.iter().any(|own| Some(own.ip()) == gateway) {
            let present = address::list(connection).await?;
            let link_of = |ip: IpAddr| Some(present.iter().find(|it| it.1.ip() == ip)?.0);
            for ip in self.candidates(sandbox).await.into_iter().flat_map(|it| it.addresses) {
                let link = if ip.is_ipv4() { &mut links.ipv4 } else { &mut links.ipv6 };
                *link = link.or(link_of(ip));
            }
        }
        routes.select(connection, links).await
    }

    async fn candidates(&self, sandbox: &str) -> Vec<Candidate> {
        let sandbox = sandbox.to_owned();
        // A node outside a cluster has no endpoints.
        self.core.read(move |state| candidates(state, &sandbox)).await.unwrap_or_default()
    }

    /// Follows the joins, and the containers whose networks change. Never returns.
    pub(super) async fn run(&self, mut snapshots: watch::Receiver<Snapshot>) {
        let (reports, mut starts) = (snapshots.clone(), FuturesUnordered::new());
        let follow_joins = async {
            loop {
                let joins = std::mem::take(&mut *locked(&self.joins));
                starts.extend(joins.into_iter().map(|join| self.follow(join, &reports)));
                tokio::select! {
                    () = self.wake.notified() => {}
                    Some(()) = starts.next() => {}
                }
            }
        };
        let follow_networks = async {
            let mut earlier = snapshots.borrow_and_update().containers.clone();
            while snapshots.changed().await.is_ok() {
                let containers = snapshots.borrow_and_update().containers.clone();
                let endpoints = containers.reconnected_since(&earlier);
                earlier = containers;
                for sandbox in self.sandboxes_of(endpoints).await {
                    self.update(&sandbox).await;
                }
            }
        };
        tokio::join!(follow_joins, follow_networks);
    }

    async fn sandboxes_of(&self, engine_endpoints: Vec<String>) -> SortedSet<String> {
        if engine_endpoints.is_empty() {
            return SortedSet::new();
        }
        let found = self.core.read_endpoints(move |all| {
            let endpoints = engine_endpoints.iter().filter_map(|id| all.of_engine(id));
            endpoints.filter_map(|it| Some(it.sandbox.as_ref()?.key.clone())).collect()
        });
        found.await.unwrap_or_default()
    }

    /// Updates the routes after each change, until the engine has reported the container. The
    /// engine does not call the plugin when another driver's network takes the default route.
    async fn follow(&self, join: Join, reports: &watch::Receiver<Snapshot>) {
        let (sandbox, deadline) = (&join.sandbox, Instant::now() + START_TIMEOUT);
        let is_absent = || matches!(open_namespace(sandbox), Ok(None));
        let is_over = || {
            Instant::now() > deadline || reports.borrow().containers.contains(&join.engine_endpoint)
        };
        while is_absent() && !is_over() {
            sleep(NAMESPACE_INTERVAL).await;
        }
        // The socket keeps the namespace alive, so the loop ends if the container exits.
        let mut changes = subscribe(sandbox).unwrap_or_else(|error| {
            tracing::warn!(sandbox, %error, "cannot watch a container's routes; polling instead");
            None
        });
        self.update(sandbox).await;
        while !is_over() && !is_absent() {
            if let Some(changes) = &mut changes {
                if timeout(END_INTERVAL, changes.next()).await.is_err() {
                    continue;
                }
            } else {
                sleep(END_INTERVAL).await;
            }
            self.update(sandbox).await;
        }
        self.update(sandbox).await;
    }
}

/// Returns `None` if the namespace does not exist.
fn subscribe(sandbox: &str) -> Result<Option<Changes>, NetlinkError> {
    let Some(namespace) = open_namespace(sandbox)? else { return Ok(None) };
    let runtime = tokio::runtime::Handle::current();
    let listen = || {
        // `visit` may run this closure on another thread.
        let _runtime = runtime.enter();
        Changes::listen()
    };
    visit(&namespace, listen)?.map(Some)
}

/// Lists a sandbox's candidates. Networks with `--multicast` come first, and then the name decides,
/// as it does for the default route among Docker's bridges.
fn candidates(state: &State, sandbox: &str) -> Vec<Candidate> {
    let endpoints = state.endpoints();
    let all = endpoints.in_sandbox(sandbox).filter_map(|(endpoint, _)| {
        let network = state.definition(endpoint.network).filter(|it| !it.internal)?;
        Some(Candidate {
            network: network.name.clone(),
            is_multicast: wants(&network.options, Definition::MULTICAST),
            egress: endpoints.hold(&endpoint.engine.as_ref()?.engine_network)?.way_out,
            addresses: endpoint.addresses().map(|address| address.ip()).collect(),
        })
    });
    let mut all: Vec<_> = all.collect();
    all.shared_sort_by(|a, b| (!a.is_multicast, &a.network).cmp(&(!b.is_multicast, &b.network)));
    all
}
