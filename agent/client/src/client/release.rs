//! Detects an agent of another release.
//!
//! A command and its agent differ between an upgrade and the agent's restart, and if the agent runs
//! in a managed plugin. The client still sends its request, because most routes stay the same, and
//! an installer must be able to call the agent that it replaces. An agent rejects the routes and
//! fields that it does not know, so a request never has only part of its effect.

use std::sync::{Mutex, PoisonError};

use hyper::HeaderMap;

/// The response header in which an agent names its release.
pub const HEADER: &str = "weft-version";
/// The release of this program.
pub const VERSION: &str = env!("CARGO_PKG_VERSION");

static REPORTER: Mutex<Option<fn(&OtherRelease)>> = Mutex::new(None);

/// The release of an agent, if it is not this program's.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error(
    "this command is Weft {VERSION}, but the agent runs {}, so some commands can fail",
    .0.as_deref().unwrap_or("0.6.0 or earlier")
)]
pub struct OtherRelease(Option<String>);

impl OtherRelease {
    /// What makes both run one release.
    pub const HINT: &str = "after an upgrade, run `systemctl restart weft`; if the agent runs in a \
                            Docker plugin, install the same release of the plugin and of `weft`";

    pub(super) fn of(response: &HeaderMap) -> Option<Self> {
        let version = response.get(HEADER).and_then(|value| value.to_str().ok());
        (version != Some(VERSION)).then(|| Self(version.map(str::to_owned)))
    }
}

/// Calls `report` once, when this process first receives a response of another release.
pub fn on_other_release(report: fn(&OtherRelease)) {
    *REPORTER.lock().unwrap_or_else(PoisonError::into_inner) = Some(report);
}

/// Examines the headers of an agent's response.
pub(super) fn check(response: &HeaderMap) {
    if let Some(other) = OtherRelease::of(response)
        && let Some(report) = REPORTER.lock().unwrap_or_else(PoisonError::into_inner).take()
    {
        report(&other);
    }
}
