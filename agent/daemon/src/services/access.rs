//! Exposed networks and published services: validates requests and writes the replicated records.
//!
//! [`AccessSync`] applies the records to this host. [`follow_labels`] writes the records that the
//! labels of Docker containers request.

mod host_servers;
mod labels;
mod new_ports;
mod own_ports;
mod sync;

use std::sync::Arc;

use futures_util::future::select_ok;
use tokio::sync::Mutex;
use weft_agent_client::access::{ExposeRequest, ExposureResource, Locality};
use weft_agent_client::text::listed;
use weft_agent_client::views::ServiceView;
use weft_agent_diagnostics::doctor::access::missing_family;
use weft_agent_diagnostics::peer_messages::Call;
use weft_agent_docker::labels::check_gateway;
use weft_api::access::{PortMapping, PortRange, Publication};
use weft_api::control::{AgentError, ServiceCreate};
use weft_api::{Definition, EndpointId, NetworkId};
use weft_collections::SharedSort;
use weft_node::State;
use weft_node::access::{self, Exposure, Published};

use crate::control::{Answer, NetworkRef};
use crate::core::definitions::Definitions;
use crate::core::{CoreHandle, mesh};
use crate::engine::EngineState;
use crate::peer_calls::{NODES_LISTED_MAX, PeerCalls, Timeouts, combine};
use crate::runtime::errors::record_error;
use crate::runtime::journal::Journal;
use crate::runtime::settings::Settings;
use crate::services::discovery::Services;

pub(crate) use labels::follow_labels;
pub(crate) use new_ports::NewPorts;
pub(crate) use own_ports::OwnPorts;
pub(crate) use sync::AccessSync;

const LOOKUP_TIMEOUTS: Timeouts = Timeouts::from_millis(1500, 1500);
/// The number of peers that are asked for a service's locality.
const LOCALITY_SOURCES_MAX: usize = 3;

/// Serves the requests for exposed networks and published services.
#[derive(Debug)]
pub(crate) struct HostAccess {
    pub(crate) core: CoreHandle,
    pub(crate) settings: Arc<Settings>,
    pub(crate) journal: Journal,
    pub(crate) engine: EngineState,
    pub(crate) definitions: Arc<Definitions>,
    pub(crate) services: Arc<Services>,
    pub(crate) peers: Arc<PeerCalls>,
    pub(crate) sync: Arc<AccessSync>,
    /// Locked from the check for port conflicts until the service's published ports are written, so
    /// that two concurrent requests cannot publish the same port.
    pub(crate) publishing: Mutex<()>,
}

impl HostAccess {
    pub(crate) async fn exposures(&self) -> Answer<Vec<ExposureResource>> {
        let all = self.core.read(|state| {
            let all = access::exposures(state).into_iter();
            let active = all.map(|((id, host), one)| ((state.network_name(id), host, one), false));
            let all = active.chain(access::waiting::list(state).into_iter().map(|one| (one, true)));
            let all = all.map(|((network, host, exposure), waiting)| ExposureResource {
                network,
                node: state.member_name(host),
                kubernetes: exposure.kubernetes,
                waiting,
            });
            all.collect::<Vec<_>>()
        });
        let mut all = all.await?;
        all.shared_sort_by(|one, other| {
            (&one.network, &one.node).cmp(&(&other.network, &other.node))
        });
        Ok(all)
    }

    /// Reads a service's locality on a node of its network, because only those know the labels.
    pub(crate) async fn locality(&self, network: NetworkRef, service: String) -> Answer<Locality> {
        let network = self.definitions.resolve(&network).await?.id;
        let state = self.core.state().await?;
        let mut sources = state.attached(network);
        sources.retain(|id| state.member(*id).is_some_and(|it| it.state.is_live()));
        if sources.is_empty() || sources.contains(&state.id()) {
            sources = vec![state.id()];
        }
        // A peer may have crashed without being suspect yet.
        let calls = sources.into_iter().take(LOCALITY_SOURCES_MAX).map(|source| {
            let call = Call::PrefersLocal(network, service.clone());
            Box::pin(self.peers.call(source, LOOKUP_TIMEOUTS, call))
        });
        Ok(Locality { prefer_local: select_ok(calls).await?.0 })
    }

    pub(crate) async fn set_locality(
        &self,
        network: NetworkRef,
        service: String,
        new: Locality,
    ) -> Answer<Locality> {
        self.services.set_locality(&network, &service, new).await.map(|()| new)
    }

    async fn set_exposure(&self, network: NetworkId, exposure: Option<Exposure>) -> Answer<()> {
        let set = self.core.write(move |state| access::set_exposure(state, network, exposure));
        set.await?.map_err(|error| record_error("the exposure", &error))?;
        if exposure.is_some() {
            self.sync.apply_to(network).await
        } else {
            self.sync.apply_and_wait().await
        }
    }

    async fn exposure(&self, network: NetworkId) -> Answer<Option<Exposure>> {
        let own = move |state: &State| access::exposures(state).remove(&(network, state.id()));
        self.core.read(own).await
    }

    pub(crate) async fn expose_network(
        &self,
        network: NetworkRef,
        request: ExposeRequest,
    ) -> Answer<ExposureResource> {
        let definition = self.definitions.resolve(&network).await?;
        check_gateway(&definition)?;
        let network = definition.clone();
        self.core.read(move |state| mesh::check_network(state, &network)).await??;
        let before = self.exposure(definition.id).await?;
        let kubernetes = request.kubernetes || before.is_some_and(|before| before.kubernetes);
        let exposure = Exposure { kubernetes, local_address: self.sync.address_behind_nat() };
        if before != Some(exposure) {
            self.check_members(Vec::new()).await?;
            if let Err(error) = self.set_exposure(definition.id, Some(exposure)).await {
                drop(self.set_exposure(definition.id, before).await);
                return Err(error);
            }
            self.journal.note_network(&definition.name, "is now exposed to this host");
        }
        let node = self.settings.name.clone();
        let waiting = self.exposure(definition.id).await?.is_none();
        Ok(ExposureResource { network: definition.name, node, kubernetes, waiting })
    }

    /// Removes this host's exposure of a network name, and returns whether it had one.
    async fn unexpose_name(&self, name: &str) -> Answer<bool> {
        let network = name.to_owned();
        let removed = self.core.write_with(move |state| {
            let writes = access::waiting::unexpose(state, &network);
            (!writes.is_empty(), writes)
        });
        let is_removed = removed.await?.map_err(|error| record_error("the exposure", &error))?;
        if is_removed {
            self.sync.apply_and_wait().await?;
            self.journal.note_network(name, "is no longer exposed to this host");
        }
        Ok(is_removed)
    }

    pub(crate) async fn unexpose_network(&self, network: NetworkRef) -> Answer<()> {
        if self.unexpose_name(network.as_str()).await? {
            return Ok(());
        }
        let definition = self.definitions.resolve(&network).await?;
        // After a partition, the name may refer to another network.
        if self.definitions.named(&definition.name).await?.is_none_or(|it| it.id == definition.id) {
            self.unexpose_name(&definition.name).await?;
        }
        if self.exposure(definition.id).await?.is_some() {
            self.set_exposure(definition.id, None).await?;
            self.journal.note_network(&definition.name, "is no longer exposed to this host");
        }
        Ok(())
    }

    pub(crate) async fn create(&self, mut service: ServiceCreate) -> Answer<ServiceView> {
        let services = &self.services;
        let Some(publication) = service.published.take() else {
            return services.create_service(service).await;
        };
        let definition = self.definitions.resolve(&NetworkRef::new(&service.network)).await?;
        // Labels are exempt, so that their other ports open. `weft doctor` reports the closed one.
        let closed = publication.ports.iter().find_map(|port| missing_family(&definition, port));
        if let Some((error, hint)) = closed {
            return Err(AgentError::invalid(error).with_hint(hint));
        }
        let _publishing = self.publishing.lock().await;
        self.check_publication(&definition, &service.name, &publication).await?;
        self.check_members(publication.ports.clone()).await?;
        let created = services.create_service(service).await?;
        self.publish(&definition, &created.name, publication, None).await?;
        Ok(created)
    }

    /// Checks that no other service has the ports.
    async fn check_publication(
        &self,
        network: &Definition,
        name: &str,
        publication: &Publication,
    ) -> Answer<()> {
        publication.check()?;
        check_gateway(network)?;
        let (own, ports) = ((network.id, name.to_ascii_lowercase()), publication.ports.clone());
        let conflict = self.core.read(move |state| {
            let mut others = access::published(state).into_iter().filter(|(key, _)| *key != own);
            others.find_map(|((network, name), other)| {
                let mut taken = other.publication.ports.into_iter();
                let port = taken.find(|taken| ports.iter().any(|port| port.overlaps(taken)))?;
                let name = access::service_of(&name).to_owned();
                Some((port, name, state.network_name(network), other.labels_of.is_some()))
            })
        });
        if let Some((port, name, network, is_of_label)) = conflict.await? {
            let error = format!("service `{name}` in `{network}` already publishes `{port}`");
            let hint = if is_of_label {
                format!("use another port, or change the label of `{name}` that requests it")
            } else {
                format!("use another port, or run `weft service rm {name} --network {network}`")
            };
            return Err(AgentError::conflict(error).with_hint(hint));
        }
        Ok(())
    }

    /// Checks that this node can open these ports.
    pub(crate) async fn check_own(&self, ranges: Vec<PortRange>) -> Answer<()> {
        let ports = PortRange::expand(&ranges);
        let own_ports = self.sync.own_ports.in_cluster(&*self.core.state().await?);
        ports.iter().try_for_each(|port| own_ports.check(port))?;
        self.sync.overlay.check_access(ports.clone()).await?;
        self.sync.note_check(&ports);
        Ok(())
    }

    /// Checks that every live node can load the eBPF programs that route replies, and can open
    /// these ports.
    async fn check_members(&self, ports: Vec<PortMapping>) -> Answer<()> {
        let call = Call::CheckAccess(PortRange::merge(&ports));
        let errors = self.peers.call_all::<()>(call).await?.errors;
        combine(&errors).map_err(|mut error| {
            let more = errors.len().saturating_sub(NODES_LISTED_MAX);
            if more > 0 {
                error.message.push_str(&format!("; and {more} more nodes"));
            }
            error
        })
    }

    async fn publish(
        &self,
        network: &Definition,
        name: &str,
        publication: Publication,
        labels_of: Option<EndpointId>,
    ) -> Answer<()> {
        let ports = listed(PortRange::for_text(&publication.ports));
        let published = Published { publication, labels_of };
        if self.services.set_published(network.id, name, Some(published)).await? {
            let name = access::service_of(name);
            let text = format!("publishes service `{name}` on {ports}");
            self.journal.note_network(&network.name, &text);
        }
        self.sync.apply_to(network.id).await
    }
}
