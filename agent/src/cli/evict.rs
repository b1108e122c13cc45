//! `weft evict`.

use clap::Args;

use crate::cli::{Connection, Output};

/// Removes hosts from the cluster permanently, and replaces the cluster key.
///
/// The other nodes disconnect from these hosts, forget them, rotate the key and remove the old key.
/// The hosts can be running or stopped. They never receive the new key, and all existing join
/// tokens stop working. No node can join until the eviction is finished. If the command is
/// interrupted, run it again on any remaining node.
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  weft evict node-c
  weft evict node-c --force     # other unreachable nodes will need a new token")]
pub(crate) struct EvictArgs {
    #[command(flatten)]
    pub(crate) connection: Connection,
    #[command(flatten)]
    pub(crate) output: Output,
    /// Continue even if this locks out unreachable nodes, or evicts half of the nodes or more
    #[arg(long)]
    pub(crate) force: bool,
    /// Nodes to evict: names, IDs or ID prefixes
    #[arg(required = true, value_name = "NODE")]
    pub(crate) nodes: Vec<String>,
}
