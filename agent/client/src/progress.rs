//! Progress messages on standard error, for operations that take more than two seconds.

use std::io::{self, IsTerminal, Write};
use std::time::{Duration, Instant};

/// How long an operation runs before progress is shown.
const PROGRESS_DELAY: Duration = Duration::from_secs(2);

tokio::task_local! {
    /// Whether a slow request to the agent shows a message. Only the command line sets it.
    pub static REQUEST_PROGRESS: bool;
}

/// Awaits `work`, and shows the message `what` if that is slow. A terminal also shows the elapsed
/// seconds; other outputs get the message once. Requests within `work` show no other message.
pub async fn with_progress<T>(what: &str, work: impl Future<Output = T>) -> T {
    tokio::select! {
        biased;
        result = REQUEST_PROGRESS.scope(false, work) => result,
        never = show_progress(what) => never,
    }
}

async fn show_progress(what: &str) -> ! {
    let start = Instant::now();
    tokio::time::sleep(PROGRESS_DELAY).await;
    if !io::stderr().is_terminal() {
        write_stderr(&format!("{what} ...\n"));
        std::future::pending::<!>().await;
    }
    let _line = TerminalLine;
    loop {
        write_stderr(&format!("\r{what} ... {} s", start.elapsed().as_secs()));
        tokio::time::sleep(Duration::from_secs(1)).await;
    }
}

/// Erases the message when the work finishes or is cancelled.
struct TerminalLine;

impl Drop for TerminalLine {
    fn drop(&mut self) {
        write_stderr("\r\x1b[K");
    }
}

/// Writes to standard error. A failure to show progress must not stop the operation.
pub fn write_stderr(text: &str) {
    let _ = io::stderr().write_all(text.as_bytes());
}
