//! Sends diagnostic requests to peers. A request is retransmitted until its whole response has
//! arrived; the peer runs it only once.

use std::sync::Mutex;
use std::time::Duration;

use serde::de::DeserializeOwned;
use tokio::sync::mpsc;
use tokio::time::{Instant, timeout_at};
use weft_agent_diagnostics::peer_messages::{Call, PeerMessage, Reassembler, WINDOW};
use weft_api::NodeId;
use weft_api::control::ControlError;
use weft_collections::SortedMap;

use super::{Diagnostics, locked};
use crate::control::{Answer, ErrorKind};

/// Capacity of each request's reply queue. A peer sends up to `WINDOW` response chunks at a time,
/// and may send each chunk twice.
const REPLIES_QUEUED_MAX: usize = 2 * WINDOW;
const RETRANSMIT_INTERVAL: Duration = Duration::from_millis(100);

/// How long a requester waits.
#[derive(Debug, Clone, Copy)]
pub(super) struct Timeouts {
    /// The time to wait for any sign that the peer has received the request. A peer of an older
    /// release ignores request types that it does not know.
    pub(super) ack: Duration,
    /// The time to wait for the whole response.
    pub(super) response: Duration,
}

impl Timeouts {
    pub(super) const fn from_millis(ack: u64, response: u64) -> Self {
        Self { ack: Duration::from_millis(ack), response: Duration::from_millis(response) }
    }
}

/// Why a request has no response.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum RequestError {
    /// Nothing arrived from the peer.
    Silent,
    /// The peer reported this error, or did not finish in time.
    Failed(String),
}

impl From<RequestError> for ControlError {
    fn from(error: RequestError) -> Self {
        match error {
            RequestError::Silent => Self::new(
                ErrorKind::Timeout,
                "the agent does not respond, or runs an older release",
            ),
            // The peer acknowledged the request, so callers must not suggest an upgrade.
            RequestError::Failed(reason) => Self::new(ErrorKind::Timeout, reason)
                .with_hint("try again, or run `weft doctor` on that node"),
        }
    }
}

/// A message for an outstanding request.
#[derive(Debug)]
pub(super) enum Reply {
    /// The peer is handling the request.
    Ack,
    Failure(String),
    /// A response chunk: its index, the number of chunks, and its text.
    Chunk(usize, usize, String),
}

/// The outstanding requests, by peer and request id.
#[derive(Debug, Default)]
pub(super) struct Outgoing(Mutex<SortedMap<(NodeId, u64), mpsc::Sender<Reply>>>);

impl Outgoing {
    pub(super) fn deliver(&self, request: (NodeId, u64), reply: Reply) {
        // The requester may have timed out.
        drop(locked(&self.0).get(&request).map(|replies| replies.try_send(reply)));
    }
}

/// Unregisters a request, also if its caller is cancelled.
struct Registration<'a>(&'a Outgoing, (NodeId, u64));

impl Drop for Registration<'_> {
    fn drop(&mut self) {
        locked(&self.0.0).remove(&self.1);
    }
}

impl Diagnostics {
    /// Runs a call on any node. A node that does not respond causes an [`ErrorKind::Timeout`].
    pub(super) async fn call<T: DeserializeOwned>(
        &self,
        node: NodeId,
        timeouts: Timeouts,
        call: Call,
    ) -> Answer<T> {
        if self.core.with_node(move |own, _| own.id() == node).await? {
            let response = serde_json::from_value(self.serve_call(call).await?);
            return response.map_err(|error| ControlError::internal(error.to_string()));
        }
        let message = |request_id| PeerMessage::Call { request_id, call: call.clone() };
        self.request::<Answer<T>>(node, timeouts, message).await?
    }

    /// Sends a request to a peer, and returns the response.
    pub(super) async fn request<T: DeserializeOwned>(
        &self,
        peer: NodeId,
        timeouts: Timeouts,
        message: impl Fn(u64) -> PeerMessage,
    ) -> Result<T, RequestError> {
        let request_id = crate::identity::random().map(u64::from_be_bytes);
        let request_id = request_id.map_err(|error| RequestError::Failed(error.to_string()))?;
        let (sender, mut replies) = mpsc::channel(REPLIES_QUEUED_MAX);
        locked(&self.outgoing.0).insert((peer, request_id), sender);
        let _registration = Registration(&self.outgoing, (peer, request_id));
        let (begun, mut chunks, mut is_acked) = (Instant::now(), Reassembler::default(), false);
        while begun.elapsed() < if is_acked { timeouts.response } else { timeouts.ack } {
            let resend =
                chunks.missing().map(|indexes| PeerMessage::Resend { request_id, indexes });
            self.send_to_peer(peer, resend.unwrap_or_else(|| message(request_id))).await;
            let (round_ends, mut received) = (Instant::now() + RETRANSMIT_INTERVAL, 0);
            while let Ok(Some(reply)) = timeout_at(round_ends, replies.recv()).await {
                is_acked = true;
                match reply {
                    Reply::Ack => continue,
                    Reply::Failure(reason) => return Err(RequestError::Failed(reason)),
                    Reply::Chunk(index, count, text) => {
                        if let Some(response) = chunks.take(index, count, text) {
                            return Ok(response);
                        }
                    }
                }
                received += 1;
                if received == WINDOW {
                    break;
                }
            }
        }
        if is_acked {
            return Err(RequestError::Failed("the agent's response timed out".to_owned()));
        }
        Err(RequestError::Silent)
    }

    pub(super) async fn send_to_peer(&self, to: NodeId, message: PeerMessage) {
        let bytes = message.encode();
        // This fails only while the agent is stopping.
        drop(self.core.with_core(move |core, now| core.send_to_peer(to, bytes, now)).await);
    }
}
