//! Health checks of this host's service backends. A backend is a container that has the service's
//! name and accepts connections on its port. The results are replicated to all nodes, together with
//! the faults that the engine shows.

use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use futures_util::StreamExt;
use weft_agent_diagnostics::doctor::endpoints::{HealthCheckError, health_check_errors};
use weft_agent_docker::engine::{Containers, Outage};
use weft_api::{EndpointId, NetworkId, NodeId};
use weft_collections::{SharedSort, SortedMap};
use weft_names::Project;
use weft_node::Observation;
use weft_node::State;
use weft_node::access::declarations::health_check_ports;
use weft_node::access::stopping;
use weft_node::backend_reports::{Fault, Report};
use weft_node::catalog::{Catalog, Network};
use weft_node::endpoints::Endpoint;
use weft_node::services::scoped::{Scope, ScopedService};
use weft_node::{Node, SERVES_MAX, projects};

use super::Services;
use super::port_checks::{Health, PortChecker};
use crate::control::Answer;
use crate::core::{CoreHandle, Revision};
use crate::engine::EngineState;

/// Interval between health checks.
const CHECK_INTERVAL: Duration = Duration::from_millis(500);
/// Maximum number of concurrent health checks.
const CONCURRENT_CHECKS: usize = 16;

/// For each container whose labels set its health check: the service and the port.
type LabelledPorts = SortedMap<EndpointId, (String, Option<u16>)>;

/// The results of the previous round of checks.
#[derive(Debug, Default)]
struct LastRound {
    /// The core's revision at which `catalog` and `candidates` were read.
    revision: Option<Revision>,
    catalog: Catalog,
    ports: LabelledPorts,
    /// The backends that this agent has marked as stopping.
    stopping: Option<BTreeSet<EndpointId>>,
    endpoints: EndpointChanges,
    candidates: SortedMap<EndpointId, Arc<Candidate>>,
    /// Backends whose check was inconclusive. One such check is tolerated, because a backend may be
    /// busy.
    inconclusive: BTreeSet<EndpointId>,
    checkers: SortedMap<EndpointId, PortChecker>,
    /// Backends whose check had an error. One round is tolerated, because the container may have
    /// just exited.
    with_error: BTreeSet<EndpointId>,
}

/// A container that may be a service's backend.
#[derive(Debug, Clone)]
struct Candidate {
    endpoint: EndpointId,
    /// The container's name, for messages.
    name: String,
    engine_endpoint: Option<String>,
    network: NetworkId,
    /// The container's DNS names, in lower case.
    names: BTreeSet<String>,
    project: Option<Project>,
    /// The path of the container's namespace.
    sandbox: String,
    addresses: Vec<IpAddr>,
    /// Each service's virtual addresses and health check port.
    services: Vec<(Vec<IpAddr>, Option<u16>)>,
    /// The virtual addresses for which the container is currently published as a backend.
    published: Vec<IpAddr>,
    /// The published report.
    report: Report,
    /// The Swarm tracks a task's health, so only its faults are reported.
    is_task: bool,
    /// Some service has a health check port, or `published` differs from the services' addresses.
    needs_check: bool,
}

/// Checks this host's service backends, and publishes the healthy ones.
#[derive(Debug)]
pub(crate) struct HealthChecker {
    pub(crate) core: CoreHandle,
    pub(crate) engine: EngineState,
    pub(crate) services: Arc<Services>,
    /// The setting `health_connect_interval_ms`.
    pub(crate) connect_interval: Duration,
}

impl HealthChecker {
    /// Checks the backends and publishes the healthy ones.
    pub(crate) async fn run(self: Arc<Self>) {
        let mut known = LastRound::default();
        loop {
            let containers = self.engine.containers();
            if let Err(error) = self.check_backends(&mut known).await {
                tracing::trace!(%error, "health checks skipped");
            }
            tokio::select! {
                () = tokio::time::sleep(CHECK_INTERVAL) => {}
                () = self.engine.stop_signal(&containers) => {}
            }
            let is_idle = |it: &Arc<Candidate>| {
                it.services.is_empty() && it.published.is_empty() && it.report == Report::default()
            };
            if known.candidates.values().all(is_idle) {
                known.checkers.clear();
                drop(self.core.changed_since(known.revision).await);
            }
        }
    }

    async fn check_backends(&self, known: &mut LastRound) -> Answer<()> {
        // The checkers that this round does not use release their namespaces.
        let mut checkers = std::mem::take(&mut known.checkers);
        // The endpoints get their projects before the engine's report is published, so this order
        // gives each reported container its project.
        let (containers, outage) = (self.engine.containers(), self.engine.outage());
        self.read_changes(known).await?;
        let draining = self.draining(known).await?;
        let ids: BTreeSet<_> = draining.keys().copied().collect();
        if !known.candidates.is_empty() && known.stopping.as_ref() != Some(&ids) {
            known.stopping = Some(ids.clone());
            self.core.observe(Observation::Stopping(ids)).await?;
        }
        let (mut ours, mut updates) = (Vec::new(), Vec::new());
        for one in known.candidates.values() {
            let fault = one.fault(&containers, outage);
            let is_own = one.engine_endpoint.as_ref().is_none_or(|id| containers.is_own(id));
            match fault {
                // Tasks are not checked, and neither are the containers that the engine has not
                // reported yet.
                _ if !is_own => updates.push((one, Report { fault, ..one.report.clone() }, None)),
                // A check would find the accept queue full, although the clients only have to wait.
                Some(Fault::Paused) => {
                    let report = Report { fault, last_resort_for: one.passed().collect() };
                    updates.push((one, report, Some(Vec::new())));
                }
                Some(Fault::DockerUnhealthy) => {
                    updates.push((one, Report { fault, ..Report::default() }, Some(Vec::new())));
                }
                None if !one.needs_check && one.report == Report::default() => {}
                _ => ours.push((
                    checkers.remove(&one.endpoint).unwrap_or_default(),
                    one.clone(),
                    fault,
                )),
            }
        }
        for (candidate, report, serves) in updates {
            self.publish(candidate, report, serves).await?;
        }
        let (inconclusive, interval) = (&known.inconclusive, self.connect_interval);
        let checked = futures_util::stream::iter(ours)
            .map(|(mut checker, candidate, fault)| async move {
                let result = candidate.served(&mut checker, interval, inconclusive).await;
                (result, checker, candidate, fault)
            })
            .buffer_unordered(CONCURRENT_CHECKS)
            .collect::<Vec<_>>();
        let mut inconclusive = BTreeSet::new();
        let (mut with_error, mut lasting_errors) = (BTreeSet::new(), Vec::new());
        for ((mut serves, is_inconclusive), mut checker, candidate, fault) in checked.await {
            if let Some(error) = checker.take_error() {
                with_error.insert(candidate.endpoint);
                if known.with_error.contains(&candidate.endpoint) {
                    lasting_errors.push((candidate.name.clone(), error));
                }
            }
            known.checkers.insert(candidate.endpoint, checker);
            let mut report = Report { fault, ..Report::default() };
            if let Some(kept) = draining.get(&candidate.endpoint) {
                report = Report { fault: Some(Fault::Stopping), last_resort_for: serves.clone() };
                serves.retain(|address| kept.contains(address));
            }
            if is_inconclusive {
                inconclusive.insert(candidate.endpoint);
            }
            self.publish(&candidate, report, Some(serves)).await?;
        }
        known.inconclusive = inconclusive;
        known.with_error = with_error;
        self.report(lasting_errors);
        Ok(())
    }

    /// Publishes a candidate's result if it has changed. With `None`, its virtual IPs stay.
    async fn publish(
        &self,
        of: &Candidate,
        mut report: Report,
        serves: Option<Vec<IpAddr>>,
    ) -> Answer<()> {
        // The node reports a container with more virtual IPs.
        report.last_resort_for.truncate(SERVES_MAX);
        if report == of.report && serves.as_ref().is_none_or(|serves| *serves == of.published) {
            return Ok(());
        }
        let id = of.endpoint;
        self.core.observe(Observation::Health(id, report, serves)).await
    }

    /// Passes the errors to doctor, and logs each new finding.
    fn report(&self, mut errors: Vec<(String, HealthCheckError)>) {
        errors.shared_sort_by(|one, other| one.0.cmp(&other.0));
        let findings = health_check_errors(&errors);
        let earlier = self.services.replace_health_check_findings(findings.clone());
        for finding in findings.iter().filter(|finding| !earlier.contains(finding)) {
            tracing::warn!(cause = finding.detail, "health checks do not run as usual");
        }
    }

    /// Returns the containers that are stopping, each with the virtual IPs that have no other
    /// backends. It stays in `serves` for those.
    async fn draining(&self, known: &LastRound) -> Answer<SortedMap<EndpointId, Vec<IpAddr>>> {
        let stopping: SortedMap<_, _> = {
            let containers = self.engine.containers();
            let stopping = known.candidates.values().filter(|one| {
                !one.services.is_empty()
                    && one.engine_endpoint.as_ref().is_some_and(|id| containers.is_stopping(id))
            });
            stopping.map(|one| (one.endpoint, one.clone())).collect()
        };
        if stopping.is_empty() {
            return Ok(SortedMap::new());
        }
        let read = self.core.read(move |state| {
            let kept = stopping.values().map(|candidate| {
                let all = candidate.services.iter().flat_map(|(addresses, _)| addresses);
                let mut kept: Vec<IpAddr> = all.copied().collect();
                for (id, other) in state.catalog().network(candidate.network).containers() {
                    // Stopping backends on two hosts would otherwise take turns without end.
                    let is_stopping = || {
                        stopping.contains_key(&id)
                            || stopping::contains(state, candidate.network, id)
                    };
                    let shares_service = kept.iter().any(|address| other.serves.contains(address));
                    if shares_service && other.host.has_live_agent() && !is_stopping() {
                        kept.retain(|address| !other.serves.contains(address));
                    }
                }
                (candidate.endpoint, kept)
            });
            kept.collect()
        });
        read.await
    }

    /// Reads the services and the changed candidates, if the core's state has changed since the
    /// last round. Outside a cluster there are none.
    async fn read_changes(&self, known: &mut LastRound) -> Answer<()> {
        let (before, mut endpoints) = (known.revision, std::mem::take(&mut known.endpoints));
        let read = self.core.with_core(move |core, _| {
            let (node, revision) = (core.node(), core.revision());
            let changes = (revision != before).then(|| {
                let catalog = node.map(|node| node.catalog().clone()).unwrap_or_default();
                let ports = core.state().map(health_check_ports).unwrap_or_default();
                (catalog, ports, {
                    let derive = |_: &State, endpoint: &Endpoint| Candidate::of(node?, endpoint);
                    endpoints.read(core.state(), derive)
                })
            });
            (revision, endpoints, changes)
        });
        let changes;
        (known.revision, known.endpoints, changes) = read.await?;
        if let Some((catalog, ports, candidates)) = changes {
            known.update(catalog, ports, candidates);
        }
        Ok(())
    }
}

impl LastRound {
    /// Stores the services and the changed candidates.
    fn update(
        &mut self,
        catalog: Catalog,
        ports: LabelledPorts,
        candidates: Vec<Change<Candidate>>,
    ) {
        let mut changed = BTreeSet::new();
        for id in catalog.changed_networks(&self.catalog) {
            let (old, new) = (self.catalog.network(id), catalog.network(id));
            changed.extend(new.changed_services(&old).into_iter().map(|(name, _)| name.to_owned()));
            if old.singles() != new.singles() {
                changed.extend(old.singles().iter().chain(new.singles()).map(|it| it.name.clone()));
            }
        }
        for (id, one) in &mut self.candidates {
            if self.ports.get(id) != ports.get(id) || !one.names.is_disjoint(&changed) {
                let network = catalog.network(one.network);
                Arc::make_mut(one).select(&network, &ports);
            }
        }
        for (id, candidate) in candidates {
            self.candidates.remove(&id);
            if let Some(mut candidate) = candidate {
                candidate.select(&catalog.network(candidate.network), &ports);
                self.candidates.insert(id, Arc::new(candidate));
            }
        }
        (self.catalog, self.ports) = (catalog, ports);
    }
}

impl Candidate {
    fn of(node: &Node, endpoint: &Endpoint) -> Option<Self> {
        let sandbox = endpoint.sandbox.as_ref()?;
        Some(Self {
            endpoint: endpoint.id,
            name: endpoint.called(),
            engine_endpoint: endpoint.engine.as_ref().map(|engine| engine.engine_endpoint.clone()),
            network: endpoint.network,
            names: projects::names_of(node, endpoint)
                .iter()
                .map(|it| it.to_ascii_lowercase())
                .collect(),
            project: projects::membership_of(endpoint).project,
            sandbox: sandbox.key.clone(),
            addresses: endpoint.addresses().map(|address| address.ip()).collect(),
            services: Vec::new(),
            published: sandbox.serves.clone(),
            report: node.published_report(endpoint),
            is_task: weft_names::service_of_task(&endpoint.hostnames()).is_some(),
            needs_check: true,
        })
    }

    /// Returns the fault to report. Only the containers of a service have one.
    fn fault(&self, containers: &Containers, outage: Option<Outage>) -> Option<Fault> {
        // A container whose project is still unknown has only the services that were published.
        let has_service = self.is_task || !self.services.is_empty() || !self.published.is_empty();
        let id = self.engine_endpoint.as_ref().filter(|_| has_service)?;
        // A new agent keeps its predecessor's report until it has read the container.
        let own = if containers.contains(id) { containers.fault(id) } else { self.report.fault };
        // Without an engine, the agent still checks the ports of all containers except tasks.
        let is_unchecked = outage.is_some_and(|it| it == Outage::Hanging || self.is_task);
        own.or(is_unchecked.then_some(Fault::EngineUnresponsive))
    }

    /// Lists the virtual IPs of the container's services for which it passed its last check.
    fn passed(&self) -> impl Iterator<Item = IpAddr> {
        let all = self.services.iter().flat_map(|(addresses, _)| addresses).copied();
        all.filter(|ip| self.published.contains(ip) || self.report.last_resort_for.contains(ip))
    }

    /// Selects the services that have one of the container's names, and include its project.
    fn select(&mut self, network: &Network, ports: &LabelledPorts) {
        let declared = |name: &str| ports.get(&self.endpoint).filter(|(own, _)| own == name);
        let own = Scope::Project(self.project.clone());
        let named = self.names.iter().flat_map(|name| {
            let may_join = self.project.is_none() || declared(name).is_some();
            let scopes =
                [&Scope::Network, &own].into_iter().chain(may_join.then_some(&Scope::Unassigned));
            scopes.filter_map(|scope| network.service(name, scope))
        });
        let port = |service: &ScopedService| {
            declared(&service.name.name).map_or(service.name.port, |(_, port)| *port)
        };
        self.services = named.map(|one| (one.addresses.clone(), port(one))).collect();
        // This also protects the clients of nodes that do not know the single service's owner.
        let mut singles = self.names.iter().filter_map(|it| network.single(it, own.project()));
        if singles.any(|single| !single.is_local) {
            self.services.clear();
        }
        let all = self.services.iter().flat_map(|(addresses, _)| addresses);
        self.needs_check =
            self.services.iter().any(|(_, port)| port.is_some()) || all.ne(&self.published);
    }

    /// Checks this container, and returns the virtual addresses of the services for which it is a
    /// healthy backend. Also returns whether any check was inconclusive.
    async fn served(
        &self,
        checker: &mut PortChecker,
        connect_interval: Duration,
        inconclusive: &BTreeSet<EndpointId>,
    ) -> (Vec<IpAddr>, bool) {
        let (mut serves, mut is_inconclusive) = (Vec::new(), false);
        // Services can share a port, whose accept queue would not change between their checks.
        let mut results = SortedMap::new();
        for (addresses, port) in &self.services {
            // A server may listen on only one IP version.
            for address in addresses {
                let own = self.addresses.iter().find(|ip| ip.is_ipv4() == address.is_ipv4());
                let health = match (*port, own) {
                    (None, _) => Health::Healthy,
                    (Some(_), None) => Health::Unhealthy,
                    (Some(port), Some(own)) => {
                        let at = SocketAddr::new(*own, port);
                        if !results.contains_key(&at) {
                            let health = checker.check(&self.sandbox, at, connect_interval).await;
                            results.insert(at, health);
                        }
                        results[&at]
                    }
                };
                is_inconclusive |= health == Health::Inconclusive;
                let was_healthy = self.passed().any(|passed| passed == *address);
                let is_healthy = match health {
                    Health::Healthy => true,
                    Health::Unhealthy => false,
                    Health::Inconclusive => was_healthy && !inconclusive.contains(&self.endpoint),
                    Health::Unchecked => was_healthy,
                };
                if is_healthy {
                    serves.push(*address);
                }
            }
        }
        if results.is_empty() {
            *checker = PortChecker::default();
        }
        (serves, is_inconclusive)
    }
}

/// An endpoint's new data. `None` if the endpoint is gone, or has no such data.
pub(super) type Change<T> = (EndpointId, Option<T>);

/// The versions of the endpoints when they were last read.
#[derive(Debug, Default)]
pub(super) struct EndpointChanges(SortedMap<EndpointId, Version>);

#[derive(Debug, PartialEq, Eq)]
struct Version {
    /// Revisions start again when the node gets a new identity.
    node: NodeId,
    revision: u64,
    /// A network's definition never changes, but it can arrive or be deleted.
    has_definition: bool,
}

impl EndpointChanges {
    /// Calls `derive` for each endpoint that has changed since the last call, or whose network has.
    /// The result also lists the deleted endpoints. `state` is `None` outside a cluster.
    pub(super) fn read<T>(
        &mut self,
        state: Option<&State>,
        derive: impl Fn(&State, &Endpoint) -> Option<T>,
    ) -> Vec<Change<T>> {
        let (mut changes, mut versions) = (Vec::new(), Vec::new());
        if let Some(state) = state {
            for (endpoint, revision) in state.endpoints().revisions() {
                let has_definition = state.definition(endpoint.network).is_some();
                let version = Version { node: state.id(), revision, has_definition };
                if self.0.remove(&endpoint.id).as_ref() != Some(&version) {
                    changes.push((endpoint.id, derive(state, endpoint)));
                }
                versions.push((endpoint.id, version));
            }
        }
        let deleted = std::mem::replace(&mut self.0, SortedMap::from_iter(versions));
        changes.extend(deleted.into_keys().map(|id| (id, None)));
        changes
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns a container that matches no service, as while its project is unknown.
    fn candidate(published: Vec<IpAddr>) -> Candidate {
        Candidate {
            endpoint: EndpointId::from_bytes([1; 16]),
            name: "blog-web-1".to_owned(),
            engine_endpoint: Some("endpoint".to_owned()),
            network: NetworkId::default(),
            names: BTreeSet::new(),
            project: None,
            sandbox: String::new(),
            addresses: Vec::new(),
            services: Vec::new(),
            published,
            report: Report::default(),
            is_task: false,
            needs_check: true,
        }
    }

    #[test]
    fn a_published_backend_without_a_known_service_is_unchecked_while_the_engine_hangs() {
        let containers = Containers::default();
        let backend = candidate(vec!["10.1.0.9".parse().unwrap()]);
        let hanging = Some(Outage::Hanging);

        assert_eq!(backend.fault(&containers, hanging), Some(Fault::EngineUnresponsive));
        assert_eq!(backend.fault(&containers, Some(Outage::Stopped)), None);
        assert_eq!(candidate(Vec::new()).fault(&containers, hanging), None);
    }
}
