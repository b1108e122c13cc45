//! `weft events`.

use clap::Args;

use crate::cli::value::{moment, name};
use crate::cli::{Connection, Output};

/// Shows past or live events: changes to nodes, networks and endpoints, and repairs.
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  weft events                                 # the last hour
  weft events --since 03:00 --until 03:30     # why was db unreachable at 3:12?
  weft events --follow")]
pub struct EventsArgs {
    /// How to reach the agent.
    #[command(flatten)]
    pub connection: Connection,
    /// How to format the output.
    #[command(flatten)]
    pub output: Output,
    /// Keep printing new events as they occur
    #[arg(long, short)]
    pub follow: bool,
    /// Show events since this long ago or this local time: `90m`, `2d`, `03:00`, `2026-12-23 03:00`
    #[arg(long, default_value = "1h", value_name = "TIME", value_parser = moment)]
    pub since: u64,
    /// Show events until this time, in the same formats as `--since`
    #[arg(long, value_name = "TIME", value_parser = moment, conflicts_with = "follow")]
    pub until: Option<u64>,
    /// Show only this network's events, plus all repairs and conflicts
    #[arg(long, value_parser = name)]
    pub network: Option<String>,
}
