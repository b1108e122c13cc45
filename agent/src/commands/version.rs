//! `weft version`.

use weft_agent_client::failure::Failure;

use crate::cli::VersionArgs;
use crate::commands::output;

const VERSION: &str = env!("CARGO_PKG_VERSION");

/// Prints the same line as `weft --version`.
pub(crate) fn exec(args: &VersionArgs) -> Result<(), Failure> {
    let json = serde_json::json!({ "version": VERSION });
    output::text_or_json(&args.output, &format!("weft {VERSION}\n"), &json)
}
