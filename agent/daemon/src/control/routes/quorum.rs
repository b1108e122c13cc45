//! The cluster's voters.

use std::sync::Arc;

use axum::extract::State;
use weft_api::control::{ControlError, ErrorKind};

use crate::control::respond::{Reply, found};
use crate::control::server::Context;
use crate::control::{Answer, QuorumApi};

fn quorum(context: &Context) -> Answer<Arc<dyn QuorumApi>> {
    let missing = || ControlError::new(ErrorKind::NotImplemented, "this agent has no quorum");
    context.api.quorum().ok_or_else(missing)
}

pub(crate) async fn status(State(context): State<Context>) -> Reply {
    found(&context, quorum(&context)?.status()).await
}

pub(crate) async fn enable(State(context): State<Context>) -> Reply {
    found(&context, quorum(&context)?.enable()).await
}
