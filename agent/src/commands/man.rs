//! `weft man`.

use std::fs;

use weft_agent_client::failure::Failure;

use crate::cli::{self, ManArgs};

/// Writes a man page for each command.
pub(crate) fn exec(args: &ManArgs) -> Result<(), Failure> {
    let written = fs::create_dir_all(&args.directory)
        .and_then(|()| clap_mangen::generate_to(cli::definition(), &args.directory));
    written.map_err(|error| {
        let directory = args.directory.display();
        Failure::failed(format!("cannot write the man pages to `{directory}`: {error}"))
    })
}
