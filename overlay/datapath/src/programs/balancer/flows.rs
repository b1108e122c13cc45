//! The load balancer's flow tables.

use std::net::{IpAddr, SocketAddr};

use weft_collections::SortedSet;
use weft_planner::publish::Protocol;

use super::keys::Target;
use crate::bpf::Maps;
use crate::bpf::capacity::{Content, Resizable};
use crate::bpf::map::{Address, MacAddress, Map, Port, c_struct};
use crate::kernel::error::NetlinkError;
use crate::programs::connection_table::{Connection, ConnectionTable, Entries, User};

/// `FIN_SEEN` in `maps.h`.
const FIN_SEEN: u8 = 1;

c_struct! {
    pub(super) struct Tuple {
        from: Address,
        to: Address,
        from_port: Port,
        to_port: Port,
        network: u16,
        protocol: u8,
        is_fragment: u8,
    }

    struct Flow {
        translated: Tuple,
        seen_ns: u64,
        sequence: u32,
        next_hop: MacAddress,
        delivery: u8,
        is_reply: u8,
        state: u8,
        retries: u8,
        slot: u16,
    }
}

const SEEN: usize = std::mem::offset_of!(Flow, seen_ns);
pub(super) const TABLES: &[Resizable] = &[
    Resizable::new::<Tuple, Flow>("established_v1", Content::Connections, 262_144),
    Resizable::new::<Tuple, Flow>("transient_v1", Content::Handshakes(SEEN), 32_768),
    Resizable::new::<Tuple, Flow>("datagrams_v1", Content::Datagrams(SEEN), 65_536),
    Resizable::new::<Tuple, u8>("direct_v1", Content::Cache, 32_768),
];

#[derive(Debug)]
pub(super) struct Flows {
    pub(super) connections: ConnectionTable<Established>,
    tables: [Map<Tuple, Flow>; 3],
}

impl Flows {
    pub(super) fn open(maps: &mut Maps) -> Result<Self, NetlinkError> {
        let tables =
            [maps.take("established_v1")?, maps.take("transient_v1")?, maps.take("datagrams_v1")?];
        let established = Established { map: tables[0].try_clone()?, in_use: SortedSet::new() };
        Ok(Self { connections: ConnectionTable::open(established, maps)?, tables })
    }

    /// The address to which a flow's destination is translated.
    pub(super) fn backend(
        &self,
        network: u16,
        protocol: Protocol,
        (from, to): (SocketAddr, SocketAddr),
    ) -> Option<IpAddr> {
        let key = Tuple {
            from: from.ip().into(),
            to: to.ip().into(),
            from_port: from.port().into(),
            to_port: to.port().into(),
            network,
            protocol: protocol as u8,
            is_fragment: 0,
        };
        Some(self.tables.iter().find_map(|table| table.get(&key))?.translated.to.into())
    }
}

/// `established_v1`, which has an entry for each direction of a connection.
#[derive(Debug)]
pub(super) struct Established {
    map: Map<Tuple, Flow>,
    in_use: SortedSet<Target>,
}

impl Entries for Established {
    type Key = Tuple;
    /// The targets of the open connections.
    type Summary = SortedSet<Target>;

    fn capacity(&self) -> usize {
        self.map.capacity() / 2
    }

    fn connections(&mut self) -> Vec<Connection<Tuple>> {
        let connection = |(key, flow): (Tuple, Flow)| {
            let (network, service) = (key.network, key.to.into());
            self.in_use.insert(Target { network, service, backend: flow.translated.to.into() });
            Connection {
                key,
                user: User { network, address: key.from.into() },
                peer: service,
                seen_ns: flow.seen_ns,
                is_half_closed: flow.state & FIN_SEEN != 0,
            }
        };
        self.map.entries().filter(|(_, flow)| flow.is_reply == 0).map(connection).collect()
    }

    fn remove(&mut self, key: &Tuple) -> Result<bool, NetlinkError> {
        let Some(Flow { translated, .. }) = self.map.get(key) else { return Ok(false) };
        let Tuple { from: to, to: from, from_port: to_port, to_port: from_port, .. } = translated;
        // The request goes last, because its next packet then adds both directions again.
        self.map.remove(&Tuple { from, to, from_port, to_port, ..translated })?;
        self.map.remove(key)
    }

    fn take_summary(&mut self) -> Self::Summary {
        std::mem::take(&mut self.in_use)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::bpf::capacity::Capacities;
    use crate::programs::balancer::SPEC;
    use crate::programs::connection_table::sweep::{Sweeper, Usage};

    fn ip(last: u8) -> IpAddr {
        [10, 0, 0, last].into()
    }

    fn tuple(from: (u8, u16), to: (u8, u16)) -> Tuple {
        let (from_port, to_port) = (from.1.into(), to.1.into());
        let (from, to) = (ip(from.0).into(), ip(to.0).into());
        Tuple { from, to, from_port, to_port, network: 1, ..Tuple::default() }
    }

    #[test]
    fn a_sweep_deletes_both_directions_of_only_a_removed_clients_connections_as_root() {
        let previous = (&SortedSet::new(), "unused".as_ref());
        let mut maps = Maps::create(&SPEC, previous, Capacities::default()).unwrap();
        let mut map: Map<Tuple, Flow> = maps.take("established_v1").unwrap();
        let (service, backend, kept, gone) = ((1, 80), (2, 80), (3, 40_000), (4, 40_000));
        for client in [kept, gone] {
            let request = (tuple(client, service), tuple(client, backend), 0);
            let reply = (tuple(backend, client), tuple(service, client), 1);
            for (key, translated, is_reply) in [request, reply] {
                map.insert(&key, &Flow { translated, is_reply, ..Flow::default() }).unwrap();
            }
        }
        let entries = Established { map, in_use: SortedSet::new() };
        let mut sweeper = Sweeper { entries, usage: Usage(maps.take("table_usage").unwrap()) };
        sweeper.sweep(&[User { network: 1, address: ip(gone.0) }].into()).unwrap();
        let left: SortedSet<_> = sweeper.entries.map.keys().collect();
        assert_eq!(left, [tuple(kept, service), tuple(backend, kept)].into());
    }
}
