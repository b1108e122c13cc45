//! Creates invitations, and sends the cluster key to the hosts that redeem them.

use async_trait::async_trait;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use weft_agent_client::invitations::{InvitationResource, InviteRequest, InviteResponse};
use weft_agent_client::token::{Invitation, InvitationId};
use weft_agent_client::views::{Severity, Topic};
use weft_api::control::{ClusterState, ControlError, Secret};
use weft_networkdb::Key;

use super::{Cluster, state_of};
use crate::control::Answer;
use crate::core::Core;
use crate::core::gossip::noise::{NoiseError, OK, UNKNOWN_KEY};
use crate::core::gossip::redemption::{Hello, Request, Responder, Verdict};
use crate::core::gossip::streams::Issuer;
use crate::core::identity::random_id;
use crate::core::invitations::{Conditions, Refusal};
use crate::runtime::clock::now_s;
use crate::runtime::errors::no_cluster;

fn conditions(key: &Key) -> Conditions {
    Conditions { key: key.fingerprint(), now_s: now_s() }
}

/// Returns the cluster key if this node may pass it on now. A node that has not synced may have
/// missed a rotation, or may run from an old disk on which a used invitation is unused.
fn available_key(core: &Core) -> Verdict {
    let db = core.node().ok_or(Refusal::NotReady)?.db();
    if db.unfinished_eviction().is_some() {
        return Err(Refusal::Evicting);
    }
    let key = db.key_ring().primary().1;
    let is_current = db.keys().first().is_some_and(|primary| primary.id == key.fingerprint());
    let has_joined = core.identity().is_some_and(|identity| identity.joined);
    let is_ready = is_current && has_joined && state_of(core) == ClusterState::Ready;
    is_ready.then(|| key.clone()).ok_or(Refusal::NotReady)
}

impl Cluster {
    fn record_invitation(&self, id: InvitationId, text: &str) {
        let subject = format!("invitation {id}");
        self.settings.journal.record((Severity::Info, Topic::Member), None, &subject, text);
    }
}

impl Cluster {
    pub(crate) async fn invite(&self, request: InviteRequest) -> Answer<InviteResponse> {
        self.definitions.wait_for_sync().await?;
        let (id, secret) = (InvitationId(random_id()?), random_id()?);
        let issued = self.core.with_core(move |core, _| -> Answer<InviteResponse> {
            let cluster = core.identity().ok_or_else(no_cluster)?.cluster;
            let key = available_key(core).map_err(|refusal| {
                ControlError::unavailable(format!("cannot create an invitation: {refusal}"))
            })?;
            let invitation = Invitation { cluster, id, secret, issuer: core.settings().advertise };
            Ok(InviteResponse {
                token: Secret::new(invitation.to_text()),
                invitation: core.invitations.issue(&invitation, request, conditions(&key))?,
            })
        });
        let issued = issued.await??;
        self.record_invitation(id, "was created");
        Ok(issued)
    }

    pub(crate) async fn list_invitations(&self) -> Answer<Vec<InvitationResource>> {
        let listed = self.core.with_core(|core, _| {
            let conditions = conditions(core.node()?.db().key_ring().primary().1);
            Some(core.invitations.list(conditions))
        });
        listed.await?.ok_or_else(no_cluster)
    }

    pub(crate) async fn revoke_invitation(&self, id: String) -> Answer<()> {
        let id = self.core.with_core(move |core, _| core.invitations.revoke(&id)).await??;
        self.record_invitation(id, "was revoked");
        Ok(())
    }
}

#[async_trait]
impl Issuer for Cluster {
    async fn serve(
        &self,
        mut tcp: TcpStream,
        id: InvitationId,
        hello: Hello,
    ) -> Result<(), NoiseError> {
        let from = tcp.peer_addr()?.ip().to_canonical();
        let secret = self.core.call(move |core, _| core.invitations.secret(id)).await;
        let secret = secret.map_err(std::io::Error::other)?;
        let Some((mut responder, reply)) =
            secret.and_then(|secret| Responder::accept(&hello, &secret).ok())
        else {
            tcp.write_u8(UNKNOWN_KEY).await?;
            return Err(NoiseError::WrongKey);
        };
        tcp.write_all(&[&[OK][..], &reply].concat()).await?;
        let mut request = [0; size_of::<Request>()];
        tcp.read_exact(&mut request).await?;
        let nonce = responder.nonce(&request)?;
        // The call returns once the use is on disk.
        let redeemed = self.core.call(move |core, _| {
            let key = available_key(core)?;
            core.invitations.redeem(id, nonce, conditions(&key)).map(|is_new| (key, is_new))
        });
        let redeemed = redeemed.await.unwrap_or(Err(Refusal::NotReady));
        match &redeemed {
            Ok((_, true)) => self.record_invitation(id, &format!("was used by {from}")),
            Ok((_, false)) => {}
            Err(refusal) => tracing::debug!(%from, %id, %refusal, "invitation refused"),
        }
        tcp.write_all(&responder.respond(&redeemed.map(|(key, _)| key))?).await?;
        Ok(())
    }
}
