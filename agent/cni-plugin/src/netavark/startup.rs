//! Waits for an agent that is still starting.
//!
//! podman never repeats a call, and Quadlet units are not ordered after the agent. A single failure
//! at boot would therefore leave their containers down.

use std::io::{self, Write};
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::process::{Command, Stdio};
use std::thread;
use std::time::{Duration, Instant};

use weft_agent_client::runtime_info::WaitNotice;

/// The longest wait. It also ends a deadlock with a unit that is ordered before the agent.
const TIMEOUT: Duration = Duration::from_secs(300);
const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// This directory exists if systemd is the init process.
const SYSTEMD: &str = "/run/systemd/system";

/// Returns once the agent listens, or is not about to.
pub(super) fn await_agent(socket: &Path) {
    let is_awaited = || {
        UnixStream::connect(socket).is_err()
            && (WaitNotice::read(socket).is_some()
                || unit_state().is_some_and(|it| is_starting(&it)))
    };
    if !is_awaited() {
        return;
    }
    // The notice is only a courtesy, so a failed write is ignored.
    let _ = writeln!(io::stderr(), "weft: waiting for the agent to start; see `weft status`");
    let deadline = Instant::now() + TIMEOUT;
    while Instant::now() < deadline && is_awaited() {
        thread::sleep(POLL_INTERVAL);
    }
}

/// Reads the properties of the agent's unit, one `KEY=VALUE` per line.
fn unit_state() -> Option<String> {
    if !Path::new(SYSTEMD).exists() {
        return None;
    }
    let mut command = Command::new("systemctl");
    command.args(["show", "--property=Job,SubState", "weft.service"]).stdin(Stdio::null());
    String::from_utf8(command.output().ok()?.stdout).ok()
}

/// Whether the unit has a queued or running job. An agent that keeps failing does not count.
fn is_starting(properties: &str) -> bool {
    let value = |key: &str| properties.lines().find_map(|line| line.strip_prefix(key));
    value("Job=").is_some_and(|job| !job.is_empty())
        && !value("SubState=").is_some_and(|state| state.starts_with("auto-restart"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_unit_with_a_job_is_awaited() {
        assert!(is_starting("SubState=dead\nJob=71\n"));
        assert!(is_starting("SubState=start-pre\nJob=71\n"));
        for other in ["", "SubState=dead\nJob=\n", "SubState=auto-restart-queued\nJob=71\n"] {
            assert!(!is_starting(other), "{other}");
        }
    }
}
