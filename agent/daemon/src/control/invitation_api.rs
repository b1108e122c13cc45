//! The operations on invitations.

use async_trait::async_trait;
use weft_agent_client::invitations::{InvitationResource, InviteRequest, InviteResponse};

use super::Answer;

/// The server side of [`weft_agent_client::invitations::Invitations`], which documents the methods.
#[expect(missing_docs, reason = "documented on the client")]
#[async_trait]
pub trait InvitationApi: Send + Sync + 'static {
    async fn create(&self, request: InviteRequest) -> Answer<InviteResponse>;

    async fn list(&self) -> Answer<Vec<InvitationResource>>;

    async fn revoke(&self, id: String) -> Answer<()>;
}
