//! `weft ipam`.

use weft_agent_client::failure::Failure;
use weft_agent_client::text::listed;
use weft_api::control::IpamPool;

use crate::cli::IpamCommand;
use crate::commands::output::{self, or_dash};

/// Shows the pools.
pub(crate) async fn exec(command: IpamCommand) -> Result<(), Failure> {
    let IpamCommand::Ls(args) = command;
    let pools = args.connection.client().ipam().await?;
    let header =
        ["NETWORK", "SPACE", "POOL", "SIZE", "USED HERE", "IN REUSE DELAY", "FREE HERE", "SHARES"];
    output::list(&args.output, &pools, &header, row)
}

fn row(pool: &IpamPool) -> Vec<String> {
    let shares = pool.shares.iter().map(|share| {
        let node = share.name.clone().unwrap_or_else(|| share.node.short());
        format!("{node} {}", share.addresses)
    });
    vec![
        or_dash(pool.network_name.clone().or_else(|| pool.network.map(|network| network.short()))),
        pool.space.clone(),
        pool.pool.clone(),
        pool.size.to_string(),
        pool.used.to_string(),
        pool.resting.to_string(),
        pool.free.to_string(),
        listed(shares),
    ]
}
