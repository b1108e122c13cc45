//! Reads a listing that the agent gathers from other nodes.

use weft_agent_client::client::ClientError;
use weft_agent_client::failure::Failure;
use weft_agent_client::progress::with_progress;
use weft_agent_client::views::Listing;

use crate::commands::output;

/// Waits for a listing, and warns of each network whose containers are unknown.
pub(super) async fn gather<T>(
    request: impl Future<Output = Result<Listing<T>, ClientError>>,
) -> Result<Listing<T>, Failure> {
    let listing = with_progress("querying other hosts", request).await?;
    for unknown in &listing.unknown {
        let (network, reason) = (&unknown.network, &unknown.reason);
        output::warn(format!("the containers of `{network}` are unknown: {reason}"));
    }
    Ok(listing)
}
