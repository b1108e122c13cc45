//! Decides which failed calls are repeated instead of refused. Neither a Swarm nor Compose retries
//! a refused call (ADR 49).

use std::time::Duration;

use weft_api::control::{ControlError, MemberState};

use super::Plugin;
use crate::control::ErrorKind;

/// No attempt starts later than this after the call arrived. An attempt can take ten seconds, and
/// an engine may give up after thirty.
pub(super) const RETRY_DURATION: Duration = Duration::from_secs(18);
/// The delay between two attempts.
pub(super) const RETRY_DELAY: Duration = Duration::from_millis(200);
/// The start of the hint of all errors that concurrent operations cause.
const TRY_AGAIN: &str = "try again in a moment";

impl Plugin {
    /// Returns whether this node's view of the cluster is about to change: the node has not synced
    /// since its start, or a peer is silent but not yet declared failed.
    async fn is_settling(&self) -> bool {
        let read = self.core.with_node(|node, _| {
            let db = node.db();
            !db.is_ready() || db.members().any(|member| member.state == MemberState::Suspect)
        });
        read.await.unwrap_or_default()
    }

    /// Returns whether the cause of an error may pass within seconds.
    pub(super) async fn is_transient(&self, error: &ControlError) -> bool {
        error.kind == ErrorKind::Timeout
            || error.hint.as_ref().is_some_and(|hint| hint.starts_with(TRY_AGAIN))
            || (error.kind != ErrorKind::InvalidParameter && self.is_settling().await)
    }
}

/// Builds the error for a network that another operation is creating or deleting.
pub(super) fn concurrent_change(name: &str) -> ControlError {
    ControlError::unavailable(format!("network `{name}` is being modified concurrently"))
        .with_hint(TRY_AGAIN)
}
