//! Reports the progress and the end of the agent's start to systemd.

use std::time::Duration;

use sd_notify::NotifyState;
use tokio_util::task::AbortOnDropHandle;
use weft_datapath::kernel::connection::response_count;

const CHECK_INTERVAL: Duration = Duration::from_millis(250);
/// Half an hour. Periodic requests of other tasks must not extend a stuck start for ever.
const CHECKS_MAX: u32 = 7200;
/// How long the start may make no progress. This is systemd's default for the whole start.
const EXTENSION_US: u32 = 90_000_000;

/// Extends the start timeout while the agent exchanges messages with the kernel. A start that is
/// stuck still times out, because the container runtimes wait for it.
#[derive(Debug)]
pub(crate) struct Readiness(AbortOnDropHandle<()>);

impl Readiness {
    pub(crate) fn starting() -> Self {
        Self(AbortOnDropHandle::new(tokio::spawn(async {
            let mut reported = None;
            for _ in 0..CHECKS_MAX {
                if reported.replace(response_count()) != reported {
                    notify(NotifyState::ExtendTimeoutUsec(EXTENSION_US));
                }
                tokio::time::sleep(CHECK_INTERVAL).await;
            }
        })))
    }

    pub(crate) fn ready(self) {
        self.0.abort();
        tracing::debug!(netlink_messages = response_count(), "start complete");
        notify(NotifyState::Ready);
    }
}

pub(crate) fn notify(state: NotifyState<'_>) {
    if let Err(error) = sd_notify::notify(&[state]) {
        tracing::debug!(%error, "cannot notify the service manager");
    }
}
