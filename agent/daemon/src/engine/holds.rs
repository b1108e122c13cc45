//! Manages holds. A hold is a record that keeps this node attached to a network that the Docker
//! Engine uses, even while the network has no local endpoints.

use weft_api::control::ControlError;
use weft_api::{Definition, NetworkId, NodeId, Space, Write};
use weft_node::endpoints::Hold;

use crate::control::{Answer, NetworkRef};
use crate::controller::Controller;

impl Controller {
    /// Writes another component's records, such as the Docker plugin's, to the state file. Returns
    /// once they are on disk.
    pub(crate) async fn keep(&self, writes: impl IntoIterator<Item = Write>) -> Answer<()> {
        let writes: Vec<Write> = writes.into_iter().collect();
        self.core(move |core, _| core.persist(writes)).await
    }

    /// Reads the records whose keys start with `prefix`.
    pub(crate) async fn kept(&self, prefix: &'static [u8]) -> Answer<Vec<(Vec<u8>, Vec<u8>)>> {
        let records = self
            .core(|core, _| core.load(Space::Controller))
            .await?
            .map_err(|error| ControlError::internal(error.to_string()))?;
        Ok(records.into_iter().filter(|(key, _)| key.starts_with(prefix)).collect())
    }

    /// Returns the id of this node, which must be in a cluster.
    pub(crate) async fn node_id(&self) -> Answer<NodeId> {
        self.node(|node, _| node.id()).await
    }

    /// Returns the hold for an engine's network: the record that keeps this node attached to the
    /// corresponding Weft network.
    pub(crate) async fn hold_of(&self, engine_network: &str) -> Answer<Option<Hold>> {
        let id = engine_network.to_owned();
        self.endpoints(move |all| all.hold(&id).cloned()).await
    }

    /// Returns whether this node has recorded that this host's Docker Engine uses the network.
    pub(crate) async fn is_held(&self, network: NetworkId) -> Answer<bool> {
        self.endpoints(move |all| all.is_held(network)).await
    }

    /// Records that the Docker Engine uses a network, which keeps this node attached to the network
    /// until the engine deletes it.
    pub(crate) async fn hold_network(&self, definition: &Definition, hold: Hold) -> Answer<()> {
        only_built_in(definition)?;
        self.ask(move |node, call, now| node.hold_network(hold, call, now)).await.map(drop)
    }

    /// Updates the record that the Docker Engine uses a network (the `Hold`) with the engine's
    /// latest data.
    pub(crate) async fn renew_hold(&self, hold: Hold) -> Answer<()> {
        self.node(move |node, _| node.renew_hold(hold)).await
    }

    /// Deletes the record that the Docker Engine uses a network, and detaches this node from the
    /// network if nothing else uses it. Returns the network, or `None` if there was no such record.
    pub(crate) async fn release_hold(&self, engine_network: &str) -> Answer<Option<NetworkId>> {
        let Some(hold) = self.hold_of(engine_network).await? else { return Ok(None) };
        let id = engine_network.to_owned();
        self.ask(move |node, call, now| node.release_hold(&id, call, now)).await?;
        Ok(Some(hold.network))
    }

    /// Removes what this host's Docker Engine left behind in a network, because the engine forgot
    /// it or could not report its deletion.
    ///
    /// Deletes the engine's endpoints that have no sandbox. If no local endpoint remains, also
    /// releases the holds, which record that the engine uses the network.
    pub(crate) async fn forget_holds(&self, network: &NetworkRef) -> Answer<()> {
        let network = self.definition(network).await?.id;
        for endpoint in self.unjoined_engine_endpoints().await? {
            if let (true, Some(engine)) = (endpoint.network == network, &endpoint.engine) {
                self.delete_unjoined_endpoint(&engine.engine_endpoint, |_| true).await?;
            }
        }
        if !self.endpoints_of(network).await?.is_empty() {
            // Endpoints remain, so keep the records that the engine uses the network. Return no
            // error: the deletion of the network will fail with its own error about the endpoints.
            return Ok(());
        }
        let engines = self.endpoints(move |all| {
            let of = all.holds().filter(|hold| hold.network == network);
            of.map(|hold| hold.engine_network.clone()).collect::<Vec<_>>()
        });
        for engine_network in engines.await? {
            tracing::warn!(%network, engine_network, "removing the Docker Engine's reference to \
                 the network");
            self.release_hold(&engine_network).await?;
        }
        Ok(())
    }
}

/// Refuses to let Docker use a Weft network that has a third-party network or IPAM driver. Docker
/// can use such a plugin directly, without Weft.
pub(crate) fn only_built_in(definition: &Definition) -> Answer<()> {
    let parts = [
        ("network", &definition.driver, Definition::is_built_in(&definition.driver)),
        ("IPAM", &definition.ipam, definition.ipam == crate::ipam_driver::NAME),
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
