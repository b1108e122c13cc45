//! Running a plugin as a process, asynchronously.

use std::io;
use std::process::Output;
use std::time::Duration;

use tokio::io::{AsyncRead, AsyncReadExt, AsyncWriteExt};
use tokio::process::{Child, Command};

use super::outcome::{BUSY_TRIES, StderrSink, into_result, kill_group};
use super::{BoxFuture, Call, Exec};
use crate::error::Error;

/// Runs plugins as processes on tokio. Needs a runtime with I/O and time enabled.
#[derive(Clone, Debug, Default)]
pub struct RawExec {
    /// The destination for the standard error of successful plugins.
    pub stderr: StderrSink,
    /// The time after which a plugin is killed; unlimited by default.
    pub timeout: Option<Duration>,
}

impl Exec for RawExec {
    fn exec_plugin<'a>(&'a self, call: Call<'a>) -> BoxFuture<'a, Result<Vec<u8>, Error>> {
        Box::pin(async move {
            let run = run(call);
            let output = match self.timeout {
                None => run.await,
                Some(after) => tokio::time::timeout(after, run)
                    .await
                    .map_err(|_| Error::TimedOut { path: call.path.to_owned(), after })?,
            };
            let output =
                output.map_err(|cause| Error::Execute { path: call.path.to_owned(), cause })?;
            into_result(output, &self.stderr)
        })
    }
}

/// A running plugin. Dropping it before the plugin has been reaped kills the whole process group.
struct Running(Child);

impl Drop for Running {
    fn drop(&mut self) {
        if let Some(id) = self.0.id() {
            kill_group(id);
        }
    }
}

async fn run(call: Call<'_>) -> io::Result<Output> {
    let mut running = Running(spawn(call).await?);
    let child = &mut running.0;
    let stdin = child.stdin.take();
    let feed = async {
        if let Some(mut stdin) = stdin {
            // A plugin may close the pipe without reading, as for VERSION. That is not an error.
            let _closed = stdin.write_all(call.stdin).await;
        }
    };
    let ((), stdout, stderr) =
        tokio::join!(feed, drain(child.stdout.take()), drain(child.stderr.take()));
    Ok(Output { stdout: stdout?, stderr: stderr?, status: child.wait().await? })
}

async fn drain(pipe: Option<impl AsyncRead + Unpin>) -> io::Result<Vec<u8>> {
    let mut bytes = Vec::new();
    if let Some(mut pipe) = pipe {
        pipe.read_to_end(&mut bytes).await?;
    }
    Ok(bytes)
}

async fn spawn(call: Call<'_>) -> io::Result<Child> {
    let mut command = Command::from(call.command());
    command.kill_on_drop(true);
    let mut tries = 1;
    loop {
        match command.spawn() {
            Err(error)
                if error.kind() == io::ErrorKind::ExecutableFileBusy && tries < BUSY_TRIES =>
            {
                tries += 1;
                tokio::time::sleep(Duration::from_secs(1)).await;
            }
            spawned => return spawned,
        }
    }
}
