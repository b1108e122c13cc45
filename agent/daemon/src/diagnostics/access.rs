//! Checks this node's exposed networks and published ports.

use weft_agent_diagnostics::doctor;
use weft_api::control::Check;
use weft_node::{Node, access};

use super::Doctor;
use crate::control::Answer;

impl Doctor {
    /// Returns the `weft doctor` checks of this node's exposed networks and published ports.
    pub(super) async fn access_checks(&self) -> Answer<Vec<Check>> {
        let mut status = self.overlay.access_status().await.unwrap_or_default();
        let state = self.core.with_node(|node, _| {
            let is_used =
                !access::exposures(node).is_empty() || !access::published(node).is_empty();
            (is_used, node.endpoints().refused_by_driver().next().map(|id| node.network_name(id)))
        });
        let (is_used, refused) = state.await?;
        let refused = refused.map(|name| format!("the devices of `{name}` cannot be created"));
        status.error = status.error.or(refused);
        let closed = self.core.with_node(|node, _| ports_without_family(node)).await?;
        Ok([doctor::access::checks(&status, is_used && closed.is_empty()), closed].concat())
    }
}

/// Reports the published ports whose network lacks their IP family.
fn ports_without_family(node: &Node) -> Vec<Check> {
    let mut checks = Vec::new();
    for ((network, _), published) in access::published(node) {
        let Some(network) = node.db().definition(network) else { continue };
        let ports = published.publication.ports.iter();
        let closed = ports.filter_map(|port| doctor::access::missing_family(network, port));
        checks.extend(closed.map(|(detail, hint)| Check::warn("host-access", detail, hint)));
    }
    checks
}
