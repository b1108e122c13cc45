//! Runs the readmission of a locked-out node (ADR 75) in place of the `Node`.
//!
//! Other tasks see nothing of the temporary node: their calls and reads wait, and the data path
//! stays as it is. Afterwards the agent restarts, which restores the endpoints from the new
//! records.

use std::time::Instant;

use weft_networkdb::{JoinRefusal, Key, KeyRing};
use weft_node::{Effect, Node};

use super::cluster::{MembershipError, drop_node, load_records, node_config};
use super::store::StoreError;
use super::{Core, Local};

pub(super) fn is_running(core: &Core) -> bool {
    core.node.as_ref().is_some_and(Node::is_readmitting)
}

/// Starts or ends a readmission if `effect` calls for that, and otherwise applies the effect.
pub(super) fn apply(core: &mut Core, effect: Effect) -> Result<(), StoreError> {
    let key = core.node.as_ref().and_then(Node::readmission_key);
    let result = match (effect, key.cloned()) {
        (Effect::JoinFailed(_), Some(key)) => start(core, key, Instant::now()),
        (Effect::JoinFailed(refusal), None) if is_running(core) => finish(core, Err(refusal)),
        (Effect::Joined, None) if is_running(core) => finish(core, Ok(())),
        (effect, _) => {
            core.apply_effect(effect);
            Ok(())
        }
    };
    result.map_err(|error| StoreError::Commit(format!("cannot readmit this node: {error:#}")))
}

fn start(core: &mut Core, key: Key, now: Instant) -> anyhow::Result<()> {
    let Local { identity: Some(identity), settings, .. } = &mut *core.local else { return Ok(()) };
    tracing::warn!("this node was locked out; replacing its records with the cluster's");
    identity.next_boot().map_err(anyhow::Error::new)?;
    core.writes.push(identity.to_write());
    let mut config = node_config(identity, settings)?;
    config.keys = KeyRing::of_token(identity.key_id, key);
    core.commit()?;
    drop_node(core);
    core.use_keys(config.keys.clone());
    let stored = load_records(&core.store)?;
    core.node = Some(Node::for_readmission(config, stored, &core.join_seeds, now)?);
    Ok(())
}

fn finish(core: &mut Core, result: Result<(), JoinRefusal>) -> anyhow::Result<()> {
    drop_node(core);
    core.resume(Instant::now())?;
    // After a success, the old catalog is discarded, because an evicted host can have changed it.
    if let (Err(_), Some(catalog), Some(node)) = (&result, &mut core.catalog, &mut core.node) {
        catalog.carry_over(node, Instant::now());
    }
    core.local.needs_restart = true;
    if let Some(answer) = core.joining.take() {
        core.deferred.push(Box::new(|| drop(answer.send(result.map_err(MembershipError::from)))));
    }
    Ok(())
}
