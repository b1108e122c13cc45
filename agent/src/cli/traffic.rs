//! `weft traffic`.

use clap::Args;

use crate::cli::{Connection, Output};

/// Measures the container traffic between hosts for one second.
///
/// Each host counts the traffic that it receives from the other hosts. Hosts that do not report
/// their counts are listed.
#[derive(Debug, Args)]
#[command(after_help = "Examples:\n  weft traffic\n  watch weft traffic")]
pub(crate) struct TrafficArgs {
    #[command(flatten)]
    pub(crate) connection: Connection,
    #[command(flatten)]
    pub(crate) output: Output,
}
