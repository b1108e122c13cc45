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

/// Questions of others that are worked on at once; those beyond are passed over.
const AT_ONCE: usize = 4;
/// Replies that may wait for whoever asked.
const REPLIES_QUEUED_MAX: usize = 128;
/// How often a question is repeated until it is heard.
const AGAIN: Duration = Duration::from_millis(300);
/// How long an agent may take to hear it that the cluster holds alive, and one that it does not.
const HEARD_MAX: Duration = Duration::from_millis(1800);
const HEARD_MAX_FAILED: Duration = Duration::from_millis(900);
/// How long a member may take to tell what happened. One of an earlier release never does.
const EVENTS_TOLD_MAX: Duration = Duration::from_millis(1500);
/// With more events of members than these, none of them is told: who asks has noticed the same,
/// and they would leave no room for what only this host knows.
const OF_MEMBERS_MAX: usize = 64;
/// How long its answer may take: the other host sends packets, too, and waits for theirs.
const ANSWER_MAX: Duration = Duration::from_secs(6);
/// How long a member hears what happens here, unless it asks again.
const FOLLOWED_FOR: Duration = Duration::from_secs(15);
/// Octets of the probe that tells whether an agent runs.
const SMALL: usize = 128;

/// What comes of a question.
#[derive(Debug)]
enum Reply {
    /// It is being worked on.
    Heard,
    /// This came of it.
    Result(HostResult),
    /// This is one part, by its number, of so many.
    Piece(usize, usize, String),
}

/// The questions that are open, and those of others that are worked on.
#[derive(Debug, Default)]
pub(super) struct Questions {
    asked: Mutex<BTreeMap<(NodeId, u64), mpsc::Sender<Reply>>>,
    answering: Mutex<BTreeSet<(NodeId, u64)>>,
    /// Who waits for what this host receives, by their last question.
    counted_for: Mutex<BTreeMap<NodeId, u64>>,
    /// Members who follow what happens here, and until when.
    followers: Mutex<BTreeMap<NodeId, Instant>>,
}

fn locked<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

impl Questions {
    fn reply(&self, to: (NodeId, u64), reply: Reply) {
        // Whoever asked may have given up.
        drop(locked(&self.asked).get(&to).map(|asked| asked.try_send(reply)));
    }

    /// Takes a question up; false where there is no room, or it was taken up before.
    fn take_up(&self, question: (NodeId, u64)) -> bool {
        let mut answering = locked(&self.answering);
        answering.len() < AT_ONCE && answering.insert(question)
    }

    /// Notes who waits for a count. True where nobody counts yet.
    fn count_for(&self, who: NodeId, request_id: u64) -> bool {
        let mut waiting = locked(&self.counted_for);
        let is_first = waiting.is_empty();
        waiting.insert(who, request_id);
        is_first
    }

    pub(super) fn take_counted_for(&self) -> BTreeMap<NodeId, u64> {
        std::mem::take(&mut locked(&self.counted_for))
    }

    fn follow(&self, who: NodeId) {
        locked(&self.followers).insert(who, Instant::now() + FOLLOWED_FOR);
    }

    fn followers(&self) -> Vec<NodeId> {
        let mut followers = locked(&self.followers);
        followers.retain(|_, until| *until > Instant::now());
        followers.keys().copied().collect()
    }

    fn is_taken_up(&self, question: (NodeId, u64)) -> bool {
        locked(&self.answering).contains(&question)
    }
}

impl Diagnostics {
    /// Answers the questions of other members until `stop`, and brings answers to whoever asked.
    pub(crate) async fn answer_agents(self: Arc<Self>, stop: CancellationToken) {
        let Ok(mut words) = self.controller.core(|core, _| core.hear_agents()).await else {
            return;
        };
        loop {
            let word = tokio::select! {
                () = stop.cancelled() => return,
                word = words.recv() => word,
            };
            let Some((from, bytes)) = word else { return };
            match PeerMessage::decode(&bytes) {
                Some(PeerMessage::PathRequest { request_id, request: question }) => {
                    if self.questions.take_up((from, request_id)) {
                        self.controller
                            .tasks()
                            .spawn(self.clone().answer(from, request_id, question));
                    } else if !self.questions.is_taken_up((from, request_id)) {
                        let why = "it looks for others at the moment: try again".to_owned();
                        self.say(from, PeerMessage::Failure { request_id, reason: why }).await;
                        continue;
                    }
                    self.say(from, PeerMessage::Ack { request_id }).await;
                }
                Some(PeerMessage::Ack { request_id }) => {
                    self.questions.reply((from, request_id), Reply::Heard)
                }
                Some(PeerMessage::EventsRequest { request_id, query }) => {
                    // Whoever finds no room asks again.
                    if self.questions.take_up((from, request_id)) {
                        self.controller.tasks().spawn(self.clone().answer_events(
                            from,
                            request_id,
                            query.into(),
                        ));
                    }
                }
                Some(PeerMessage::TrafficRequest { request_id }) => {
                    if self.questions.count_for(from, request_id) {
                        self.controller.tasks().spawn(self.clone().answer_traffic());
                    }
                    self.say(from, PeerMessage::Ack { request_id }).await;
                }
                Some(PeerMessage::Subscribe {}) => self.questions.follow(from),
                Some(PeerMessage::Event { event }) => {
                    self.controller.settings().journal.hear(event)
                }
                Some(PeerMessage::ResponseChunk {
                    request_id,
                    index: part,
                    count: parts,
                    text,
                }) => {
                    self.questions.reply((from, request_id), Reply::Piece(part, parts, text));
                }
                Some(PeerMessage::Failure { request_id, reason: why }) => {
                    self.questions
                        .reply((from, request_id), Reply::Result(HostResult::Failed(why)));
                }
                None => tracing::debug!(%from, "a word of a later release was passed over"),
            }
        }
    }

    /// Learns what happened at another member's host; nothing where it does not say.
    pub(super) async fn ask_events(
        &self,
        host: NodeId,
        query: EventQuery,
    ) -> Option<EventsResponse> {
        let events =
            |request_id| PeerMessage::EventsRequest { request_id, query: query.clone().into() };
        self.ask_agent(host, EVENTS_TOLD_MAX, events).await
    }

    /// Asks another member until all of its answer is there; nothing where that takes too long.
    pub(super) async fn ask_agent<T: DeserializeOwned>(
        &self,
        host: NodeId,
        patience: Duration,
        question: impl Fn(u64) -> PeerMessage,
    ) -> Option<T> {
        let request_id = crate::identity::random().map(u64::from_be_bytes).ok()?;
        let (sender, mut replies) = mpsc::channel(REPLIES_QUEUED_MAX);
        locked(&self.questions.asked).insert((host, request_id), sender);
        let told = async {
            let mut pieces = Reassembler::default();
            let mut again = AGAIN;
            loop {
                self.say(host, question(request_id)).await;
                while let Ok(Some(reply)) = timeout(again, replies.recv()).await {
                    match reply {
                        // The answer comes by itself.
                        Reply::Heard => again = patience,
                        Reply::Piece(part, parts, text) => {
                            if let Some(answer) = pieces.take(part, parts, text) {
                                return answer;
                            }
                        }
                        Reply::Result(_) => {}
                    }
                }
            }
        };
        let told = timeout(patience, told).await;
        locked(&self.questions.asked).remove(&(host, request_id));
        told.ok()
    }

    /// Says an answer twice, since some of it may be lost. One after the other, the same words do
    /// not share packets.
    pub(super) async fn tell_twice(&self, to: NodeId, words: &[PeerMessage]) {
        for word in words.iter().chain(words) {
            self.say(to, word.clone()).await;
        }
    }

    /// The newest, as many as an answer has room for.
    async fn answer_events(self: Arc<Self>, from: NodeId, request_id: u64, query: EventQuery) {
        let mut events = self.controller.settings().journal.read(query).await;
        let is_of_member = |event: &EventResource| event.kind == EventKind::Member;
        if events.iter().filter(|event| is_of_member(event)).count() > OF_MEMBERS_MAX {
            events.retain(|event| !is_of_member(event));
        }
        let newest = EventsResponse::newest_of(events);
        for word in chunks(request_id, &newest) {
            self.say(from, word).await;
        }
        locked(&self.questions.answering).remove(&(from, request_id));
    }

    /// Tells other members' agents what happens here, as long as they want to hear it.
    pub(crate) async fn tell_followers(self: Arc<Self>, stop: CancellationToken) {
        let Some(mut news) = self.controller.settings().journal.follow_own() else { return };
        loop {
            let event = tokio::select! {
                () = stop.cancelled() => return,
                event = news.recv() => event,
            };
            match event {
                // Each member notices by itself what becomes of another one.
                Ok(event) if event.kind == EventKind::Member => {}
                Ok(event) => {
                    for follower in self.questions.followers() {
                        self.say(follower, PeerMessage::Event { event: event.clone() }).await;
                    }
                }
                Err(RecvError::Lagged(_)) => {}
                Err(RecvError::Closed) => return,
            }
        }
    }

    pub(super) async fn say(&self, to: NodeId, word: PeerMessage) {
        let bytes = word.encode();
        // An agent that stops says nothing more.
        drop(self.controller.core(move |core, now| core.say(to, bytes, now)).await);
    }

    async fn answer(self: Arc<Self>, from: NodeId, request_id: u64, question: PathRequest) {
        let words = match timeout(ANSWER_MAX, self.side(question)).await {
            Ok(Ok(side)) => chunks(request_id, &side),
            Ok(Err(error)) => vec![PeerMessage::Failure { request_id, reason: error.to_string() }],
            Err(_) => vec![PeerMessage::Failure {
                request_id,
                reason: "it took too long to look".to_owned(),
            }],
        };
        self.tell_twice(from, &words).await;
        locked(&self.questions.answering).remove(&(from, request_id));
    }

    /// Learns what a host sees of its part.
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
        locked(&self.questions.asked).insert((host, request_id), sender);
        let word = PeerMessage::PathRequest { request_id, request: question };
        let patience = if is_alive { HEARD_MAX } else { HEARD_MAX_FAILED };
        let told = async {
            let heard = async {
                loop {
                    self.say(host, word.clone()).await;
                    if let Ok(Some(reply)) = timeout(AGAIN, replies.recv()).await {
                        return reply;
                    }
                }
            };
            let mut reply = timeout(patience, heard).await.ok()?;
            let mut pieces = Reassembler::default();
            loop {
                match reply {
                    Reply::Result(part) => return Some(part),
                    Reply::Heard => {}
                    Reply::Piece(part, parts, text) => {
                        if let Some(side) = pieces.take(part, parts, text) {
                            return Some(HostResult::Observed(side));
                        }
                    }
                }
                reply = match timeout(ANSWER_MAX, replies.recv()).await {
                    Ok(Some(reply)) => reply,
                    Ok(None) | Err(_) => {
                        return Some(HostResult::Failed("it took too long to look".to_owned()));
                    }
                };
            }
        };
        // Probes take another way than questions. An earlier release answers neither.
        let probed = async {
            let peer = Peer { asker: own, address: address.ip() };
            answers_probes && self.tunnels.ask(peer, SMALL).await.is_ok()
        };
        let (told, runs) = tokio::join!(told, probed);
        locked(&self.questions.asked).remove(&(host, request_id));
        match told {
            Some(part) => part,
            None if runs => HostResult::GossipBlocked(address.port()),
            None if is_alive && !answers_probes => HostResult::OlderRelease,
            None => HostResult::NoResponse,
        }
    }
}
