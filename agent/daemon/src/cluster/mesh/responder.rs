//! Answers the introductions of other nodes.

use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use weft_agent_diagnostics::peer_messages::Call;
use weft_node::mesh::introduction::{self, Refusal, Reply, Request};

use super::Mesh;
use crate::control::ErrorKind;
use crate::core::gossip::noise::{NoiseError, Reader, Writer};
use crate::core::gossip::streams::Introductions;
use crate::peer_calls::PeerCalls;

/// How long the members have to test their support for WireGuard.
const CHECK_TIMEOUT: Duration = Duration::from_secs(6);

/// The receiving end of introductions.
#[derive(Debug)]
pub(crate) struct Responder {
    pub(crate) mesh: Arc<Mesh>,
    pub(crate) peers: Arc<PeerCalls>,
}

#[async_trait]
impl Introductions for Responder {
    async fn serve(&self, mut reader: Reader, mut writer: Writer) -> Result<(), NoiseError> {
        let Some(frame) = reader.read_frame().await? else { return Ok(()) };
        let request: Request = introduction::decode(&frame).ok_or(NoiseError::Damaged)?;
        let (key, is_inquiry) = (writer.key(), request.sender.is_none());
        let reply = self.mesh.core.with_core(move |core, now| {
            let encrypts = core.snapshot().cluster_encrypts();
            let reply = core.node_mut()?.handle_introduction(&request, key, now)?;
            Some(Reply { encrypts, ..reply })
        });
        let Ok(Some(mut reply)) = reply.await else { return Ok(()) };
        if reply.verdict.is_ok() && is_inquiry {
            let names = self.members_without_wireguard().await;
            if !names.is_empty() {
                reply.verdict = Err(Refusal::NoWireguard(names));
            }
        } else if reply.verdict.is_ok() {
            // WireGuard repeats a handshake only after five seconds, so the first must succeed.
            self.mesh.apply().await;
        }
        writer.write_frame(&introduction::encode(&reply)).await
    }
}

impl Responder {
    /// A member that does not answer is not listed, like a member that is down.
    async fn members_without_wireguard(&self) -> Vec<String> {
        let calls = self.peers.call_all::<()>(Call::CheckWireguard);
        let Ok(Ok(responses)) = tokio::time::timeout(CHECK_TIMEOUT, calls).await else {
            return Vec::new();
        };
        let refused = responses.errors.into_iter().filter(|it| it.1.kind() == ErrorKind::Forbidden);
        refused.map(|(name, _)| name).take(introduction::NAMED_MAX).collect()
    }
}
