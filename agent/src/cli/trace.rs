//! `weft trace`.

use clap::Args;
use clap::builder::NonEmptyStringValueParser;

use crate::cli::{Connection, Output};

/// Tests a connection between containers, and reports where and why it fails.
///
/// With a port, the trace resolves the name as FROM does, connects to each address and each backend
/// of a service, and observes how far the packets get. Without a port, it uses a service's health
/// check port, or sends only pings. Both hosts also inspect their part of the path in the kernel.
/// If the trace finds a fault, it suggests a fix and exits with code 1.
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  weft trace web db:5432
  weft trace web dns:53/udp --verbose
  weft trace h1 h2:8080                # a published port
  weft trace 203.0.113.7 h2:8080       # the same port, for an outside client
  weft trace web example.org:443
  weft trace 10.64.0.2 10.64.16.3      # pings only
  weft trace web db:5432 --json | jq .fault")]
pub(crate) struct TraceArgs {
    #[command(flatten)]
    pub(crate) connection: Connection,
    #[command(flatten)]
    pub(crate) output: Output,
    /// Source: a container's name, address or endpoint ID, a service, a node or an outside address
    #[arg(value_name = "FROM", value_parser = NonEmptyStringValueParser::new())]
    pub(crate) from: String,
    /// Destination: a container, service, node or outside host, then optionally :PORT or :PORT/udp
    #[arg(value_name = "TO", value_parser = NonEmptyStringValueParser::new())]
    pub(crate) to: String,
    /// Also show every hop, and the result at each address
    #[arg(short, long)]
    pub(crate) verbose: bool,
}
