//! `weft quorum`: lists the voters, and enables the quorum in an upgraded cluster.

use std::time::Duration;

use weft_agent_client::quorum::QuorumStatus;
use weft_api::control::ControlError;

use super::Cluster;
use crate::control::Answer;
use crate::core::failed_nodes;
use crate::core::quorum;

/// A little longer than the node repeats its proposal.
const ENABLE_TIMEOUT: Duration = Duration::from_secs(6);

impl Cluster {
    pub(crate) async fn quorum_status(&self) -> Answer<QuorumStatus> {
        self.core.with_node(|node, _| quorum::status(node)).await
    }

    pub(crate) async fn enable_quorum(&self) -> Answer<QuorumStatus> {
        self.definitions.wait_for_sync().await?;
        self.core.with_node(propose).await??;
        if self.core.wait_until(ENABLE_TIMEOUT, |node, _| quorum::status(node).enabled).await? {
            return self.quorum_status().await;
        }
        Err(ControlError::unavailable(
            "the quorum is not enabled yet, because not all members have agreed",
        )
        .with_hint("`weft doctor` names unreachable peers; it is safe to repeat this command"))
    }
}

fn propose(node: &mut weft_node::Node, now: std::time::Instant) -> Answer<()> {
    let status = quorum::status(node);
    let refusal = |cause: String| format!("cannot enable the quorum: {cause}");
    if status.enabled {
        return Ok(());
    }
    if let Some(names) = status.names(|one| !one.state.is_live()) {
        let hint = format!("all members must agree, so start them; {}", failed_nodes::remedy(node));
        let error = refusal(format!("no answer from {names}"));
        return Err(ControlError::unavailable(error).with_hint(hint));
    }
    if let Some(names) = status.names(|one| one.older_release) {
        let error = refusal(format!("release 0.3.0 or earlier runs on {names}"));
        return Err(ControlError::forbidden(error).with_hint("upgrade all nodes first"));
    }
    node.enable_quorum(now).map_err(|cause| ControlError::conflict(refusal(cause.to_string())))
}
