//! The additional steps of creating and deleting a network with `--docker` (ADR 61).

use std::time::Duration;

use weft_agent_client::docker_networks::{EngineState, SWARM_OPTION, is_provisioned};
use weft_api::Definition;
use weft_api::control::{ContainerQuery, ControlError, NetworkCreate, NetworkResource};
use weft_collections::SortedSet;
use weft_node::Node;
use weft_node::access::{self, swarm_services};

use super::Handlers;
use crate::control::{Answer, Detail, NetworkRef};

const ALLOCATION_TIMEOUT: Duration = Duration::from_secs(40);
/// The time for the removal of a container or of a Swarm service to reach this node. Nothing
/// shows that a removal has begun on another host.
const REPLICATION_DELAY: Duration = Duration::from_millis(1500);
/// The time for a label's ports to close, and for all nodes to detach from the network.
const DETACH_TIMEOUT: Duration = Duration::from_secs(10);

impl Handlers {
    /// Validates and completes a request if it has `--docker`.
    pub(super) async fn admit(&self, mut request: NetworkCreate) -> Answer<NetworkCreate> {
        if is_provisioned(&request.options) {
            let existing = self.definitions.named(&request.name).await?;
            let provisioner = self.docker.as_ref().map(|plugin| &*plugin.provisioner);
            crate::docker::admit(provisioner, &mut request, existing.as_ref()).await?;
        }
        Ok(request)
    }

    /// Returns the network with which the Swarm's leader replaces a new one, if it is a Swarm's.
    pub(super) async fn await_allocation(&self, new: NetworkResource) -> Answer<NetworkResource> {
        let is_swarms = is_provisioned(&new.options) && new.options.contains_key(SWARM_OPTION);
        let Some(plugin) = self.docker.as_ref().filter(|_| is_swarms) else { return Ok(new) };
        let name = &new.name;
        if let EngineState::Pending(reason) =
            plugin.provisioner.await_provisioned(name, ALLOCATION_TIMEOUT).await
        {
            return Err(ControlError::unavailable(format!("`{name}` is not ready: {reason}"))
                .with_hint("run `weft doctor` on the Swarm's leader, then repeat this command"));
        }
        self.networks.inspect(&NetworkRef::new(name), Detail::Plain).await
    }

    /// Gives the nodes time to detach from a network with `--docker` whose containers have just
    /// been removed. Fails if containers or Swarm services remain.
    pub(super) async fn await_unused(&self, network: &NetworkRef) -> Answer<()> {
        let network = self.definitions.resolve(network).await?;
        let id = network.id;
        let is_unused = move |node: &Node, _| {
            let (db, exposures) = (node.db(), access::exposures(node));
            swarm_services::all(node).keys().all(|key| key.0 != id)
                && db.attached(id).into_iter().all(|host| exposures.contains_key(&(id, host)))
        };
        if is_provisioned(&network.options)
            && !self.core.wait_until(REPLICATION_DELAY, is_unused).await?
        {
            self.check_no_workloads(&network).await?;
            self.core.wait_until(DETACH_TIMEOUT - REPLICATION_DELAY, is_unused).await?;
        }
        Ok(())
    }

    async fn check_no_workloads(&self, Definition { id, name, .. }: &Definition) -> Answer<()> {
        let services = self.core.with_node(|node, _| swarm_services::all(node)).await?;
        if let Some((_, service)) = services.keys().find(|key| key.0 == *id) {
            let error = format!("network `{name}` is in use by the Swarm service `{service}`");
            return Err(ControlError::forbidden(error).with_hint(
                "run `docker stack rm` or `docker service rm` first; if the Swarm no longer \
                 exists, add --force",
            ));
        }
        let query = ContainerQuery { network: Some(id.to_string()), name: None };
        let containers = self.listings.containers(query).await?.items;
        let hosts: SortedSet<_> = containers.into_iter().map(|one| one.container.host).collect();
        if hosts.is_empty() {
            return Ok(());
        }
        let hosts = Vec::from_iter(hosts).join("`, `");
        Err(ControlError::forbidden(format!("network `{name}` is in use on `{hosts}`")).with_hint(
            "stop its containers, or wait until they have stopped; `weft ps` lists them",
        ))
    }
}
