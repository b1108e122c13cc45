//! Requests and responses between agents, for traces, events and traffic counts. Agents ignore
//! unknown message types (the protocol, section 11).

use std::collections::BTreeMap;
use std::net::IpAddr;

use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use weft_api::control::{EventQuery, EventResource};
use weft_api::{EndpointId, NodeId};

/// Longest word that is read, in bytes.
const BYTES_MAX: usize = 64 << 10;
/// Addresses that a question can name.
const ADDRESSES_MAX: usize = 2;

/// A message from one agent to another. The serialised names are part of the protocol.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum PeerMessage {
    /// Requests the receiver's observations of a path.
    #[serde(rename = "trace")]
    PathRequest {
        /// Matches a response to its request.
        #[serde(rename = "number")]
        request_id: u64,
        /// The path to observe.
        #[serde(rename = "question")]
        request: PathRequest,
    },
    /// The request has arrived, and the response will follow.
    #[serde(rename = "heard")]
    Ack {
        /// Matches a response to its request.
        #[serde(rename = "number")]
        request_id: u64,
    },
    /// The request failed.
    #[serde(rename = "untold")]
    Failure {
        /// Matches a response to its request.
        #[serde(rename = "number")]
        request_id: u64,
        /// The error, for the user.
        #[serde(rename = "why")]
        reason: String,
    },
    /// Requests events from the receiver's journal.
    #[serde(rename = "events")]
    EventsRequest {
        /// Matches a response to its request.
        #[serde(rename = "number")]
        request_id: u64,
        /// Selects the events.
        query: EventFilter,
    },
    /// Requests the rates at which the receiver's containers get traffic from each other host.
    #[serde(rename = "traffic")]
    TrafficRequest {
        /// Matches a response to its request.
        #[serde(rename = "number")]
        request_id: u64,
    },
    /// Subscribes to the receiver's events for a few seconds.
    #[serde(rename = "follow")]
    Subscribe {},
    /// An event for a subscriber.
    #[serde(rename = "event")]
    Event {
        /// The event.
        event: EventResource,
    },
    /// A part of a response. Chunks are small, so that they pass a path with a broken MTU.
    #[serde(rename = "told")]
    ResponseChunk {
        /// Matches a response to its request.
        #[serde(rename = "number")]
        request_id: u64,
        /// The chunk's position, from 0.
        #[serde(rename = "part")]
        index: usize,
        /// The number of chunks in the response.
        #[serde(rename = "parts")]
        count: usize,
        /// A slice of the response's JSON.
        text: String,
    },
}

/// The way from an endpoint of the host that is asked.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PathRequest {
    /// The endpoint.
    pub endpoint: EndpointId,
    /// The other end; none where it is outside.
    pub far: Option<FarEnd>,
    /// The addresses to try, one of each family at most.
    pub to: Vec<IpAddr>,
    /// By which name programs of the endpoint's container look for the other end, if by one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub name: Option<String>,
    /// Nothing explained a first try that was not answered: this one waits longer.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub again: bool,
}

/// An endpoint on whichever host.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct FarEnd {
    /// The endpoint.
    pub endpoint: EndpointId,
    /// The member whose host it is on.
    pub node: NodeId,
}

/// An [`EventQuery`]. What a later release adds to it is passed over.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct EventFilter {
    #[serde(default)]
    since_ms: u64,
    #[serde(default)]
    until_ms: Option<u64>,
    #[serde(default)]
    network: Option<String>,
}

impl From<EventQuery> for EventFilter {
    fn from(EventQuery { since_ms, until_ms, network }: EventQuery) -> Self {
        Self { since_ms, until_ms, network }
    }
}

impl From<EventFilter> for EventQuery {
    fn from(EventFilter { since_ms, until_ms, network }: EventFilter) -> Self {
        Self { since_ms, until_ms, network }
    }
}

/// The newest of the events that were asked for: as many as one answer has room for.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct EventsResponse {
    /// In the order in which they happened.
    pub events: Vec<EventResource>,
    /// When the newest of those happened that had no room.
    pub more_until_ms: Option<u64>,
}

impl EventsResponse {
    /// Takes them from the end of all.
    pub fn newest_of(mut all: Vec<EventResource>) -> Self {
        fn length(of: &impl Serialize) -> usize {
            serde_json::to_string(of).expect("names and numbers are JSON").len()
        }
        let mut used = length(&Self { events: Vec::new(), more_until_ms: Some(u64::MAX) });
        let fitting = all.iter().rev().take_while(|event| {
            used += length(event) + 1;
            used <= ANSWER_MAX
        });
        let events = all.split_off(all.len() - fitting.count());
        Self { events, more_until_ms: all.last().map(|event| event.at_ms) }
    }
}

/// What containers of a host get from those of another one.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Received {
    /// The member whose containers send.
    pub from: NodeId,
    /// Bytes in a second.
    pub bytes_per_second: u64,
}

/// Characters of one part of an answer.
const PART: usize = 600;
/// Parts that are put together at most.
const PARTS_MAX: usize = 64;

/// Characters of an answer that is passed on.
const ANSWER_MAX: usize = PART * PARTS_MAX;

/// Tells what was seen, in small words.
pub fn chunks(request_id: u64, answer: &impl Serialize) -> Vec<PeerMessage> {
    let text = serde_json::to_string(answer).expect("names and numbers are JSON");
    let characters: Vec<char> = text.chars().collect();
    let pieces: Vec<String> = characters.chunks(PART).map(|piece| piece.iter().collect()).collect();
    let parts = pieces.len();
    let word =
        |(part, text)| PeerMessage::ResponseChunk { request_id, index: part, count: parts, text };
    pieces.into_iter().enumerate().map(word).collect()
}

/// The parts of an answer that have come.
#[derive(Debug, Default)]
pub struct Reassembler {
    parts: usize,
    texts: BTreeMap<usize, String>,
}

impl Reassembler {
    /// Takes one; what was seen, once all are there.
    pub fn take<T: DeserializeOwned>(
        &mut self,
        part: usize,
        parts: usize,
        text: String,
    ) -> Option<T> {
        // Parts of an earlier answer do not fit to those of a new one.
        let is_new = self.texts.get(&part).is_some_and(|before| *before != text);
        if parts != self.parts || is_new {
            *self = Self { parts, texts: BTreeMap::new() };
        }
        if part < parts && parts <= PARTS_MAX {
            self.texts.insert(part, text);
        }
        let whole: String = self.texts.values().map(String::as_str).collect();
        (self.texts.len() == parts).then(|| serde_json::from_str(&whole).ok())?
    }
}

impl PeerMessage {
    /// Writes it.
    pub fn encode(&self) -> Vec<u8> {
        serde_json::to_vec(self).expect("names and numbers are JSON")
    }

    /// Reads one; none of what is too long, damaged, or of a later release.
    pub fn decode(bytes: &[u8]) -> Option<Self> {
        if bytes.len() > BYTES_MAX {
            return None;
        }
        let word = serde_json::from_slice(bytes).ok()?;
        match &word {
            Self::PathRequest { request: question, .. } if question.to.len() > ADDRESSES_MAX => {
                None
            }
            Self::PathRequest { .. }
            | Self::Ack { .. }
            | Self::Failure { .. }
            | Self::ResponseChunk { .. }
            | Self::EventsRequest { .. }
            | Self::TrafficRequest { .. }
            | Self::Subscribe {}
            | Self::Event { .. } => Some(word),
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::trace::{Ping, Side};

    fn question(addresses: usize) -> PeerMessage {
        let to = vec!["10.64.0.3".parse().unwrap(); addresses];
        let endpoint = EndpointId::from_bytes([1; 16]);
        let question = PathRequest { endpoint, far: None, to, name: None, again: false };
        PeerMessage::PathRequest { request_id: 7, request: question }
    }

    #[test]
    fn a_question_has_its_golden_bytes() {
        let endpoint = "01".repeat(16);
        let text = format!(
            "{{\"trace\":{{\"number\":7,\"question\":{{\"endpoint\":\"{endpoint}\",\
             \"far\":null,\"to\":[\"10.64.0.3\"]}}}}}}"
        );
        assert_eq!(String::from_utf8(question(1).encode()).unwrap(), text);
        assert_eq!(PeerMessage::decode(text.as_bytes()), Some(question(1)));
    }

    #[test]
    fn a_question_of_a_later_release_is_understood() {
        let text = br#"{"events":{"number":7,"query":{"since_ms":5,"kind":"member"}}}"#;
        let query = EventFilter { since_ms: 5, until_ms: None, network: None };
        assert_eq!(
            PeerMessage::decode(text),
            Some(PeerMessage::EventsRequest { request_id: 7, query })
        );
    }

    #[test]
    fn what_is_unknown_too_long_or_too_much_is_no_word() {
        assert_eq!(PeerMessage::decode(br#"{"sing":{"number":7}}"#), None);
        assert_eq!(PeerMessage::decode(&question(3).encode()), None);
        let long = [question(1).encode(), vec![b' '; BYTES_MAX]].concat();
        assert!(PeerMessage::decode(&long[..BYTES_MAX]).is_some());
        assert_eq!(PeerMessage::decode(&long), None);
    }

    #[test]
    fn an_answer_comes_in_small_parts_in_any_order_and_twice() {
        let ping =
            Ping { to: "10.64.0.3".parse().unwrap(), time_us: None, size: None, whole: false };
        let side = Side { pings: vec![ping; 40], ..Side::default() };
        let mut words = chunks(7, &side);
        assert!(words.len() > 2 && words.iter().all(|word| word.encode().len() < 1000));
        words.reverse();
        let (mut pieces, last) = (Reassembler::default(), words.len() - 1);
        for (request_id, word) in words.into_iter().enumerate() {
            let PeerMessage::ResponseChunk { index: part, count: parts, text, .. } = word else {
                panic!("{word:?}")
            };
            let whole = pieces.take(part, parts, text);
            assert_eq!(whole, (request_id == last).then(|| side.clone()));
        }
        assert_eq!(Reassembler::default().take::<Side>(9, 3, String::new()), None);
    }

    #[test]
    fn events_of_any_length_fill_an_answer_and_never_burst_it() {
        for length in 0..60 {
            let event = |at_ms| EventResource {
                at_ms,
                host: "h1".to_owned(),
                kind: weft_api::control::EventKind::Agent,
                network: None,
                subject: String::new(),
                text: "x".repeat(length),
            };
            let told = EventsResponse::newest_of((1000..2000).map(event).collect());
            assert_eq!(chunks(7, &told).len(), PARTS_MAX);
            assert_eq!(told.more_until_ms, Some(told.events[0].at_ms - 1));
        }
    }

    proptest! {
        #[test]
        fn any_octets_are_a_word_or_not(octets: Vec<u8>) {
            let _ = PeerMessage::decode(&octets);
        }
    }
}
