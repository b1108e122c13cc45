//! What commands say about unencrypted networks.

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

/// Names the port that an unencrypted network needs, which an encrypted cluster may not have open.
pub(super) async fn name_the_port(client: &Client) {
    if client.encryption_status().await.is_ok_and(|status| status.by_default) {
        output::say(
            "an unencrypted network needs the VXLAN port, by default UDP 4789, on all hosts",
        );
    }
}

/// Warns if an earlier release's default leaves traffic on public addresses unencrypted.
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
