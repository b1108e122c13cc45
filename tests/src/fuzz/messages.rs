//! Fuzzes messages from unauthenticated senders, and corrupted state on disk.

use std::cell::RefCell;
use std::net::SocketAddr;
use std::time::Duration;

use weft_api::Write;
use weft_networkdb::{StreamId, StreamInput};

use crate::cluster::{Cluster, Disk};

/// A cluster, and real datagrams that were captured on the way to its first host. All fuzz inputs
/// share one cluster, because no input may change the cluster's state.
struct Tapped {
    cluster: Cluster,
    datagrams: Vec<Vec<u8>>,
    state: String,
    streams: u64,
}

thread_local! {
    static TAPPED: RefCell<Tapped> = RefCell::new(tap());
}

/// The first stream id for fuzz input. It is above the ids of the cluster's own streams.
const FIRST_STREAM: u64 = 1_000_000;

fn tap() -> Tapped {
    let mut cluster = Cluster::formed(1, 2);
    cluster.host_mut(1).trace = Some(Vec::new());
    cluster.run(Duration::from_secs(10));
    let trace = cluster.host_mut(1).trace.take().unwrap_or_default();
    // Deliver the packets in flight.
    cluster.run(Duration::from_millis(5));
    let state = cluster.state(0);
    let datagrams = trace.into_iter().map(|(_, bytes)| bytes).collect();
    Tapped { cluster, datagrams, state, streams: FIRST_STREAM }
}

fn outsider() -> SocketAddr {
    SocketAddr::from(([192, 0, 2, 1], 666))
}

/// Mutates a message. Each change is a two-byte offset and a byte to XOR at that offset.
fn changed(mut message: Vec<u8>, changes: &[u8]) -> Vec<u8> {
    for change in changes.as_chunks::<3>().0 {
        let place = usize::from(u16::from_be_bytes([change[0], change[1]]));
        if let Some(length) = message.len().checked_sub(1) {
            message[place % (length + 1)] ^= change[2];
        }
    }
    message
}

/// Delivers one datagram to a node: either the input itself, or a real datagram that the input
/// mutates. Only the node's counters may change.
pub fn datagram(bytes: &[u8]) {
    let Some((which, rest)) = bytes.split_first() else { return };
    TAPPED.with_borrow_mut(|tapped| {
        let real = tapped.datagrams.get(usize::from(*which) % (tapped.datagrams.len() * 2));
        let message = real.map_or_else(|| rest.to_vec(), |real| changed(real.clone(), rest));
        tapped.cluster.act(0, |db, now| db.handle_datagram(outsider(), &message, now));
        assert_eq!(tapped.cluster.state(0), tapped.state);
    });
}

/// Delivers the input as frames on an unauthenticated stream. Each frame in the input has a
/// one-byte length prefix.
pub fn frame(bytes: &[u8]) {
    TAPPED.with_borrow_mut(|tapped| {
        tapped.streams += 1;
        let stream = StreamId::accepted(tapped.streams);
        tapped.cluster.act(0, |db, now| {
            db.handle_stream(StreamInput::Accepted { stream, from: outsider() }, now);
            let mut rest = bytes;
            while let Some((length, after)) = rest.split_first() {
                let (frame, after) = after.split_at(usize::from(*length).min(after.len()));
                db.handle_stream(StreamInput::Frame { stream, bytes: frame.to_vec() }, now);
                rest = after;
            }
            db.handle_stream(StreamInput::Closed { stream }, now);
        });
        assert_eq!(tapped.cluster.state(0), tapped.state);
    });
}

/// Corrupts or drops a member's stored records. The member must start or return an error.
pub fn state(bytes: &[u8]) {
    let mut cluster = Cluster::formed(2, 2);
    cluster.crash(1);
    let records = cluster.host(1).disk.records();
    let mut disk = Disk::default();
    let mut parts = bytes.split(|byte| *byte == b'\n');
    for (space, key, value) in records {
        let changes = parts.next().unwrap_or_default();
        let value = match changes.split_first() {
            // Drop the record.
            Some((0, _)) => continue,
            // Truncate the record, as an interrupted write would.
            Some((1, rest)) => value[..value.len().min(rest.len())].to_vec(),
            // Replace the record with the input bytes.
            Some((2, rest)) => rest.to_vec(),
            Some((_, rest)) => changed(value, rest),
            None => value,
        };
        disk.apply(Write { space, key, value: Some(value) });
    }
    cluster.host_mut(1).disk = disk;
    if cluster.starts(1) {
        cluster.run(Duration::from_secs(1));
    }
}
