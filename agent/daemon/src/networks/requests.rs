//! Requests and proposals to this node's state machine, whose replies arrive later.

use std::time::Instant;

use weft_api::EndpointId;
use weft_api::control::ControlError;
use weft_networkdb::{ClaimError, ClaimId, Outcome};
use weft_node::Node;
use weft_node::endpoints::{Call, Endpoint, EndpointCommand, Reply};

use crate::control::Answer;
use crate::core::CoreHandle;
use crate::runtime::errors::{no_cluster, stopping};

mod refusals;
mod refused_proposals;

pub(crate) use refusals::{address_refused, allocation_error, explain};
pub(crate) use refused_proposals::proposal_error;

/// Proposes a cluster-wide change that peers must accept, and waits for its outcome. The inner
/// error is the cluster's refusal.
pub(crate) async fn propose(
    core: &CoreHandle,
    proposal: impl FnOnce(&mut Node, Instant) -> ClaimId + Send + 'static,
) -> Answer<Result<Outcome, ClaimError>> {
    let decided = core.call_later(move |core, answer, now| core.claim(proposal, answer, now));
    let outcome = decided.await.map_err(|_| unanswered(core))?.outcome;
    Ok(if let Outcome::Refused(error) = outcome { Err(error) } else { Ok(outcome) })
}

/// Sends a request to this node's state machine and waits for the reply. Converts a refusal
/// into an API error.
pub(crate) async fn submit(
    core: &CoreHandle,
    request: impl FnOnce(&mut Node, Call, Instant) + Send + 'static,
) -> Answer<Reply> {
    let reply = core.call_later(move |core, answer, now| core.ask(request, answer, now));
    match reply.await.map_err(|_| unanswered(core))? {
        Ok(reply) => Ok(reply),
        Err(refusal) => Err(explain(core, refusal).await),
    }
}

/// Sends a command to an endpoint, and waits until it completes.
pub(crate) async fn command(
    core: &CoreHandle,
    id: EndpointId,
    command: EndpointCommand,
) -> Answer<Reply> {
    submit(core, move |node, call, now| node.order(id, command, Some(call), now)).await
}

/// Sends a request to this node's state machine, and returns the endpoint in the reply.
pub(crate) async fn submit_for_endpoint(
    core: &CoreHandle,
    request: impl FnOnce(&mut Node, Call, Instant) + Send + 'static,
) -> Answer<Endpoint> {
    let Reply::Endpoint(endpoint) = submit(core, request).await? else {
        return Err(ControlError::internal("unexpected reply to an endpoint request"));
    };
    Ok(*endpoint)
}

fn unanswered(core: &CoreHandle) -> ControlError {
    if core.has_ended() { stopping() } else { no_cluster() }
}
