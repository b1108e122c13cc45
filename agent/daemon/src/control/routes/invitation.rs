//! This node's invitations.

use std::sync::Arc;

use axum::extract::State;
use weft_agent_client::invitations::InviteRequest;
use weft_api::control::{ControlError, ErrorKind};

use crate::control::extract::{Body, PathParams};
use crate::control::respond::{Reply, created, done, found};
use crate::control::server::Context;
use crate::control::{Answer, InvitationApi};

fn invitations(context: &Context) -> Answer<Arc<dyn InvitationApi>> {
    let missing = || ControlError::new(ErrorKind::NotImplemented, "this agent has no invitations");
    context.api.invitations().ok_or_else(missing)
}

pub(crate) async fn create(
    State(context): State<Context>,
    Body(request): Body<InviteRequest>,
) -> Reply {
    created(&context, invitations(&context)?.create(request)).await
}

pub(crate) async fn list(State(context): State<Context>) -> Reply {
    found(&context, invitations(&context)?.list()).await
}

pub(crate) async fn revoke(
    State(context): State<Context>,
    PathParams(id): PathParams<String>,
) -> Reply {
    done(&context, invitations(&context)?.revoke(id)).await
}
