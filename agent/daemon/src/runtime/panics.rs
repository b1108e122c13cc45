//! Ends the process when any task or thread panics, so that its supervisor restarts it.
//!
//! Release builds do not unwind, and would end with SIGABRT. Other builds would keep running
//! without the task. The panic hook makes both exit with a code. Exiting without cleanup is safe:
//! the state file and the data path survive a crash at any point.

use std::cell::Cell;
use std::sync::{Once, OnceLock, mpsc};
use std::{io, panic, thread};

/// The exit code of a Rust program whose main thread panics.
const COMMAND_EXIT_CODE: i32 = 101;

type Report = Box<dyn Fn(&str) + Send + Sync>;

static REPORT: OnceLock<Report> = OnceLock::new();

thread_local! {
    /// Notifies the caller of [`catch_expected`] that this thread has panicked.
    static ON_EXPECTED: Cell<Option<Box<dyn FnOnce()>>> = const { Cell::new(None) };
}

/// Makes every later panic exit with code 101, until [`exit_on_panic`] is called.
pub fn install_hook() {
    static INSTALL: Once = Once::new();
    INSTALL.call_once(|| {
        let print = panic::take_hook();
        panic::set_hook(Box::new(move |info| {
            print(info);
            if let Some(notify) = ON_EXPECTED.take() {
                notify();
                // Returning from the hook would abort a release build.
                loop {
                    thread::park();
                }
            }
            let Some(report) = REPORT.get() else { std::process::exit(COMMAND_EXIT_CODE) };
            report(&format!("a task {info}").replace('\n', " "));
            std::process::exit(1);
        }));
    });
}

/// Makes every later panic call `report` with its description and exit with code 1. A process
/// keeps its first `report`.
pub fn exit_on_panic(report: impl Fn(&str) + Send + Sync + 'static) {
    REPORT.get_or_init(|| Box::new(report));
    install_hook();
}

/// Runs code that is known to panic on bad input, and returns `None` if it panics. The thread and
/// the memory of `work` may then stay allocated until the process exits.
///
/// # Errors
/// No thread can be started.
pub(crate) fn catch_expected<T: Send + 'static>(
    work: impl FnOnce() -> T + Send + 'static,
) -> io::Result<Option<T>> {
    let (sender, result) = mpsc::sync_channel(1);
    thread::Builder::new().spawn(move || {
        let on_panic = sender.clone();
        ON_EXPECTED.set(Some(Box::new(move || drop(on_panic.send(None)))));
        drop(sender.send(Some(work())));
    })?;
    // In a program without the hook, the thread unwinds and drops its senders.
    Ok(result.recv().ok().flatten())
}

#[cfg(test)]
mod tests {
    use std::process::Command;

    use super::*;

    const IS_CHILD: &str = "WEFT_TEST_PANIC_CHILD";

    /// Stands for the abort of a build that cannot unwind.
    struct AbortOnUnwind;

    impl Drop for AbortOnUnwind {
        fn drop(&mut self) {
            std::process::abort();
        }
    }

    fn panic_without_unwinding(message: &str) {
        let _guard = AbortOnUnwind;
        panic!("{message}");
    }

    /// The hook applies to the whole process, so the test runs itself as a child process.
    #[test]
    fn only_an_unexpected_panic_ends_the_process_and_none_unwinds() {
        if std::env::var_os(IS_CHILD).is_some() {
            install_hook();
            assert_eq!(catch_expected(|| panic_without_unwinding("first")).unwrap(), None);
            assert_eq!(catch_expected(|| 7).unwrap(), Some(7));
            panic_without_unwinding("second");
        }
        let mut child = Command::new(std::env::current_exe().unwrap());
        child.args(["--nocapture", "only_an_unexpected_panic"]).env(IS_CHILD, "1");
        let output = child.output().unwrap();
        assert_eq!(output.status.code(), Some(COMMAND_EXIT_CODE), "{output:?}");
        assert!(String::from_utf8_lossy(&output.stderr).contains("\nsecond\n"), "{output:?}");
    }
}
