//! `weft quorum`.

use clap::{Args, Subcommand};

use crate::cli::{Connection, Output};

/// Manages the voters that agree on the removal of nodes.
///
/// The cluster selects up to seven voters, and replaces those that fail. It prefers Swarm managers
/// and nodes without `forget_after_seconds`. Removing a dead node needs a majority of the voters.
/// Traffic does not depend on them.
#[derive(Debug, Subcommand)]
#[command(after_help = "Examples:\n  weft quorum status\n  weft quorum enable")]
pub(crate) enum QuorumCommand {
    /// Lists the voters, and each node's conditions for automatic removal.
    #[command(after_help = "Examples:\n  weft quorum status --json")]
    Status(QuorumArgs),
    /// Enables the quorum in a cluster that an earlier release created.
    ///
    /// All nodes must be reachable. The cluster then automatically removes dead nodes that are
    /// disposable or that their Swarm has removed. You cannot disable the quorum.
    #[command(after_help = "Examples:\n  weft quorum enable")]
    Enable(QuorumArgs),
}

#[derive(Debug, Args)]
pub(crate) struct QuorumArgs {
    #[command(flatten)]
    pub(crate) connection: Connection,
    #[command(flatten)]
    pub(crate) output: Output,
}
