//! `weft ui`.

use clap::Args;

use crate::cli::Connection;

/// Serves a web UI for the cluster until you press Ctrl-C.
///
/// The UI is read-only, listens only on 127.0.0.1 and requires a token.
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  weft ui
  ssh -L 8080:127.0.0.1:8080 HOST sudo weft ui --port 8080     # from another machine")]
pub(crate) struct UiArgs {
    #[command(flatten)]
    pub(crate) connection: Connection,
    /// Port to listen on at 127.0.0.1 [default: any free port]
    #[arg(long, default_value_t = 0, hide_default_value = true)]
    pub(crate) port: u16,
}
