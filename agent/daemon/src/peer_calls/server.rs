//! Serves the requests of peers. Responses are cached briefly, so a retransmitted
//! request does not run again.

use std::collections::VecDeque;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use async_trait::async_trait;
use serde::Serialize;
use serde_json::Value;
use tokio::time::timeout;
use weft_agent_diagnostics::peer_messages::{CHUNKS_MAX, Call, PeerMessage, WINDOW, chunks};
use weft_api::NodeId;
use weft_collections::SortedSet;

use super::{PeerCalls, Reply};
use crate::control::Answer;
use crate::runtime::locks::locked;

/// Maximum number of requests in progress. Further ones are dropped, and retransmitted.
const CONCURRENT_REQUESTS_MAX: usize = 64;
/// Time limit for handling a request.
const HANDLING_TIMEOUT: Duration = Duration::from_secs(15);
/// How long a response stays cached, to answer retransmissions of its request.
const CACHED_FOR: Duration = Duration::from_secs(10);
/// Maximum number of cached response chunks. The oldest response is dropped first.
const CACHED_CHUNKS_MAX: usize = 2 * CHUNKS_MAX;
/// A response with at most this many chunks is sent twice. A requester that runs release 0.2.0
/// stops retransmitting once its request is acknowledged, so it cannot recover a lost chunk.
const SENT_TWICE_MAX: usize = 8;

/// A peer, and the id of its request.
pub(crate) type RequestKey = (NodeId, u64);

/// Runs the requests that arrive at this node.
#[async_trait]
pub(crate) trait Handler: Send + Sync {
    /// Runs a call that came from a peer or from this node itself.
    async fn serve_call(&self, call: Call) -> Answer<Value>;

    /// Receives a message that is not part of a [`Call`]. Further messages wait until it returns.
    async fn receive(self: Arc<Self>, from: NodeId, message: PeerMessage);
}

/// The requests of peers.
#[derive(Debug, Default)]
pub(super) struct Incoming {
    in_progress: Mutex<SortedSet<RequestKey>>,
    responses: Mutex<VecDeque<(RequestKey, Instant, Vec<PeerMessage>)>>,
}

impl PeerCalls {
    /// Serves peers' requests, and routes replies to local requesters, until the core stops.
    pub(crate) async fn serve(self: Arc<Self>) -> Answer<()> {
        let mut messages = self.core.with_core(|core, _| core.subscribe_peer_messages()).await?;
        while let Some((from, bytes)) = messages.recv().await {
            match PeerMessage::decode(&bytes) {
                Some(message) => self.receive(from, message).await,
                None => tracing::debug!(%from, "ignoring a peer message of a newer release"),
            }
        }
        Ok(())
    }

    async fn receive(self: &Arc<Self>, from: NodeId, message: PeerMessage) {
        let Some(handler) = self.handler.upgrade() else { return };
        // The requester may have timed out.
        let deliver = |id, reply| {
            drop(locked(&self.outgoing).get(&(from, id)).map(|replies| replies.try_send(reply)));
        };
        match message {
            PeerMessage::Call { request_id, call } => {
                let work = async move { Ok(handler.serve_call(call).await) };
                self.handle((from, request_id), work).await;
            }
            PeerMessage::Resend { request_id, indexes } => {
                self.resend((from, request_id), &indexes).await;
            }
            PeerMessage::Ack { request_id } => deliver(request_id, Reply::Ack),
            PeerMessage::ResponseChunk { request_id, index, count, text } => {
                deliver(request_id, Reply::Chunk(index, count, text));
            }
            PeerMessage::Failure { request_id, reason } => {
                deliver(request_id, Reply::Failure(reason));
            }
            PeerMessage::PathRequest { .. }
            | PeerMessage::EventsRequest { .. }
            | PeerMessage::TrafficRequest { .. }
            | PeerMessage::Subscribe {}
            | PeerMessage::Event { .. } => handler.receive(from, message).await,
        }
    }

    /// Drops the responses that are too old, or that exceed the cache's size.
    pub(crate) fn expire(&self) {
        let mut responses = locked(&self.incoming.responses);
        responses.retain(|(_, at, _)| at.elapsed() < CACHED_FOR);
        let mut size: usize = responses.iter().map(|(.., chunks)| chunks.len()).sum();
        while size > CACHED_CHUNKS_MAX {
            size -= responses.pop_front().map_or(size, |(.., chunks)| chunks.len());
        }
    }

    fn cached(&self, key: RequestKey, indexes: &[usize]) -> Option<Vec<PeerMessage>> {
        let responses = locked(&self.incoming.responses);
        let (.., chunks) = responses.iter().rfind(|(other, ..)| *other == key)?;
        Some(indexes.iter().take(WINDOW).filter_map(|index| chunks.get(*index)).cloned().collect())
    }

    /// Returns whether a request is new, and may start. For a retransmitted request, sends an
    /// acknowledgement or the cached response instead.
    pub(crate) async fn accept(&self, key: RequestKey) -> bool {
        // Check `in_progress` before the response cache. A response is cached before its request
        // leaves `in_progress`, so this order cannot miss a request that is just finishing.
        if locked(&self.incoming.in_progress).contains(&key) {
            self.send_to_peer(key.0, PeerMessage::Ack { request_id: key.1 }).await;
            return false;
        }
        if self.resend(key, &(0..WINDOW).collect::<Vec<_>>()).await {
            return false;
        }
        let mut in_progress = locked(&self.incoming.in_progress);
        in_progress.len() < CONCURRENT_REQUESTS_MAX && in_progress.insert(key)
    }

    /// Runs a new request on its own task, and sends the response.
    pub(crate) async fn handle<T: Serialize + Send>(
        self: &Arc<Self>,
        key: RequestKey,
        work: impl Future<Output = Answer<T>> + Send + 'static,
    ) {
        if !self.accept(key).await {
            return;
        }
        let this = self.clone();
        self.tasks.spawn(async move {
            let failure = |reason| vec![PeerMessage::Failure { request_id: key.1, reason }];
            let messages = match timeout(HANDLING_TIMEOUT, work).await {
                Ok(Ok(response)) => Some(chunks(key.1, &response))
                    .filter(|chunks| chunks.len() <= CHUNKS_MAX)
                    .unwrap_or_else(|| failure("the response is too large".to_owned())),
                Ok(Err(error)) => failure(error.to_string()),
                Err(_) => failure("the request timed out".to_owned()),
            };
            this.respond(key, messages).await;
        });
    }

    /// Caches a response, and sends its first `WINDOW` chunks.
    pub(crate) async fn respond(&self, key: RequestKey, messages: Vec<PeerMessage>) {
        let (count, copies) = (messages.len(), 1 + usize::from(messages.len() <= SENT_TWICE_MAX));
        locked(&self.incoming.responses).push_back((key, Instant::now(), messages));
        locked(&self.incoming.in_progress).remove(&key);
        self.expire();
        self.resend(key, &(0..count).collect::<Vec<_>>().repeat(copies)).await;
    }

    /// Sends chunks one by one, so that they do not share a packet. Returns false if the response
    /// is not cached.
    async fn resend(&self, key: RequestKey, indexes: &[usize]) -> bool {
        let Some(messages) = self.cached(key, indexes) else { return false };
        for message in messages {
            self.send_to_peer(key.0, message).await;
        }
        true
    }
}
