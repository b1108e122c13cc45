//! Finds a container that Docker started with `--network container:OTHER`. It has no endpoint, so
//! only its own engine knows its name.

use futures_util::future::join_all;
use tokio::time::timeout;
use weft_agent_client::client::segment;
use weft_agent_client::engine::EngineError;
use weft_agent_diagnostics::peer_messages::Call;
use weft_agent_docker::engine::Inspection;
use weft_api::control::{ContainerResource, ControlError};

use super::Tracer;
use super::ends::own;
use crate::control::Answer;
use crate::diagnostics::doctor::ENGINE_TIMEOUT;
use crate::engine::EngineApi;
use crate::peer_calls::Timeouts;

const TIMEOUTS: Timeouts = Timeouts::from_millis(600, 4000);

/// Asks all live nodes for the endpoints that the container `name` shares. Also returns the name of
/// a node that could not be asked, if there is one.
pub(super) async fn find(
    this: &Tracer,
    name: &str,
) -> Answer<(Vec<ContainerResource>, Option<String>)> {
    let members = this.cluster.members().await?;
    let calls = members.iter().filter(|member| member.state.is_live()).map(|member| async move {
        let call = Call::SharedEndpoints(name.to_owned());
        (member, this.peers.call::<Vec<ContainerResource>>(member.id, TIMEOUTS, call).await)
    });
    let (mut found, mut failed) = (Vec::new(), None);
    for (member, response) in join_all(calls).await {
        match response {
            Ok(endpoints) => found.extend(endpoints),
            Err(_) => failed = Some(member.name.clone()),
        }
    }
    Ok((found, failed))
}

/// Lists the local endpoints that the container `name` shares.
pub(crate) async fn local_endpoints(this: &Tracer, name: &str) -> Answer<Vec<ContainerResource>> {
    let has_containers = this.core.with_endpoints(|all| all.all().any(|it| it.engine.is_some()));
    let (Some(engine), true) = (&this.engine, has_containers.await?) else {
        return Ok(Vec::new());
    };
    let ids = timeout(ENGINE_TIMEOUT, shared_endpoints(engine, name)).await;
    let ids = ids.map_err(|_| ControlError::unavailable("Docker does not respond"))?;
    let ids = ids.map_err(|error| ControlError::unavailable(error.to_string()))?;
    let shared = this.core.with_node(move |node, _| {
        let shared = node.endpoints().all().filter(|endpoint| {
            endpoint.engine.as_ref().is_some_and(|it| ids.contains(&it.engine_endpoint))
        });
        shared.map(|endpoint| own(node, endpoint)).collect()
    });
    shared.await
}

/// Lists the endpoint ids of the container whose network namespace `name` uses. There are none if
/// `name` is not running, or has its own namespace.
async fn shared_endpoints(api: &EngineApi, name: &str) -> Result<Vec<String>, EngineError> {
    let engine = api.client().await?;
    let path = |name: &str| format!("/containers/{}/json", segment(name));
    let container = engine.find::<Inspection>(&path(name)).await?;
    let Some(owner) = container.as_ref().and_then(|it| it.namespace_owner(name)) else {
        return Ok(Vec::new());
    };
    let owner = engine.find::<Inspection>(&path(owner)).await?.map(|it| it.into_container(&[]));
    Ok(owner.unwrap_or_default().places.into_iter().map(|place| place.endpoint).collect())
}
