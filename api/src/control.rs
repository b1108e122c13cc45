//! Request and response types of the control API: HTTP and JSON on the agent's Unix socket.
//!
//! `/networks`, `/networks/{id}/endpoints` and `/networks/{id}/endpoints/{eid}/sandboxes` are
//! libnetwork's resources, with additional fields. The others (`/cluster`, `/members`, `/status`,
//! `/doctor`, `/ipam`, tables) are specific to Weft. Unknown fields in requests are rejected.
//! Responses may gain fields in later releases.
//!
//! A path or field that identifies a network or endpoint accepts a full id, a unique id prefix or a
//! name. Endpoint names are unique only within a network, so `NETWORK/NAME` is also accepted.

mod attachment;
mod cluster;
mod container;
mod doctor;
mod encryption;
mod endpoint;
mod error;
mod event;
mod network;
mod ping;
mod secret;
mod service;
mod table;
mod trace;
mod traffic;

pub use attachment::{
    AttachmentAdd, AttachmentAddresses, AttachmentGc, AttachmentKey, AttachmentRef,
    AttachmentResource, AttachmentStatus, AttachmentsGone, Bandwidth, NamedAttachmentAdd,
};
pub use cluster::{
    ClusterResource, ClusterState, ForgetRequest, InitRequest, IpamPool, IpamShare, JoinRequest,
    KeyQuery, KeyResource, KeyRole, LeaveRequest, MemberCounts, MemberResource, MemberState,
    RotateRequest, StatusResource, TokenResponse,
};
pub use container::ContainerQuery;
pub use doctor::CheckStatus;
pub use encryption::EncryptedTunnel;
pub use endpoint::{
    AddedAddress, AttachRequest, DetachRequest, EndpointCreate, EndpointJoin, EndpointResource,
    EndpointState, Reach, SandboxId, SandboxResource, StaticRoute,
};
pub use error::{AgentError, Answer, ErrorCode, ErrorKind, Retry};
pub use event::EventQuery;
pub use network::{
    AttachedNode, ListFilter, NetworkCreate, NetworkCreateQuery, NetworkDetail, NetworkOverlap,
    NetworkPeer, NetworkResource, SubnetRequest,
};
pub use ping::{PingRequest, PingResource};
pub use secret::Secret;
pub use service::{ServiceCreate, ServiceQuery};
pub use table::{
    EntryCreate, EntryResource, EntryUpdate, ParseValueError, TableEvent, TableEventKind,
    TableResource, TableValue, WatchLine, WatchQuery,
};
pub use trace::{HopState, TraceEnd, TraceRequest};
pub use traffic::{TrafficFlow, TrafficReport};

#[cfg(test)]
mod tests;
