//! The return path's table of established connections.

use crate::bpf::Maps;
use crate::bpf::capacity::{Content, Resizable};
use crate::bpf::map::{Address, MacAddress, Map, Port, c_struct};
use crate::kernel::error::NetlinkError;
use crate::programs::connection_table::{
    BOTH_ACKS, BOTH_FINS, Connection, ConnectionTable, Entries, User,
};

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
    /// `connections_v1`, until the first sweep.
    inherited: Option<Map<FlowKey, Flow>>,
}

pub(super) fn open(maps: &mut Maps) -> Result<ConnectionTable<Established>, NetlinkError> {
    let (map, inherited) = (maps.take("established_v1")?, Some(maps.take("connections_v1")?));
    ConnectionTable::open(Established { map, inherited }, maps)
}

impl Established {
    /// Release 0.3.0 kept open connections in `connections_v1`, where short flows now evict them.
    /// Their state has at most the bit of one FIN.
    fn adopt(&mut self, inherited: &Map<FlowKey, Flow>) -> Result<(), NetlinkError> {
        for (key, flow) in inherited.entries() {
            let is_open = flow.state & !u16::from(BOTH_FINS) == 0 && flow.state.count_ones() < 2;
            if is_open && self.map.get(&key).is_none() {
                self.map
                    .insert(&key, &Flow { state: flow.state | u16::from(BOTH_ACKS), ..flow })?;
            }
        }
        Ok(())
    }
}

impl Entries for Established {
    type Key = FlowKey;
    type Summary = ();

    fn capacity(&self) -> usize {
        self.map.capacity()
    }

    fn connections(&mut self) -> Vec<Connection<FlowKey>> {
        if let Some(Err(error)) = self.inherited.take().map(|inherited| self.adopt(&inherited)) {
            tracing::warn!(%error, "cannot protect the previous agent's idle connections");
        }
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
