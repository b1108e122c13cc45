//! `weft quorum`.

use clap::{Args, Subcommand};

use crate::cli::{Connection, Output};

/// Manages the voters that agree on the removal of nodes.
///
/// The cluster selects up to seven voters, and replaces those that fail. It prefers Swarm managers
/// and nodes without `forget_after_seconds`. Removing a dead node needs a majority of the voters.
/// Traffic does not depend on them.
#[derive(Debug, Args)]
#[command(after_help = "Examples:\n  weft quorum status\n  weft quorum enable")]
pub(crate) struct QuorumArgs {
    #[command(subcommand)]
    pub(crate) command: QuorumCommand,
}

#[derive(Debug, Subcommand)]
pub(crate) enum QuorumCommand {
    Status(QuorumStatusArgs),
    Enable(QuorumEnableArgs),
}

/// Lists the voters, and each node's conditions for automatic removal.
#[derive(Debug, Args)]
#[command(after_help = "Examples:\n  weft quorum status --json")]
pub(crate) struct QuorumStatusArgs {
    #[command(flatten)]
    pub(crate) connection: Connection,
    #[command(flatten)]
    pub(crate) output: Output,
}

/// Enables the quorum in a cluster that an earlier release created.
///
/// All nodes must be reachable and run 0.4.0 or later. The cluster then automatically removes
/// dead nodes that are disposable or that their Swarm has removed. You cannot disable the quorum.
#[derive(Debug, Args)]
#[command(after_help = "Examples:\n  weft quorum enable")]
pub(crate) struct QuorumEnableArgs {
    #[command(flatten)]
    pub(crate) connection: Connection,
    #[command(flatten)]
    pub(crate) output: Output,
}
