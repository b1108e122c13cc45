//! Progress messages on standard error, for operations that take more than two seconds.

use std::future::Future;
use std::io::{self, IsTerminal, Write};
use std::pin::pin;
use std::time::Duration;

use tokio::time::{Instant, interval_at};

/// How long an operation runs before progress is shown.
const PROGRESS_DELAY: Duration = Duration::from_secs(2);

/// Awaits `work`, and shows the message `what` if that is slow. A terminal also shows the elapsed
/// seconds; other outputs get the message once.
pub(crate) async fn with_progress<T>(what: &str, work: impl Future<Output = T>) -> T {
    let mut work = pin!(work);
    let start = Instant::now();
    if let Ok(done) = tokio::time::timeout(PROGRESS_DELAY, work.as_mut()).await {
        return done;
    }
    if !io::stderr().is_terminal() {
        show(&format!("{what} ...\n"));
        return work.await;
    }
    let mut tick = interval_at(Instant::now(), Duration::from_secs(1));
    loop {
        tokio::select! {
            biased;
            done = work.as_mut() => {
                show("\r\x1b[K");
                return done;
            }
            now = tick.tick() => show(&format!("\r{what} ... {} s", (now - start).as_secs())),
        }
    }
}

fn show(text: &str) {
    let mut out = io::stderr().lock();
    // A failure to show progress must not stop the operation.
    let _ = out.write_all(text.as_bytes()).and_then(|()| out.flush());
}
