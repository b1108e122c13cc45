//! `weft ps` and `weft resolve`.

use clap::Args;
use weft_names::Project;

use crate::cli::value::{host, name};
use crate::cli::{Connection, Output};

/// Lists the containers on all hosts.
///
/// Containers on a failed node are marked as unreachable. If no node of a network responds, the
/// command says that its containers are unknown.
#[derive(Debug, Args)]
#[command(after_help = "Examples:\n  weft ps\n  weft ps --all\n  weft ps blue --json")]
pub(crate) struct PsArgs {
    #[command(flatten)]
    pub(crate) connection: Connection,
    #[command(flatten)]
    pub(crate) output: Output,
    /// List only the containers of this network
    #[arg(value_parser = name)]
    pub(crate) network: Option<String>,
    /// Also list the stopped Docker containers of the reachable hosts, except Swarm tasks
    #[arg(long, short)]
    pub(crate) all: bool,
}

/// Resolves a container name to its addresses on all hosts.
///
/// You can look up a container by its name, an alias, its Compose service name or the first twelve
/// characters of its ID. Each of these can be followed by a dot and the network's name.
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  weft resolve web
  weft resolve db --project blog
  weft resolve web.blue --json")]
pub(crate) struct ResolveArgs {
    #[command(flatten)]
    pub(crate) connection: Connection,
    #[command(flatten)]
    pub(crate) output: Output,
    /// Name to resolve; a trailing :PORT is ignored
    #[arg(value_parser = host)]
    pub(crate) name: String,
    /// Resolve the name as a container of this Compose project or stack does
    #[arg(long)]
    pub(crate) project: Option<Project>,
    /// Print the virtual IP of the service with this name, instead of its containers' addresses
    #[arg(long)]
    pub(crate) virtual_ip: bool,
}
