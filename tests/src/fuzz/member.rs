//! Fuzzes input from an authenticated member: arbitrary frames on streams that have the cluster
//! key, after a valid hello or before any hello.

use std::net::SocketAddr;
use std::time::{Duration, Instant};

use weft_api::{Boot, ClusterId, NetworkId, NodeId};
use weft_networkdb::{Key, KeyRing, StreamId, StreamInput};
use weft_node::{Effect, Node, NodeConfig};

use crate::cluster::Disk;
use crate::nodes::Nodes;

const NET: NetworkId = NetworkId::from_bytes([1; 16]);
const STREAM: StreamId = StreamId::accepted(1);
/// The most outputs that one frame may cause.
const OUTPUTS_MAX: usize = 20_000;
/// How many of the node's timers to fire after each frame that has the `PASSES` flag, and at the
/// end of the input.
const WAKES: usize = 40;

fn addr(of: u8) -> SocketAddr {
    SocketAddr::from(([10, 0, 0, of], 7950))
}

fn config(of: u8, boot: u64) -> NodeConfig {
    NodeConfig {
        cluster: ClusterId::from_bytes([7; 16]),
        node: NodeId::from_bytes([of; 16]),
        boot: Boot { counter: boot, nonce: boot },
        name: format!("node-{of}"),
        advertise: addr(of),
        keys: KeyRing::new(1, Key::from_bytes([9; 32])),
        seed: [of; 32],
        rest: Duration::from_secs(60),
    }
}

/// A node with its disk.
struct Listener {
    node: Node,
    disk: Disk,
    now: Instant,
}

impl Listener {
    fn new(now: Instant) -> Self {
        let mut node = Node::new(config(1, 1), Vec::new(), now).expect("nothing on disk");
        node.found_cluster(&Nodes::pools(), now);
        let mut listener = Self { node, disk: Disk::default(), now };
        listener.drain();
        listener.node.with_db(now, |db| {
            db.attach(NET, now).expect("a new node attaches");
            db.create_entry(NET, "peers", "own", vec![1; 16], now).expect("a new key");
        });
        listener.drain();
        listener
    }

    fn receive(&mut self, input: StreamInput) {
        self.node.handle_stream(input, self.now);
        self.drain();
    }

    fn drain(&mut self) {
        let mut outputs = 0;
        while let Some(output) = self.node.poll_effect() {
            outputs += 1;
            assert!(outputs <= OUTPUTS_MAX, "the node emits outputs without end");
            if let Effect::Persist(write) = output {
                self.disk.apply(write);
            }
        }
    }

    fn wake(&mut self) {
        for _ in 0..WAKES {
            let Some(due) = self.node.poll_timeout() else { return };
            self.now = self.now.max(due);
            self.node.handle_timeout(self.now);
            self.drain();
        }
    }
}

/// Returns the first frame that a joining node sends.
fn hello(now: Instant) -> Vec<u8> {
    let mut node = Node::new(config(2, 1), Vec::new(), now).expect("nothing on disk");
    node.with_db(now, |db| db.join(&[addr(1)], now));
    let mut hello = None;
    while let Some(output) = node.poll_effect() {
        if let Effect::OpenStream { stream, .. } = output {
            node.handle_stream(StreamInput::Connected { stream }, now);
        } else if let Effect::StreamFrame { bytes, .. } = output {
            hello = Some(bytes);
        }
    }
    hello.expect("a joining node sends a hello")
}

/// Flag in a frame's two-byte length prefix: time advances after the frame.
const PASSES: u16 = 0x8000;
/// Flag in the length prefix: the frame is the first of a new stream.
const FIRST: u16 = 0x4000;

/// Delivers the input to a node as frames from a cluster member. The node must keep running, and
/// must be able to restart from its stored state.
pub fn member(bytes: &[u8]) {
    let now = Instant::now();
    let mut listener = Listener::new(now);
    listener.receive(StreamInput::Accepted { stream: STREAM, from: addr(2) });
    let hello = hello(now);
    listener.receive(StreamInput::Frame { stream: STREAM, bytes: hello.clone() });
    assert_eq!(listener.node.db().members().count(), 2, "the other is a member now");
    let version = hello[0];
    let (mut rest, mut opened) = (bytes, 1);
    while let Some((head, after)) = rest.split_first_chunk() {
        let head = u16::from_be_bytes(*head);
        let length = usize::from(head & !(PASSES | FIRST));
        let (message, after) = after.split_at(length.min(after.len()));
        let bytes = [&[version], message].concat();
        let mut stream = STREAM;
        if head & FIRST != 0 {
            opened += 1;
            stream = StreamId::accepted(opened);
            listener.receive(StreamInput::Accepted { stream, from: addr(3) });
        }
        listener.receive(StreamInput::Frame { stream, bytes });
        if head & PASSES != 0 {
            listener.wake();
        }
        rest = after;
    }
    listener.wake();
    let (records, now) = (listener.disk.records(), listener.now);
    if let Err(error) = Node::new(config(1, 2), records, now) {
        panic!("the node cannot load its own state: {error}");
    }
}
