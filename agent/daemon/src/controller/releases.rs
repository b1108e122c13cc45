//! What cannot be had while a member runs an earlier release.

use std::time::Duration;

use tokio::time::{Instant, sleep};
use weft_agent_client::network_options;
use weft_agent_diagnostics::tunnels::ends;
use weft_api::Definition;
use weft_api::control::{ControlError, NetworkCreate};
use weft_networkdb::MemberState;
use weft_node::Node;

use super::Controller;
use crate::control::Answer;

/// How long a member that has just come may take to tell of its tunnels.
const TOLD_MAX: Duration = Duration::from_secs(3);
const LOOK_EVERY: Duration = Duration::from_millis(50);

impl Controller {
    /// Refuses a new network in which containers answer ARP themselves: a host of 0.1.0 lets no
    /// such answer out, so its containers would be cut off.
    pub(super) async fn check_releases(&self, request: &NetworkCreate) -> Answer<()> {
        let mut options = [Definition::MULTICAST, Definition::FLOATING].into_iter();
        let Some(option) = options.find(|option| network_options::wants(&request.options, option))
        else {
            return Ok(());
        };
        let is_ours = Definition::is_built_in(&request.driver);
        if !is_ours || self.definition_named(&request.name).await?.is_some() {
            return Ok(());
        }
        let deadline = Instant::now() + TOLD_MAX;
        while let Some(member) = self.node(|node, _| of_first_release(node)).await? {
            if Instant::now() >= deadline {
                let error = format!("`{member}` runs 0.1.0, which has no {option} networks");
                return Err(ControlError::invalid(error).with_hint("upgrade all members first"));
            }
            sleep(LOOK_EVERY).await;
        }
        Ok(())
    }
}

/// Names a member that is alive and has never told of its tunnels.
fn of_first_release(node: &Node) -> Option<String> {
    let told = ends::ports(node);
    let mut others = node.db().members().filter(|member| member.id != node.id());
    let found = others.find(|one| one.state == MemberState::Alive && !told.contains_key(&one.id));
    found.map(|member| member.name.clone())
}
