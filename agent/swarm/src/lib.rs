//! Installs Weft in a Docker Swarm: the commands of `weft swarm`, and the managed plugins that they
//! create (ADR 37).
//!
//! A Swarm accepts only managed plugins, which cannot be upgraded while networks use them. So the
//! plugin `weft:latest` is only a stateless [`relay`] to an agent that can be upgraded separately.
//! That agent is either the systemd service from Weft's package ([`setup`]), or a second plugin
//! that a global Swarm service installs ([`deployment`]).
//!
//! Every command can be repeated, and continues where an interrupted run stopped.

pub mod adoption;
pub mod agent_plugin;
mod archive;
pub mod deployment;
pub mod installer;
pub mod migration;
mod node;
mod plugin;
pub mod relay;
mod service;
pub mod setup;
mod token_secret;
mod unit;

pub use node::LocalNode;

type Outcome<T = ()> = Result<T, weft_agent_client::failure::Failure>;
