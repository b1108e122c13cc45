//! `weft key`.

use clap::{Args, Subcommand};

use crate::cli::{Connection, Output};

/// Lists, rotates and removes cluster keys.
///
/// All nodes share one key, and every join token contains it. If a token may have been exposed,
/// rotate the key, check `weft members` for unknown nodes, and remove the old key.
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  weft key ls
  weft key rotate")]
pub struct KeyArgs {
    /// The subcommand.
    #[command(subcommand)]
    pub command: KeyCommand,
}

/// The commands of `weft key`.
#[expect(missing_docs, reason = "each variant's help is on its argument type")]
#[derive(Debug, Subcommand)]
pub enum KeyCommand {
    Ls(KeyLsArgs),
    Rotate(KeyRotateArgs),
    Rm(KeyRmArgs),
}

/// Lists the fingerprints of the cluster keys.
///
/// A fingerprint reveals nothing about its key. Nodes send with the `primary` key, and new tokens
/// contain it. An `accepted` key is the previous primary key. A `pending` key is still being
/// distributed.
///
/// WAITS FOR lists the nodes that have not yet confirmed that they use the primary key, or have not
/// yet accepted the pending key.
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  weft key ls
  weft key ls --json | jq -r '.[] | select(.role == \"accepted\").id'")]
pub struct KeyLsArgs {
    /// How to reach the agent.
    #[command(flatten)]
    pub connection: Connection,
    /// How to format the output.
    #[command(flatten)]
    pub output: Output,
}

/// Switches all nodes to a new key without losing messages.
///
/// Every node must receive the new key first, including unreachable nodes, unless you pass
/// `--force`. New tokens contain the new key. The previous key, and tokens that contain it, keep
/// working until you remove that key or rotate again.
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  weft key rotate
  weft key rotate --force      # unreachable nodes may have to rejoin with a new token")]
pub struct KeyRotateArgs {
    /// How to reach the agent.
    #[command(flatten)]
    pub connection: Connection,
    /// How to format the output.
    #[command(flatten)]
    pub output: Output,
    /// Skip unreachable nodes
    #[arg(long)]
    pub force: bool,
}

/// Removes an old key and invalidates the tokens that contain it.
///
/// The command fails if any node has not confirmed that it uses a newer key. With `--force`, such
/// nodes are locked out until they join again with a new token.
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  weft key rm 5f0c91d2
  weft key rm 5f0c91d2 --force")]
pub struct KeyRmArgs {
    /// How to reach the agent.
    #[command(flatten)]
    pub connection: Connection,
    /// Remove the key even if some nodes may not have a newer key
    #[arg(long)]
    pub force: bool,
    /// Fingerprint of the key, or a prefix of the fingerprint
    #[arg(value_name = "KEY")]
    pub key: String,
}
