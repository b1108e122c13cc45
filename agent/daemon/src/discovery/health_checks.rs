//! Health checks of this host's service backends. A backend is a container that has the service's
//! name and accepts connections on its port. The results are replicated to all nodes.

use std::collections::BTreeSet;
use std::io;
use std::net::{IpAddr, SocketAddr, TcpStream};
use std::sync::Arc;
use std::time::Duration;

use futures_util::StreamExt;
use tokio_util::sync::CancellationToken;
use weft_api::EndpointId;
use weft_node::endpoints::Endpoint;
use weft_node::services::{self, Service};
use weft_node::{Node, SERVES_MAX};
use weft_overlay::netlink::namespace::run_in;

use crate::control::Answer;
use crate::controller::Controller;

/// How often it is looked who is well.
const LOOK_EVERY: Duration = Duration::from_millis(500);
/// How long a container may take to take a connection from itself.
const PATIENCE: Duration = Duration::from_millis(250);
/// Connections that are tried at the same time.
const AT_ONCE: usize = 16;

/// What the last look found.
#[derive(Debug, Default)]
struct Known {
    services: Vec<Service>,
    /// Those that did not say whether they take connections. Who is busy may be so once.
    silent: BTreeSet<EndpointId>,
}

/// A container that a service is about.
#[derive(Debug, Clone)]
struct Candidate {
    endpoint: EndpointId,
    engine_endpoint: Option<String>,
    /// The path of its namespace.
    sandbox: String,
    addresses: Vec<IpAddr>,
    /// Each service's addresses, and the port that says whether it is well.
    services: Vec<(Vec<IpAddr>, Option<u16>)>,
    /// What the members were told.
    told: Vec<IpAddr>,
}

/// Checks this host's service backends, and publishes the healthy ones.
#[derive(Debug)]
pub(crate) struct HealthChecker {
    controller: Arc<Controller>,
}

impl HealthChecker {
    pub(crate) const fn new(controller: Arc<Controller>) -> Self {
        Self { controller }
    }

    /// Tells the members who gets connections, until `stop`.
    pub(crate) async fn run(&self, stop: CancellationToken) {
        let mut known = Known::default();
        loop {
            // Without a cluster there are no services.
            if let Err(error) = self.look_at_backends(&mut known).await {
                tracing::trace!(%error, "nobody gets connections of services");
            }
            tokio::select! {
                () = stop.cancelled() => return,
                () = tokio::time::sleep(LOOK_EVERY) => {}
            }
        }
    }

    async fn look_at_backends(&self, known: &mut Known) -> Answer<()> {
        let look = |node: &mut Node, _| {
            let services = services::here(node);
            (candidates(node, &services), services)
        };
        let (candidates, services) = self.controller.node(look).await?;
        if known.services != services {
            known.services = services;
            // Their names mean others now.
            self.controller.dns().moved.notify_one();
        }
        let ours = {
            let containers = self.controller.dns().containers();
            // What the engine has not told of yet stays as it is. Tasks of a Swarm are its to tell.
            let is_ours = |one: &Candidate| {
                one.engine_endpoint.as_ref().is_none_or(|id| containers.is_own(id))
            };
            let mut ours: Vec<Candidate> = candidates.into_iter().filter(is_ours).collect();
            for one in &mut ours {
                // The port check cannot see this: the kernel accepts for a paused process.
                if one.engine_endpoint.as_ref().is_some_and(|id| containers.is_unhealthy(id)) {
                    one.services.clear();
                }
            }
            ours
        };
        let silent = &known.silent;
        let looked_at = futures_util::stream::iter(ours)
            .map(async |candidate| (candidate.served(silent).await, candidate))
            .buffer_unordered(AT_ONCE)
            .collect::<Vec<_>>();
        let mut silent = BTreeSet::new();
        for ((serves, is_silent), candidate) in looked_at.await {
            silent.extend(is_silent.then_some(candidate.endpoint));
            if serves != candidate.told {
                self.controller.serve(candidate.endpoint, serves).await?;
            }
        }
        known.silent = silent;
        Ok(())
    }
}

fn candidates(node: &Node, services: &[Service]) -> Vec<Candidate> {
    let candidate = |endpoint: &Endpoint| {
        let sandbox = endpoint.sandbox.as_ref()?;
        let names = endpoint.hostnames();
        let is_of = |service: &&Service| {
            service.network == endpoint.network
                && names.iter().any(|name| name.eq_ignore_ascii_case(&service.name.name))
        };
        let its = services.iter().filter(is_of);
        let its: Vec<_> = its.map(|one| (one.addresses.clone(), one.name.port)).collect();
        let is_about = !its.is_empty() || !sandbox.serves.is_empty();
        is_about.then(|| Candidate {
            endpoint: endpoint.id,
            engine_endpoint: endpoint.engine.as_ref().map(|engine| engine.engine_endpoint.clone()),
            sandbox: sandbox.key.clone(),
            addresses: endpoint.addresses().map(|address| address.ip()).collect(),
            services: its,
            told: sandbox.serves.clone(),
        })
    };
    node.endpoints().all().filter_map(candidate).collect()
}

impl Candidate {
    /// The addresses whose connections it is to get, and whether it did not say if it takes any.
    async fn served(&self, silent: &BTreeSet<EndpointId>) -> (Vec<IpAddr>, bool) {
        let (mut serves, mut is_silent) = (Vec::new(), false);
        for (addresses, port) in &self.services {
            // A server may listen for one version of IP alone.
            for address in addresses {
                let is_well = match port {
                    Some(port) => self.takes_connections(*port, address.is_ipv4()).await,
                    None => Some(true),
                };
                is_silent |= is_well.is_none();
                let was_well = self.told.contains(address);
                if is_well.unwrap_or(was_well && !silent.contains(&self.endpoint)) {
                    serves.push(*address);
                }
            }
        }
        serves.truncate(SERVES_MAX);
        (serves, is_silent)
    }

    /// Whether it takes connections at a port, by one version of IP; none where it does not say.
    async fn takes_connections(&self, port: u16, by_ipv4: bool) -> Option<bool> {
        let Some(address) = self.addresses.iter().copied().find(|ip| ip.is_ipv4() == by_ipv4)
        else {
            return Some(false);
        };
        let sandbox = self.sandbox.clone();
        let connect = move || {
            let namespace = weft_agent_dns::namespace(&sandbox)?;
            let connect = || TcpStream::connect_timeout(&SocketAddr::new(address, port), PATIENCE);
            run_in(&namespace, connect).ok()
        };
        match tokio::task::spawn_blocking(connect).await.ok()?? {
            Ok(_) => Some(true),
            Err(error) if error.kind() == io::ErrorKind::ConnectionRefused => Some(false),
            Err(_) => None,
        }
    }
}
