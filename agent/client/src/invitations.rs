//! Control API requests that manage the invitations of one node.

use hyper::Method;
use serde::{Deserialize, Serialize};
use weft_api::control::Secret;

use crate::client::{Called, Client, Target, segment};

/// The longest lifetime of an invitation: 90 days.
pub const TTL_SECONDS_MAX: u64 = 90 * 24 * 3600;
/// The most hosts that one invitation admits.
pub const USES_MAX: u16 = 4096;

const PATH: &str = "/cluster/invitations";

/// The body of `POST /cluster/invitations`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct InviteRequest {
    /// The lifetime, from 1 to [`TTL_SECONDS_MAX`].
    pub ttl_seconds: u64,
    /// The number of hosts, from 1 to [`USES_MAX`].
    pub uses: u16,
}

/// Whether an invitation admits another host, or why not.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum InvitationState {
    /// It admits another host.
    Active,
    /// Only the hosts that have used it can repeat their join.
    Used,
    /// Its lifetime is over.
    Expired,
    /// An operator ran `weft invite rm`.
    Revoked,
    /// The cluster key was rotated.
    Rotated,
}

/// An invitation without its secret.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct InvitationResource {
    /// The id, in hexadecimal.
    pub id: String,
    /// The current state.
    pub state: InvitationState,
    /// The number of hosts that may use it.
    pub uses: usize,
    /// The number of hosts that were sent the cluster key.
    pub used: usize,
    /// The remaining lifetime; 0 once it has expired, or was ended by a revocation or rotation.
    pub expires_in_seconds: u64,
}

/// A new invitation. No later response contains its text.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct InviteResponse {
    /// The text for `weft join`.
    pub token: Secret,
    /// The invitation's entry in the list.
    #[serde(flatten)]
    pub invitation: InvitationResource,
}

impl Client {
    /// Creates an invitation.
    pub async fn invite(&self, request: InviteRequest) -> Called<InviteResponse> {
        self.send(Method::POST, Target::new(PATH), &request).await
    }

    /// Lists the node's invitations, oldest first.
    pub async fn invitations(&self) -> Called<Vec<InvitationResource>> {
        self.get(Target::new(PATH)).await
    }

    /// Revokes the invitation that has this id or id prefix.
    pub async fn revoke_invitation(&self, id: &str) -> Called<()> {
        self.delete(Target::new(format!("{PATH}/{}", segment(id)))).await
    }
}
