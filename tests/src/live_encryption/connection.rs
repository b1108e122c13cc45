//! A TCP connection that keeps echoing large blocks.

use std::io::{self, Read, Write};
use std::net::{IpAddr, SocketAddr, TcpListener, TcpStream};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use weft_datapath::kernel::namespace::Namespace;

use crate::testbed::{PATIENCE, bind_in, eventually};

/// A block needs many packets of the largest size.
const BLOCK_BYTES: usize = 64_000;
/// Leaves the agents some CPU time.
const BLOCK_INTERVAL: Duration = Duration::from_millis(5);

/// A running connection. Its payload is recognisable to a capture.
#[derive(Debug)]
pub struct Connection {
    blocks: Arc<AtomicU64>,
    is_stopped: Arc<AtomicBool>,
    client: JoinHandle<io::Result<Duration>>,
}

impl Connection {
    /// Connects `client` to the address `to` of `server`.
    ///
    /// # Panics
    /// The connection fails.
    pub fn open(client: &Namespace, server: &Namespace, to: IpAddr) -> Self {
        Self::open_at(client, server, (to, 0).into())
    }

    /// Like [`Self::open`], with a fixed port, which a host may have published.
    ///
    /// # Panics
    /// The connection fails.
    pub fn open_at(client: &Namespace, server: &Namespace, to: SocketAddr) -> Self {
        let listener = bind_in(server, || TcpListener::bind(("::", to.port())));
        let to = (to.ip(), listener.local_addr().expect("an address").port()).into();
        let stream = bind_in(client, || TcpStream::connect_timeout(&to, PATIENCE));
        let accepted = listener.accept().expect("a connection").0;
        for end in [&stream, &accepted] {
            end.set_nodelay(true).expect("an option");
            end.set_read_timeout(Some(2 * PATIENCE)).expect("an option");
        }
        std::thread::spawn(move || io::copy(&mut &accepted, &mut &accepted));
        let (blocks, is_stopped) = (Arc::<AtomicU64>::default(), Arc::<AtomicBool>::default());
        let shared = (blocks.clone(), is_stopped.clone());
        let client = std::thread::spawn(move || exchange(stream, &shared.0, &shared.1));
        Self { blocks, is_stopped, client }
    }

    /// Waits until more blocks have made the round trip.
    pub async fn continues(&self) {
        let goal = self.blocks.load(Ordering::Relaxed) + 3;
        eventually("the connection carries data", async || {
            (self.blocks.load(Ordering::Relaxed) >= goal).then_some(())
        })
        .await;
    }

    /// Closes the connection, which must still work. Returns the longest round trip of a block.
    ///
    /// # Panics
    /// The connection has failed, or has changed its data.
    pub async fn end(self) -> Duration {
        self.continues().await;
        self.is_stopped.store(true, Ordering::Relaxed);
        self.client.join().expect("the client").expect("the connection survives")
    }
}

fn exchange(
    mut stream: TcpStream,
    blocks: &AtomicU64,
    is_stopped: &AtomicBool,
) -> io::Result<Duration> {
    let unit = b"<plaintext connection>";
    let block = unit.repeat(BLOCK_BYTES / unit.len());
    let (mut returned, mut longest) = (vec![0; block.len()], Duration::ZERO);
    while !is_stopped.load(Ordering::Relaxed) {
        let start = Instant::now();
        stream.write_all(&block)?;
        stream.read_exact(&mut returned)?;
        if returned != block {
            return Err(io::ErrorKind::InvalidData.into());
        }
        longest = longest.max(start.elapsed());
        blocks.fetch_add(1, Ordering::Relaxed);
        std::thread::sleep(BLOCK_INTERVAL);
    }
    Ok(longest)
}
