//! `weft trace`.

use clap::Args;
use clap::builder::NonEmptyStringValueParser;

use crate::cli::{Connection, Output};

/// Traces the path between two containers, and reports where and why packets are dropped.
///
/// Each of the two hosts inspects its part of the path in the kernel and sends test packets, so
/// both directions are checked. One end can also be an address outside the network. If the trace
/// finds a fault, it suggests a fix and exits with code 1.
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  weft trace web db
  weft trace 10.64.0.2 10.64.16.3
  weft trace web 192.0.2.80
  weft trace web db --json | jq .fault")]
pub struct TraceArgs {
    /// How to reach the agent.
    #[command(flatten)]
    pub connection: Connection,
    /// How to format the output.
    #[command(flatten)]
    pub output: Output,
    /// Source: the name, IP address or endpoint ID of a container on any host
    #[arg(value_name = "FROM", value_parser = NonEmptyStringValueParser::new())]
    pub from: String,
    /// Destination: a container, given in the same way, or an address outside the network
    #[arg(value_name = "TO", value_parser = NonEmptyStringValueParser::new())]
    pub to: String,
}
