//! The configuration that the daemon's components share.

use std::net::SocketAddr;

/// The controller's configuration.
#[derive(Debug, Clone)]
pub struct Settings {
    /// The node's name.
    pub name: String,
    /// The address at which peers reach this node.
    pub advertise: SocketAddr,
    /// This host's own address on the underlay.
    pub local_address: std::net::IpAddr,
    /// The pools for a cluster that this node creates.
    pub pools: weft_ipam::ClusterPools,
    /// UDP port of the tunnels.
    pub vxlan_port: u16,
    /// The UDP port that the agent's own sockets leave to WireGuard.
    pub reserved_port: u16,
    /// The setting `encrypted`.
    pub encrypted: Option<bool>,
    /// The setting `accept_plaintext`.
    pub accept_plaintext: bool,
    /// MTU at start-up of the interface that holds the advertised address, in bytes.
    pub uplink_mtu: u32,
    /// The directory for durable state.
    pub data_dir: std::path::PathBuf,
    /// The directory for runtime files.
    pub run_dir: std::path::PathBuf,
    /// The control socket.
    pub socket: std::path::PathBuf,
    /// The DNS settings for this host.
    pub names: weft_agent_client::config::Names,
    /// The Docker plugin's settings, if it is enabled.
    pub docker: Option<weft_agent_client::config::Docker>,
    /// The event journal.
    pub journal: crate::runtime::journal::Journal,
}

impl Settings {
    /// Returns whether the operator has opted out of encryption on this node.
    pub(crate) fn declines_encryption(&self) -> bool {
        self.encrypted.map_or(self.accept_plaintext, |is_encrypted| !is_encrypted)
    }
}
