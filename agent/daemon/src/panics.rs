//! Ends the process when any task or thread panics, so that its supervisor restarts it.
//!
//! Tokio catches a task's panic, which would leave the daemon running without that task. Exiting
//! without cleanup is safe: the state file and the data path survive a crash at any point.

use std::cell::Cell;
use std::panic::{self, UnwindSafe};

thread_local! {
    static EXPECTED: Cell<bool> = const { Cell::new(false) };
}

/// Makes every later panic call `report` with its description and exit with code 1.
pub fn exit_on_panic(report: impl Fn(&str) + Send + Sync + 'static) {
    let print = panic::take_hook();
    panic::set_hook(Box::new(move |info| {
        print(info);
        if !EXPECTED.get() {
            report(&format!("a task {info}").replace('\n', " "));
            std::process::exit(1);
        }
    }));
}

/// Runs code that is known to panic on bad input, without ending the process.
pub(crate) fn catch_expected<T>(work: impl FnOnce() -> T + UnwindSafe) -> std::thread::Result<T> {
    let before = EXPECTED.replace(true);
    let result = panic::catch_unwind(work);
    EXPECTED.set(before);
    result
}
