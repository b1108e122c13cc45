//! Keeps a container filtered while Docker adds and removes its interface on `docker_gwbridge`.

use weft_api::EndpointId;
use weft_node::endpoints::{EgressProvider, Endpoint};
use weft_policy::Mode;

use super::Enforcer;

impl Enforcer {
    /// Waits until the veths that Docker has created so far have their filters.
    pub(crate) async fn filter_engine_links(&self) {
        if self.networks().values().any(|network| network.table.covers_all()) {
            self.overlay.filter_engine_links().await;
        }
    }

    /// Closes the interface before its endpoint leaves, unless another network needs it. Docker
    /// removes the interface and the published ports only afterwards.
    pub(crate) async fn before_leave(&self, id: EndpointId) {
        let mut networks = self.networks();
        networks.retain(|_, it| it.scoped().any(|it| it.covers_all() && it.mode == Mode::Enforce));
        if networks.is_empty() {
            return;
        }
        let last = self.core.with_node(move |node, _| {
            let all = node.endpoints();
            let uses_bridge = |it: &Endpoint| {
                let hold = it.engine.as_ref().and_then(|engine| all.hold(&engine.engine_network));
                hold.is_some_and(|hold| hold.way_out == EgressProvider::Engine)
                    && node.db().definition(it.network).is_none_or(|network| !network.internal)
            };
            let own = all.get(id).filter(|it| networks.contains_key(&it.network))?;
            let (key, engine) = (&own.sandbox.as_ref()?.key, own.engine.as_ref()?);
            let is_last = all.in_sandbox(key).all(|(it, _)| uses_bridge(it) == (it.id == id));
            is_last.then_some((engine.engine_endpoint.clone(), own.mac?, key.clone()))
        });
        if let Ok(Some((engine_endpoint, mac, key))) = last.await {
            self.overlay.close_engine_link(engine_endpoint, mac, key).await;
        }
    }

    /// Opens the interface again, which a network of another driver may still use.
    pub(crate) async fn after_leave(&self, engine_endpoint: &str) {
        self.overlay.reopen_engine_link(engine_endpoint.to_owned()).await;
    }
}
