//! Runs the doctor's checks on other nodes.

use futures_util::{StreamExt, stream};
use weft_agent_client::views::{Finding, Findings};
use weft_agent_diagnostics::doctor::merge::{merge, missing};
use weft_agent_diagnostics::peer_messages::{Call, DoctorDepth};
use weft_api::control::{Check, ControlError, MemberResource, MemberState};
use weft_collections::SharedSort;

use super::Doctor;
use crate::control::{Answer, ErrorKind};
use crate::diagnostics::tunnels::find_member;
use crate::peer_calls::Timeouts;

const TIMEOUTS: Timeouts = Timeouts::from_millis(2000, 12_000);
const CONCURRENT_REQUESTS_MAX: usize = 128;

impl Doctor {
    /// Returns all checks of one node, or the merged quick checks of all nodes.
    pub(crate) async fn diagnose_nodes(&self, only: Option<String>) -> Answer<Findings> {
        if let Some(name) = only {
            let member = find_member(&self.cluster, &name).await?;
            let checks = self.checks_of(&member, DoctorDepth::Full).await.map_err(|error| {
                let text = format!("cannot run the checks on `{}`: {}", member.name, error.error);
                ControlError::new(error.kind, text).with_hint("run `weft doctor` on that host")
            })?;
            let finding = |check| Finding { check, nodes: vec![member.name.clone()] };
            let mut checks: Vec<Finding> = checks.into_iter().map(finding).collect();
            checks.shared_sort_by_key(|finding| std::cmp::Reverse(finding.check.status));
            return Ok(Findings { checks });
        }
        if !self.core.is_member().await {
            let checks = self.diagnose(DoctorDepth::Quick).await?;
            return Ok(merge(vec![(self.settings.name.clone(), checks)]));
        }
        let mut members = self.cluster.members().await?;
        members
            .retain(|member| !matches!(member.state, MemberState::Left | MemberState::Forgotten));
        let results = stream::iter(members).map(|member| async move {
            let checks = self.checks_of(&member, DoctorDepth::Quick).await;
            let checks = checks.unwrap_or_else(|error| vec![missing(&member.name, &error.error)]);
            (member.name, checks)
        });
        Ok(merge(results.buffer_unordered(CONCURRENT_REQUESTS_MAX).collect().await))
    }

    async fn checks_of(&self, member: &MemberResource, depth: DoctorDepth) -> Answer<Vec<Check>> {
        if member.state == MemberState::Failed {
            return Err(ControlError::new(ErrorKind::Unavailable, "the node is unreachable"));
        }
        self.peers.call(member.id, TIMEOUTS, Call::Doctor(depth)).await
    }
}
