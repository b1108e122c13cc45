//! The control API: HTTP and JSON over a Unix socket.
//!
//! [`Server`] validates a request's syntax, and converts the operation's result into a response.
//! The agent's table of routes is in `app/api/routes.rs`. Its operations validate a request's
//! content (names, addresses, state).

mod access;
pub(crate) mod extract;
mod listening;
pub mod metrics;
pub(crate) mod respond;
pub(crate) mod routes;
mod server;

pub use access::BindError;
pub(crate) use access::{Owner, Peer, is_authorized};
pub use listening::{Bounds, Listening, drive, serve_each};
pub use respond::{Refusal, Reply};
pub use server::{Context, Server, ServerLimits};
pub use weft_agent_client::client::{Detail, HeldByEngine};
pub(crate) use weft_agent_client::reference::resolve;
pub use weft_agent_client::reference::{EndpointRef, NetworkRef};
pub(crate) use weft_api::control::{Answer, ErrorKind};

#[cfg(test)]
mod tests;
