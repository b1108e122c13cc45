//! `weft version`.

use weft_agent_client::failure::Failure;

use crate::cli::VersionArgs;
use crate::commands::output;

const VERSION: &str = env!("CARGO_PKG_VERSION");

/// Prints the same line as `weft --version`.
pub(crate) fn exec(args: &VersionArgs) -> Result<(), Failure> {
    if args.output.json {
        return output::json(&serde_json::json!({ "version": VERSION }));
    }
    output::line(&format!("weft {VERSION}"))
}
