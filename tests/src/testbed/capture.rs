//! A capture that searches all packets of a namespace for the plaintext of transfers.

use std::collections::BTreeSet;
use std::os::fd::{AsRawFd, OwnedFd};
use std::sync::mpsc::{Receiver, Sender, TryRecvError, channel};
use std::thread::JoinHandle;

use nix::errno::Errno;
use nix::sys::socket::{MsgFlags, recv};
use weft_datapath::kernel::namespace::Namespace;

use super::tap::{PACKET_MAX, packet_socket};
use super::transfer::{LABEL_END, LABEL_START};

/// A label repeats throughout a payload, so this much of a packet contains it behind any headers.
const SEARCHED_BYTES: usize = 400;

/// A running capture. It ends when it is dropped.
#[derive(Debug)]
pub struct Capture {
    running: Sender<()>,
    work: JoinHandle<Captured>,
}

/// The summary of a capture. A forwarded packet counts twice.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Captured {
    /// The number of packets.
    pub packets: u64,
    /// Their total size.
    pub bytes: u64,
    /// The number of IPv4 and IPv6 fragments on Ethernet links.
    pub fragments: u64,
    /// The labels of the [transfers](super::transfer()) that were readable.
    pub labels: BTreeSet<String>,
}

impl Capture {
    /// Captures the packets on all links of a namespace, in both directions.
    ///
    /// # Panics
    /// The process may not open a packet socket.
    pub fn on(namespace: &Namespace) -> Self {
        let socket = packet_socket(namespace);
        let (running, stopped) = channel();
        Self { running, work: std::thread::spawn(move || search(&socket, &stopped)) }
    }

    /// Stops the capture once it has read the packets so far.
    ///
    /// # Panics
    /// The capture failed.
    pub fn end(self) -> Captured {
        drop(self.running);
        self.work.join().expect("the capture")
    }
}

fn search(socket: &OwnedFd, stopped: &Receiver<()>) -> Captured {
    let (mut buffer, mut captured) = (vec![0; PACKET_MAX], Captured::default());
    loop {
        let is_stopped = stopped.try_recv() == Err(TryRecvError::Disconnected);
        let flags = if is_stopped { MsgFlags::MSG_DONTWAIT } else { MsgFlags::empty() };
        match recv(socket.as_raw_fd(), &mut buffer, flags) {
            Ok(length) => captured.add(&buffer[..length]),
            Err(Errno::EAGAIN) if is_stopped => return captured,
            Err(Errno::EAGAIN | Errno::EINTR) => {}
            Err(error) => panic!("the packet socket: {error}"),
        }
    }
}

impl Captured {
    fn add(&mut self, frame: &[u8]) {
        self.packets += 1;
        self.bytes += frame.len() as u64;
        // The EtherType, then IPv4's flags and offset, or IPv6's next header.
        let is_fragment = match frame.get(12..22) {
            Some([0x08, 0x00, .., high, low]) => high & 0x3f != 0 || *low != 0,
            Some([0x86, 0xdd, .., next, _]) => *next == 44,
            _ => false,
        };
        self.fragments += u64::from(is_fragment);
        let mut pieces = frame[..frame.len().min(SEARCHED_BYTES)].split(|byte| *byte == LABEL_END);
        // The last piece is incomplete.
        pieces.next_back();
        if let Some(label) = pieces.find_map(|piece| piece.strip_prefix(LABEL_START)) {
            self.labels.insert(String::from_utf8_lossy(label).into_owned());
        }
    }
}
