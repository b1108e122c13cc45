//! TCP and UDP servers that run in a namespace, on a thread of the test.
//!
//! A child process of any parallel test has copies of all sockets until it calls `exec`, so closing
//! a socket does not release its port at once.

use std::io;
use std::net::{Shutdown, TcpListener, UdpSocket};
use std::os::fd::AsFd;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use socket2::SockRef;
use weft_datapath::kernel::namespace::{Namespace, run_in};

use super::PATIENCE;

const POLL_INTERVAL: Duration = Duration::from_millis(5);

/// A server that stops listening when it is dropped.
#[derive(Debug)]
pub struct Server {
    stop: Arc<AtomicBool>,
    thread: Option<JoinHandle<()>>,
}

/// Binds a socket in a namespace, and waits if the port has not been released yet.
///
/// # Panics
/// The address cannot be bound.
pub fn bind_in<T: Send>(namespace: &Namespace, bind: impl Fn() -> io::Result<T> + Sync) -> T {
    let deadline = Instant::now() + PATIENCE;
    loop {
        match run_in(namespace, &bind).expect("the namespace") {
            Err(error) if error.kind() == io::ErrorKind::AddrInUse && Instant::now() < deadline => {
                thread::sleep(POLL_INTERVAL);
            }
            bound => return bound.expect("a free port"),
        }
    }
}

impl Server {
    /// Accepts TCP connections, and closes them.
    ///
    /// # Panics
    /// The address cannot be bound.
    pub fn tcp(namespace: &Namespace, address: &str) -> Self {
        let listener = bind_in(namespace, || TcpListener::bind(address));
        listener.set_nonblocking(true).expect("a socket option");
        Self::poll(listener, |listener| listener.accept().is_ok())
    }

    /// Reads datagrams, and returns them if `echoes`.
    ///
    /// # Panics
    /// The address cannot be bound.
    pub fn udp(namespace: &Namespace, address: &str, echoes: bool) -> Self {
        let socket = bind_in(namespace, || UdpSocket::bind(address));
        socket.set_nonblocking(true).expect("a socket option");
        Self::poll(socket, move |socket| {
            let mut buffer = [0; 1500];
            let Ok((length, from)) = socket.recv_from(&mut buffer) else { return false };
            echoes && socket.send_to(&buffer[..length], from).is_ok()
        })
    }

    /// Calls `serve` on a thread until the server is dropped. It returns false if it was idle.
    pub fn poll<S: AsFd + Send + 'static>(
        socket: S,
        serve: impl Fn(&S) -> bool + Send + 'static,
    ) -> Self {
        let stop = Arc::new(AtomicBool::new(false));
        let is_stopped = stop.clone();
        let thread = thread::spawn(move || {
            while !is_stopped.load(Ordering::Relaxed) {
                if !serve(&socket) {
                    thread::sleep(POLL_INTERVAL);
                }
            }
            // This stops all copies of a TCP listener. It fails for an unconnected UDP socket.
            drop(SockRef::from(&socket).shutdown(Shutdown::Both));
        });
        Self { stop, thread: Some(thread) }
    }
}

impl Drop for Server {
    fn drop(&mut self) {
        self.stop.store(true, Ordering::Relaxed);
        drop(self.thread.take().map(JoinHandle::join));
    }
}
