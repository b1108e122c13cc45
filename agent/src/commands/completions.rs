//! `weft completions`.

use weft_agent_client::failure::Failure;

use crate::cli::{self, CompletionsArgs};
use crate::commands::output;

/// Prints a completion script.
pub(crate) fn exec(args: &CompletionsArgs) -> Result<(), Failure> {
    let mut script = Vec::new();
    clap_complete::generate(args.shell, &mut cli::definition(), "weft", &mut script);
    output::bytes(&script)
}
