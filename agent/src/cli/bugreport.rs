//! `weft bugreport`.

use std::path::PathBuf;

use clap::Args;
use weft_agent_client::config::DEFAULT_FILE;

use crate::cli::{Connection, value};

/// Writes one archive with the information that a support request needs.
///
/// The archive has the cluster's state, checks and events, and this host's configuration, links,
/// routes, firewall rules and agent log. It contains names and addresses, but no key or token. If
/// the agent is down, it has the parts that need no agent.
#[derive(Debug, Args)]
#[command(after_help = "Examples:\n  weft bugreport\n  weft bugreport -o /tmp/h1.tar")]
pub(crate) struct BugreportArgs {
    #[command(flatten)]
    pub(crate) connection: Connection,
    /// File to create [default: weft-bugreport-TIME.tar]
    #[arg(long, short, value_name = "FILE", value_parser = value::path())]
    pub(crate) output: Option<PathBuf>,
    /// The agent's configuration file
    #[arg(long, env = "WEFT_CONFIG", default_value = DEFAULT_FILE, value_name = "FILE")]
    #[arg(value_parser = value::path())]
    pub(crate) config: PathBuf,
}
