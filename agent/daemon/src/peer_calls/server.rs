//! Serves the diagnostic requests of peers. Responses are cached briefly, so a retransmitted
//! request does not run again.

use std::collections::VecDeque;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use serde::Serialize;
use serde_json::Value;
use tokio::sync::broadcast::error::RecvError;
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;
use weft_agent_client::views::{Event, Topic};
use weft_agent_diagnostics::peer_messages::{
    CHUNKS_MAX, Call, EventPage, PeerMessage, WINDOW, chunks,
};
use weft_api::NodeId;
use weft_api::control::{ControlError, EventQuery};
use weft_collections::{SortedMap, SortedSet};

use super::peer_client::Reply;
use super::trace::sidecar;
use super::{Diagnostics, locked};
use crate::control::Answer;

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
/// If a response would have more membership events than this, all of them are omitted.
///
/// The requester has recorded the same membership changes itself, and they would displace the
/// events that only this node has.
const MEMBER_EVENTS_MAX: usize = 64;
/// Lifetime of an event subscription that is not renewed.
const SUBSCRIPTION_TTL: Duration = Duration::from_secs(15);

/// A peer, and the id of its request.
pub(super) type RequestKey = (NodeId, u64);

/// The requests and subscriptions of peers.
#[derive(Debug, Default)]
pub(super) struct Incoming {
    in_progress: Mutex<SortedSet<RequestKey>>,
    responses: Mutex<VecDeque<(RequestKey, Instant, Vec<PeerMessage>)>>,
    /// The requests that wait for the current traffic measurement.
    pub(super) traffic_waiters: Mutex<Vec<RequestKey>>,
    /// Event subscribers, with the expiry of each subscription.
    subscribers: Mutex<SortedMap<NodeId, Instant>>,
}

impl Incoming {
    /// Drops the responses that are too old, or that exceed the cache's size.
    pub(super) fn expire(&self) {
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

    fn subscribers(&self) -> Vec<NodeId> {
        let mut subscribers = locked(&self.subscribers);
        subscribers.retain(|_, until| *until > Instant::now());
        subscribers.keys().copied().collect()
    }
}

impl Diagnostics {
    /// Serves peers' requests, and routes replies to local requesters, until `stop`.
    pub(crate) async fn serve_peer_requests(self: Arc<Self>, stop: CancellationToken) {
        let Ok(mut messages) = self.core.with_core(|core, _| core.subscribe_peer_messages()).await
        else {
            return;
        };
        while let Some(Some((from, bytes))) = stop.run_until_cancelled(messages.recv()).await {
            match PeerMessage::decode(&bytes) {
                Some(message) => self.receive(from, message).await,
                None => tracing::debug!(%from, "ignoring a peer message of a newer release"),
            }
        }
    }

    async fn receive(self: &Arc<Self>, from: NodeId, message: PeerMessage) {
        let this = self.clone();
        match message {
            PeerMessage::PathRequest { request_id, request } => {
                self.handle((from, request_id), async move { this.side(request).await }).await;
            }
            PeerMessage::EventsRequest { request_id, query } => {
                let page = async move { Ok(this.event_page(query.into()).await) };
                self.handle((from, request_id), page).await;
            }
            PeerMessage::Call { request_id, call } => {
                self.handle((from, request_id), async move { Ok(this.serve_call(call).await) })
                    .await;
            }
            PeerMessage::TrafficRequest { request_id } => {
                if self.accept((from, request_id)).await {
                    let mut waiters = locked(&self.incoming.traffic_waiters);
                    waiters.push((from, request_id));
                    if waiters.len() == 1 {
                        self.tasks.spawn(this.answer_traffic());
                    }
                }
            }
            PeerMessage::Resend { request_id, indexes } => {
                self.resend((from, request_id), &indexes).await;
            }
            PeerMessage::Subscribe {} => {
                locked(&self.incoming.subscribers).insert(from, Instant::now() + SUBSCRIPTION_TTL);
            }
            PeerMessage::Event { event } => self.settings.journal.forward(event),
            PeerMessage::Ack { request_id } => {
                self.outgoing.deliver((from, request_id), Reply::Ack)
            }
            PeerMessage::ResponseChunk { request_id, index, count, text } => {
                self.outgoing.deliver((from, request_id), Reply::Chunk(index, count, text));
            }
            PeerMessage::Failure { request_id, reason } => {
                self.outgoing.deliver((from, request_id), Reply::Failure(reason));
            }
        }
    }

    /// Runs a diagnostic request that came from a peer or from this node itself.
    pub(super) fn serve_call(
        &self,
        call: Call,
    ) -> futures_util::future::BoxFuture<'_, Answer<Value>> {
        fn json(response: Answer<impl Serialize>) -> Answer<Value> {
            serde_json::to_value(response?)
                .map_err(|error| ControlError::internal(error.to_string()))
        }
        // Boxed, because some calls make further calls.
        Box::pin(async move {
            match call {
                Call::ProbeStatus => {
                    let since_ms = u64::try_from(self.started_at.as_millis()).ok();
                    json(Ok(since_ms.filter(|_| self.tunnels.broken().is_none())))
                }
                Call::EngineNetworks => json(self.networks_by_name().await),
                Call::Containers(network) => json(self.attached_containers(network).await),
                Call::Doctor(depth) => json(self.diagnose(depth).await),
                Call::Resolve(endpoint, name) => json(self.resolve_in(Some(endpoint), &name).await),
                Call::Connect(from, to) => json(self.trace_connection(from, to).await),
                Call::Watch(request) => json(self.start_watch(request).await),
                Call::Collect(id) => json(self.finish_watch(id).await),
                Call::HostPath(request) => json(self.host_path_part(request).await),
                Call::HostAddresses => {
                    json(Ok(self.enforcer.perimeter.read_addresses().await.shared))
                }
                Call::Survey(network, depth) => json(self.survey(network, depth).await),
                Call::AwaitPolicy(network, name, stamp) => {
                    json(self.enforcer.await_edit((network, &name), stamp).await)
                }
                Call::Flows(query) => json(Ok(self.enforcer.flows(&query).await)),
                Call::AwaitEngine(change) => json(self.await_engine(change).await),
                Call::PrefersLocal(network, name) => json(self.prefers_local(network, name).await),
                Call::SharedEndpoints(name) => json(sidecar::local_endpoints(self, &name).await),
                Call::CheckAccess(ports) => json(self.overlay.check_access(ports).await),
            }
        })
    }

    /// Returns whether a request is new, and may start. For a retransmitted request, sends an
    /// acknowledgement or the cached response instead.
    async fn accept(&self, key: RequestKey) -> bool {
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

    async fn handle<T: Serialize + Send>(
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
    pub(super) async fn respond(&self, key: RequestKey, messages: Vec<PeerMessage>) {
        let (count, copies) = (messages.len(), 1 + usize::from(messages.len() <= SENT_TWICE_MAX));
        locked(&self.incoming.responses).push_back((key, Instant::now(), messages));
        locked(&self.incoming.in_progress).remove(&key);
        self.incoming.expire();
        self.resend(key, &(0..count).collect::<Vec<_>>().repeat(copies)).await;
    }

    /// Sends chunks one by one, so that they do not share a packet. Returns false if the response
    /// is not cached.
    async fn resend(&self, key: RequestKey, indexes: &[usize]) -> bool {
        let Some(messages) = self.incoming.cached(key, indexes) else { return false };
        for message in messages {
            self.send_to_peer(key.0, message).await;
        }
        true
    }

    /// Returns the newest events that fit in one response.
    async fn event_page(&self, query: EventQuery) -> EventPage {
        let mut events = self.settings.journal.events(query).await;
        let is_of_member = |event: &Event| event.kind == Topic::Member;
        if events.iter().filter(|event| is_of_member(event)).count() > MEMBER_EVENTS_MAX {
            events.retain(|event| !is_of_member(event));
        }
        EventPage::newest_of(events)
    }

    /// Sends local events to subscribed peers.
    pub(crate) async fn publish_events(self: Arc<Self>, stop: CancellationToken) {
        let Some(mut events) = self.settings.journal.subscribe_own() else { return };
        while let Some(event) = stop.run_until_cancelled(events.recv()).await {
            match event {
                // Do not send membership events, because every node detects membership changes
                // itself.
                Ok(event) if event.kind == Topic::Member => {}
                Ok(event) => {
                    for subscriber in self.incoming.subscribers() {
                        self.send_to_peer(subscriber, PeerMessage::Event { event: event.clone() })
                            .await;
                    }
                }
                Err(RecvError::Lagged(_)) => {}
                Err(RecvError::Closed) => return,
            }
        }
    }
}
