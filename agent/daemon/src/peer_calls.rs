//! Calls between agents, over the gossip port. A request is retransmitted until its whole response
//! has arrived. The peer caches the response briefly, so it runs the request only once.

use std::collections::VecDeque;
use std::sync::{Arc, Mutex, Weak};
use std::time::Duration;

use async_trait::async_trait;
use futures_util::{StreamExt, stream};
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::Value;
use tokio::sync::mpsc;
use tokio::time::{Instant, timeout, timeout_at};
use weft_agent_client::policy::MissingNode;
use weft_agent_diagnostics::peer_messages::{
    CHUNKS_MAX, Call, PeerMessage, Reassembler, WINDOW, chunks,
};
use weft_api::NodeId;
use weft_api::control::AgentError;
use weft_collections::{SortedMap, SortedSet};
use weft_networkdb::MemberState;

use crate::control::{Answer, ErrorKind};
use crate::core::CoreHandle;
use crate::runtime::errors::stopping;
use crate::runtime::locks::locked;
use crate::runtime::supervisor::RequestTasks;

/// Maximum number of requests in progress. Further ones are dropped, and retransmitted.
const CONCURRENT_REQUESTS_MAX: usize = 64;
/// Time limit for handling a request.
const HANDLING_TIMEOUT: Duration = Duration::from_secs(15);
/// How long a response stays cached, to answer retransmissions of its request.
const CACHED_FOR: Duration = Duration::from_secs(10);
/// Maximum number of cached response chunks. The oldest response is dropped first.
const CACHED_CHUNKS_MAX: usize = 2 * CHUNKS_MAX;

/// Capacity of each request's reply queue. A peer sends up to `WINDOW` response chunks at a time,
/// and repeats them if the request is repeated.
const REPLIES_QUEUED_MAX: usize = 2 * WINDOW;
const RETRANSMIT_INTERVAL: Duration = Duration::from_millis(100);
/// They leave time for a node to load its eBPF programs, or to compile large policies.
pub(crate) const SLOW_CALL: Timeouts = Timeouts::from_millis(3000, 14_000);
const CONCURRENT_CALLS: usize = 64;
pub(crate) const NODES_LISTED_MAX: usize = 5;

/// How long a requester waits.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Timeouts {
    /// The time to wait for any sign that the peer has received the request. A peer of an older
    /// release ignores request types that it does not know.
    pub(crate) ack: Duration,
    /// The time to wait for the whole response.
    pub(crate) response: Duration,
}

impl Timeouts {
    pub(crate) const fn from_millis(ack: u64, response: u64) -> Self {
        Self { ack: Duration::from_millis(ack), response: Duration::from_millis(response) }
    }
}

/// Why a request has no response.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum RequestError {
    /// Nothing arrived from the peer.
    Silent,
    /// The peer reported this error, or did not finish in time.
    Failed(String),
}

impl From<RequestError> for AgentError {
    fn from(error: RequestError) -> Self {
        match error {
            RequestError::Silent => Self::new(ErrorKind::Timeout, "the agent does not respond"),
            RequestError::Failed(reason) => Self::new(ErrorKind::Timeout, reason)
                .with_hint("try again, or run `weft doctor` on that node"),
        }
    }
}

/// A message for an outstanding request.
#[derive(Debug)]
enum Reply {
    /// The peer is handling the request.
    Ack,
    Failure(String),
    /// A response chunk: its index, the number of chunks, and its text.
    Chunk(usize, usize, String),
}

/// The responses of all nodes to one call, by node name.
pub(crate) struct Responses<T> {
    pub(crate) received: Vec<(String, T)>,
    /// The live nodes that did not respond, or responded with an error.
    pub(crate) errors: Vec<(String, AgentError)>,
    pub(crate) failed_nodes: Vec<String>,
}

impl<T> Responses<T> {
    /// Lists the nodes without a response.
    pub(crate) fn missing(&self) -> Vec<MissingNode> {
        let errors = self.errors.iter().map(|(node, error)| (node, error.message.as_str()));
        let all = errors.chain(self.failed_nodes.iter().map(|node| (node, "it is unreachable")));
        all.map(|(node, why)| MissingNode { node: node.clone(), reason: why.to_owned() }).collect()
    }
}

/// Combines the first [`NODES_LISTED_MAX`] errors of nodes into one.
pub(crate) fn combine(errors: &[(String, AgentError)]) -> Answer<()> {
    let Some((_, first)) = errors.first() else { return Ok(()) };
    let listed = errors.iter().take(NODES_LISTED_MAX);
    let listed = Vec::from_iter(listed.map(|(name, error)| format!("node `{name}`: {error}")));
    let hint = first.hint.as_deref().unwrap_or(if first.kind() == ErrorKind::Timeout {
        "upgrade that node, or try again once `weft members` lists it as failed"
    } else {
        "run `weft doctor` on that node"
    });
    Err(AgentError { message: listed.join("; "), ..first.clone() }.with_hint(hint))
}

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

/// Sends requests to peers, and passes their requests to a [`Handler`].
#[derive(Debug)]
pub(crate) struct PeerCalls {
    core: CoreHandle,
    tasks: RequestTasks,
    /// Weak, because the handler's components make calls too.
    handler: Weak<dyn Handler>,
    outgoing: Mutex<SortedMap<RequestKey, mpsc::Sender<Reply>>>,
    /// The requests of peers that are running.
    in_progress: Mutex<SortedSet<RequestKey>>,
    responses: Mutex<VecDeque<(RequestKey, Instant, Vec<PeerMessage>)>>,
}

/// Unregisters a request, also if its caller is cancelled.
struct Registration<'a>(&'a PeerCalls, RequestKey);

impl Drop for Registration<'_> {
    fn drop(&mut self) {
        locked(&self.0.outgoing).remove(&self.1);
    }
}

impl PeerCalls {
    pub(crate) fn new(core: CoreHandle, tasks: RequestTasks, handler: Weak<dyn Handler>) -> Self {
        let (outgoing, in_progress, responses) = Default::default();
        Self { core, tasks, handler, outgoing, in_progress, responses }
    }

    /// Returns the peers that are alive.
    pub(crate) async fn others(&self) -> Vec<NodeId> {
        let others = self.core.read(|state| {
            let own = state.id();
            let there = state.members().filter(|member| member.state == MemberState::Alive);
            there.map(|member| member.id).filter(|id| *id != own).collect()
        });
        others.await.unwrap_or_default()
    }

    /// Runs a call on all live nodes, including this one.
    pub(crate) async fn call_all<T: DeserializeOwned>(&self, call: Call) -> Answer<Responses<T>> {
        let members = self.core.read(|state| {
            let all = state.members().filter(|member| !member.state.is_gone());
            let is_remote = |id| id != state.id() && weft_node::mesh::is_mesh_member(state, id);
            all.map(|one| {
                (state.member_name(one.id), one.id, one.state.is_live(), is_remote(one.id))
            })
            .collect::<Vec<_>>()
        });
        let mut members = members.await?;
        members.sort();
        let (live, failed): (Vec<_>, Vec<_>) = members.into_iter().partition(|member| member.2);
        let call = &call;
        let calls = stream::iter(live).map(|(name, id, _, is_mesh_node)| async move {
            (name, is_mesh_node, self.call(id, SLOW_CALL, call.clone()).await)
        });
        let failed_nodes = failed.into_iter().map(|member| member.0).collect();
        let mut responses = Responses { received: Vec::new(), errors: Vec::new(), failed_nodes };
        for (name, is_mesh_node, response) in
            calls.buffered(CONCURRENT_CALLS).collect::<Vec<_>>().await
        {
            match response {
                Ok(response) => responses.received.push((name, response)),
                // A mesh node's connection is unreliable, and must not fail a change (ADR 101).
                Err(error) if is_mesh_node && error.kind() == ErrorKind::Timeout => {
                    responses.failed_nodes.push(name);
                }
                Err(error) => responses.errors.push((name, error)),
            }
        }
        Ok(responses)
    }

    /// Runs a call on any node. A node that does not respond causes an [`ErrorKind::Timeout`].
    pub(crate) async fn call<T: DeserializeOwned>(
        &self,
        node: NodeId,
        timeouts: Timeouts,
        call: Call,
    ) -> Answer<T> {
        if self.core.read(move |own| own.id() == node).await? {
            let handler = self.handler.upgrade().ok_or_else(stopping)?;
            let response = serde_json::from_value(handler.serve_call(call).await?);
            return response.map_err(|error| AgentError::internal(error.to_string()));
        }
        let message = |request_id| PeerMessage::Call { request_id, call: call.clone() };
        self.request::<Answer<T>>(node, timeouts, message).await?
    }

    /// Sends a request to a peer, and returns the response.
    pub(crate) async fn request<T: DeserializeOwned>(
        &self,
        peer: NodeId,
        timeouts: Timeouts,
        message: impl Fn(u64) -> PeerMessage,
    ) -> Result<T, RequestError> {
        let request_id = crate::core::identity::random().map(u64::from_be_bytes);
        let request_id = request_id.map_err(|error| RequestError::Failed(error.to_string()))?;
        let (sender, mut replies) = mpsc::channel(REPLIES_QUEUED_MAX);
        locked(&self.outgoing).insert((peer, request_id), sender);
        let _registration = Registration(self, (peer, request_id));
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

    pub(crate) async fn send_to_peer(&self, to: NodeId, message: PeerMessage) {
        self.core.send_to_peer(to, message.encode()).await;
    }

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
        let deliver = |id, reply| {
            // The requester may have timed out. If its queue is full, it requests the reply again.
            if let Some(replies) = locked(&self.outgoing).get(&(from, id)) {
                drop(replies.try_send(reply));
            }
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
            | PeerMessage::Paths { .. }
            | PeerMessage::Event { .. } => handler.receive(from, message).await,
        }
    }

    /// Drops the responses that are too old, or that exceed the cache's size.
    pub(crate) fn expire(&self) {
        let mut responses = locked(&self.responses);
        responses.retain(|(_, at, _)| at.elapsed() < CACHED_FOR);
        let mut size: usize = responses.iter().map(|(.., chunks)| chunks.len()).sum();
        while size > CACHED_CHUNKS_MAX {
            size -= responses.pop_front().map_or(size, |(.., chunks)| chunks.len());
        }
    }

    fn cached(&self, key: RequestKey, indexes: &[usize]) -> Option<Vec<PeerMessage>> {
        let responses = locked(&self.responses);
        let (.., chunks) = responses.iter().rfind(|(other, ..)| *other == key)?;
        Some(indexes.iter().take(WINDOW).filter_map(|index| chunks.get(*index)).cloned().collect())
    }

    /// Returns whether a request is new, and may start. For a retransmitted request, sends an
    /// acknowledgement or the cached response instead.
    pub(crate) async fn accept(&self, key: RequestKey) -> bool {
        // Check `in_progress` before the response cache. A response is cached before its request
        // leaves `in_progress`, so this order cannot miss a request that is just finishing.
        if locked(&self.in_progress).contains(&key) {
            self.send_to_peer(key.0, PeerMessage::Ack { request_id: key.1 }).await;
            return false;
        }
        if self.resend(key, &(0..WINDOW).collect::<Vec<_>>()).await {
            return false;
        }
        let mut in_progress = locked(&self.in_progress);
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
        let indexes: Vec<usize> = (0..messages.len()).collect();
        locked(&self.responses).push_back((key, Instant::now(), messages));
        locked(&self.in_progress).remove(&key);
        self.expire();
        self.resend(key, &indexes).await;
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
