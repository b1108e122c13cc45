//! Public items from earlier releases that the crate no longer uses. Each is re-exported at its
//! original path.

pub mod dns_updates;

use std::net::SocketAddr;

use weft_api::{Definition, NetworkId, NodeId, Write};
use weft_networkdb::{
    JoinRefusal, KeyRing, MemberEvent, RolledBackBy, StreamId, TableEvent, WatchId,
};

pub use crate::ReservationRequest as Book;
use crate::endpoints::{Answer, Call, Operation, OperationId};
use crate::{Effect, Node};

pub(crate) mod endpoints {
    pub use crate::endpoints::{
        AddressPlan as Wanted, AddressRequest as Ask, CreateEndpoint as Make,
        EgressProvider as WayOutBy, EndpointCommand as Order, FamilyPolicy as Unasked,
        Operation as Work, OperationId as WorkId, Reservation as Booking,
        ReservationState as Standing, SetupMode as Taken,
    };
}

/// The form that [`Effect`] had in earlier releases, kept for compatibility. The variants are
/// documented on `Effect`.
#[expect(missing_docs, reason = "documented on the successor")]
#[derive(Debug, Clone, PartialEq)]
#[must_use]
pub enum Output {
    Persist(Write),
    Datagram { to: SocketAddr, bytes: Vec<u8> },
    OpenStream { stream: StreamId, to: SocketAddr },
    StreamFrame { stream: StreamId, bytes: Vec<u8> },
    CloseStream { stream: StreamId },
    Table(TableEvent),
    Watch { id: WatchId, event: TableEvent },
    Member(MemberEvent),
    Claim { id: weft_networkdb::ClaimId, outcome: weft_networkdb::Outcome, asked: bool },
    Granted { ticket: weft_ipam::Ticket, result: Result<weft_ipam::Granted, weft_ipam::Error> },
    TunnelEnds,
    Defined(Definition),
    Deleted(NetworkId),
    Joined,
    JoinFailed(JoinRefusal),
    HandedOver(Vec<NodeId>),
    Left,
    Ready,
    RolledBack(RolledBackBy),
    Keys(KeyRing),
    Word { from: NodeId, bytes: Vec<u8> },
    Alarm(String),
    Overflow(String),
    Work { id: OperationId, work: Box<Operation> },
    Answered { call: Call, answer: Box<Answer> },
}

impl From<Effect> for Output {
    fn from(effect: Effect) -> Self {
        match effect {
            Effect::Persist(value) => Self::Persist(value),
            Effect::Datagram { to, bytes } => Self::Datagram { to, bytes },
            Effect::OpenStream { stream, to } => Self::OpenStream { stream, to },
            Effect::StreamFrame { stream, bytes } => Self::StreamFrame { stream, bytes },
            Effect::CloseStream { stream } => Self::CloseStream { stream },
            Effect::Table(value) => Self::Table(value),
            Effect::Watch { id, event } => Self::Watch { id, event },
            Effect::Member(value) => Self::Member(value),
            Effect::Claim { id, outcome, asked } => Self::Claim { id, outcome, asked },
            Effect::Granted { ticket, result } => Self::Granted { ticket, result },
            // `Member` reports the removal itself, which also changes the tunnels.
            Effect::TunnelEnds | Effect::Removed { .. } => Self::TunnelEnds,
            Effect::Defined(value) => Self::Defined(value),
            Effect::Deleted(value) => Self::Deleted(value),
            Effect::Joined => Self::Joined,
            Effect::JoinFailed(value) => Self::JoinFailed(value),
            Effect::HandedOver(value) => Self::HandedOver(value),
            Effect::Left => Self::Left,
            Effect::Ready => Self::Ready,
            Effect::RolledBack(value) => Self::RolledBack(value),
            Effect::Keys(value) => Self::Keys(value),
            Effect::PeerMessage { from, bytes } => Self::Word { from, bytes },
            Effect::Alarm(value) => Self::Alarm(value),
            Effect::Overflow(value) => Self::Overflow(value),
            Effect::Operation { id, operation } => Self::Work { id, work: operation },
            Effect::Answered { call, answer } => Self::Answered { call, answer },
        }
    }
}

impl Node {
    /// See [`Node::poll_effect`].
    #[deprecated(note = "use `poll_effect`")]
    pub fn poll_output(&mut self) -> Option<Output> {
        self.poll_effect().map(Output::from)
    }
}
