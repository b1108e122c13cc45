//! Manages holds. A hold is a record that keeps this node attached to a network that the Docker
//! Engine uses, even while the network has no local endpoints.

use std::sync::Arc;

use weft_agent_docker::coordinator::deleted_swarm_networks;
use weft_api::control::ControlError;
use weft_api::{Definition, NetworkId};
use weft_collections::SortedSet;
use weft_node::endpoints::Hold;

use super::EngineEndpoints;
use crate::control::{Answer, NetworkRef};
use crate::core::CoreHandle;
use crate::core::definitions::Definitions;
use crate::networks::requests;

/// The networks that this host's Docker Engine uses.
#[derive(Debug)]
pub(crate) struct Holds {
    pub(crate) core: CoreHandle,
    pub(crate) definitions: Arc<Definitions>,
    pub(crate) engine_endpoints: Arc<EngineEndpoints>,
}

impl Holds {
    /// Returns the hold for an engine's network: the record that keeps this node attached to the
    /// corresponding Weft network.
    pub(crate) async fn find(&self, engine_network: &str) -> Answer<Option<Hold>> {
        let id = engine_network.to_owned();
        self.core.with_endpoints(move |all| all.hold(&id).cloned()).await
    }

    /// Returns whether this node has recorded that this host's Docker Engine uses the network.
    pub(crate) async fn is_held(&self, network: NetworkId) -> Answer<bool> {
        self.core.with_endpoints(move |all| all.is_held(network)).await
    }

    /// Records that the Docker Engine uses a network, which keeps this node attached to the network
    /// until the engine deletes it.
    pub(crate) async fn acquire(&self, definition: &Definition, hold: Hold) -> Answer<()> {
        only_built_in(definition)?;
        requests::submit(&self.core, move |node, call, now| node.hold_network(hold, call, now))
            .await
            .map(drop)
    }

    /// Updates the record that the Docker Engine uses a network (the `Hold`) with the engine's
    /// latest data.
    pub(crate) async fn update(&self, hold: Hold) -> Answer<()> {
        self.core.with_node(move |node, _| node.renew_hold(hold)).await
    }

    /// Deletes the record that the Docker Engine uses a network, and detaches this node from the
    /// network if nothing else uses it. Returns the network, or `None` if there was no such record.
    pub(crate) async fn release(&self, engine_network: &str) -> Answer<Option<NetworkId>> {
        let Some(hold) = self.find(engine_network).await? else { return Ok(None) };
        let id = engine_network.to_owned();
        requests::submit(&self.core, move |node, call, now| node.release_hold(&id, call, now))
            .await?;
        Ok(Some(hold.network))
    }

    /// Deletes the holds of deleted Swarm networks, and their endpoints without a sandbox. A
    /// restarted engine has forgotten both.
    pub(crate) async fn release_deleted(&self) -> Answer<()> {
        let deleted = self.core.with_node(|node, _| {
            let all = deleted_swarm_networks(node).map(|(network, id)| (network, id.clone()));
            all.collect::<SortedSet<_>>()
        });
        for (network, id) in deleted.await? {
            self.delete_unjoined(network).await?;
            if self.engine_endpoints.of_network(&id).await?.is_empty() {
                self.release(&id).await?;
            }
        }
        Ok(())
    }

    async fn delete_unjoined(&self, network: NetworkId) -> Answer<()> {
        for endpoint in self.engine_endpoints.unjoined().await? {
            if let (true, Some(engine)) = (endpoint.network == network, &endpoint.engine) {
                self.engine_endpoints.delete_unjoined(&engine.engine_endpoint, |_| true).await?;
            }
        }
        Ok(())
    }

    /// Removes what this host's Docker Engine left behind in a network, because the engine forgot
    /// it or could not report its deletion.
    ///
    /// Deletes the engine's endpoints that have no sandbox. If no local endpoint remains, also
    /// releases the holds, which record that the engine uses the network.
    pub(crate) async fn force_release(&self, network: &NetworkRef) -> Answer<()> {
        let network = self.definitions.resolve(network).await?.id;
        self.delete_unjoined(network).await?;
        if self.core.with_endpoints(move |all| all.of(network).next().is_some()).await? {
            // Endpoints remain, so keep the records that the engine uses the network. Return no
            // error: the deletion of the network will fail with its own error about the endpoints.
            return Ok(());
        }
        let engines = self.core.with_endpoints(move |all| {
            let of = all.holds().filter(|hold| hold.network == network);
            of.map(|hold| hold.engine_network.clone()).collect::<Vec<_>>()
        });
        for engine_network in engines.await? {
            tracing::warn!(%network, engine_network, "removing the Docker Engine's reference to \
                 the network");
            self.release(&engine_network).await?;
        }
        Ok(())
    }
}

/// Refuses to let Docker use a Weft network that has a third-party network or IPAM driver. Docker
/// can use such a plugin directly, without Weft.
pub(crate) fn only_built_in(definition: &Definition) -> Answer<()> {
    let parts = [
        ("network", &definition.driver, Definition::is_built_in(&definition.driver)),
        ("IPAM", &definition.ipam, definition.ipam == crate::drivers::ipam_driver::NAME),
    ];
    match parts.into_iter().find(|(.., is_own)| !is_own) {
        None => Ok(()),
        Some((what, name, _)) => Err(ControlError::forbidden(format!(
            "network `{}` uses third-party {what} driver `{name}`, so Docker cannot use it \
             through Weft",
            definition.name
        ))
        .with_hint("attach containers with `weft attach`, or use another network")),
    }
}
