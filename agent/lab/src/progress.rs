//! Shows a test cluster's progress on standard error: a spinner on a terminal, plain lines
//! otherwise.

use std::time::Duration;

use indicatif::{ProgressBar, ProgressDrawTarget, ProgressStyle};
use tokio::task::JoinHandle;
use weft_agent_client::progress::{show_progress, write_stderr};

const FRAME: Duration = Duration::from_millis(80);

/// How progress is shown.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Progress {
    /// An animated line while a step runs.
    Live,
    /// One line per finished step, and one more for a slow step.
    Plain,
    /// No output.
    Quiet,
}

impl Progress {
    /// Returns animated progress if standard error is a terminal that supports it, and plain lines
    /// otherwise.
    pub fn for_stderr() -> Self {
        if ProgressDrawTarget::stderr().is_hidden() { Self::Plain } else { Self::Live }
    }

    /// Begins a step. It ends as failed unless [`Step::done`] is called. Needs a tokio runtime.
    pub(super) fn step(self, what: impl Into<String>) -> Step {
        let what = what.into();
        let (bar, notice) = match self {
            Self::Live => {
                let bar = ProgressBar::new_spinner().with_style(style("{spinner:.cyan} {msg}"));
                bar.enable_steady_tick(FRAME);
                (bar, None)
            }
            Self::Plain => {
                let what = what.clone();
                let notice = tokio::spawn(async move { show_progress(&what).await });
                (ProgressBar::hidden(), Some(notice))
            }
            Self::Quiet => (ProgressBar::hidden(), None),
        };
        bar.set_message(what);
        Step { progress: self, bar, notice, has_passed: false, found: String::new() }
    }

    /// Prints a separate line.
    pub(super) fn note(self, text: &str) {
        match self {
            Self::Live | Self::Plain => write_stderr(&format!("{text}\n")),
            Self::Quiet => {}
        }
    }
}

fn style(template: &str) -> ProgressStyle {
    ProgressStyle::with_template(template).expect("a valid template").tick_chars("⠋⠙⠹⠸⠼⠴⠦⠧⠇⠏ ")
}

/// A running step.
pub(super) struct Step {
    progress: Progress,
    bar: ProgressBar,
    /// The task that reports a slow step without a terminal.
    notice: Option<JoinHandle<!>>,
    has_passed: bool,
    found: String,
}

impl Step {
    /// Sets the total number of work items in this step, for its progress counter.
    pub(super) fn of(self, total: usize) -> Self {
        self.bar.set_length(total as u64);
        self.bar.set_style(style("{spinner:.cyan} {msg} {pos}/{len}"));
        self
    }

    /// Counts one part as complete.
    pub(super) fn tick(&self) {
        self.bar.inc(1);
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
        self.notice.iter().for_each(JoinHandle::abort);
        let (took, found) = (self.bar.elapsed().as_millis(), &self.found);
        let line = match self.bar.length() {
            None | Some(0) => self.bar.message(),
            Some(total) => format!("{} {}/{total}", self.bar.message(), self.bar.position()),
        };
        self.bar.finish_and_clear();
        let (mark, colour) = if self.has_passed { ("✓", 32) } else { ("✗", 31) };
        match self.progress {
            Progress::Live => write_stderr(&format!(
                "\x1b[{colour}m{mark}\x1b[0m {line:<32} \x1b[2m{took:>6} ms\x1b[0m  {found}\n"
            )),
            Progress::Plain => {
                let text = format!("{mark} {line:<32} {took:>6} ms  {found}");
                write_stderr(&format!("{}\n", text.trim_end()));
            }
            Progress::Quiet => {}
        }
    }
}
