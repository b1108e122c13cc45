//! Reads podman's containers for `weft doctor`.
//!
//! The command does this instead of the agent, because podman has no daemon to ask, and the agent's
//! systemd unit does not permit all that podman does when it starts.

use std::process::Stdio;
use std::time::Duration;

use tokio::process::Command;
use weft_agent_client::client::Client;
use weft_agent_client::views::Finding;
use weft_agent_diagnostics::doctor::podman::{self, Container};

const TIMEOUT: Duration = Duration::from_secs(10);
/// The start of the paths of podman's network namespaces.
const NAMESPACES: &str = "/run/netns/netns-";

/// Returns no finding on a host without attached podman containers.
pub(super) async fn checks(client: &Client) -> Vec<Finding> {
    // The agent's own checks report a node without attachments, such as one outside a cluster.
    let attachments = client.attachments(None).await.unwrap_or_default();
    let attached = attachments.iter().filter(|one| {
        one.endpoint.sandbox.as_ref().is_some_and(|sandbox| sandbox.key.starts_with(NAMESPACES))
    });
    let attached = Vec::from_iter(attached.map(|one| one.key.container_id.as_str()));
    if attached.is_empty() {
        return Vec::new();
    }
    if !nix::unistd::geteuid().is_root() {
        return vec![podman::needs_root()];
    }
    match containers().await {
        Ok(all) => podman::checks(&all, &attached, &|path| std::fs::read_to_string(path).ok()),
        Err(cause) => vec![podman::unreadable(&cause)],
    }
}

async fn containers() -> Result<Vec<Container>, String> {
    let listed = run(&["ps", "--quiet"]).await?;
    if !listed.status.success() {
        return Err(String::from_utf8_lossy(&listed.stderr).trim().to_owned());
    }
    let ids = String::from_utf8_lossy(&listed.stdout);
    if ids.trim().is_empty() {
        return Ok(Vec::new());
    }
    let arguments = ["container", "inspect"].into_iter().chain(ids.split_whitespace());
    // If a container was removed meanwhile, podman fails but still prints the others.
    let inspected = run(&Vec::from_iter(arguments)).await?;
    serde_json::from_slice(&inspected.stdout)
        .map_err(|error| format!("invalid output of `podman inspect`: {error}"))
}

async fn run(arguments: &[&str]) -> Result<std::process::Output, String> {
    let mut command = Command::new("podman");
    command.args(arguments).stdin(Stdio::null()).kill_on_drop(true);
    let output = tokio::time::timeout(TIMEOUT, command.output()).await;
    let output =
        output.map_err(|_| format!("podman did not respond in {} s", TIMEOUT.as_secs()))?;
    output.map_err(|error| format!("cannot run `podman`: {error}"))
}
