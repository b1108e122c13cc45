//! Running plugins without an asynchronous runtime.

use std::io::{self, Read, Write};
use std::path::{Path, PathBuf};
use std::pin::pin;
use std::process::{Child, Output};
use std::sync::mpsc::{self, Receiver, RecvTimeoutError};
use std::task::{Context, Poll, Waker};
use std::thread;
use std::time::{Duration, Instant};

use super::outcome::{BUSY_TRIES, StderrSink, into_result, kill_group};
use super::{BoxFuture, Call, CniArgs};
use crate::error::Error;
use crate::types::CniResult;
use crate::version::PluginInfo;

/// Runs plugins, blocking the thread; the counterpart of [`super::Exec`].
pub trait Exec: Send + Sync {
    /// Runs a plugin and returns its standard output.
    ///
    /// # Errors
    /// The plugin's error, or the reason it could not be run.
    fn exec_plugin(&self, call: Call<'_>) -> Result<Vec<u8>, Error>;

    /// Finds a plugin's executable.
    ///
    /// # Errors
    /// Same as [`find_in_path`](super::find_in_path), which the default implementation calls.
    fn find_in_path(&self, plugin: &str, paths: &[PathBuf]) -> Result<PathBuf, Error> {
        super::find_in_path(plugin, paths)
    }

    /// Decodes a VERSION response.
    ///
    /// # Errors
    /// Same as [`PluginInfo::decode`], which the default implementation calls.
    fn decode(&self, bytes: &[u8]) -> Result<PluginInfo, Error> {
        PluginInfo::decode(bytes)
    }
}

impl<E: Exec + ?Sized> Exec for std::sync::Arc<E> {
    fn exec_plugin(&self, call: Call<'_>) -> Result<Vec<u8>, Error> {
        (**self).exec_plugin(call)
    }

    fn find_in_path(&self, plugin: &str, paths: &[PathBuf]) -> Result<PathBuf, Error> {
        (**self).find_in_path(plugin, paths)
    }

    fn decode(&self, bytes: &[u8]) -> Result<PluginInfo, Error> {
        (**self).decode(bytes)
    }
}

/// Adapts a blocking `Exec` to the async trait. Each call blocks the calling thread, then returns a
/// future that is already ready.
#[derive(Clone, Debug, Default)]
pub struct Adapter<E>(pub E);

impl<E: Exec> super::Exec for Adapter<E> {
    fn exec_plugin<'a>(&'a self, call: Call<'a>) -> BoxFuture<'a, Result<Vec<u8>, Error>> {
        Box::pin(std::future::ready(self.0.exec_plugin(call)))
    }

    fn find_in_path(&self, plugin: &str, paths: &[PathBuf]) -> Result<PathBuf, Error> {
        self.0.find_in_path(plugin, paths)
    }

    fn decode(&self, bytes: &[u8]) -> Result<PluginInfo, Error> {
        self.0.decode(bytes)
    }
}

/// Runs a future that awaits only an [`Adapter`], and is therefore ready at the first poll.
pub(crate) fn now<T>(future: impl Future<Output = T>) -> T {
    match pin!(future).poll(&mut Context::from_waker(Waker::noop())) {
        Poll::Ready(value) => Some(value),
        Poll::Pending => None,
    }
    .expect("a future over a blocking exec is ready at the first poll")
}

/// The blocking version of [`super::exec_plugin_with_result`].
///
/// # Errors
/// Same as the async version.
pub fn exec_plugin_with_result(
    path: &Path,
    net_conf: &[u8],
    args: &CniArgs,
    exec: &dyn Exec,
) -> Result<CniResult, Error> {
    now(super::exec_plugin_with_result(path, net_conf, args, &Adapter(Borrowed(exec))))
}

/// The blocking version of [`super::exec_plugin_without_result`].
///
/// # Errors
/// Same as the async version.
pub fn exec_plugin_without_result(
    path: &Path,
    net_conf: &[u8],
    args: &CniArgs,
    exec: &dyn Exec,
) -> Result<(), Error> {
    now(super::exec_plugin_without_result(path, net_conf, args, &Adapter(Borrowed(exec))))
}

/// The blocking version of [`super::get_version_info`].
///
/// # Errors
/// Same as the async version.
pub fn get_version_info(path: &Path, exec: &dyn Exec) -> Result<PluginInfo, Error> {
    now(super::get_version_info(path, &Adapter(Borrowed(exec))))
}

/// The blocking version of [`super::delegate_add`], for plugins written with [`crate::skel`].
///
/// # Errors
/// Same as the async version.
pub fn delegate_add(plugin: &str, net_conf: &[u8], exec: &dyn Exec) -> Result<CniResult, Error> {
    now(super::delegate_add(plugin, net_conf, &Adapter(Borrowed(exec))))
}

/// The blocking version of [`super::delegate_check`].
///
/// # Errors
/// Same as the async version.
pub fn delegate_check(plugin: &str, net_conf: &[u8], exec: &dyn Exec) -> Result<(), Error> {
    now(super::delegate_check(plugin, net_conf, &Adapter(Borrowed(exec))))
}

/// The blocking version of [`super::delegate_del`].
///
/// # Errors
/// Same as the async version.
pub fn delegate_del(plugin: &str, net_conf: &[u8], exec: &dyn Exec) -> Result<(), Error> {
    now(super::delegate_del(plugin, net_conf, &Adapter(Borrowed(exec))))
}

/// The blocking version of [`super::delegate_gc`].
///
/// # Errors
/// Same as the async version.
pub fn delegate_gc(plugin: &str, net_conf: &[u8], exec: &dyn Exec) -> Result<(), Error> {
    now(super::delegate_gc(plugin, net_conf, &Adapter(Borrowed(exec))))
}

/// The blocking version of [`super::delegate_status`].
///
/// # Errors
/// Same as the async version.
pub fn delegate_status(plugin: &str, net_conf: &[u8], exec: &dyn Exec) -> Result<(), Error> {
    now(super::delegate_status(plugin, net_conf, &Adapter(Borrowed(exec))))
}

/// Implements `Exec` for `&dyn Exec`, so that this module's functions can wrap a borrowed executor
/// in an `Adapter`.
struct Borrowed<'a>(&'a dyn Exec);

impl Exec for Borrowed<'_> {
    fn exec_plugin(&self, call: Call<'_>) -> Result<Vec<u8>, Error> {
        self.0.exec_plugin(call)
    }

    fn find_in_path(&self, plugin: &str, paths: &[PathBuf]) -> Result<PathBuf, Error> {
        self.0.find_in_path(plugin, paths)
    }

    fn decode(&self, bytes: &[u8]) -> Result<PluginInfo, Error> {
        self.0.decode(bytes)
    }
}

/// Runs plugins as processes, with a thread for each pipe.
#[derive(Clone, Debug, Default)]
pub struct RawExec {
    /// The destination for the standard error of successful plugins.
    pub stderr: StderrSink,
    /// The time after which a plugin is killed; unlimited by default.
    pub timeout: Option<Duration>,
}

impl Exec for RawExec {
    fn exec_plugin(&self, call: Call<'_>) -> Result<Vec<u8>, Error> {
        let execute = |cause| Error::Execute { path: call.path.to_owned(), cause };
        let deadline = self.timeout.map(|after| Instant::now() + after);
        let mut child = spawn(call).map_err(execute)?;
        let output = collect(&mut child, call.stdin, deadline);
        if let Ok(Some(output)) = output {
            return into_result(output, &self.stderr);
        }
        // After a timeout or a pipe error, the plugin must not keep running.
        kill_group(child.id());
        child.wait().map_err(execute)?;
        match (output, self.timeout) {
            (Err(cause), _) => Err(execute(cause)),
            (Ok(_), after) => Err(Error::TimedOut {
                path: call.path.to_owned(),
                after: after.unwrap_or_default(),
            }),
        }
    }
}

fn spawn(call: Call<'_>) -> io::Result<Child> {
    let mut command = call.command();
    let mut tries = 1;
    loop {
        match command.spawn() {
            Err(error)
                if error.kind() == io::ErrorKind::ExecutableFileBusy && tries < BUSY_TRIES =>
            {
                tries += 1;
                thread::sleep(Duration::from_secs(1));
            }
            spawned => return spawned,
        }
    }
}

/// Writes a plugin's input and waits for it to exit. Returns `None` if the deadline passes first.
fn collect(
    child: &mut Child,
    stdin: &[u8],
    deadline: Option<Instant>,
) -> io::Result<Option<Output>> {
    if let Some(mut pipe) = child.stdin.take() {
        let stdin = stdin.to_vec();
        // Write from a separate thread, because a plugin that does not read its input would block
        // the calling thread. It is not an error if the plugin closes the pipe.
        thread::spawn(move || drop(pipe.write_all(&stdin)));
    }
    let (stdout, stderr) = (child.stdout.take().map(drain), child.stderr.take().map(drain));
    let Some(stdout) = received(stdout, deadline)? else { return Ok(None) };
    let Some(stderr) = received(stderr, deadline)? else { return Ok(None) };
    loop {
        let status = match deadline {
            None => Some(child.wait()?),
            Some(_) => child.try_wait()?,
        };
        if let Some(status) = status {
            return Ok(Some(Output { status, stdout, stderr }));
        }
        if deadline.is_some_and(|deadline| Instant::now() >= deadline) {
            return Ok(None);
        }
        // The plugin has closed its output pipes and is about to exit, so this loop normally runs
        // only once or twice.
        thread::sleep(Duration::from_micros(200));
    }
}

/// Reads a pipe to EOF on a new thread, which exits when the last process closes the pipe.
fn drain(mut pipe: impl Read + Send + 'static) -> Receiver<io::Result<Vec<u8>>> {
    let (sender, receiver) = mpsc::channel();
    thread::spawn(move || {
        let mut bytes = Vec::new();
        let read = pipe.read_to_end(&mut bytes).map(|_| bytes);
        // Sending fails if the plugin was killed and the caller has dropped the receiver.
        let _ignored = sender.send(read);
    });
    receiver
}

fn received(
    receiver: Option<Receiver<io::Result<Vec<u8>>>>,
    deadline: Option<Instant>,
) -> io::Result<Option<Vec<u8>>> {
    let Some(receiver) = receiver else { return Ok(Some(Vec::new())) };
    let outcome = match deadline {
        None => receiver.recv().map_err(|_| RecvTimeoutError::Disconnected),
        Some(deadline) => receiver.recv_timeout(deadline.saturating_duration_since(Instant::now())),
    };
    match outcome {
        Ok(read) => read.map(Some),
        Err(RecvTimeoutError::Timeout) => Ok(None),
        Err(RecvTimeoutError::Disconnected) => Err(io::Error::other("a reading thread failed")),
    }
}
