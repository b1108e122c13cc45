//! Progress messages on standard error, for operations that take more than two seconds.

use std::io::{self, Write};
use std::time::Duration;

use indicatif::{ProgressBar, ProgressStyle};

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

/// Shows `what` after two seconds. Dropping the future erases the message from a terminal.
pub async fn show_progress(what: &str) -> ! {
    tokio::time::sleep(PROGRESS_DELAY).await;
    let style = ProgressStyle::with_template("{msg} ... {elapsed}").expect("a valid template");
    let bar = ProgressBar::new_spinner().with_style(style).with_elapsed(PROGRESS_DELAY);
    if bar.is_hidden() {
        write_stderr(&format!("{what} ...\n"));
        std::future::pending::<!>().await;
    }
    bar.set_message(what.to_owned());
    loop {
        tokio::time::sleep(Duration::from_secs(1)).await;
        bar.tick();
    }
}

/// Writes to standard error. A failure to show progress must not stop the operation.
pub fn write_stderr(text: &str) {
    let _ = io::stderr().write_all(text.as_bytes());
}
