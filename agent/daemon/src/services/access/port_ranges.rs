//! Keeps a service from publishing more ports than every member can open.

use std::time::Duration;

use weft_api::access::PORTS_MAX;
use weft_api::control::AgentError;
use weft_node::Node;
use weft_node::capabilities::{Capability, members_without};

use crate::control::Answer;
use crate::core::CoreHandle;

/// How long the capabilities of a member that has just started may take to arrive.
const ANNOUNCEMENT_TIMEOUT: Duration = Duration::from_secs(2);

/// Fails if a member would ignore a service with more than [`PORTS_MAX`] ports.
pub(super) async fn check_support(core: &CoreHandle) -> Answer<()> {
    let lacking = |node: &Node| {
        members_without(node, Capability::PortRanges).next().map(|it| it.name.clone())
    };
    core.wait_until(ANNOUNCEMENT_TIMEOUT, move |node, _| lacking(node).is_none()).await?;
    let Some(member) = core.with_node(move |node, _| lacking(node)).await? else { return Ok(()) };
    Err(AgentError::forbidden(format!(
        "the service has more than {PORTS_MAX} ports, but node `{member}` may run a release before 0.6.0"
    ))
    .with_hint("upgrade that node, or remove it with `weft forget` if it no longer exists"))
}
