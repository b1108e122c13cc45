//! `weft events`.

use clap::Args;

use crate::cli::value::{moment, name};
use crate::cli::{Connection, Output};

/// Shows what happened: members, networks, endpoints, repairs, conflicts.
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  weft events                                 # of the last hour
  weft events --since 03:00 --until 03:30     # why was db unreachable at 3:12?
  weft events --follow")]
pub struct EventsArgs {
    /// How to reach the agent.
    #[command(flatten)]
    pub connection: Connection,
    /// How to print.
    #[command(flatten)]
    pub output: Output,
    /// Go on with what happens from now on
    #[arg(long, short)]
    pub follow: bool,
    /// How far back: `90m`, `2d`, `03:00`, `2026-12-23 03:00`
    #[arg(long, default_value = "1h", value_name = "TIME", value_parser = moment)]
    pub since: u64,
    /// Up to which time, in the same words
    #[arg(long, value_name = "TIME", value_parser = moment, conflicts_with = "follow")]
    pub until: Option<u64>,
    /// Only what is about this network, and all repairs and conflicts
    #[arg(long, value_parser = name)]
    pub network: Option<String>,
}
