//! Creates invitations, sends the cluster key to the hosts that redeem them, and joins with one.

use std::fs::{self, DirBuilder, File};
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::os::unix::fs::DirBuilderExt;
use std::path::Path;
use std::time::{Duration, Instant};

use async_trait::async_trait;
use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use weft_agent_client::atomic_file;
use weft_agent_client::backoff::Backoff;
use weft_agent_client::config::SystemHost;
use weft_agent_client::encryption::{is_encrypted_cluster, is_public};
use weft_agent_client::invitations::{InvitationResource, InviteRequest, InviteResponse};
use weft_agent_client::seed::DEFAULT_PORT;
use weft_agent_client::token::{Invitation, InvitationId, Token};
use weft_agent_client::views::{Severity, Topic};
use weft_agent_prober::host_probe::connect_from;
use weft_api::ClusterId;
use weft_api::control::{AgentError, ClusterState, Secret};
use weft_collections::SortedMap;
use weft_networkdb::Key;

use super::both_ways::public_addresses_hint;
use super::mesh::JoinOptions;
use super::{Cluster, is_connected, membership_error};
use crate::control::Answer;
use crate::core::gossip::noise::{
    HANDSHAKE_TIMEOUT, NoiseError, OK, UNKNOWN_KEY, read_reply, within,
};
use crate::core::gossip::redemption::{
    AwaitingReply, Hello, Request, Responder, Response, Verdict,
};
use crate::core::gossip::streams::Issuer;
use crate::core::identity::random_id;
use crate::core::invitations::{Conditions, Nonce, Refusal};
use crate::core::mesh::{host_address, invitation_endpoints};
use crate::core::{Core, Snapshot};
use crate::runtime::clock::now_s;
use crate::runtime::errors::no_cluster;

/// The directory of the retry nonces. The state file cannot hold them: a failed join clears it.
const NONCES: &str = "pending-joins";
/// The number of addresses at which the issuer is sought.
const ADDRESSES_MAX: usize = 16;
/// How long a join waits for an issuer that is starting.
const READY_TIMEOUT: Duration = Duration::from_secs(20);
const BACKOFF: Backoff = Backoff::new(Duration::from_millis(250), Duration::from_secs(1));
const INVITE_AGAIN: &str = "run `weft invite` on a member of the cluster to get a new invitation";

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

impl Cluster {
    /// Gets the cluster key from the issuer, and joins with it. `seeds` may include a newer address
    /// of the issuer.
    pub(super) async fn join_invited(
        &self,
        invitation: &Invitation,
        mut seeds: Vec<SocketAddr>,
        options: &JoinOptions,
    ) -> Answer<()> {
        let _exclusive = self.redeeming.lock().await;
        seeds.retain(|seed| *seed != invitation.issuer);
        seeds.insert(0, invitation.issuer);
        // Do not spend a use on a join that is unnecessary, or that this node would refuse.
        if self.has_joined(invitation.cluster, &seeds).await? {
            return Ok(());
        }
        let cluster = invitation.cluster;
        let check = |it: &Snapshot| {
            if it.can_rejoin(cluster, &seeds) { Ok(()) } else { it.check_no_cluster() }
        };
        self.core.read_snapshot(check).await?.map_err(membership_error)?;

        let (directory, fresh) = (self.settings.data_dir.join(NONCES), random_id()?);
        let nonce = tokio::task::block_in_place(|| stored_nonce(&directory, invitation.id, fresh));
        let nonce = nonce.map_err(|error| {
            AgentError::internal(format!("cannot write to `{}`: {error}", directory.display()))
                .with_hint("free some space or repair the disk, then repeat the command")
        })?;
        let key = redeem(invitation, &nonce, self.settings.local_address, &mut seeds).await;
        // A member gets here while any peer is down, also if it only repeats its original command.
        let ended = [Refusal::Used, Refusal::Expired].map(|why| refused(invitation.id, why));
        if key.as_ref().is_err_and(|error| ended.contains(error)) {
            let issuer = [invitation.issuer];
            if self.core.read(move |state| is_connected(state, &issuer)).await == Ok(true) {
                return Ok(());
            }
        }
        let key = key?;
        self.join_with_token(Token { cluster, key: *key.as_bytes() }, seeds, options).await
    }

    /// Ends a join. Until then, this host can repeat it with the same invitation.
    pub(crate) fn complete_join(&self) {
        if let Err(error) = fs::remove_dir_all(self.settings.data_dir.join(NONCES))
            && error.kind() != io::ErrorKind::NotFound
        {
            tracing::warn!(%error, "cannot remove the nonce of a completed join");
        }
    }

    fn record_invitation(&self, id: InvitationId, text: &str) {
        let subject = format!("invitation {id}");
        self.settings.journal.record((Severity::Info, Topic::Member), None, &subject, text);
    }

    pub(crate) async fn invite(&self, request: InviteRequest) -> Answer<InviteResponse> {
        self.definitions.wait_for_sync().await?;
        let (id, secret) = (InvitationId(random_id()?), random_id()?);
        let issued = self.core.with_core(move |core, _| -> Answer<InviteResponse> {
            let snapshot = core.snapshot();
            let cluster = snapshot.identity().ok_or_else(no_cluster)?.cluster;
            let key = available_key(core).map_err(|refusal| {
                AgentError::unavailable(format!("cannot create an invitation: {refusal}"))
            })?;
            let (issuer, endpoints) = (host_address(&snapshot), invitation_endpoints(&snapshot));
            let invitation = Invitation { cluster, id, secret, issuer, endpoints };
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
            let conditions = conditions(core.node()?.key_ring().primary().1);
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

/// Tries all addresses at once, and moves the one at which the issuer answers to the front. The
/// attempts share one nonce, and so count as one use.
async fn redeem(
    invitation: &Invitation,
    nonce: &Nonce,
    source: IpAddr,
    seeds: &mut [SocketAddr],
) -> Answer<Key> {
    let attempt = |(index, to): (usize, SocketAddr)| async move {
        let (deadline, mut backoff) = (Instant::now() + READY_TIMEOUT, BACKOFF);
        loop {
            match within(HANDSHAKE_TIMEOUT, exchange(source, to, invitation, nonce)).await {
                Ok(Err(Refusal::NotReady)) if Instant::now() < deadline => backoff.wait().await,
                result => return (index, result),
            }
        }
    };
    let addresses = seeds.iter().copied().take(ADDRESSES_MAX).enumerate();
    let mut attempts: FuturesUnordered<_> = addresses.map(attempt).collect();
    let mut errors = SortedMap::new();
    while let Some((index, result)) = attempts.next().await {
        match result {
            Ok(verdict) => {
                seeds.swap(0, index);
                return verdict.map_err(|refusal| refused(invitation.id, refusal));
            }
            Err(error) => drop(errors.insert(index, error)),
        }
    }
    let mut error = unanswered(invitation, &errors.remove(&0).unwrap_or(NoiseError::WrongKey));
    // Other members do not know the invitation, which is no news to the user.
    for (index, cause) in errors.iter().filter(|(_, it)| !matches!(it, NoiseError::WrongKey)) {
        error.message += &format!("; `{}`: {cause}", seeds[*index]);
    }
    Err(error)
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

fn refused(id: InvitationId, refusal: Refusal) -> AgentError {
    let text = format!("cannot join with invitation `{id}`: {refusal}");
    match refusal {
        Refusal::Used | Refusal::Expired | Refusal::Revoked | Refusal::Rotated => {
            AgentError::forbidden(text).with_hint(INVITE_AGAIN)
        }
        Refusal::Evicting => AgentError::unavailable(text)
            .with_hint(format!("once `weft evict` has finished, {INVITE_AGAIN}")),
        Refusal::NotReady => AgentError::unavailable(text)
            .with_hint("repeat the command once `weft status` on the issuer shows `ready`"),
    }
}

/// Explains why a private address probably belongs to another network than this host's.
fn other_network(issuer: IpAddr) -> Option<&'static str> {
    let subnets = SystemHost::subnets().ok().filter(|_| !is_public(issuer))?;
    if subnets.iter().any(|subnet| subnet.ip() == issuer) {
        return (!issuer.is_loopback()).then_some("is a private address that this host has too");
    }
    let is_near = subnets.iter().any(|subnet| subnet.contains(issuer));
    (!is_near).then_some("is a private address outside this host's subnets")
}

fn private_issuer_hint(cluster: ClusterId, port: u16) -> String {
    let port_suffix = if port == DEFAULT_PORT { String::new() } else { format!(":{port}") };
    let check = format!(
        "if a private network connects the hosts, check the issuer's agent, and TCP port {port}; \
         otherwise, repeat the command with the issuer's public address or DNS name"
    );
    if is_encrypted_cluster(cluster) {
        return format!("{check}: `weft join PUBLIC_ADDRESS{port_suffix}`");
    }
    format!(
        "{check}: `weft join --mesh PUBLIC_ADDRESS{port_suffix}`. This host then uses only \
         encrypted networks. To use all networks instead: {}; then {INVITE_AGAIN}",
        public_addresses_hint(cluster)
    )
}

fn unanswered(invitation: &Invitation, error: &NoiseError) -> AgentError {
    let Invitation { id, issuer, cluster, .. } = invitation;
    let is_own = !SystemHost::lacks_address(issuer.ip());
    let is_unrouted = matches!(error, NoiseError::Timeout(_) | NoiseError::Io(_));
    if let Some(remark) = other_network(issuer.ip()).filter(|_| is_own || is_unrouted) {
        let cause = if is_own { String::new() } else { format!("{error}; ") };
        AgentError::unavailable(format!(
            "cannot reach `{issuer}`, the issuer of invitation `{id}`: {cause}{} {remark}",
            issuer.ip()
        ))
        .with_hint(private_issuer_hint(*cluster, issuer.port()))
    } else if matches!(error, NoiseError::WrongKey) {
        AgentError::forbidden(format!(
            "the agent at `{issuer}` does not know invitation `{id}`: the invitation has ended, or \
             its issuer has left the cluster"
        ))
        .with_hint(INVITE_AGAIN)
    } else if matches!(error, NoiseError::OtherVersion) {
        AgentError::forbidden(format!("the agent at `{issuer}` does not support invitations"))
            .with_hint("upgrade that node, or join with the output of `weft token`")
    } else {
        AgentError::unavailable(format!(
            "cannot reach `{issuer}`, the issuer of invitation `{id}`: {error}"
        ))
        .with_hint(format!(
            "check that its agent is running, and that every member's firewall allows TCP and UDP \
             port {} from this host's address, then repeat the command; or run `weft invite` on \
             another member",
            issuer.port()
        ))
    }
}

fn conditions(key: &Key) -> Conditions {
    Conditions { key: key.fingerprint(), now_s: now_s() }
}

/// Returns the cluster key if this node may pass it on now. A node that has not synced may have
/// missed a rotation, or may run from an old disk on which a used invitation is unused.
fn available_key(core: &Core) -> Verdict {
    let node = core.node().ok_or(Refusal::NotReady)?;
    if node.unfinished_eviction().is_some() {
        return Err(Refusal::Evicting);
    }
    let key = node.key_ring().primary().1;
    let is_current = node.keys().first().is_some_and(|primary| primary.id == key.fingerprint());
    let snapshot = core.snapshot();
    let has_joined = snapshot.identity().is_some_and(|identity| identity.joined);
    let is_ready = is_current && has_joined && snapshot.cluster_state() == ClusterState::Ready;
    is_ready.then(|| key.clone()).ok_or(Refusal::NotReady)
}
