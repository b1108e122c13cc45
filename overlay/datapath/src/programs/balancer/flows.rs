//! Reads the load balancer's flow tables, and frees room in the table of TCP connections.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};

use weft_planner::publish::Protocol;

use super::maps::ServiceKey;
use crate::bpf::Maps;
use crate::bpf::map::{Address, MacAddress, Map, Port, c_struct};
use crate::kernel::error::NetlinkError;

/// The size of `established_v1`. A connection has two entries.
const ENTRIES_MAX: usize = 262_144;

c_struct! {
    struct Tuple {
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
        padding: [u8; 3],
    }
}
type Table = Map<Tuple, Flow>;

#[derive(Debug)]
pub(super) struct Flows {
    established: Table,
    transient: Table,
    datagrams: Table,
    overflows: Map<u32, u64>,
}

/// The result of a sweep of the TCP connections.
#[derive(Debug, Default)]
pub(super) struct Sweep {
    /// The addresses to which connections are open.
    pub(super) in_use: BTreeSet<ServiceKey>,
    /// The number of connections that were deleted to make room.
    pub(super) evicted: u64,
}

impl Flows {
    pub(super) fn take(maps: &mut Maps) -> Result<Self, NetlinkError> {
        Ok(Self {
            established: maps.take("established_v1")?,
            transient: maps.take("transient_v1")?,
            datagrams: maps.take("datagrams_v1")?,
            overflows: maps.take("overflows")?,
        })
    }

    /// The number of packets whose connection found the table full.
    pub(super) fn overflows(&self) -> u64 {
        self.overflows.get(&0).unwrap_or_default()
    }

    /// The address to which a flow's destination is translated.
    pub(super) fn backend(
        &self,
        network: u16,
        protocol: Protocol,
        (from, to): (SocketAddr, SocketAddr),
    ) -> Option<IpAddr> {
        let key = tuple_of(network, protocol, (from, to));
        let tables = [&self.established, &self.transient, &self.datagrams];
        let flow = tables.into_iter().find_map(|table| table.get(&key))?;
        Some(flow.translated.to.into())
    }

    /// Deletes the connections whose client is gone, which `is_vacant` checks by network number and
    /// address. Other connections can end without a FIN or reset too, so if the table is three
    /// quarters full, the least valuable are deleted until it is half full.
    pub(super) fn sweep(
        &mut self,
        is_vacant: impl Fn(u16, IpAddr) -> bool,
    ) -> Result<Sweep, NetlinkError> {
        let mut sweep = Sweep::default();
        // The iteration restarts if its current entry is deleted, so it needs a bound.
        let entries = self.established.entries();
        let requests: BTreeMap<Tuple, Flow> =
            entries.filter(|(_, flow)| flow.is_reply == 0).collect();
        let mut connections = Vec::new();
        for (key, flow) in &requests {
            let number = key.network;
            let [client, service, backend] =
                [key.from, key.to, flow.translated.to].map(IpAddr::from);
            if is_vacant(number, client) {
                self.remove(key, flow)?;
                continue;
            }
            sweep.in_use.insert((number, service));
            let seems_open = !is_vacant(number, backend) && !has_seen_fin(flow);
            connections.push((seems_open, flow.seen_ns, key, flow));
        }
        if connections.len() * 2 < ENTRIES_MAX / 4 * 3 {
            return Ok(sweep);
        }
        connections.sort_unstable();
        for (_, _, key, flow) in &connections[..connections.len() - ENTRIES_MAX / 4] {
            self.remove(key, flow)?;
            sweep.evicted += 1;
        }
        Ok(sweep)
    }

    fn remove(&mut self, key: &Tuple, flow: &Flow) -> Result<(), NetlinkError> {
        self.established.remove(key)?;
        self.established.remove(&reply_key(flow)).map(drop)
    }
}

fn has_seen_fin(flow: &Flow) -> bool {
    flow.state & 1 != 0
}

fn tuple_of(network: u16, protocol: Protocol, (from, to): (SocketAddr, SocketAddr)) -> Tuple {
    Tuple {
        from: from.ip().into(),
        to: to.ip().into(),
        from_port: from.port().into(),
        to_port: to.port().into(),
        network,
        protocol: protocol as u8,
        is_fragment: 0,
    }
}

/// The key of the other direction, which is the inverse of the translated tuple.
fn reply_key(flow: &Flow) -> Tuple {
    let it = flow.translated;
    Tuple { from: it.to, to: it.from, from_port: it.to_port, to_port: it.from_port, ..it }
}

#[cfg(test)]
mod tests {
    use std::net::Ipv4Addr;

    use super::*;
    use crate::programs::balancer::SPEC;

    const SERVICE: IpAddr = IpAddr::V4(Ipv4Addr::new(10, 0, 0, 1));
    const BACKEND: IpAddr = IpAddr::V4(Ipv4Addr::new(10, 0, 0, 2));
    const GONE: IpAddr = IpAddr::V4(Ipv4Addr::new(10, 0, 0, 3));

    fn client(number: u32) -> IpAddr {
        Ipv4Addr::from_bits(0x0a10_0000 + number).into()
    }

    fn tuple(from: (IpAddr, u16), to: (IpAddr, u16)) -> Tuple {
        tuple_of(1, Protocol::Tcp, (from.into(), to.into()))
    }

    /// Stores both directions of a connection to the service, as `balancer.c` does.
    fn connect(flows: &mut Flows, (client, backend): (IpAddr, IpAddr), seen_ns: u64, state: u8) {
        let (client, service, backend) = ((client, 40_000), (SERVICE, 80), (backend, 80));
        let request = (tuple(client, service), tuple(client, backend), 0);
        let reply = (tuple(backend, client), tuple(service, client), 1);
        for (key, translated, is_reply) in [request, reply] {
            let flow = Flow { translated, seen_ns, is_reply, state, ..Flow::default() };
            flows.established.insert(&key, &flow).unwrap();
        }
    }

    fn is_kept(flows: &Flows, client: IpAddr) -> bool {
        flows.backend(1, Protocol::Tcp, ((client, 40_000).into(), (SERVICE, 80).into())).is_some()
    }

    #[test]
    fn sweep_keeps_idle_connections_until_the_table_is_nearly_full_as_root() {
        let scratch = tempfile::tempdir().unwrap();
        let mut flows =
            Flows::take(&mut Maps::create(&SPEC, (&BTreeSet::new(), scratch.path())).unwrap())
                .unwrap();
        let is_vacant = |_, address| address == GONE;
        let limit = 98_304;
        for number in 3..limit {
            connect(&mut flows, (client(number), BACKEND), number.into(), 0);
        }
        connect(&mut flows, (client(0), BACKEND), u64::MAX, 1);
        connect(&mut flows, (client(1), GONE), u64::MAX, 0);
        connect(&mut flows, (GONE, BACKEND), u64::MAX, 0);
        let sweep = flows.sweep(is_vacant).unwrap();
        assert_eq!((sweep.evicted, sweep.in_use), (0, [(1, SERVICE)].into()));
        assert!(!is_kept(&flows, GONE) && [0, 1, 3].iter().all(|n| is_kept(&flows, client(*n))));

        // Half-closed connections and those to deleted backends go first, and then the oldest.
        connect(&mut flows, (client(2), BACKEND), 2, 0);
        assert_eq!(flows.sweep(is_vacant).unwrap().evicted, 32_768);
        assert!((0..limit).all(|number| is_kept(&flows, client(number)) == (number >= 32_768)));
        assert_eq!(flows.established.keys().count(), 2 * 65_536, "no reply entry is left behind");
    }
}
