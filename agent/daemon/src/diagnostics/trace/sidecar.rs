//! Finds a container that Docker started with `--network container:OTHER`. It has no endpoint, so
//! only its own engine knows its name.

use futures_util::future::join_all;
use serde_json::Value;
use tokio::time::timeout;
use weft_agent_client::client::segment;
use weft_agent_client::docker_names::SHORT_ID_LENGTH;
use weft_agent_client::engine::{Engine, EngineError};
use weft_agent_diagnostics::peer_messages::Call;
use weft_api::control::{ContainerResource, ControlError};

use super::Tracer;
use super::ends::own;
use crate::control::Answer;
use crate::diagnostics::doctor::ENGINE_TIMEOUT;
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
    let (Some(docker), true) = (&this.settings.docker, has_containers.await?) else {
        return Ok(Vec::new());
    };
    let owner = timeout(ENGINE_TIMEOUT, namespace_owner(&Engine::new(&docker.engine), name)).await;
    let owner = owner.map_err(|_| ControlError::unavailable("Docker does not respond"))?;
    let owner = owner.map_err(|error| ControlError::unavailable(error.to_string()))?;
    let shared = this.core.with_node(move |node, _| {
        let networks = owner["NetworkSettings"]["Networks"].as_object().into_iter().flatten();
        let ids: Vec<_> = networks.filter_map(|(_, it)| it["EndpointID"].as_str()).collect();
        let shared = node.endpoints().all().filter(|endpoint| {
            endpoint.engine.as_ref().is_some_and(|it| ids.contains(&&*it.engine_endpoint))
        });
        shared.map(|endpoint| own(node, endpoint)).collect()
    });
    shared.await
}

/// Inspects the container whose network namespace `name` uses. Returns null if `name` is not
/// running, or has its own namespace.
async fn namespace_owner(engine: &Engine, name: &str) -> Result<Value, EngineError> {
    let path = |name: &str| format!("/containers/{}/json", segment(name));
    let container: Value = engine.find(&path(name)).await?.unwrap_or_default();
    // The engine also accepts short prefixes of ids, which a name such as `db` can match.
    let is_meant = container["Name"] == format!("/{name}") || name.len() >= SHORT_ID_LENGTH;
    let mode = container["HostConfig"]["NetworkMode"].as_str().unwrap_or_default();
    let owner = mode.strip_prefix("container:").filter(|_| container["State"]["Running"] == true);
    let Some(owner) = owner.filter(|_| is_meant) else { return Ok(Value::Null) };
    Ok(engine.find(&path(owner)).await?.unwrap_or_default())
}
