//! Networks that an engine has: this node stays attached to them without an endpoint.

use weft_api::control::ControlError;
use weft_api::{Definition, NetworkId, NodeId, Space, Write};
use weft_node::endpoints::Hold;

use crate::control::{Answer, NetworkRef};
use crate::controller::Controller;

impl Controller {
    /// Makes records durable that a way in keeps beside the controller's.
    pub(crate) async fn keep(&self, writes: impl IntoIterator<Item = Write>) -> Answer<()> {
        let writes: Vec<Write> = writes.into_iter().collect();
        self.core(move |core, _| core.persist(writes)).await
    }

    /// Reads the records whose keys begin so.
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

    /// Returns a network as the engine has it.
    pub(crate) async fn hold_of(&self, engine_network: &str) -> Answer<Option<Hold>> {
        let id = engine_network.to_owned();
        self.endpoints(move |all| all.hold(&id).cloned()).await
    }

    /// Tells whether an engine on this host keeps this node attached to the network.
    pub(crate) async fn is_held(&self, network: NetworkId) -> Answer<bool> {
        self.endpoints(move |all| all.is_held(network)).await
    }

    /// Attaches this node to a network for as long as the engine has it.
    pub(crate) async fn hold_network(&self, definition: &Definition, hold: Hold) -> Answer<()> {
        only_built_in(definition)?;
        self.ask(move |node, call, now| node.hold_network(hold, call, now)).await.map(drop)
    }

    /// Keeps what an engine says anew of a network that it has.
    pub(crate) async fn renew_hold(&self, hold: Hold) -> Answer<()> {
        self.node(move |node, _| node.renew_hold(hold)).await
    }

    /// Ends a hold, and this node's part in the network with the last use of it. Returns the
    /// network; `None` when there was no hold.
    pub(crate) async fn release_hold(&self, engine_network: &str) -> Answer<Option<NetworkId>> {
        let Some(hold) = self.hold_of(engine_network).await? else { return Ok(None) };
        let id = engine_network.to_owned();
        self.ask(move |node, call, now| node.release_hold(&id, call, now)).await?;
        Ok(Some(hold.network))
    }

    /// Ends this host's holds of a network, and endpoints that are in no container: its engine
    /// forgot them, or could not tell of their end. Nothing ends while a container uses it.
    pub(crate) async fn forget_holds(&self, network: &NetworkRef) -> Answer<()> {
        let network = self.definition(network).await?.id;
        for endpoint in self.engine_endpoints_apart().await? {
            if let (true, Some(engine)) = (endpoint.network == network, &endpoint.engine) {
                self.end_endpoint_apart(&engine.engine_endpoint, |_| true).await?;
            }
        }
        if !self.endpoints_of(network).await?.is_empty() {
            // The deletion is refused for them, in its own words.
            return Ok(());
        }
        let engines = self.endpoints(move |all| {
            let of = all.holds().filter(|hold| hold.network == network);
            of.map(|hold| hold.engine_network.clone()).collect::<Vec<_>>()
        });
        for engine_network in engines.await? {
            tracing::warn!(%network, engine_network, "the engine's part is ended");
            self.release_hold(&engine_network).await?;
        }
        Ok(())
    }
}

/// An engine's network is the overlay's, with addresses of ours: what is a plugin's, the engine can
/// have of the plugin itself.
pub(crate) fn only_built_in(definition: &Definition) -> Answer<()> {
    let parts = [
        ("network", &definition.driver, Definition::is_built_in(&definition.driver)),
        ("IPAM", &definition.ipam, definition.ipam == crate::ipam_driver::NAME),
    ];
    match parts.into_iter().find(|(.., is_own)| !is_own) {
        None => Ok(()),
        Some((what, name, _)) => Err(ControlError::forbidden(format!(
            "network `{}` is served by {what} driver `{name}`, and engines are not let in",
            definition.name
        ))
        .with_hint("attach containers with `weft attach`, or take another network")),
    }
}
