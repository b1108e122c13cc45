//! Requests and responses between agents, for diagnostics. Agents ignore unknown message types (the
//! protocol, section 11).

mod call;

use std::net::IpAddr;

use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use weft_agent_client::views::Event;
use weft_api::control::EventQuery;
use weft_api::{EndpointId, NodeId};
use weft_collections::SortedMap;
use weft_node::policies::perimeter::{ContainerPorts, HostAddresses};
use weft_policy::{Interface, Member, Port, Via};

pub use call::{
    Call, DoctorDepth, HostPathRequest, HostTraffic, NetworkChange, Observations, WatchRequest,
};

/// Maximum size of a received message, in bytes.
const BYTES_MAX: usize = 64 << 10;
/// Maximum number of addresses in a trace request.
const ADDRESSES_MAX: usize = 2;

/// A message from one agent to another. The serialised names are part of the protocol.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum PeerMessage {
    /// Asks the receiving node to inspect its part of a network path, for `weft trace`.
    #[serde(rename = "trace")]
    PathRequest {
        /// Matches a response to its request.
        #[serde(rename = "number")]
        request_id: u64,
        /// The path to observe.
        #[serde(rename = "question")]
        request: PathRequest,
    },
    /// Confirms that a request has arrived. The response follows later.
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
    /// Requests events from the receiving node's event log.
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
    /// A remote call of one of the types in `Call`. The response is a `Result` with a control API
    /// error.
    #[serde(rename = "call")]
    Call {
        /// Matches a response to its request.
        request_id: u64,
        /// The request.
        call: Call,
    },
    /// Requests specific chunks of a long response, which has more than [`WINDOW`] chunks.
    #[serde(rename = "resend")]
    Resend {
        /// Matches a response to its request.
        request_id: u64,
        /// The positions of the chunks.
        indexes: Vec<usize>,
    },
    /// Subscribes to the receiver's events for a few seconds.
    #[serde(rename = "follow")]
    Subscribe {},
    /// An event for a subscriber.
    #[serde(rename = "event")]
    Event {
        /// The event.
        event: Event,
    },
    /// A message of path selection, between nodes that support mesh nodes.
    #[serde(rename = "paths")]
    Paths {
        /// The message.
        message: weft_node::paths::Message,
    },
    /// A part of a response. Chunks are small, so that they arrive even if the path drops large
    /// packets because of an MTU problem.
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

/// A request to trace the path from one of the receiver's endpoints.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PathRequest {
    /// The source endpoint.
    pub endpoint: EndpointId,
    /// The destination endpoint, or `None` if the destination is outside the cluster.
    pub far: Option<FarEnd>,
    /// The addresses to probe, at most one per family.
    pub to: Vec<IpAddr>,
    /// The destination's DNS name, to be resolved from the source container.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub name: Option<String>,
    /// Use longer timeouts, because the first attempt timed out for no known reason.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub again: bool,
}

/// An endpoint on any host.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct FarEnd {
    /// The endpoint's id.
    pub endpoint: EndpointId,
    /// The node that has the endpoint.
    pub node: NodeId,
}

/// An [`EventQuery`] that ignores fields added by newer releases.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct EventFilter {
    #[serde(default)]
    since_ms: u64,
    until_ms: Option<u64>,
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

/// The newest matching events that fit in one response.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct EventPage {
    /// The events, oldest first.
    pub events: Vec<Event>,
    /// The timestamp of the newest event that did not fit.
    pub more_until_ms: Option<u64>,
}

impl EventPage {
    /// Builds a page from the newest events, which are at the end of `all`. Takes as many as fit in
    /// one response.
    pub fn newest_of(mut all: Vec<Event>) -> Self {
        fn length(of: &impl Serialize) -> usize {
            serde_json::to_string(of).expect("strings and numbers always serialise").len()
        }
        let mut used = length(&Self { events: Vec::new(), more_until_ms: Some(u64::MAX) });
        let fitting = all.iter().rev().take_while(|event| {
            used += length(event) + 1;
            used <= CHUNK_LEN * WINDOW
        });
        let events = all.split_off(all.len() - fitting.count());
        Self { events, more_until_ms: all.last().map(|event| event.at_ms) }
    }
}

/// The rate at which a host's containers receive traffic from one peer.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Received {
    /// The sending peer.
    pub from: NodeId,
    /// The rate.
    pub bytes_per_second: u64,
}

/// Characters per response chunk.
const CHUNK_LEN: usize = 600;
/// The number of response chunks that are sent at once.
pub const WINDOW: usize = 64;
/// Maximum number of chunks in a response. This is enough to list about 20,000 containers.
pub const CHUNKS_MAX: usize = 16_384;

/// Serialises a response and splits it into chunks.
pub fn chunks(request_id: u64, answer: &impl Serialize) -> Vec<PeerMessage> {
    let text = serde_json::to_string(answer).expect("strings and numbers always serialise");
    let characters: Vec<char> = text.chars().collect();
    let pieces: Vec<String> =
        characters.chunks(CHUNK_LEN).map(|piece| piece.iter().collect()).collect();
    let parts = pieces.len();
    let message =
        |(part, text)| PeerMessage::ResponseChunk { request_id, index: part, count: parts, text };
    pieces.into_iter().enumerate().map(message).collect()
}

/// Collects the chunks of a response.
#[derive(Debug, Default)]
pub struct Reassembler {
    parts: usize,
    texts: SortedMap<usize, String>,
}

impl Reassembler {
    /// Adds a chunk. Returns the response once it is complete.
    pub fn take<T: DeserializeOwned>(
        &mut self,
        part: usize,
        parts: usize,
        text: String,
    ) -> Option<T> {
        // If the chunk count or this chunk's text has changed, the stored chunks belong to an
        // earlier response. Discard them.
        let is_new = self.texts.get(&part).is_some_and(|before| *before != text);
        if parts != self.parts || is_new {
            *self = Self { parts, texts: SortedMap::new() };
        }
        if part < parts && parts <= CHUNKS_MAX {
            self.texts.insert(part, text);
        }
        let whole = || self.texts.values().map(String::as_str).collect::<String>();
        (self.texts.len() == parts).then(|| serde_json::from_str(&whole()).ok())?
    }

    /// Returns the positions of up to `WINDOW` missing chunks to request next. Returns `None` for a
    /// response that is short enough to be sent at once, or too long to accept.
    pub fn missing(&self) -> Option<Vec<usize>> {
        let missing = (0..self.parts).filter(|index| !self.texts.contains_key(index));
        (WINDOW + 1..=CHUNKS_MAX).contains(&self.parts).then(|| missing.take(WINDOW).collect())
    }
}

impl PeerMessage {
    /// Encodes the message as JSON.
    pub fn encode(&self) -> Vec<u8> {
        serde_json::to_vec(self).expect("strings and numbers always serialise")
    }

    /// Decodes a message. Returns `None` if it is too long, malformed or of an unknown type.
    pub fn decode(bytes: &[u8]) -> Option<Self> {
        if bytes.len() > BYTES_MAX {
            return None;
        }
        let message = serde_json::from_slice(bytes).ok()?;
        if let Self::PathRequest { request, .. } = &message
            && request.to.len() > ADDRESSES_MAX
        {
            return None;
        }
        Some(message)
    }
}

/// Selects the parts of a [`Survey`]. Each depth includes the ones before it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum SurveyDepth {
    /// The containers.
    Members,
    /// Where policies cannot be enforced.
    Enforcement,
    /// The open TCP connections.
    Connections,
}

/// A client, a server, the server's port, and the number of open connections between them.
pub type Connections = (IpAddr, IpAddr, Port, u64);

/// One node's part of a network.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Survey {
    /// The node's containers.
    pub members: Vec<Member>,
    /// Why the node cannot enforce policies.
    pub unavailable: Option<String>,
    /// The containers' open TCP connections.
    pub connections: Vec<Connections>,
    /// The interfaces and ports through which the containers can be reached.
    pub paths: Option<SurveyedPaths>,
    /// How many seconds ago the node lost the network's recorded flows in a reboot.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub flows_lost_s: Option<u64>,
}

/// The ways in which connections reach and leave one node's containers.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct SurveyedPaths {
    /// The node.
    pub node: weft_api::NodeId,
    /// The host's addresses.
    pub addresses: HostAddresses,
    /// The containers' published ports.
    pub ports: ContainerPorts,
    /// The containers' other interfaces.
    pub interfaces: Vec<(EndpointId, Vec<Interface>)>,
    /// The virtual IPs that each container serves.
    pub backends: Vec<(IpAddr, EndpointId)>,
    /// The open TCP connections on Docker's interfaces. The container's end has its address in the
    /// network.
    pub connections: Vec<(Via, Connections)>,
    /// Whether new containers get an interface on `docker_gwbridge`. `None` if this host's engine
    /// does not have the network.
    pub uses_bridge: Option<bool>,
    /// Why the containers may not be filtered by the current policies.
    pub fault: Option<String>,
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use weft_agent_client::views::{Severity, Topic};

    use super::*;
    use crate::trace::{Ping, SideReport};

    fn question(addresses: usize) -> PeerMessage {
        let to = vec!["10.64.0.3".parse().unwrap(); addresses];
        let endpoint = EndpointId::from_bytes([1; 16]);
        let question = PathRequest { endpoint, far: None, to, name: None, again: false };
        PeerMessage::PathRequest { request_id: 7, request: question }
    }

    #[test]
    fn request_matches_golden_bytes() {
        let endpoint = "01".repeat(16);
        let text = format!(
            "{{\"trace\":{{\"number\":7,\"question\":{{\"endpoint\":\"{endpoint}\",\
             \"far\":null,\"to\":[\"10.64.0.3\"]}}}}}}"
        );
        assert_eq!(String::from_utf8(question(1).encode()).unwrap(), text);
        assert_eq!(PeerMessage::decode(text.as_bytes()), Some(question(1)));
    }

    #[test]
    fn request_from_a_newer_release_is_decoded() {
        let text = br#"{"events":{"number":7,"query":{"since_ms":5,"kind":"member"}}}"#;
        let query = EventFilter { since_ms: 5, until_ms: None, network: None };
        assert_eq!(
            PeerMessage::decode(text),
            Some(PeerMessage::EventsRequest { request_id: 7, query })
        );
    }

    #[test]
    fn unknown_and_oversized_messages_are_rejected() {
        assert_eq!(PeerMessage::decode(br#"{"sing":{"number":7}}"#), None);
        assert_eq!(PeerMessage::decode(&question(3).encode()), None);
        let long = [question(1).encode(), vec![b' '; BYTES_MAX]].concat();
        assert!(PeerMessage::decode(&long[..BYTES_MAX]).is_some());
        assert_eq!(PeerMessage::decode(&long), None);
    }

    #[test]
    fn chunks_are_small_and_reassemble_in_any_order() {
        let ping =
            Ping { to: "10.64.0.3".parse().unwrap(), time_us: None, size: None, whole: false };
        let side = SideReport { pings: vec![ping; 40], ..SideReport::default() };
        let mut messages = chunks(7, &side);
        assert!(messages.len() > 2 && messages.iter().all(|message| message.encode().len() < 1000));
        messages.reverse();
        let (mut pieces, last) = (Reassembler::default(), messages.len() - 1);
        for (request_id, message) in messages.into_iter().enumerate() {
            let PeerMessage::ResponseChunk { index: part, count: parts, text, .. } = message else {
                panic!("{message:?}")
            };
            let whole = pieces.take(part, parts, text);
            assert_eq!(whole, (request_id == last).then(|| side.clone()));
        }
        assert_eq!(Reassembler::default().take::<SideReport>(9, 3, String::new()), None);
    }

    #[test]
    fn events_fill_a_response_without_overflow() {
        for length in 0..60 {
            let event = |at_ms| Event {
                at_ms,
                host: "h1".to_owned(),
                kind: Topic::Agent,
                network: None,
                subject: String::new(),
                text: "x".repeat(length),
                severity: Severity::Info,
            };
            let response = EventPage::newest_of((1000..2000).map(event).collect());
            assert_eq!(chunks(7, &response).len(), WINDOW);
            assert_eq!(response.more_until_ms, Some(response.events[0].at_ms - 1));
        }
    }

    proptest! {
        #[test]
        fn decode_never_panics(octets: Vec<u8>) {
            let _ = PeerMessage::decode(&octets);
        }
    }
}
