//! The status of encrypted tunnels, as seen from the local end.

use std::net::SocketAddr;

use serde::{Deserialize, Serialize};

/// The encrypted tunnel to another member.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct EncryptedTunnel {
    /// The address and port from which the peer's packets arrive. Until the first packet arrives,
    /// the configured address of the peer.
    pub endpoint: Option<SocketAddr>,
    /// Time of the last handshake, in seconds since the Unix epoch; `None` before the first packet.
    pub last_handshake_s: Option<u64>,
    /// Bytes received from the peer.
    pub received_bytes: u64,
    /// Bytes sent to the peer.
    pub sent_bytes: u64,
}
