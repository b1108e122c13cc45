//! Restarts the packaged agent.

use std::path::Path;
use std::time::{Duration, Instant};

use tokio::process::Command;
use weft_agent_client::failure::Failure;
use weft_api::control::StatusResource;

use crate::node::LocalNode;

/// How long to wait for the agent to restart. This is long enough for an operator to restart the
/// agent by hand on a host without systemd.
const RESTART_TIMEOUT: Duration = Duration::from_secs(120);

/// Restarts the agent with systemd, or asks the operator to. Waits for the new agent.
pub(crate) async fn restart(node: &mut LocalNode) -> Result<StatusResource, Failure> {
    let requested = Instant::now();
    node.step("restarting the agent");
    if !systemctl("restart").await? {
        node.show_progress("this host has no systemd: restart `weft agent` now");
    }
    let is_new =
        |status: &StatusResource| Duration::from_millis(status.uptime_ms) <= requested.elapsed();
    node.await_agent(RESTART_TIMEOUT, is_new).await.ok_or_else(|| {
        Failure::failed(format!("no new agent responds on `{}`", node.agent.socket().display()))
            .with_hint("run `weft doctor`, then repeat this command")
    })
}

/// Runs `systemctl VERB` on the agent's unit. Returns `false` on a host without systemd.
pub(crate) async fn systemctl(verb: &str) -> Result<bool, Failure> {
    if !Path::new("/run/systemd/system").is_dir() {
        return Ok(false);
    }
    let reason = match Command::new("systemctl").args([verb, "weft.service"]).output().await {
        Ok(output) if output.status.success() => return Ok(true),
        Ok(output) => String::from_utf8_lossy(&output.stderr).trim().replace('\n', " "),
        Err(error) => error.to_string(),
    };
    Err(Failure::failed(format!("`systemctl {verb} weft` failed: {reason}"))
        .with_hint("install the Weft package; `journalctl -u weft` shows the agent's log"))
}
