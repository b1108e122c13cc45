//! Checks exposed networks and published ports, on this node and on all others.

use futures_util::StreamExt;
use weft_agent_client::access::Locality;
use weft_agent_diagnostics::doctor;
use weft_agent_diagnostics::peer_messages::Call;
use weft_api::NetworkId;
use weft_api::access::PortMapping;
use weft_api::control::{Check, ControlError, ErrorKind};
use weft_collections::SharedSort;
use weft_node::{Node, access, release};

use super::Diagnostics;
use super::peer_client::Timeouts;
use crate::control::Answer;

/// Timeouts for asking a node to check its support for host access. They leave time for the node to
/// load its eBPF programs during the check.
const TIMEOUTS: Timeouts = Timeouts::from_millis(3000, 14_000);
const LOOKUP_TIMEOUTS: Timeouts = Timeouts::from_millis(1500, 1500);
const CONCURRENT_CALLS: usize = 64;
const NODES_LISTED_MAX: usize = 5;

impl Diagnostics {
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

    /// Reads a service's locality on a node of its network, because only those know the labels.
    pub(crate) async fn locality(&self, network: NetworkId, service: String) -> Answer<Locality> {
        let source = self.core.with_node(move |node, _| {
            let attached =
                node.db().attached(network).into_iter().filter_map(|id| node.db().member(id));
            let usable =
                attached.filter(|it| it.state.is_live() && !release::is_older(it.boot.nonce));
            usable.map(|it| it.id).min_by_key(|id| *id != node.id()).unwrap_or(node.id())
        });
        let call = Call::PrefersLocal(network, service);
        Ok(Locality { prefer_local: self.call(source.await?, LOOKUP_TIMEOUTS, call).await? })
    }

    pub(super) async fn prefers_local(&self, id: NetworkId, service: String) -> Answer<bool> {
        self.core.with_node(move |node, _| node.catalog().network(id).prefers_local(&service)).await
    }

    /// Checks that every live node can load the eBPF programs that route replies, and can open
    /// these ports.
    pub(crate) async fn check_access_on_members(&self, ports: Vec<PortMapping>) -> Answer<()> {
        let members = self.core.with_node(|node, _| {
            let live = node.db().members().filter(|member| member.state.is_live());
            live.map(|member| (member.id, node.member_name(member.id))).collect::<Vec<_>>()
        });
        let ports = &ports;
        let calls = futures_util::stream::iter(members.await?).map(|(id, name)| async move {
            let checked = self.call::<()>(id, TIMEOUTS, Call::CheckAccess(ports.clone())).await;
            checked.err().map(|error| (name, error))
        });
        let outcomes: Vec<_> = calls.buffered(CONCURRENT_CALLS).collect().await;
        let mut failures: Vec<_> = outcomes.into_iter().flatten().collect();
        failures.shared_sort_by(|one, other| one.0.cmp(&other.0));
        let Some((_, first)) = failures.first() else { return Ok(()) };
        let hint = match &first.hint {
            None if first.kind == ErrorKind::Timeout => {
                "upgrade that node, or try again once `weft members` lists it as failed".to_owned()
            }
            hint => hint.clone().unwrap_or_else(|| "run `weft doctor` on that node".to_owned()),
        };
        let listed = failures.iter().take(NODES_LISTED_MAX);
        let mut listed: Vec<_> =
            listed.map(|(name, error)| format!("node `{name}`: {error}")).collect();
        let more = failures.len() - listed.len();
        listed.extend((more > 0).then(|| format!("and {more} more nodes")));
        Err(ControlError::new(first.kind, listed.join("; ")).with_hint(hint))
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
