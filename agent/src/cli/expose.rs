//! `weft expose` and `weft unexpose`.

use clap::Args;

use crate::cli::value::name;
use crate::cli::{Connection, Output};

/// Lets this host's programs reach a network's containers and services.
///
/// The containers can run on any host, and this host needs none of its own. They see this host's
/// address as the client. Other machines gain no access. The setting survives restarts and
/// redeployments, until `weft unexpose`.
///
/// Without a network, the command lists the exposed networks of all nodes. An exposure is `waiting`
/// from when Docker removes its network until the next network of that name exists.
#[derive(Debug, Args)]
#[command(after_help = "Examples:\n  weft expose blue\n  weft expose --json")]
pub(crate) struct ExposeArgs {
    #[command(flatten)]
    pub(crate) connection: Connection,
    #[command(flatten)]
    pub(crate) output: Output,
    /// Network to expose to this host
    #[arg(value_parser = name)]
    pub(crate) network: Option<String>,
}

/// Ends this host's access to an exposed network.
#[derive(Debug, Args)]
#[command(after_help = "Examples:\n  weft unexpose blue")]
pub(crate) struct UnexposeArgs {
    #[command(flatten)]
    pub(crate) connection: Connection,
    /// Network that this host no longer needs to reach
    #[arg(value_parser = name)]
    pub(crate) network: String,
}
