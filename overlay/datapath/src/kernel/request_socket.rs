//! A netlink socket for requests to the kernel.
//!
//! The kernel queues a response before the send call returns, and each further part of a dump
//! before the previous receive call returns. There is never anything to wait for, so the socket is
//! not registered with the runtime, where each response would wake another thread.

use std::cell::Cell;
use std::io;
use std::task::{Context, Poll, ready};
use std::time::{Duration, Instant};

use bytes::BufMut;
use netlink_sys::{AsyncSocket, Socket, SocketAddr};
use tokio::task::coop;

/// How long a series of requests may keep the runtime's other tasks from their thread.
const TIME_SLICE: Duration = Duration::from_millis(2);

pub(super) struct RequestSocket(Socket);

impl AsyncSocket for RequestSocket {
    fn socket_ref(&self) -> &Socket {
        &self.0
    }

    fn socket_mut(&mut self) -> &mut Socket {
        &mut self.0
    }

    fn new(protocol: isize) -> io::Result<Self> {
        let socket = Socket::new(protocol)?;
        socket.set_non_blocking(true)?;
        Ok(Self(socket))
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
        Poll::Ready(self.0.send_to(bytes, to, 0))
    }

    fn poll_recv<B: BufMut>(&self, cx: &mut Context<'_>, into: &mut B) -> Poll<io::Result<()>> {
        self.poll_recv_from(cx, into).map_ok(drop)
    }

    fn poll_recv_from<B: BufMut>(
        &self,
        cx: &mut Context<'_>,
        into: &mut B,
    ) -> Poll<io::Result<SocketAddr>> {
        receive(cx, || self.0.recv_from(into, 0)).map_ok(|(_, from)| from)
    }

    fn poll_recv_from_full(&self, cx: &mut Context<'_>) -> Poll<io::Result<(Vec<u8>, SocketAddr)>> {
        receive(cx, || self.0.recv_from_full())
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

/// Charges the task's budget, so that a long dump yields too.
fn receive<T>(cx: &mut Context<'_>, call: impl FnOnce() -> io::Result<T>) -> Poll<io::Result<T>> {
    let budget = ready!(coop::poll_proceed(cx));
    match call() {
        Err(error) if error.kind() == io::ErrorKind::WouldBlock => Poll::Pending,
        received => {
            budget.made_progress();
            Poll::Ready(received)
        }
    }
}
