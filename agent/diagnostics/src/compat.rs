//! Public items of earlier releases, kept only for compatibility. `weft-agent` re-exports them.

pub mod doctor;
mod views;

use serde::{Deserialize, Serialize};
use weft_api::control::{EventResource, TraceEnd, TraceReport};

use crate::peer_messages::{self, EventFilter, EventPage, PathRequest, PeerMessage};
use crate::trace::Side;
use crate::trace::report::{self, HostResult};

/// [`PeerMessage`] as an earlier release defined it. See that type for the variants.
#[expect(missing_docs, reason = "documented on the successor")]
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Word {
    Trace { number: u64, question: PathRequest },
    Heard { number: u64 },
    Untold { number: u64, why: String },
    Events { number: u64, query: EventFilter },
    Traffic { number: u64 },
    Follow {},
    Event { event: EventResource },
    Told { number: u64, part: usize, parts: usize, text: String },
}

impl From<Word> for PeerMessage {
    fn from(word: Word) -> Self {
        match word {
            Word::Trace { number, question } => {
                Self::PathRequest { request_id: number, request: question }
            }
            Word::Heard { number } => Self::Ack { request_id: number },
            Word::Untold { number, why } => Self::Failure { request_id: number, reason: why },
            Word::Events { number, query } => Self::EventsRequest { request_id: number, query },
            Word::Traffic { number } => Self::TrafficRequest { request_id: number },
            Word::Follow {} => Self::Subscribe {},
            Word::Event { event } => Self::Event { event: event.into() },
            Word::Told { number, part, parts, text } => {
                Self::ResponseChunk { request_id: number, index: part, count: parts, text }
            }
        }
    }
}

impl Word {
    /// Returns `None` for a message type that the earlier release did not have.
    fn released(message: PeerMessage) -> Option<Self> {
        Some(match message {
            PeerMessage::Call { .. } | PeerMessage::Resend { .. } | PeerMessage::Paths { .. } => {
                return None;
            }
            PeerMessage::PathRequest { request_id, request } => {
                Self::Trace { number: request_id, question: request }
            }
            PeerMessage::Ack { request_id } => Self::Heard { number: request_id },
            PeerMessage::Failure { request_id, reason } => {
                Self::Untold { number: request_id, why: reason }
            }
            PeerMessage::EventsRequest { request_id, query } => {
                Self::Events { number: request_id, query }
            }
            PeerMessage::TrafficRequest { request_id } => Self::Traffic { number: request_id },
            PeerMessage::Subscribe {} => Self::Follow {},
            PeerMessage::Event { event } => Self::Event { event: event.into() },
            PeerMessage::ResponseChunk { request_id, index, count, text } => {
                Self::Told { number: request_id, part: index, parts: count, text }
            }
        })
    }

    /// See [`PeerMessage::encode`].
    pub fn encode(&self) -> Vec<u8> {
        PeerMessage::from(self.clone()).encode()
    }

    /// See [`PeerMessage::decode`].
    pub fn decode(bytes: &[u8]) -> Option<Self> {
        PeerMessage::decode(bytes).and_then(Self::released)
    }
}

/// [`EventPage`] as an earlier release defined it. See that type for the fields.
#[expect(missing_docs, reason = "documented on the successor")]
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct EventsTold {
    pub events: Vec<EventResource>,
    pub more_until_ms: Option<u64>,
}

impl EventsTold {
    /// See [`EventPage::newest_of`].
    pub fn newest_of(all: Vec<EventResource>) -> Self {
        let page = EventPage::newest_of(all.into_iter().map(Into::into).collect());
        let events = page.events.into_iter().map(Into::into).collect();
        Self { events, more_until_ms: page.more_until_ms }
    }
}

/// See [`peer_messages::chunks`].
pub fn tell(number: u64, answer: &impl Serialize) -> Vec<Word> {
    peer_messages::chunks(number, answer).into_iter().filter_map(Word::released).collect()
}

/// [`HostResult`] as an earlier release defined it. See that type for the variants.
#[expect(missing_docs, reason = "documented on the successor")]
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Part {
    Told(Side),
    Older,
    Unheard(u16),
    Untold(String),
    Silent,
    Unasked,
    None,
}

impl From<Part> for HostResult {
    fn from(part: Part) -> Self {
        match part {
            Part::Told(value) => Self::Observed(crate::trace::SideReport::from_released(value)),
            Part::Older => Self::OlderRelease,
            Part::Unheard(value) => Self::GossipBlocked(value),
            Part::Untold(value) => Self::Failed(value),
            Part::Silent => Self::NoResponse,
            Part::Unasked => Self::NoLocalAgent,
            Part::None => Self::External,
        }
    }
}

/// See [`report::report`].
pub fn report(from: TraceEnd, to: TraceEnd, near: Part, far: Part) -> TraceReport {
    report::report(from, to, near.into(), far.into()).into()
}

#[cfg(test)]
mod tests {
    use weft_api::EndpointId;
    use weft_api::control::{EventKind, EventQuery};

    use super::*;

    #[test]
    fn messages_are_serialised_as_in_the_release() {
        let endpoint = EndpointId::from_bytes([1; 16]);
        let question = PathRequest { endpoint, far: None, to: vec![], name: None, again: true };
        let event = EventResource {
            at_ms: 1,
            host: "h1".to_owned(),
            kind: EventKind::Agent,
            network: None,
            subject: String::new(),
            text: String::new(),
        };
        for word in [
            Word::Trace { number: 1, question },
            Word::Heard { number: 1 },
            Word::Untold { number: 1, why: "busy".to_owned() },
            Word::Events { number: 1, query: EventQuery::default().into() },
            Word::Traffic { number: 1 },
            Word::Follow {},
            Word::Event { event },
            Word::Told { number: 1, part: 2, parts: 3, text: "{".to_owned() },
        ] {
            let released = serde_json::to_vec(&word).unwrap();
            // An encoded event has an additional severity field, so its bytes differ from the
            // earlier release's encoding. That release ignores the field.
            assert!(word.encode() == released || matches!(word, Word::Event { .. }));
            assert_eq!(serde_json::from_slice::<Word>(&word.encode()).unwrap(), word);
            assert_eq!(Word::decode(&released), Some(word));
        }
    }
}
