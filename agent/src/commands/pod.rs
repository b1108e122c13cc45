//! `weft pod`.

mod add;
mod attachment;
mod check;
mod configuration;
mod del;
mod gc;
mod ls;
mod refusal;
mod status;
mod verdict;

use cni::libcni::CniConfig;
use weft_agent_client::failure::Failure;

use crate::cli::{PodCacheArgs, PodCommand, PodPluginArgs};

/// Runs CNI plugins on network namespaces.
pub(crate) async fn exec(command: PodCommand) -> Result<(), Failure> {
    match command {
        PodCommand::Add(args) => add::exec(args).await,
        PodCommand::Del(args) => del::exec(args).await,
        PodCommand::Check(args) => check::exec(args).await,
        PodCommand::Status(args) => status::exec(args).await,
        PodCommand::Gc(args) => gc::exec(args).await,
        PodCommand::Ls(args) => ls::exec(&args),
    }
}

/// Creates the libcni runtime that runs the plugins.
fn runtime(plugins: &PodPluginArgs, cache: &PodCacheArgs) -> CniConfig {
    let path = plugins.bin_dir.iter().flat_map(|path| path.0.iter().cloned()).collect();
    CniConfig::with_cache_dir(path, &cache.cache_dir, None)
}

/// Returns the progress message for slow plugins.
fn waiting(network: &str) -> String {
    format!("waiting for the plugins of `{network}`")
}
