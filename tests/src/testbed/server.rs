//! TCP and UDP servers that run in a namespace, on a thread of the test.

use std::io;
use std::net::{SocketAddr, TcpListener, UdpSocket};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::{self, JoinHandle};
use std::time::Duration;

use weft_overlay::netlink::Namespace;
use weft_overlay::netlink::namespace::run_in;

const POLL_INTERVAL: Duration = Duration::from_millis(5);

/// A server that stops listening when it is dropped.
#[derive(Debug)]
pub struct Server {
    stop: Arc<AtomicBool>,
    thread: Option<JoinHandle<()>>,
}

fn bind<T: Send>(namespace: &Namespace, address: &str, bind: fn(SocketAddr) -> io::Result<T>) -> T {
    let address = address.parse().expect("an address and a port");
    run_in(namespace, || bind(address)).expect("the namespace").expect("a free port")
}

impl Server {
    /// Accepts TCP connections, and closes them.
    ///
    /// # Panics
    /// The address cannot be bound.
    pub fn tcp(namespace: &Namespace, address: &str) -> Self {
        let listener = bind(namespace, address, TcpListener::bind);
        listener.set_nonblocking(true).expect("a socket option");
        Self::poll(move || listener.accept().is_ok())
    }

    /// Reads datagrams, and returns them if `echoes`.
    ///
    /// # Panics
    /// The address cannot be bound.
    pub fn udp(namespace: &Namespace, address: &str, echoes: bool) -> Self {
        let socket = bind(namespace, address, UdpSocket::bind);
        socket.set_nonblocking(true).expect("a socket option");
        Self::poll(move || {
            let mut buffer = [0; 1500];
            let Ok((length, from)) = socket.recv_from(&mut buffer) else { return false };
            echoes && socket.send_to(&buffer[..length], from).is_ok()
        })
    }

    pub(super) fn poll(serve: impl Fn() -> bool + Send + 'static) -> Self {
        let stop = Arc::new(AtomicBool::new(false));
        let is_stopped = stop.clone();
        let thread = thread::spawn(move || {
            while !is_stopped.load(Ordering::Relaxed) {
                if !serve() {
                    thread::sleep(POLL_INTERVAL);
                }
            }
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
