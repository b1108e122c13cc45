//! The warning that an earlier release's default leaves a network on public addresses unencrypted.

use weft_agent_client::client::Client;
use weft_agent_client::encryption::{ACCEPT_HINT, EncryptRequest};
use weft_agent_client::failed_nodes::abridged;

use crate::commands::output;

const TRAFFIC: &str = "container traffic between hosts";

/// Warns on a node of an existing cluster.
pub(super) async fn warn_after_join(client: &Client) {
    let traffic = match client.encryption_status().await {
        Ok(status) if status.by_default => {
            format!("the traffic of {}", abridged(&status.unencrypted_networks))
        }
        Ok(_) | Err(_) => TRAFFIC.to_owned(),
    };
    warn(client, &traffic, &EncryptRequest::All).await;
}

/// Warns about a network that is unencrypted.
pub(super) async fn warn_of_network(client: &Client, name: &str) {
    let request = EncryptRequest::Network(name.to_owned());
    warn(client, &format!("the traffic of `{name}`"), &request).await;
}

async fn warn(client: &Client, traffic: &str, remedy: &EncryptRequest) {
    // The command has already succeeded, so a failure to read the status is ignored.
    if let Ok(status) = client.encryption_status().await
        && status.expects_plaintext()
        && let Some(risk) = status.risk(traffic)
    {
        let command = remedy.command();
        output::say(&format!("warning: {risk}; to encrypt it, run `{command}`; {ACCEPT_HINT}"));
    }
}
