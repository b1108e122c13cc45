//! Converts the cluster's refusal of a proposed network creation or deletion into an API error with
//! a hint.

use weft_agent_client::docker_networks::is_provisioned;
use weft_api::control::ControlError;
use weft_api::{Definition, NetworkId, NodeId};
use weft_networkdb::ClaimError;

use crate::control::ErrorKind;
use crate::core::CoreHandle;
use crate::runtime::errors::{Names, listed, transient};

/// Summarises a network's settings for a name conflict error. Empty if the network was deleted.
async fn settings_summary(core: &CoreHandle, id: NetworkId) -> String {
    let definition = core.with_node(move |node, _| node.db().definition(id).cloned()).await;
    let Ok(Some(Definition { subnets, internal, mtu, options, .. })) = definition else {
        return String::new();
    };
    let subnets = subnets.iter().map(|subnet| subnet.pool.to_string());
    let internal = internal.then(|| "--internal".to_owned());
    let mtu = mtu.map(|mtu| format!("--mtu {mtu}"));
    let docker = is_provisioned(&options).then(|| "--docker".to_owned());
    format!(": {}", subnets.chain(internal).chain(mtu).chain(docker).collect::<Vec<_>>().join(", "))
}

async fn unanswered(core: &CoreHandle, members: &[NodeId], names: &Names) -> ControlError {
    let first = members.first().copied();
    let port = core.with_node(move |node, _| Some(node.db().member(first?)?.addr.port())).await;
    let port = port.ok().flatten().unwrap_or(weft_agent_client::seed::DEFAULT_PORT);
    ControlError::new(ErrorKind::Timeout, format!("no answer from {}", listed(members, names)))
        .with_hint(format!(
            "try again when those nodes respond, or when `weft members` lists them as failed; if \
             they stay alive, allow TCP and UDP port {port} between them and this host"
        ))
}

pub(crate) async fn proposal_error(core: &CoreHandle, error: ClaimError) -> ControlError {
    let names = core.node_names().await;
    match error {
        ClaimError::NameTaken { name, id } => ControlError::conflict(format!(
            "network `{name}` already exists with different settings{} (id {})",
            settings_summary(core, id).await,
            id.short()
        ))
        .with_hint(format!(
            "choose another name, or match the settings shown by `weft network inspect \
                 {name}`"
        )),
        ClaimError::PoolOverlap { pool, other_pool, other } => ControlError::forbidden(format!(
            "subnet `{pool}` overlaps `{other_pool}` of network `{other}`"
        ))
        .with_hint("`weft network ls` shows the pools in use; omit --subnet to get a free one"),
        error @ ClaimError::VniTaken { .. } => {
            ControlError::forbidden(error.to_string()).with_hint("choose another VNI, or omit it")
        }
        ClaimError::InUse { network, nodes } => {
            let refused = ControlError::forbidden(format!(
                "the network is in use on {}",
                listed(&nodes, &names)
            ));
            let is_held = core.with_endpoints(move |all| all.is_held(network));
            refused.with_hint(if is_held.await.unwrap_or_default() {
                "the Docker Engine on this host uses it: run `docker network rm`, or `weft \
                     network rm --force` if the engine no longer lists it"
            } else {
                "on those nodes, detach its endpoints (`weft endpoint ls`), and run `docker \
                     network rm` if Docker uses the network"
            })
        }
        ClaimError::Unanswered { members } => unanswered(core, &members, &names).await,
        ClaimError::NoSuchNetwork(id) => {
            ControlError::not_found(format!("network `{id}` no longer exists"))
        }
        error @ ClaimError::Invalid { .. } => ControlError::invalid(error.to_string()),
        error @ (ClaimError::Contended { .. }
        | ClaimError::IdUsed(_)
        | ClaimError::Answers { .. }
        | ClaimError::Half { .. }
        | ClaimError::NoSuchMember(_)
        | ClaimError::AlreadyGone { .. }
        | ClaimError::Named { .. }
        | ClaimError::Rotated
        | ClaimError::Rotating
        | ClaimError::Full
        | ClaimError::Leaving) => transient(error.to_string()),
    }
}
