//! `weft cni`.

mod install;

use weft_agent_client::failure::Failure;

use crate::cli::CniCommand;

/// Installs the plugin.
pub(crate) fn exec(command: CniCommand) -> Result<(), Failure> {
    match command {
        CniCommand::Install(args) => install::exec(&args),
    }
}
