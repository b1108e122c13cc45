//! `weft evict`.

use clap::Args;

use crate::cli::{Connection, Output};

/// Removes hosts from the cluster for good, and replaces the cluster key.
///
/// The other nodes disconnect from these hosts, forget them, rotate the key and remove the old one.
/// The hosts may be running or stopped. They never receive the new key, and all existing join
/// tokens stop working. No node can join until the eviction is finished. If it is interrupted, run
/// the same command again on any remaining node.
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
    /// Continue even if unreachable nodes are locked out, or half of the nodes are evicted
    #[arg(long)]
    pub(crate) force: bool,
    /// Nodes to evict: names, ids, or prefixes of ids
    #[arg(required = true, value_name = "NODE")]
    pub(crate) nodes: Vec<String>,
}
