//! Progress messages on standard error, for operations that take more than two seconds.

use std::io::{self, IsTerminal, Write};
use std::pin::{Pin, pin};
use std::time::Duration;

use tokio::time::{Instant, interval_at};

/// How long an operation runs before progress is shown.
const PROGRESS_DELAY: Duration = Duration::from_secs(2);

/// Awaits `work`, and shows the message `what` if that is slow. A terminal also shows the elapsed
/// seconds; other outputs get the message once.
pub(crate) async fn with_progress<T>(what: &str, work: impl Future<Output = T>) -> T {
    let mut result = None;
    show_progress(what, pin!(async { result = Some(work.await) })).await;
    result.expect("the work has finished")
}

async fn show_progress(what: &str, mut work: Pin<&mut dyn Future<Output = ()>>) {
    let start = Instant::now();
    if tokio::time::timeout(PROGRESS_DELAY, work.as_mut()).await.is_ok() {
        return;
    }
    if !io::stderr().is_terminal() {
        show(&format!("{what} ...\n"));
        return work.await;
    }
    let mut tick = interval_at(Instant::now(), Duration::from_secs(1));
    loop {
        tokio::select! {
            biased;
            () = work.as_mut() => return show("\r\x1b[K"),
            now = tick.tick() => show(&format!("\r{what} ... {} s", (now - start).as_secs())),
        }
    }
}

fn show(text: &str) {
    // A failure to show progress must not stop the operation.
    let _ = io::stderr().write_all(text.as_bytes());
}
