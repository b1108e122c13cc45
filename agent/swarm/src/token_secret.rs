//! Keeps the cluster's join token in a Swarm secret of the installer service.

use base64::prelude::{BASE64_STANDARD, Engine as _};
use serde_json::{Value, json};
use sha2::{Digest, Sha256};
use weft_agent_client::engine::swarm::{items, text};
use weft_agent_client::engine::{Engine, EngineError};
use weft_agent_client::failure::Failure;

use crate::node::LocalNode;
use crate::service::{LABEL, Service, coordinator};

/// The path of the join token's Swarm secret inside an installer task's container.
pub(crate) const FILE: &str = "/run/secrets/weft-token";
/// The number of hex digits of the token's digest in the secret's name. Swarm secrets cannot be
/// changed, so each new token needs a secret with a new name.
const DIGEST_LENGTH: usize = 12;

/// Stores this join token in a secret of the installer service.
///
/// Any manager may store the first token, but only the manager that `coordinator` selects may
/// replace it. Otherwise managers could overwrite each other's tokens during a key rotation.
pub(crate) async fn publish(node: &mut LocalNode, token: &str) -> Result<(), Failure> {
    let own = node.engine.host().await?.swarm;
    if !own.is_manager {
        return Ok(());
    }
    let Some(mut service) = Service::find(&node.engine).await? else { return Ok(()) };
    let name = format!("weft-token-{}", &hex::encode(Sha256::digest(token))[..DIGEST_LENGTH]);
    let current = text(&service.container()["Secrets"][0]["SecretName"]);
    let nodes = node.engine.swarm_nodes().await?;
    let is_coordinator = coordinator(&nodes).is_some_and(|one| one.id == own.node_id);
    if current == name || !(current.is_empty() || is_coordinator) {
        return Ok(());
    }
    node.step("publishing the join token as a secret");
    let existing = secrets(&node.engine).await?.into_iter().find(|(_, other)| *other == name);
    let id = match existing {
        Some((id, _)) => id,
        None => {
            let data = BASE64_STANDARD.encode(token);
            let secret = json!({"Name": name, "Labels": {LABEL: "true"}, "Data": data});
            text(&node.engine.send("/secrets/create", &secret).await?["ID"])
        }
    };
    let file = json!({"Name": "weft-token", "UID": "0", "GID": "0", "Mode": 0o400});
    service.container()["Secrets"] = json!([{"SecretID": id, "SecretName": name, "File": file}]);
    // Changing the secret makes Swarm replace the tasks. For the first token, replace all tasks at
    // once (parallelism 0), so that all nodes join. For later tokens, replace one task at a time,
    // because the update also resumes any paused upgrade, which must not reach all nodes at once.
    service.spec["UpdateConfig"]["Parallelism"] = u8::from(!current.is_empty()).into();
    service.update(&node.engine).await?;
    Ok(remove_except(&node.engine, Some(&id)).await?)
}

/// Removes the installer's secrets, other than the one with the id `kept`.
pub(crate) async fn remove_except(engine: &Engine, kept: Option<&str>) -> Result<(), EngineError> {
    for (id, _) in secrets(engine).await? {
        if Some(id.as_str()) != kept {
            engine.delete(&format!("/secrets/{id}")).await?;
        }
    }
    Ok(())
}

/// Lists the ids and names of the installer's secrets.
async fn secrets(engine: &Engine) -> Result<Vec<(String, String)>, EngineError> {
    let all: Value = engine.read("/secrets").await?;
    let own = items(&all).filter(|secret| !secret["Spec"]["Labels"][LABEL].is_null());
    Ok(own.map(|secret| (text(&secret["ID"]), text(&secret["Spec"]["Name"]))).collect())
}
