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
pub(crate) struct KeyArgs {
    #[command(subcommand)]
    pub(crate) command: KeyCommand,
}

/// The commands of `weft key`.
#[derive(Debug, Subcommand)]
pub(crate) enum KeyCommand {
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
pub(crate) struct KeyLsArgs {
    #[command(flatten)]
    pub(crate) connection: Connection,
    #[command(flatten)]
    pub(crate) output: Output,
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
pub(crate) struct KeyRotateArgs {
    #[command(flatten)]
    pub(crate) connection: Connection,
    #[command(flatten)]
    pub(crate) output: Output,
    /// Skip unreachable nodes
    #[arg(long)]
    pub(crate) force: bool,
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
pub(crate) struct KeyRmArgs {
    #[command(flatten)]
    pub(crate) connection: Connection,
    /// Remove the key even if some nodes may not have a newer key
    #[arg(long)]
    pub(crate) force: bool,
    /// Fingerprint of the key, or a prefix of the fingerprint
    #[arg(value_name = "KEY")]
    pub(crate) key: String,
}
