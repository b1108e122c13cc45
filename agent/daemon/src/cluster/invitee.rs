//! Joins a cluster with an invitation.

use std::fs::{self, DirBuilder, File};
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::os::unix::fs::DirBuilderExt;
use std::path::Path;
use std::time::{Duration, Instant};

use tokio::io::{AsyncReadExt, AsyncWriteExt};
use weft_agent_client::atomic_file;
use weft_agent_client::backoff::Backoff;
use weft_agent_client::token::{Invitation, InvitationId, Token};
use weft_agent_diagnostics::host_probe::connect_from;
use weft_api::control::ControlError;
use weft_networkdb::Key;

use super::{Cluster, membership_error};
use crate::control::Answer;
use crate::core::gossip::noise::{HANDSHAKE_TIMEOUT, NoiseError, read_reply, within};
use crate::core::gossip::redemption::{AwaitingReply, Response, Verdict};
use crate::core::identity::random_id;
use crate::core::invitations::{Nonce, Refusal};

/// The directory of the retry nonces. The state file cannot hold them: a failed join clears it.
const NONCES: &str = "pending-joins";
/// The number of addresses at which the issuer is sought.
const ADDRESSES_MAX: usize = 8;
/// How long a join waits for an issuer that is starting.
const READY_TIMEOUT: Duration = Duration::from_secs(20);
const BACKOFF: Backoff = Backoff::new(Duration::from_millis(250), Duration::from_secs(1));
const INVITE_AGAIN: &str = "run `weft invite` on a member of the cluster to get a new invitation";

impl Cluster {
    /// Gets the cluster key from the issuer, and joins with it. `seeds` may include a newer address
    /// of the issuer.
    pub(super) async fn join_invited(
        &self,
        invitation: &Invitation,
        mut seeds: Vec<SocketAddr>,
    ) -> Answer<()> {
        let _exclusive = self.redeeming.lock().await;
        seeds.retain(|seed| *seed != invitation.issuer);
        seeds.insert(0, invitation.issuer);
        // Do not spend a use on a join that this node would refuse.
        let (cluster, addresses) = (invitation.cluster, seeds.clone());
        let allowed = self.core.with_core(move |core, _| {
            if core.can_rejoin(cluster, &addresses) { Ok(()) } else { core.no_membership() }
        });
        allowed.await?.map_err(membership_error)?;

        let (directory, fresh) = (self.settings.data_dir.join(NONCES), random_id()?);
        let nonce = tokio::task::block_in_place(|| stored_nonce(&directory, invitation.id, fresh));
        let nonce = nonce.map_err(|error| {
            ControlError::internal(format!("cannot write to `{}`: {error}", directory.display()))
                .with_hint("free some space or repair the disk, then repeat the command")
        })?;
        let key = redeem(invitation, &nonce, self.settings.local_address, &mut seeds).await?;
        self.join_with_token(Token { cluster, key: *key.as_bytes() }, seeds).await?;
        if let Err(error) = fs::remove_dir_all(&directory) {
            tracing::warn!(%error, "cannot remove the nonce of a completed join");
        }
        Ok(())
    }
}

/// Returns the nonce of an earlier attempt with this invitation, or else stores `fresh`.
fn stored_nonce(directory: &Path, id: InvitationId, fresh: Nonce) -> io::Result<Nonce> {
    let path = directory.join(id.to_string());
    if let Ok(Ok(nonce)) = fs::read(&path).map(Nonce::try_from) {
        return Ok(nonce);
    }
    DirBuilder::new().recursive(true).mode(0o700).create(directory)?;
    atomic_file::write_durably(&path, 0o600, &fresh)?;
    File::open(directory.join(".."))?.sync_all()?;
    Ok(fresh)
}

/// Tries the addresses in turn, and moves the one at which the issuer answers to the front.
async fn redeem(
    invitation: &Invitation,
    nonce: &Nonce,
    source: IpAddr,
    seeds: &mut [SocketAddr],
) -> Answer<Key> {
    let deadline = Instant::now() + READY_TIMEOUT;
    let (mut first_error, mut backoff) = (None, BACKOFF);
    for index in 0..seeds.len().min(ADDRESSES_MAX) {
        loop {
            let exchanged = exchange(source, seeds[index], invitation, nonce);
            match within(HANDSHAKE_TIMEOUT, exchanged).await {
                Ok(Err(Refusal::NotReady)) if Instant::now() < deadline => backoff.wait().await,
                Ok(verdict) => {
                    seeds.swap(0, index);
                    return verdict.map_err(|refusal| refused(invitation.id, refusal));
                }
                Err(error) => {
                    first_error.get_or_insert(error);
                    break;
                }
            }
        }
    }
    Err(unanswered(invitation, &first_error.unwrap_or(NoiseError::WrongKey)))
}

async fn exchange(
    source: IpAddr,
    to: SocketAddr,
    invitation: &Invitation,
    nonce: &Nonce,
) -> Result<Verdict, NoiseError> {
    let mut tcp = connect_from(Some(source), to).await?;
    let (invitee, hello) = AwaitingReply::start(invitation)?;
    tcp.write_all(&hello).await?;
    let (invitee, request) = invitee.request(&read_reply(&mut tcp).await?, nonce)?;
    tcp.write_all(&request).await?;
    let mut response = [0; size_of::<Response>()];
    tcp.read_exact(&mut response).await?;
    invitee.finish(&response)
}

fn refused(id: InvitationId, refusal: Refusal) -> ControlError {
    let text = format!("cannot join with invitation `{id}`: {refusal}");
    match refusal {
        Refusal::Used | Refusal::Expired | Refusal::Revoked | Refusal::Rotated => {
            ControlError::forbidden(text).with_hint(INVITE_AGAIN)
        }
        Refusal::Evicting => ControlError::unavailable(text)
            .with_hint(format!("once `weft evict` has finished, {INVITE_AGAIN}")),
        Refusal::NotReady => ControlError::unavailable(text)
            .with_hint("repeat the command once `weft status` on the issuer shows `ready`"),
    }
}

fn unanswered(Invitation { id, issuer, .. }: &Invitation, error: &NoiseError) -> ControlError {
    if matches!(error, NoiseError::WrongKey) {
        ControlError::forbidden(format!(
            "the agent at `{issuer}` does not know invitation `{id}`: the invitation has ended, or \
             its issuer has left the cluster"
        ))
        .with_hint(INVITE_AGAIN)
    } else if matches!(error, NoiseError::OtherVersion) {
        ControlError::forbidden(format!("the agent at `{issuer}` does not support invitations"))
            .with_hint("upgrade that node, or join with the output of `weft token`")
    } else {
        ControlError::unavailable(format!(
            "cannot reach `{issuer}`, the issuer of invitation `{id}`: {error}"
        ))
        .with_hint(format!(
            "check that its agent is running and that firewalls allow TCP and UDP port {}, then \
             repeat the command; or run `weft invite` on another member",
            issuer.port()
        ))
    }
}
