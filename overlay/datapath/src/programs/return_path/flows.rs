//! The return path's table of established connections.

use crate::bpf::Maps;
use crate::bpf::capacity::{Content, Resizable};
use crate::bpf::map::{Address, MacAddress, Map, Port, c_struct};
use crate::kernel::error::NetlinkError;
use crate::programs::connection_table::{BOTH_FINS, Connection, ConnectionTable, Entries, User};

c_struct! {
    pub(super) struct FlowKey {
        container: Address,
        peer: Address,
        container_port: Port,
        peer_port: Port,
        protocol: u16,
        is_fragment: u16,
    }

    struct Flow { seen_ns: u64, host: MacAddress, state: u16 }
}

const SEEN: usize = std::mem::offset_of!(Flow, seen_ns);
pub(super) const TABLES: &[Resizable] = &[
    Resizable::new::<FlowKey, Flow>("established_v1", Content::Connections, 131_072),
    Resizable::new::<FlowKey, Flow>("connections_v1", Content::Handshakes(SEEN), 65_536),
    Resizable::new::<FlowKey, Flow>("transient_v1", Content::Datagrams(SEEN), 32_768),
];

#[derive(Debug)]
pub(super) struct Established {
    map: Map<FlowKey, Flow>,
}

pub(super) fn open(maps: &mut Maps) -> Result<ConnectionTable<Established>, NetlinkError> {
    ConnectionTable::open(Established { map: maps.take("established_v1")? }, maps)
}

impl Entries for Established {
    type Key = FlowKey;
    type Summary = ();

    fn capacity(&self) -> usize {
        self.map.capacity()
    }

    fn connections(&mut self) -> Vec<Connection<FlowKey>> {
        let connection = |(key, flow): (FlowKey, Flow)| Connection {
            key,
            user: User { network: 0, address: key.container.into() },
            peer: key.peer.into(),
            seen_ns: flow.seen_ns,
            is_half_closed: flow.state & u16::from(BOTH_FINS) != 0,
        };
        self.map.entries().map(connection).collect()
    }

    fn remove(&mut self, key: &FlowKey) -> Result<bool, NetlinkError> {
        self.map.remove(key)
    }
}
