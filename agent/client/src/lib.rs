//! Support for configuring, finding and calling an agent: the control socket's client, the
//! configuration, join tokens, and the files that an agent writes beside its socket.

pub mod access;
pub mod atomic_file;
pub mod backoff;
pub mod client;
pub mod config;
pub mod docker_names;
pub mod docker_networks;
pub mod encryption;
pub mod engine;
pub mod exit_reason;
pub mod failed_nodes;
pub mod failure;
pub mod firewall;
pub mod host_ports;
pub mod http;
pub mod invitations;
pub mod logging;
pub mod mesh;
pub mod mute;
pub mod names;
pub mod network_options;
pub mod policy;
pub mod ports;
pub mod progress;
pub mod quorum;
pub mod reference;
pub mod runtime_info;
pub mod runtimes;
pub mod seed;
pub mod single;
pub mod spool;
pub mod text;
pub mod token;
pub mod views;
