//! The requests about single services, which combine several components.

use std::sync::Arc;

use weft_agent_client::access::ServiceSpec;
use weft_agent_client::single::{MoveRequest, Moved};
use weft_api::control::{ContainerQuery, ServiceResource};

use super::Handlers;
use crate::control::{Answer, NetworkRef};
use crate::diagnostics::find_member;
use crate::services::discovery::singles;

/// Creates a service and declares it single. A refusal changes nothing.
pub(super) async fn create(api: Arc<Handlers>, spec: ServiceSpec) -> Answer<ServiceResource> {
    let network = api.definitions.resolve(&NetworkRef::new(&spec.service.network)).await?;
    let name = spec.service.name.to_ascii_lowercase();
    let query = ContainerQuery { network: Some(network.id.to_string()), name: Some(name.clone()) };
    let first = singles::first_container((&network, &name), api.listings.containers(query).await?)?;
    singles::check_creation(&api.core, (&network, &name), first.as_ref().map(|it| it.node)).await?;
    let created = Box::pin(api.access.create(spec)).await?;
    singles::declare(&api.core, (network, name), first).await?;
    Ok(created)
}

pub(super) async fn move_service(api: &Handlers, request: MoveRequest) -> Answer<Vec<Moved>> {
    let MoveRequest { name, network, to } = request;
    let only = match network {
        Some(network) => Some(api.definitions.resolve(&NetworkRef::new(network)).await?.id),
        None => None,
    };
    let to = find_member(&api.cluster, &to).await?;
    let moves =
        api.core.with_node(move |node, now| singles::move_service(node, (only, &name), &to, now));
    let moves = moves.await??;
    for Moved { name, network, to, .. } in moves.iter().filter(|it| it.from.is_some()) {
        let text = format!("moved the single service `{name}` to {}", to.describe());
        api.services.journal.note_network(network, &text);
    }
    Ok(moves)
}
