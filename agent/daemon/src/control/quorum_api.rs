//! The operations on the quorum.

use async_trait::async_trait;
use weft_agent_client::quorum::QuorumStatus;

use super::Answer;

/// The server side of [`weft_agent_client::quorum::Quorum`], which documents the methods.
#[expect(missing_docs, reason = "documented on the client")]
#[async_trait]
pub trait QuorumApi: Send + Sync + 'static {
    async fn status(&self) -> Answer<QuorumStatus>;

    async fn enable(&self) -> Answer<QuorumStatus>;
}
