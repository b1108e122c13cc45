//! Runs `weft` through a proxy for the engine's API, which interrupts it at one of its changes.

use std::io::{self, Read, Write};
use std::net::Shutdown;
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::Path;
use std::process::Command;
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::thread;

use nix::fcntl::OFlag;
use nix::pty::{PtyMaster, grantpt, posix_openpt, ptsname_r, unlockpt};
use nix::sys::signal::{Signal, kill};
use nix::sys::socket::{getsockopt, sockopt};
use nix::unistd::Pid;
use weft_tests::testbed::{Release, weft_binary};

use super::plan::Interruption;
use super::swarm::Swarm;
use crate::adoption::overlay::engine_socket;

/// A command that needs longer has hung, because the test's tasks stop and start at once.
const TIMEOUT_SECONDS: &str = "200";
/// The exit code of `timeout`.
const TIMED_OUT: i32 = 124;

pub(super) struct Outcome {
    pub(super) code: i32,
    pub(super) output: String,
    /// The interruption, if the command made enough changes to reach it.
    pub(super) interruption: Option<Interruption>,
}

/// The terminal of an SSH session, and what the command has printed on it.
struct Terminal {
    master: Option<PtyMaster>,
    path: String,
    output: Vec<u8>,
}

impl Terminal {
    fn open() -> Self {
        let flags = OFlag::O_RDWR | OFlag::O_NOCTTY | OFlag::O_CLOEXEC | OFlag::O_NONBLOCK;
        let master = posix_openpt(flags).expect("a terminal");
        grantpt(&master).and_then(|()| unlockpt(&master)).expect("a terminal");
        let path = ptsname_r(&master).expect("a path");
        Self { master: Some(master), path, output: Vec::new() }
    }

    fn read(&mut self) {
        // The read always ends with an error, because the terminal is empty or closed.
        drop(self.master.as_mut().map(|master| master.read_to_end(&mut self.output)));
    }

    fn close(&mut self) {
        self.read();
        self.master = None;
    }
}

impl Swarm {
    /// Runs a `weft` command in a terminal on a host, and answers its question with `y`.
    pub(super) fn weft(
        &self,
        host: usize,
        line: &str,
        interruption: Option<(Interruption, usize)>,
    ) -> Outcome {
        self.log(&format!("h{}# weft {line}", host + 1));
        let weft = match interruption {
            Some((Interruption::KillLastRelease, _)) => Release::Last.binary(),
            _ => weft_binary(),
        };
        let (proxy, mut terminal) = (self.docker.testbed.path("proxy.sock"), Terminal::open());
        terminal.master.as_mut().expect("a terminal").write_all(b"y\n").expect("an answer");
        // The leader of a new session gets the first terminal that it opens, and its SIGHUP.
        let script = format!(r#"exec "$0" {line} <>{} >&0 2>&0"#, terminal.path);
        let mut command = Command::new("timeout");
        command.args([TIMEOUT_SECONDS, "env", "--default-signal=HUP", "setsid", "--wait"]);
        command.args(["bash", "-c", &script]).arg(weft).env("NO_COLOR", "1");
        let agent = &self.docker.testbed.hosts[host];
        command.env("WEFT_SOCKET", agent.client.socket()).env("WEFT_DOCKER_ENGINE", &proxy);

        let (terminal, changes) = (Mutex::new(terminal), AtomicUsize::new(0));
        let after_response = |is_change: bool, process: Pid| {
            let mut terminal = terminal.lock().expect("a lock");
            terminal.read();
            let change = is_change.then(|| changes.fetch_add(1, Ordering::SeqCst) + 1);
            match interruption.filter(|(_, at)| Some(*at) == change).map(|(kind, _)| kind) {
                None => {}
                Some(Interruption::ClosedTerminal) => terminal.close(),
                Some(Interruption::Hangup) => kill(process, Signal::SIGHUP).expect("the command"),
                Some(_) => kill(process, Signal::SIGKILL).expect("the command"),
            }
        };
        let engine = engine_socket(&self.docker, host);
        let run = Box::new(|| agent.run_there(command).code);
        let code = with_proxy(&proxy, &engine, &after_response, run);

        let (mut terminal, changes) =
            (terminal.into_inner().expect("a lock"), changes.into_inner());
        terminal.close();
        let output = String::from_utf8_lossy(&terminal.output).replace('\r', "");
        let interruption = interruption.filter(|(_, at)| *at <= changes).map(|(kind, _)| kind);
        self.log(&format!("{output}\nexit code {code}, {changes} changes, {interruption:?}"));
        if code == TIMED_OUT {
            self.fail(&format!("`weft {line}` has not ended in {TIMEOUT_SECONDS} s"));
        }
        Outcome { code, output, interruption }
    }
}

/// Gets whether the request has changed something, and the client's process, before the client
/// gets the response.
type Observer<'a> = &'a (dyn Fn(bool, Pid) + Sync);

fn with_proxy(
    path: &Path,
    engine: &Path,
    observer: Observer<'_>,
    run: Box<dyn FnOnce() -> i32 + '_>,
) -> i32 {
    let (listener, has_ended) =
        (UnixListener::bind(path).expect("a socket"), AtomicBool::new(false));
    let code = thread::scope(|scope| {
        scope.spawn(|| {
            let clients = listener.incoming().map_while(Result::ok);
            for client in clients.take_while(|_| !has_ended.load(Ordering::SeqCst)) {
                scope.spawn(move || forward(&client, engine, observer));
            }
        });
        let code = run();
        has_ended.store(true, Ordering::SeqCst);
        UnixStream::connect(path).expect("the proxy");
        code
    });
    std::fs::remove_file(path).expect("a socket");
    code
}

/// Forwards a connection, which has one request.
fn forward(mut client: &UnixStream, engine: &Path, observer: Observer<'_>) -> io::Result<()> {
    let (engine, mut method) = (UnixStream::connect(engine)?, [0; 3]);
    let process = Pid::from_raw(getsockopt(client, sockopt::PeerCredentials)?.pid());
    client.read_exact(&mut method)?;
    (&engine).write_all(&method)?;
    thread::scope(|scope| {
        let (mut from, mut to) = (client, &engine);
        scope.spawn(move || {
            drop(io::copy(&mut from, &mut to));
            to.shutdown(Shutdown::Both)
        });
        let mut status = [0; 10];
        (&engine).read_exact(&mut status)?;
        observer(method != *b"GET" && status == *b"HTTP/1.1 2", process);
        client.write_all(&status)?;
        io::copy(&mut &engine, &mut client).map(drop)
    })
}
