//! `weft table`.

use clap::{Args, Subcommand};

use crate::cli::value::name;
use crate::cli::{Connection, Output};

/// Reads, watches and writes a network's replicated key-value tables.
///
/// `overlay_peer_table` contains the overlay driver's endpoints, and that driver decodes its
/// entries. You can write to any table that no driver has registered. An entry belongs to the node
/// that wrote it. Only nodes with an endpoint in the network have its tables.
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  weft table ls blue
  weft table ls blue overlay_peer_table
  weft table watch blue
  weft table create blue names www 10.64.0.7
  weft table get blue names www")]
pub(crate) struct TableArgs {
    #[command(subcommand)]
    pub(crate) command: TableCommand,
}

/// The commands of `weft table`.
#[derive(Debug, Subcommand)]
pub(crate) enum TableCommand {
    Ls(TableLsArgs),
    Watch(TableWatchArgs),
    /// Adds an entry to a table
    ///
    /// The key must not exist yet. This node owns the entry, which is removed when the node leaves.
    Create(TableWriteArgs),
    /// Replaces the value of an entry
    ///
    /// The key must already exist. This node becomes the entry's owner.
    Update(TableWriteArgs),
    Delete(TableDeleteArgs),
    Get(TableGetArgs),
}

/// Lists a network's tables, or the entries of one table.
///
/// Entries are decoded if a driver knows their format.
#[derive(Debug, Args)]
#[command(
    after_help = "Examples:\n  weft table ls blue\n  weft table ls blue overlay_peer_table --json"
)]
pub(crate) struct TableLsArgs {
    #[command(flatten)]
    pub(crate) connection: Connection,
    #[command(flatten)]
    pub(crate) output: Output,
    /// Network name, ID or ID prefix
    #[arg(value_parser = name)]
    pub(crate) network: String,
    /// Table name
    #[arg(value_parser = name)]
    pub(crate) table: Option<String>,
}

/// Prints the current entries, then each change, until interrupted.
///
/// With `--json`, each line is one JSON object.
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  weft table watch blue
  weft table watch blue overlay_peer_table --json | jq -c '{event, key}'")]
pub(crate) struct TableWatchArgs {
    #[command(flatten)]
    pub(crate) connection: Connection,
    #[command(flatten)]
    pub(crate) output: Output,
    /// Network name, ID or ID prefix
    #[arg(value_parser = name)]
    pub(crate) network: String,
    /// Watch only this table
    #[arg(value_parser = name)]
    pub(crate) table: Option<String>,
}

/// Writes an entry: `create` adds a new entry, and `update` replaces an existing one.
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  weft table create blue names www 10.64.0.7
  weft table update blue names www - < value          # - reads standard input")]
pub(crate) struct TableWriteArgs {
    #[command(flatten)]
    pub(crate) connection: Connection,
    /// Network name, ID or ID prefix
    #[arg(value_parser = name)]
    pub(crate) network: String,
    /// Table name
    #[arg(value_parser = name)]
    pub(crate) table: String,
    /// Key of the entry
    #[arg(value_parser = name)]
    pub(crate) key: String,
    /// Value of the entry, or `-` to read it from standard input
    #[arg(allow_hyphen_values = true)]
    pub(crate) value: String,
}

/// Deletes an entry that this node owns.
#[derive(Debug, Args)]
#[command(after_help = "Examples:\n  weft table delete blue names www")]
pub(crate) struct TableDeleteArgs {
    #[command(flatten)]
    pub(crate) connection: Connection,
    /// Network name, ID or ID prefix
    #[arg(value_parser = name)]
    pub(crate) network: String,
    /// Table name
    #[arg(value_parser = name)]
    pub(crate) table: String,
    /// Key of the entry
    #[arg(value_parser = name)]
    pub(crate) key: String,
}

/// Prints the value of an entry, byte for byte.
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  weft table get blue names www
  weft table get blue names www --json | jq -r .owner")]
pub(crate) struct TableGetArgs {
    #[command(flatten)]
    pub(crate) connection: Connection,
    #[command(flatten)]
    pub(crate) output: Output,
    /// Network name, ID or ID prefix
    #[arg(value_parser = name)]
    pub(crate) network: String,
    /// Table name
    #[arg(value_parser = name)]
    pub(crate) table: String,
    /// Key of the entry
    #[arg(value_parser = name)]
    pub(crate) key: String,
}
