//! Sends diagnostic requests to peers, and answers theirs.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use serde::de::DeserializeOwned;
use tokio::sync::broadcast::error::RecvError;
use tokio::sync::mpsc;
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;
use weft_agent_diagnostics::peer_messages::{
    EventsResponse, PathRequest, PeerMessage, Reassembler, chunks,
};
use weft_agent_diagnostics::trace::report::HostResult;
use weft_agent_diagnostics::tunnels::{Peer, ends};
use weft_api::NodeId;
use weft_api::control::{EventKind, EventQuery, EventResource};
use weft_networkdb::MemberState;

use crate::diagnostics::Diagnostics;

/// Maximum number of peer requests that are handled concurrently. Further ones are not accepted.
const CONCURRENT_REQUESTS_MAX: usize = 4;
/// Capacity of each request's reply queue.
const REPLIES_QUEUED_MAX: usize = 128;
/// Retransmission interval for an unacknowledged request.
const RETRANSMIT_INTERVAL: Duration = Duration::from_millis(300);
/// Acknowledgement timeouts for a peer that is alive, and for one that is not.
const ACK_TIMEOUT: Duration = Duration::from_millis(1800);
const ACK_TIMEOUT_FAILED: Duration = Duration::from_millis(900);
/// Timeout for an events request. Older releases never respond.
const EVENTS_TIMEOUT: Duration = Duration::from_millis(1500);
/// Above this count, all membership events are omitted from a response. The requester has seen them
/// too, and they would displace the events that only this node has.
const MEMBER_EVENTS_MAX: usize = 64;
/// Timeout for a trace response. The peer sends its own probes and waits for their replies.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(6);
/// Lifetime of an event subscription that is not renewed.
const SUBSCRIPTION_TTL: Duration = Duration::from_secs(15);
/// Size in bytes of the probe that tests whether an agent is running.
const PROBE_SIZE: usize = 128;

/// A reply to an outgoing request.
#[derive(Debug)]
enum Reply {
    /// The peer is handling the request.
    Ack,
    /// The final result.
    Result(HostResult),
    /// A response chunk: its index, the number of chunks, and its text.
    Chunk(usize, usize, String),
}

/// Outstanding requests to peers, and peers' requests in progress.
#[derive(Debug, Default)]
pub(super) struct PeerRequests {
    outgoing: Mutex<BTreeMap<(NodeId, u64), mpsc::Sender<Reply>>>,
    incoming: Mutex<BTreeSet<(NodeId, u64)>>,
    /// Peers that wait for the current traffic measurement, with their latest request id.
    traffic_waiters: Mutex<BTreeMap<NodeId, u64>>,
    /// Event subscribers, with the expiry of each subscription.
    subscribers: Mutex<BTreeMap<NodeId, Instant>>,
}

fn locked<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

impl PeerRequests {
    fn reply(&self, to: (NodeId, u64), reply: Reply) {
        // The requester may have timed out.
        drop(locked(&self.outgoing).get(&to).map(|outgoing| outgoing.try_send(reply)));
    }

    /// Accepts a request. Returns false at the concurrency limit, or if it is already in progress.
    fn try_accept(&self, question: (NodeId, u64)) -> bool {
        let mut incoming = locked(&self.incoming);
        incoming.len() < CONCURRENT_REQUESTS_MAX && incoming.insert(question)
    }

    /// Registers a peer for the traffic measurement. Returns true if none is running yet.
    fn add_traffic_waiter(&self, peer_id: NodeId, request_id: u64) -> bool {
        let mut waiting = locked(&self.traffic_waiters);
        let is_first = waiting.is_empty();
        waiting.insert(peer_id, request_id);
        is_first
    }

    pub(super) fn take_traffic_waiters(&self) -> BTreeMap<NodeId, u64> {
        std::mem::take(&mut locked(&self.traffic_waiters))
    }

    fn follow(&self, peer_id: NodeId) {
        locked(&self.subscribers).insert(peer_id, Instant::now() + SUBSCRIPTION_TTL);
    }

    fn subscribers(&self) -> Vec<NodeId> {
        let mut subscribers = locked(&self.subscribers);
        subscribers.retain(|_, until| *until > Instant::now());
        subscribers.keys().copied().collect()
    }

    fn is_in_progress(&self, question: (NodeId, u64)) -> bool {
        locked(&self.incoming).contains(&question)
    }
}

impl Diagnostics {
    /// Serves peers' requests, and routes replies to local requesters, until `stop`.
    pub(crate) async fn serve_peer_requests(self: Arc<Self>, stop: CancellationToken) {
        let Ok(mut messages) = self.controller.core(|core, _| core.subscribe_peer_messages()).await
        else {
            return;
        };
        loop {
            let message = tokio::select! {
                () = stop.cancelled() => return,
                message = messages.recv() => message,
            };
            let Some((from, bytes)) = message else { return };
            match PeerMessage::decode(&bytes) {
                Some(PeerMessage::PathRequest { request_id, request: question }) => {
                    if self.requests.try_accept((from, request_id)) {
                        self.controller
                            .tasks()
                            .spawn(self.clone().answer(from, request_id, question));
                    } else if !self.requests.is_in_progress((from, request_id)) {
                        let why = "it looks for others at the moment: try again".to_owned();
                        self.say(from, PeerMessage::Failure { request_id, reason: why }).await;
                        continue;
                    }
                    self.say(from, PeerMessage::Ack { request_id }).await;
                }
                Some(PeerMessage::Ack { request_id }) => {
                    self.requests.reply((from, request_id), Reply::Ack)
                }
                Some(PeerMessage::EventsRequest { request_id, query }) => {
                    // At the limit, drop the request. The peer retransmits it.
                    if self.requests.try_accept((from, request_id)) {
                        self.controller.tasks().spawn(self.clone().answer_events(
                            from,
                            request_id,
                            query.into(),
                        ));
                    }
                }
                Some(PeerMessage::TrafficRequest { request_id }) => {
                    if self.requests.add_traffic_waiter(from, request_id) {
                        self.controller.tasks().spawn(self.clone().answer_traffic());
                    }
                    self.say(from, PeerMessage::Ack { request_id }).await;
                }
                Some(PeerMessage::EngineNetworksRequest { request_id }) => {
                    let networks = self.networks_by_name().await.unwrap_or_default();
                    self.send_twice(from, &chunks(request_id, &networks)).await;
                }
                Some(PeerMessage::Subscribe {}) => self.requests.follow(from),
                Some(PeerMessage::Event { event }) => {
                    self.controller.settings().journal.hear(event)
                }
                Some(PeerMessage::ResponseChunk {
                    request_id,
                    index: part,
                    count: parts,
                    text,
                }) => {
                    self.requests.reply((from, request_id), Reply::Chunk(part, parts, text));
                }
                Some(PeerMessage::Failure { request_id, reason: why }) => {
                    self.requests.reply((from, request_id), Reply::Result(HostResult::Failed(why)));
                }
                None => {
                    tracing::debug!(
                        %from,
                        "ignoring unknown peer message, probably from a newer release"
                    )
                }
            }
        }
    }

    /// Requests a peer's events. Returns `None` if it does not respond.
    pub(super) async fn ask_events(
        &self,
        host: NodeId,
        query: EventQuery,
    ) -> Option<EventsResponse> {
        let events =
            |request_id| PeerMessage::EventsRequest { request_id, query: query.clone().into() };
        self.ask_agent(host, EVENTS_TIMEOUT, events).await
    }

    /// Retransmits a request until the whole response has arrived. Returns `None` on timeout.
    pub(super) async fn ask_agent<T: DeserializeOwned>(
        &self,
        host: NodeId,
        time_limit: Duration,
        question: impl Fn(u64) -> PeerMessage,
    ) -> Option<T> {
        let request_id = crate::identity::random().map(u64::from_be_bytes).ok()?;
        let (sender, mut replies) = mpsc::channel(REPLIES_QUEUED_MAX);
        locked(&self.requests.outgoing).insert((host, request_id), sender);
        let response = async {
            let mut pieces = Reassembler::default();
            let mut again = RETRANSMIT_INTERVAL;
            loop {
                self.say(host, question(request_id)).await;
                while let Ok(Some(reply)) = timeout(again, replies.recv()).await {
                    match reply {
                        // The response will follow, so stop retransmitting.
                        Reply::Ack => again = time_limit,
                        Reply::Chunk(part, parts, text) => {
                            if let Some(answer) = pieces.take(part, parts, text) {
                                return answer;
                            }
                        }
                        Reply::Result(_) => {}
                    }
                }
            }
        };
        let response = timeout(time_limit, response).await;
        locked(&self.requests.outgoing).remove(&(host, request_id));
        response.ok()
    }

    /// Sends a response twice, in case of packet loss. The copies are sent in sequence, so that
    /// they do not share a packet.
    pub(super) async fn send_twice(&self, to: NodeId, messages: &[PeerMessage]) {
        for message in messages.iter().chain(messages) {
            self.say(to, message.clone()).await;
        }
    }

    /// Responds with the newest events that fit in one response.
    async fn answer_events(self: Arc<Self>, from: NodeId, request_id: u64, query: EventQuery) {
        let mut events = self.controller.settings().journal.read(query).await;
        let is_of_member = |event: &EventResource| event.kind == EventKind::Member;
        if events.iter().filter(|event| is_of_member(event)).count() > MEMBER_EVENTS_MAX {
            events.retain(|event| !is_of_member(event));
        }
        let newest = EventsResponse::newest_of(events);
        for message in chunks(request_id, &newest) {
            self.say(from, message).await;
        }
        locked(&self.requests.incoming).remove(&(from, request_id));
    }

    /// Sends local events to subscribed peers.
    pub(crate) async fn publish_events(self: Arc<Self>, stop: CancellationToken) {
        let Some(mut events) = self.controller.settings().journal.follow_own() else { return };
        loop {
            let event = tokio::select! {
                () = stop.cancelled() => return,
                event = events.recv() => event,
            };
            match event {
                // Every node detects membership changes itself.
                Ok(event) if event.kind == EventKind::Member => {}
                Ok(event) => {
                    for follower in self.requests.subscribers() {
                        self.say(follower, PeerMessage::Event { event: event.clone() }).await;
                    }
                }
                Err(RecvError::Lagged(_)) => {}
                Err(RecvError::Closed) => return,
            }
        }
    }

    pub(super) async fn say(&self, to: NodeId, message: PeerMessage) {
        let bytes = message.encode();
        // This fails only while the agent is stopping.
        drop(self.controller.core(move |core, now| core.say(to, bytes, now)).await);
    }

    async fn answer(self: Arc<Self>, from: NodeId, request_id: u64, question: PathRequest) {
        let messages = match timeout(RESPONSE_TIMEOUT, self.side(question)).await {
            Ok(Ok(side)) => chunks(request_id, &side),
            Ok(Err(error)) => vec![PeerMessage::Failure { request_id, reason: error.to_string() }],
            Err(_) => vec![PeerMessage::Failure {
                request_id,
                reason: "it took too long to look".to_owned(),
            }],
        };
        self.send_twice(from, &messages).await;
        locked(&self.requests.incoming).remove(&(from, request_id));
    }

    /// Requests a host's observations of its part of the path.
    pub(super) async fn ask_host(&self, host: NodeId, question: PathRequest) -> HostResult {
        let known = self.controller.node(move |node, _| {
            let member = node.db().member(host);
            let is_alive = member.is_some_and(|member| member.state == MemberState::Alive);
            let address = member.map(|member| member.addr);
            (node.id(), address, ends::ports(node).contains_key(&host), is_alive)
        });
        let Ok((own, Some(address), answers_probes, is_alive)) = known.await else {
            return HostResult::NoResponse;
        };
        if host == own {
            return match self.side(question).await {
                Ok(side) => HostResult::Observed(side),
                Err(error) => HostResult::Failed(error.to_string()),
            };
        }
        let Ok(request_id) = crate::identity::random().map(u64::from_be_bytes) else {
            return HostResult::NoResponse;
        };
        let (sender, mut replies) = mpsc::channel(REPLIES_QUEUED_MAX);
        locked(&self.requests.outgoing).insert((host, request_id), sender);
        let message = PeerMessage::PathRequest { request_id, request: question };
        let time_limit = if is_alive { ACK_TIMEOUT } else { ACK_TIMEOUT_FAILED };
        let response = async {
            let acked = async {
                loop {
                    self.say(host, message.clone()).await;
                    if let Ok(Some(reply)) = timeout(RETRANSMIT_INTERVAL, replies.recv()).await {
                        return reply;
                    }
                }
            };
            let mut reply = timeout(time_limit, acked).await.ok()?;
            let mut pieces = Reassembler::default();
            loop {
                match reply {
                    Reply::Result(part) => return Some(part),
                    Reply::Ack => {}
                    Reply::Chunk(part, parts, text) => {
                        if let Some(side) = pieces.take(part, parts, text) {
                            return Some(HostResult::Observed(side));
                        }
                    }
                }
                reply = match timeout(RESPONSE_TIMEOUT, replies.recv()).await {
                    Ok(Some(reply)) => reply,
                    Ok(None) | Err(_) => {
                        return Some(HostResult::Failed("it took too long to look".to_owned()));
                    }
                };
            }
        };
        // Probes use the tunnel port, and requests the gossip port. Older releases respond to
        // neither.
        let probed = async {
            let peer = Peer { asker: own, address: address.ip() };
            answers_probes && self.tunnels.ask(peer, PROBE_SIZE).await.is_ok()
        };
        let (response, runs) = tokio::join!(response, probed);
        locked(&self.requests.outgoing).remove(&(host, request_id));
        match response {
            Some(part) => part,
            None if runs => HostResult::GossipBlocked(address.port()),
            None if is_alive && !answers_probes => HostResult::OlderRelease,
            None => HostResult::NoResponse,
        }
    }
}
