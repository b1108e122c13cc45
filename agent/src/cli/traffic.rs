//! `weft traffic`.

use clap::Args;

use crate::cli::{Connection, Output};

/// Shows who talks to whom: what containers send from host to host, counted for a second.
///
/// Each host counts what arrives from the others. Hosts that do not tell are named.
#[derive(Debug, Args)]
#[command(after_help = "Examples:\n  weft traffic\n  watch weft traffic")]
pub struct TrafficArgs {
    /// How to reach the agent.
    #[command(flatten)]
    pub connection: Connection,
    /// How to print.
    #[command(flatten)]
    pub output: Output,
}
