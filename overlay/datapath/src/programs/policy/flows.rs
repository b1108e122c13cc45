//! The policy filter's table of established connections.

use crate::bpf::Maps;
use crate::bpf::capacity::{Content, Resizable};
use crate::bpf::map::{Address, MacAddress, Map, Port, c_struct};
use crate::kernel::error::NetlinkError;
use crate::programs::connection_table::{BOTH_FINS, Connection, ConnectionTable, Entries, User};

c_struct! {
    pub(super) struct FlowKey {
        network: u16,
        protocol: u16,
        ports: [Port; 2],
        addresses: [Address; 2],
    }

    struct Circumstances {
        to: MacAddress,
        from: MacAddress,
        port: u32,
        generation: u32,
        epoch: u32,
    }

    struct Flow {
        passed: [Circumstances; 2],
        seen_ns: u64,
        owners: [MacAddress; 2],
        client: u8,
        verdict: u8,
        is_midstream: u8,
        state: u8,
    }
}

const SEEN: usize = std::mem::offset_of!(Flow, seen_ns);
pub(super) const TABLES: &[Resizable] = &[
    Resizable::new::<FlowKey, Flow>("established_v1", Content::Connections, 131_072),
    Resizable::new::<FlowKey, Flow>("tcp_flows_v1", Content::Handshakes(SEEN), 65_536),
    Resizable::new::<FlowKey, Flow>("other_flows_v1", Content::Datagrams(SEEN), 32_768),
];

#[derive(Debug)]
pub(super) struct Established(Map<FlowKey, Flow>);

pub(super) fn open(maps: &mut Maps) -> Result<ConnectionTable<Established>, NetlinkError> {
    ConnectionTable::open(Established(maps.take("established_v1")?), maps)
}

impl Entries for Established {
    type Key = FlowKey;
    type Summary = ();

    fn capacity(&self) -> usize {
        self.0.capacity()
    }

    fn connections(&mut self) -> Vec<Connection<FlowKey>> {
        let connection = |(key, flow): (FlowKey, Flow)| {
            // The same choice as `user_of` in `policy.c`.
            let client = usize::from(flow.client != 0);
            let user = if flow.owners[client].get().is_some() { client } else { 1 - client };
            Connection {
                key,
                user: User { network: key.network, address: key.addresses[user].into() },
                peer: key.addresses[1 - user].into(),
                seen_ns: flow.seen_ns,
                is_half_closed: flow.state & BOTH_FINS != 0,
            }
        };
        self.0.entries().map(connection).collect()
    }

    fn remove(&mut self, key: &FlowKey) -> Result<bool, NetlinkError> {
        self.0.remove(key)
    }
}
