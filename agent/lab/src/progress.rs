//! Shows a test cluster's progress on standard error: a spinner on a terminal, plain lines
//! otherwise.

use std::io::{IsTerminal, stderr};
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};

use weft_agent_client::progress::write_stderr;

const FRAMES: [&str; 10] = ["⠋", "⠙", "⠹", "⠸", "⠼", "⠴", "⠦", "⠧", "⠇", "⠏"];
const FRAME: Duration = Duration::from_millis(80);

/// How progress is shown.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Progress {
    /// An animated line while a step runs.
    Live,
    /// One line per finished step.
    Plain,
    /// No output.
    Quiet,
}

impl Progress {
    /// Returns animated progress if standard error is a terminal that supports it, and plain lines
    /// otherwise.
    pub fn for_stderr() -> Self {
        let dumb = std::env::var_os("TERM").is_some_and(|term| term == "dumb");
        if stderr().is_terminal() && !dumb { Self::Live } else { Self::Plain }
    }

    /// Begins a step. It ends as failed unless [`Step::done`] is called. Needs a tokio runtime.
    pub(super) fn step(self, what: impl Into<String>) -> Step {
        let shown = Arc::new(StepState {
            what: what.into(),
            total: AtomicUsize::new(0),
            reached: AtomicUsize::new(0),
            begin: Instant::now(),
            ended: Mutex::new(false),
        });
        if self == Self::Live {
            let shown = shown.clone();
            tokio::spawn(async move {
                for frame in FRAMES.iter().cycle() {
                    if !shown.spin(frame) {
                        break;
                    }
                    tokio::time::sleep(FRAME).await;
                }
            });
        }
        Step { progress: self, shown, has_passed: false, found: String::new() }
    }

    /// Prints a separate line.
    pub(super) fn note(self, text: &str) {
        match self {
            Self::Live | Self::Plain => write_stderr(&format!("{text}\n")),
            Self::Quiet => {}
        }
    }
}

struct StepState {
    what: String,
    total: AtomicUsize,
    reached: AtomicUsize,
    begin: Instant,
    ended: Mutex<bool>,
}

impl StepState {
    /// Draws a spinner frame. Returns false once the step has ended, so that its final line is not
    /// overwritten.
    fn spin(&self, frame: &str) -> bool {
        let ended = self.ended.lock().unwrap_or_else(PoisonError::into_inner);
        if !*ended {
            write_stderr(&format!("\r\x1b[K\x1b[36m{frame}\x1b[0m {}", self.line()));
        }
        !*ended
    }

    fn line(&self) -> String {
        match self.total.load(Ordering::Relaxed) {
            0 => self.what.clone(),
            total => format!("{} {}/{total}", self.what, self.reached.load(Ordering::Relaxed)),
        }
    }
}

/// A running step.
pub(super) struct Step {
    progress: Progress,
    shown: Arc<StepState>,
    has_passed: bool,
    found: String,
}

impl Step {
    /// Sets the total number of work items in this step, for its progress counter.
    pub(super) fn of(self, total: usize) -> Self {
        self.shown.total.store(total, Ordering::Relaxed);
        self
    }

    /// Counts one part as complete.
    pub(super) fn tick(&self) {
        self.shown.reached.fetch_add(1, Ordering::Relaxed);
    }

    /// Marks the progress step as successful. `found` is the result text that is shown next to it.
    pub(super) fn done(self, found: impl Into<String>) {
        self.finish(0, found);
    }

    /// Marks the progress step as passed if `failures` is zero, and as failed otherwise. `found` is
    /// the result text that is shown next to it.
    pub(super) fn finish(mut self, failures: usize, found: impl Into<String>) {
        (self.has_passed, self.found) = (failures == 0, found.into());
    }
}

impl Drop for Step {
    fn drop(&mut self) {
        *self.shown.ended.lock().unwrap_or_else(PoisonError::into_inner) = true;
        let took = self.shown.begin.elapsed().as_millis();
        let (mark, colour) = if self.has_passed { ("✓", 32) } else { ("✗", 31) };
        let (line, found) = (self.shown.line(), &self.found);
        match self.progress {
            Progress::Live => write_stderr(&format!(
                "\r\x1b[K\x1b[{colour}m{mark}\x1b[0m {line:<32} \x1b[2m{took:>6} ms\x1b[0m  {found}\n"
            )),
            Progress::Plain => {
                let text = format!("{mark} {line:<32} {took:>6} ms  {found}");
                write_stderr(&format!("{}\n", text.trim_end()));
            }
            Progress::Quiet => {}
        }
    }
}
