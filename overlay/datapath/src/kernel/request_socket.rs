//! A netlink socket for requests to the kernel.
//!
//! The kernel queues a response before the send call returns, and each further part of a dump
//! before the previous receive call returns. There is never anything to wait for, so the socket is
//! not registered with the runtime, where each response would wake another thread.

use std::cell::Cell;
use std::io;
use std::task::{Context, Poll, ready};
use std::time::{Duration, Instant};

use netlink_sys::{AsyncSocket, Socket, SocketAddr};
use tokio::task::coop;

/// How long a series of requests may keep the runtime's other tasks from their thread.
const TIME_SLICE: Duration = Duration::from_millis(2);

pub(super) struct RequestSocket {
    socket: Socket,
    is_drained: Cell<bool>,
}

impl RequestSocket {
    /// Whether all responses to the requests so far have been received.
    pub(super) fn is_drained(&self) -> bool {
        self.is_drained.get()
    }

    /// Charges the task's budget, so that a long dump yields too.
    fn receive<T>(
        &self,
        cx: &mut Context<'_>,
        call: impl FnOnce(&Socket) -> io::Result<T>,
    ) -> Poll<io::Result<T>> {
        let budget = ready!(coop::poll_proceed(cx));
        match call(&self.socket) {
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => {
                self.is_drained.set(true);
                Poll::Pending
            }
            received => {
                budget.made_progress();
                Poll::Ready(received)
            }
        }
    }
}

impl AsyncSocket for RequestSocket {
    fn socket_ref(&self) -> &Socket {
        &self.socket
    }

    fn from_socket(socket: Socket) -> io::Result<Self> {
        socket.set_nonblocking(true)?;
        Ok(Self { socket, is_drained: Cell::new(true) })
    }

    fn poll_send(&self, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        self.poll_send_to(cx, bytes, &SocketAddr::new(0, 0))
    }

    fn poll_send_to(
        &self,
        cx: &mut Context<'_>,
        bytes: &[u8],
        to: &SocketAddr,
    ) -> Poll<io::Result<usize>> {
        // Only a send makes the socket readable.
        cx.waker().wake_by_ref();
        self.is_drained.set(false);
        Poll::Ready(self.socket.send_to(bytes, to, 0))
    }

    fn poll_recv(&self, cx: &mut Context<'_>, into: &mut [u8]) -> Poll<io::Result<usize>> {
        self.receive(cx, |socket| socket.recv(into, 0))
    }

    fn poll_recv_from(
        &self,
        cx: &mut Context<'_>,
        into: &mut [u8],
    ) -> Poll<io::Result<(usize, SocketAddr)>> {
        self.receive(cx, |socket| socket.recv_from(into, 0))
    }

    fn poll_recv_from_full(&self, cx: &mut Context<'_>) -> Poll<io::Result<(Vec<u8>, SocketAddr)>> {
        self.receive(cx, Socket::recv_from_full)
    }
}

/// Lets other tasks run if this thread's time slice has ended. Call it before each request.
pub(super) async fn yield_if_due() {
    thread_local!(static SLICE_START: Cell<Instant> = Cell::new(Instant::now()));
    if SLICE_START.get().elapsed() >= TIME_SLICE {
        tokio::task::yield_now().await;
        SLICE_START.set(Instant::now());
    }
}
