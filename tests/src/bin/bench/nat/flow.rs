//! A stream of datagrams in one direction. Replies would repair the receiver's NAT mapping.

use std::net::{IpAddr, UdpSocket};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use tokio::time::sleep;
use weft_datapath::kernel::namespace::Namespace;
use weft_tests::testbed::{Server, bind_in};

const INTERVAL: Duration = Duration::from_millis(10);
pub(super) const DATAGRAM_BYTES: usize = 1000;
/// How long the last datagrams may be under way.
const GRACE: Duration = Duration::from_secs(1);

/// The size of a flow's datagrams, and the time between them.
#[derive(Debug, Clone, Copy)]
pub(super) struct Pace(usize, Duration);

impl Pace {
    pub(super) const BUSY: Self = Self(DATAGRAM_BYTES, INTERVAL);
    /// So little traffic that Weft probes the path as if it were unused.
    pub(super) const IDLE: Self = Self(1, Duration::from_millis(500));
}

#[derive(Debug, Default)]
struct Counts {
    sent: u32,
    arrivals: Vec<Instant>,
}

/// A running flow.
pub(super) struct Flow {
    sender: Server,
    _receiver: Server,
    counts: Arc<Mutex<Counts>>,
}

pub(super) struct Summary {
    pub(super) lost: u32,
    pub(super) longest_gap: Duration,
}

impl Flow {
    pub(super) fn start(ends: [&Namespace; 2], to: IpAddr, Pace(bytes, interval): Pace) -> Self {
        let [from, receiver] = ends.map(|it| bind_in(it, || UdpSocket::bind("0.0.0.0:0")));
        let port = receiver.local_addr().expect("a bound socket").port();
        receiver.set_read_timeout(Some(INTERVAL)).expect("a socket option");
        let counts = Arc::new(Mutex::new(Counts::default()));
        let (sent, received) = (counts.clone(), counts.clone());
        let _receiver = Server::poll(receiver, move |socket| {
            if socket.recv(&mut [0; DATAGRAM_BYTES]).is_ok() {
                received.lock().expect("a lock").arrivals.push(Instant::now());
            }
            true
        });
        let sender = Server::poll(from, move |socket| {
            // A refused datagram counts as lost.
            drop(socket.send_to(&[0; DATAGRAM_BYTES][..bytes], (to, port)));
            sent.lock().expect("a lock").sent += 1;
            std::thread::sleep(interval);
            true
        });
        Self { sender, _receiver, counts }
    }

    /// Counts the datagrams that have arrived since a time.
    pub(super) fn arrived_since(&self, time: Instant) -> usize {
        self.counts.lock().expect("a lock").arrivals.iter().filter(|at| **at > time).count()
    }

    /// Waits until a datagram arrives after `time`. Returns `None` on a timeout.
    pub(super) async fn arrives_after(&self, time: Instant, timeout: Duration) -> Option<()> {
        let deadline = Instant::now() + timeout;
        while self.arrived_since(time) == 0 {
            (Instant::now() < deadline).then_some(())?;
            sleep(INTERVAL * 5).await;
        }
        Some(())
    }

    pub(super) async fn end(self) -> Summary {
        drop(self.sender);
        sleep(GRACE).await;
        let Counts { sent, arrivals } = &*self.counts.lock().expect("a lock");
        Summary {
            lost: sent.saturating_sub(u32::try_from(arrivals.len()).unwrap_or(u32::MAX)),
            longest_gap: arrivals.windows(2).map(|it| it[1] - it[0]).max().unwrap_or_default(),
        }
    }
}
