//! The components behind the control API, and the operations that combine several of them.

mod peer_requests;
mod routes;

use std::sync::Arc;
use std::time::Duration;

use futures_util::future::BoxFuture;
use weft_agent_client::docker_networks::{EngineState, SWARM_OPTION, is_provisioned};
use weft_agent_client::names::NetworkNames;
use weft_agent_client::ports::PublishedAttachmentAdd;
use weft_agent_client::single::{MoveRequest, Moved};
use weft_agent_client::views::{ContainerView, ServiceView};
use weft_agent_docker::swarm::is_abandoned;
use weft_api::Definition;
use weft_api::control::{
    AgentError, AttachmentResource, ContainerQuery, EndpointResource, ListFilter, MemberResource,
    NetworkCreate, NetworkCreateQuery, NetworkResource, SandboxId, ServiceCreate, StatusResource,
};
use weft_collections::SortedSet;
use weft_names::NameMode;
use weft_node::State;
use weft_node::access::{self, swarm_services};
use weft_node::swarm::swarm_network_id;

use crate::cluster::Cluster;
use crate::control::metrics::Calls;
use crate::control::{Answer, Detail, EndpointRef, ErrorKind, HeldByEngine, NetworkRef};
use crate::core::CoreHandle;
use crate::core::definitions::Definitions;
use crate::diagnostics::{
    Doctor, EngineWaiter, Events, Listings, Metrics, Prober, Tracer, TrafficMeter, find_member,
};
use crate::docker::Plugin;
use crate::drivers::overlay_driver::OverlayDriver;
use crate::endpoints::Endpoints;
use crate::endpoints::attachments::Attachments;
use crate::endpoints::docker::Holds;
use crate::failover::Failover;
use crate::host::{HostRouting, WireGuard};
use crate::networks::Networks;
use crate::networks::name_modes::name_mode;
use crate::networks::tables::Tables;
use crate::peer_calls::PeerCalls;
use crate::policies::Policies;
use crate::policies::enforcer::Enforcer;
use crate::runtime::errors::record_error;
use crate::runtime::supervisor::{RequestTasks, TaskFailures};
use crate::services::access::HostAccess;
use crate::services::discovery::{Services, singles};

const ALLOCATION_TIMEOUT: Duration = Duration::from_secs(40);
/// The time for the removal of a container or of a Swarm service to reach this node. Nothing
/// shows that a removal has begun on another host.
const REPLICATION_DELAY: Duration = Duration::from_millis(1500);
/// The time for a label's ports to close, and for all nodes to detach from the network.
const DETACH_TIMEOUT: Duration = Duration::from_secs(10);

/// The components that serve the control API and the requests of peers.
#[derive(Debug)]
pub(crate) struct Handlers {
    pub(crate) core: CoreHandle,
    pub(crate) tasks: RequestTasks,
    pub(crate) failures: Arc<TaskFailures>,
    pub(crate) calls: Arc<Calls>,
    pub(crate) definitions: Arc<Definitions>,
    pub(crate) routing: Arc<HostRouting>,
    pub(crate) wireguard: Arc<WireGuard>,
    pub(crate) cluster: Arc<Cluster>,
    pub(crate) networks: Arc<Networks>,
    pub(crate) endpoints: Arc<Endpoints>,
    pub(crate) attachments: Arc<Attachments>,
    pub(crate) holds: Arc<Holds>,
    pub(crate) tables: Arc<Tables>,
    pub(crate) services: Arc<Services>,
    pub(crate) overlay: OverlayDriver,
    pub(crate) enforcer: Arc<Enforcer>,
    pub(crate) peers: Arc<PeerCalls>,
    pub(crate) access: Arc<HostAccess>,
    pub(crate) policies: Arc<Policies>,
    pub(crate) listings: Arc<Listings>,
    pub(crate) events: Arc<Events>,
    pub(crate) traffic: Arc<TrafficMeter>,
    pub(crate) failover: Arc<Failover>,
    pub(crate) prober: Arc<Prober>,
    pub(crate) doctor: Arc<Doctor>,
    pub(crate) tracer: Arc<Tracer>,
    pub(crate) metrics: Arc<Metrics>,
    pub(crate) engines: EngineWaiter,
    pub(crate) docker: Option<Arc<Plugin>>,
}

impl Handlers {
    /// Runs an operation on its own task, so that it finishes even if the client disconnects.
    fn run<T, F>(
        self: &Arc<Self>,
        work: impl FnOnce(Arc<Self>) -> F,
    ) -> BoxFuture<'static, Answer<T>>
    where
        T: Send + 'static,
        F: Future<Output = Answer<T>> + Send + 'static,
    {
        let (tasks, work) = (self.tasks.clone(), work(self.clone()));
        Box::pin(async move { tasks.run(work).await? })
    }

    async fn members(&self) -> Answer<Vec<MemberResource>> {
        let mut members = self.cluster.members().await?;
        let mut tunnels = self.wireguard.tunnels().await;
        members.iter_mut().for_each(|member| member.encrypted = tunnels.remove(&member.id));
        Ok(members)
    }

    async fn status(&self) -> Answer<StatusResource> {
        let mut status = self.cluster.status().await?;
        self.failures.add_counter(&mut status);
        Ok(status)
    }

    async fn create_network(
        &self,
        request: NetworkCreate,
        query: NetworkCreateQuery,
    ) -> Answer<NetworkResource> {
        let request = self.admit(request).await?;
        let created = if query.force {
            self.networks.create_overlapping(request).await?
        } else {
            self.networks.create(request).await?
        };
        self.await_allocation(created).await
    }

    async fn delete_network(&self, network: NetworkRef, held: HeldByEngine) -> Answer<()> {
        let definition = self.definitions.resolve(&network).await?;
        let old = definition.clone();
        let is_abandoned = self.core.read(move |state| is_abandoned(state, &old)).await?;
        // A lost Swarm never withdraws its services, ports and failed nodes from the network.
        if is_abandoned && swarm_network_id(&definition).is_some() {
            self.check_no_containers(&definition, |one| one.reachable).await?;
            self.networks.delete_removed(&definition).await?;
            return self.networks.remove_waiting(&definition.name).await;
        }
        if held == HeldByEngine::Refuse {
            self.await_unused(&definition).await?;
            return self.networks.delete(&network).await;
        }
        let has_detached = self.holds.force_release(&network).await?;
        self.networks.delete(&network).await.map_err(|mut error| {
            if has_detached && error.kind() == ErrorKind::Forbidden {
                error.message.push_str(
                    "; the Docker Engine on this host has been detached from the network",
                );
            }
            error
        })
    }

    /// Reads a network's mode of names, after switching it to `new` if that is given.
    async fn name_mode(&self, network: NetworkRef, new: Option<NameMode>) -> Answer<NetworkNames> {
        name_mode((&self.core, &self.definitions, &self.services.journal), network, new).await
    }

    async fn list_endpoints(
        &self,
        network: Option<NetworkRef>,
        filter: ListFilter,
    ) -> Answer<Vec<EndpointResource>> {
        Ok(self.endpoints.with_container_ids(self.endpoints.list(network, filter).await?).await)
    }

    async fn inspect_endpoint(
        &self,
        network: Option<NetworkRef>,
        endpoint: EndpointRef,
    ) -> Answer<EndpointResource> {
        let found = self.endpoints.find(network.as_ref(), &endpoint).await?;
        let added = self.doctor.added_to(&found).await?;
        let found = EndpointResource { added, ..found.resource() };
        let named = self.endpoints.with_container_ids(vec![found.clone()]).await;
        Ok(named.into_iter().next().unwrap_or(found))
    }

    async fn leave_sandbox(
        &self,
        network: NetworkRef,
        endpoint: EndpointRef,
        sandbox: Option<SandboxId>,
    ) -> Answer<()> {
        let found = self.endpoints.find(Some(&network), &endpoint).await?;
        self.endpoints.leave(found.id, sandbox).await
    }

    async fn add_attachment(
        self: &Arc<Self>,
        request: PublishedAttachmentAdd,
    ) -> Answer<AttachmentResource> {
        let added = self.run(|api| async move { api.attachments.add(request).await });
        self.calls.cni("add", added).await
    }

    /// Creates a service. If it cannot be single as requested, nothing changes.
    async fn create_service(&self, request: ServiceCreate) -> Answer<ServiceView> {
        if !request.single {
            return Box::pin(self.access.create(request)).await;
        }
        let network = self.definitions.resolve(&NetworkRef::new(&request.network)).await?;
        let name = request.name.to_ascii_lowercase();
        let query =
            ContainerQuery { network: Some(network.id.to_string()), name: Some(name.clone()) };
        let first =
            singles::first_container((&network, &name), self.listings.containers(query).await?)?;
        singles::check_creation(&self.core, (&network, &name), first.as_ref().map(|it| it.node))
            .await?;
        let created = Box::pin(self.access.create(request)).await?;
        singles::declare(&self.core, (network, name), first).await?;
        Ok(created)
    }

    async fn move_service(&self, request: MoveRequest) -> Answer<Vec<Moved>> {
        let MoveRequest { name, network, to } = request;
        let only = match network {
            Some(network) => Some(self.definitions.resolve(&NetworkRef::new(network)).await?.id),
            None => None,
        };
        let to = find_member(&self.cluster, &to).await?;
        let moves = self.core.write_with(move |state| {
            match singles::move_service(state, (only, &name), &to) {
                Ok((moves, writes)) => (Ok(moves), writes),
                Err(error) => (Err(error), Vec::new()),
            }
        });
        let moves = moves.await?.map_err(|error| record_error("the service's owner", &error))??;
        for Moved { name, network, to, .. } in moves.iter().filter(|it| it.from.is_some()) {
            let text = format!("moved the single service `{name}` to {}", to.describe());
            self.services.journal.note_network(network, &text);
        }
        Ok(moves)
    }

    /// Validates and completes a request if it has `--docker`.
    async fn admit(&self, mut request: NetworkCreate) -> Answer<NetworkCreate> {
        if is_provisioned(&request.options) {
            let existing = self.definitions.named(&request.name).await?;
            crate::docker::admit(
                self.docker.as_deref(),
                &self.networks,
                &mut request,
                existing.as_ref(),
            )
            .await?;
        }
        Ok(request)
    }

    /// Returns the network with which the Swarm's leader replaces a new one, if it is a Swarm's.
    async fn await_allocation(&self, new: NetworkResource) -> Answer<NetworkResource> {
        let is_swarms = is_provisioned(&new.options) && new.options.contains_key(SWARM_OPTION);
        let Some(plugin) = self.docker.as_ref().filter(|_| is_swarms) else { return Ok(new) };
        let name = &new.name;
        if let EngineState::Pending(reason) =
            plugin.provisioner.await_provisioned(name, ALLOCATION_TIMEOUT).await
        {
            return Err(AgentError::unavailable(format!("`{name}` is not ready: {reason}"))
                .with_hint("run `weft doctor` on the Swarm's leader, then repeat this command"));
        }
        self.networks.inspect(&NetworkRef::new(name), Detail::Plain).await
    }

    /// Gives the nodes time to detach from a network with `--docker` whose containers have just
    /// been removed. Fails if containers or Swarm services remain.
    async fn await_unused(&self, network: &Definition) -> Answer<()> {
        let id = network.id;
        let is_unused = move |state: &State| {
            let exposures = access::exposures(state);
            swarm_services::all(state).keys().all(|key| key.0 != id)
                && state.attached(id).into_iter().all(|host| exposures.contains_key(&(id, host)))
        };
        if self.definitions.has_docker_flag(network).await?
            && !self.core.wait_until(REPLICATION_DELAY, is_unused).await?
        {
            self.check_no_services(network).await?;
            self.check_no_containers(network, |_| true).await?;
            self.core.wait_until(DETACH_TIMEOUT - REPLICATION_DELAY, is_unused).await?;
        }
        Ok(())
    }

    async fn check_no_services(&self, Definition { id, name, .. }: &Definition) -> Answer<()> {
        let services = self.core.read(swarm_services::all).await?;
        if let Some((_, service)) = services.keys().find(|key| key.0 == *id) {
            let error = format!("network `{name}` is in use by the Swarm service `{service}`");
            return Err(AgentError::forbidden(error).with_hint(
                "run `docker stack rm` or `docker service rm` first; if the Swarm no longer \
                 exists, add --force",
            ));
        }
        Ok(())
    }

    async fn check_no_containers(
        &self,
        Definition { id, name, .. }: &Definition,
        counts: fn(&ContainerView) -> bool,
    ) -> Answer<()> {
        let query = ContainerQuery { network: Some(id.to_string()), name: None };
        let (listing, id) = (self.listings.containers(query).await?, *id);
        let live = self.core.read(move |state| {
            let is_live = |peer: &_| state.standing(*peer).is_some_and(|it| it.is_live());
            state.attached(id).into_iter().filter(is_live).collect::<SortedSet<_>>()
        });
        let live = live.await?;
        if let Some(unknown) = listing.unknown.first()
            && !live.is_empty()
        {
            let error = format!("network `{name}` may be in use: {}", unknown.reason);
            return Err(AgentError::transient(error));
        }
        // A live node's containers count even if this host's tunnel to the node is down.
        let containers = listing.items.into_iter();
        let containers = containers.filter(|one| counts(one) || live.contains(&one.node));
        let hosts: SortedSet<_> = containers.map(|one| one.host).collect();
        if hosts.is_empty() {
            return Ok(());
        }
        let hosts = Vec::from_iter(hosts).join("`, `");
        Err(AgentError::forbidden(format!("network `{name}` is in use on `{hosts}`")).with_hint(
            "stop its containers, or wait until they have stopped; `weft ps` lists them",
        ))
    }
}
