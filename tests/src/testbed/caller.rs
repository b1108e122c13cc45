//! An HTTP client for servers in containers that return their host name and the client's address.

use std::collections::BTreeSet;
use std::io::{self, Read, Write};
use std::net::{IpAddr, SocketAddr, TcpStream};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use weft_datapath::kernel::namespace::{Namespace, run_in};

/// The shell command with which a container serves [`Caller`]s on port 80.
pub const SERVER: &str = "mkdir -p /www/cgi-bin && cd /www/cgi-bin && \
    printf '#!/bin/sh\\necho; echo $(hostname) $REMOTE_ADDR' >who && chmod +x who && \
    exec httpd -f -h /www";
const PORT: u16 = 80;
/// The connect timeout. It is shorter than the one second after which TCP retransmits a SYN, so
/// that a lost SYN counts as a failure.
const CONNECT_TIMEOUT: Duration = Duration::from_millis(900);
/// Response timeout, with a margin for a busy machine.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(5);
/// The minimum number of calls that a background client makes, even if it is stopped earlier.
const CALLS_MIN: usize = 50;
const PAUSE: Duration = Duration::from_millis(5);

/// A client that connects from a namespace.
#[derive(Debug)]
pub struct Caller(Namespace);

/// The host names of the servers that responded, and the client addresses that they saw.
pub type Seen = (BTreeSet<String>, BTreeSet<String>);

impl Caller {
    /// Creates a client in a namespace, and keeps the namespace alive.
    ///
    /// # Panics
    /// The namespace's descriptor cannot be duplicated.
    pub fn inside(namespace: &Namespace) -> Self {
        Self(namespace.try_clone().expect("a namespace"))
    }

    /// Connects once.
    ///
    /// # Errors
    /// No server responds in time.
    pub fn call(&self, to: IpAddr) -> io::Result<(String, String)> {
        run_in(&self.0, || call(to, CONNECT_TIMEOUT)).map_err(io::Error::other)?
    }

    /// Connects `times` times.
    ///
    /// # Errors
    /// No server responds in time.
    pub fn calls(&self, to: IpAddr, times: usize) -> io::Result<Seen> {
        let calls = || (0..times).map(|_| call(to, CONNECT_TIMEOUT)).collect::<io::Result<Seen>>();
        run_in(&self.0, calls).map_err(io::Error::other)?
    }

    /// Connects repeatedly in the background until stopped.
    pub fn goes_on(self, to: IpAddr) -> Calls {
        self.repeat_with_timeout(to, CONNECT_TIMEOUT)
    }

    /// Like [`Caller::goes_on`], with another connect timeout.
    pub fn repeat_with_timeout(self, to: IpAddr, timeout: Duration) -> Calls {
        let ends = Arc::new(AtomicBool::new(false));
        let ended = ends.clone();
        let calls = move || {
            let (mut log, mut last_success) = (CallLog::default(), Instant::now());
            while log.made < CALLS_MIN || !ended.load(Ordering::Relaxed) {
                log.made += 1;
                match call(to, timeout) {
                    Ok(_) => last_success = Instant::now(),
                    Err(error) => {
                        log.failed.push(error);
                        log.longest_outage = log.longest_outage.max(last_success.elapsed());
                    }
                }
                thread::sleep(PAUSE);
            }
            log
        };
        let work = thread::spawn(move || run_in(&self.0, calls).expect("a namespace"));
        Calls { ends, work }
    }
}

/// A running series of connections.
#[derive(Debug)]
pub struct Calls {
    ends: Arc<AtomicBool>,
    work: JoinHandle<CallLog>,
}

/// The results of a series of connections.
#[derive(Debug, Default)]
pub struct CallLog {
    /// The number of calls.
    pub made: usize,
    /// The errors of the calls that failed.
    pub failed: Vec<io::Error>,
    /// The longest time in which every call failed.
    pub longest_outage: Duration,
}

impl Calls {
    /// Stops the background client, and returns the results of its connections.
    ///
    /// # Panics
    /// Panics if the client's thread panicked.
    pub fn end(self) -> CallLog {
        self.ends.store(true, Ordering::Relaxed);
        self.work.join().expect("calls")
    }

    /// Stops connecting, and checks that every call got a response.
    ///
    /// # Panics
    /// A call failed.
    #[track_caller]
    pub fn all_succeeded(self) {
        let CallLog { made, failed, .. } = self.end();
        assert!(failed.is_empty(), "{} of {made} failed: {failed:?}", failed.len());
    }
}

fn call(to: IpAddr, timeout: Duration) -> io::Result<(String, String)> {
    let mut stream = TcpStream::connect_timeout(&SocketAddr::new(to, PORT), timeout)?;
    stream.set_read_timeout(Some(RESPONSE_TIMEOUT))?;
    stream.write_all(b"GET /cgi-bin/who HTTP/1.0\r\n\r\n")?;
    let mut answer = String::new();
    stream.read_to_string(&mut answer)?;
    let is_ok = answer.split(' ').nth(1) == Some("200");
    let said = answer.lines().last().filter(|_| is_ok).and_then(|line| line.split_once(' '));
    let (by, seen) =
        said.ok_or_else(|| io::Error::other(format!("unexpected response: {answer:?}")))?;
    // A dual-stack server reports `[::ffff:10.1.0.2]`.
    let seen = seen.trim_matches(['[', ']']).trim_start_matches("::ffff:");
    Ok((by.to_owned(), seen.to_owned()))
}
