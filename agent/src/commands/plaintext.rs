//! The warning that an unencrypted network would use public addresses.

use weft_agent_client::client::Client;
use weft_agent_client::encryption::{ACCEPT_HINT, Encryption};
use weft_agent_client::failed_nodes::abridged;

use crate::commands::output;

const TRAFFIC: &str = "container traffic between hosts";
const RECREATE: &str = "remove the network, and create it with `--encrypted`";

/// Warns on the only node of a new cluster, which is easy to create again.
pub(super) async fn warn_after_init(client: &Client) {
    warn(client, TRAFFIC, "run `weft leave`, then `weft init --encrypted`").await;
}

/// Warns on a node of an existing cluster.
pub(super) async fn warn_after_join(client: &Client) {
    match Encryption(client).status().await {
        Ok(status) if status.by_default => {
            let names = abridged(&status.unencrypted_networks);
            warn(client, &format!("the traffic of {names}"), RECREATE).await;
        }
        Ok(_) | Err(_) => warn(client, TRAFFIC, "create networks with `--encrypted`").await,
    }
}

/// Warns about a network that is unencrypted.
pub(super) async fn warn_of_network(client: &Client, name: &str) {
    warn(client, &format!("the traffic of `{name}`"), RECREATE).await;
}

async fn warn(client: &Client, traffic: &str, remedy: &str) {
    // The command has already succeeded, and an older agent lacks the route.
    if let Ok(status) = Encryption(client).status().await
        && status.expects_plaintext()
        && let Some(risk) = status.risk(traffic)
    {
        output::say(&format!("warning: {risk}; to encrypt it, {remedy}; {ACCEPT_HINT}"));
    }
}
