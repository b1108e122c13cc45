//! Refuses features that members running an older release do not support.

use std::time::Duration;

use weft_agent_client::error::AgentError;
use weft_agent_client::network_options;
use weft_agent_diagnostics::tunnels::ends;
use weft_api::Definition;
use weft_api::control::NetworkCreate;
use weft_networkdb::MemberState;
use weft_node::Node;

use super::Networks;
use crate::control::Answer;

/// How long a member that has just joined may take to publish its tunnel ports.
const PUBLISH_TIMEOUT: Duration = Duration::from_secs(3);

impl Networks {
    /// Refuses to create a network with multicast or floating addresses while any member runs
    /// release 0.1.0.
    ///
    /// In such a network, containers answer ARP requests themselves. Release 0.1.0 drops those
    /// replies, so the containers on that member would be unreachable.
    pub(super) async fn check_versions(&self, request: &NetworkCreate) -> Answer<()> {
        let mut options = [Definition::MULTICAST, Definition::FLOATING].into_iter();
        let Some(option) = options.find(|option| network_options::wants(&request.options, option))
        else {
            return Ok(());
        };
        let is_ours = Definition::is_built_in(&request.driver);
        if !is_ours || self.definitions.named(&request.name).await?.is_some() {
            return Ok(());
        }
        self.core.wait_until(PUBLISH_TIMEOUT, |node, _| of_first_release(node).is_none()).await?;
        if let Some(member) = self.core.with_node(|node, _| of_first_release(node)).await? {
            let error = format!("`{member}` runs 0.1.0, which does not support {option} networks");
            return Err(AgentError::invalid(error).with_hint("upgrade all members first"));
        }
        Ok(())
    }
}

/// Returns the name of a live peer that appears to run release 0.1.0. Such a peer has never
/// published its tunnel ports, which all later releases do.
fn of_first_release(node: &Node) -> Option<String> {
    let ports = ends::ports(node);
    let mut others = node.db().members().filter(|member| member.id != node.id());
    let found = others.find(|one| one.state == MemberState::Alive && !ports.contains_key(&one.id));
    found.map(|member| member.name.clone())
}
