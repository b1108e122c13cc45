//! `weft cni`.

mod install;

use weft_agent_client::failure::Failure;

use crate::cli::{CniCommand, CniInstallArgs};
use install::Runtime;

/// Installs the plugin.
pub(crate) fn exec(command: CniCommand) -> Result<(), Failure> {
    match command {
        CniCommand::Install(args) => install::exec(&args, Runtime::Any),
    }
}

/// Installs the plugin with a configuration for Nomad.
pub(crate) fn install_for_nomad(args: &CniInstallArgs) -> Result<(), Failure> {
    install::exec(args, Runtime::Nomad)
}
