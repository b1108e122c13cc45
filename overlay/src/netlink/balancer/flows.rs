//! Reads the load balancer's flow tables, and frees room in the table of TCP connections.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};

use aya::Ebpf;
use aya::maps::{Array, HashMap, MapData};

use super::program::ServiceKey;
use crate::netlink::bpf::{self, decode_address, encode_address, field, joined};
use crate::netlink::error::NetlinkError;
use crate::network::Network;
use crate::publish::Protocol;

/// The size of `established_v1`. A connection has two entries.
const ENTRIES_MAX: usize = 262_144;

/// `struct tuple` in `maps.h`.
type Tuple = [u8; 40];
/// `struct flow` in `maps.h`.
type Flow = [u8; 64];
type Table = HashMap<MapData, Tuple, Flow>;

pub(super) struct Flows {
    established: Table,
    transient: Table,
    datagrams: Table,
    overflows: Array<MapData, u64>,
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
    pub(super) fn take(loaded: &mut Ebpf) -> Result<Self, NetlinkError> {
        Ok(Self {
            established: bpf::take(loaded, "established_v1")?,
            transient: bpf::take(loaded, "transient_v1")?,
            datagrams: bpf::take(loaded, "datagrams_v1")?,
            overflows: bpf::take(loaded, "overflows")?,
        })
    }

    /// The number of packets whose connection found the table full.
    pub(super) fn overflows(&self) -> u64 {
        self.overflows.get(&0, 0).unwrap_or_default()
    }

    /// The address to which a flow's destination is translated.
    pub(super) fn backend(
        &self,
        network: u16,
        protocol: Protocol,
        (from, to): (SocketAddr, SocketAddr),
    ) -> Option<IpAddr> {
        let key: Tuple = joined(&[
            &encode_address(from.ip()),
            &encode_address(to.ip()),
            &from.port().to_be_bytes(),
            &to.port().to_be_bytes(),
            &network.to_ne_bytes(),
            &[protocol as u8, 0],
        ]);
        let tables = [&self.established, &self.transient, &self.datagrams];
        let flow = tables.into_iter().find_map(|table| table.get(&key, 0).ok())?;
        Some(decode_address(field(&flow, 16)))
    }

    /// Deletes the connections whose network or client is gone. `networks` are by number. Other
    /// connections can end without a FIN or reset too, so if the table is three quarters full, the
    /// least valuable are deleted until it is half full.
    pub(super) fn sweep(
        &mut self,
        networks: &BTreeMap<u16, &Network>,
    ) -> Result<Sweep, NetlinkError> {
        let mut sweep = Sweep::default();
        // The iteration restarts if its current entry is deleted, so it needs a bound.
        let entries = self.established.iter().take(2 * ENTRIES_MAX).flatten();
        let requests: BTreeMap<Tuple, Flow> = entries.filter(|(_, flow)| !is_reply(flow)).collect();
        let mut connections = Vec::new();
        for (key, flow) in &requests {
            let number = u16::from_ne_bytes(field(key, 36));
            let [client, service, backend] =
                [field(key, 0), field(key, 16), field(flow, 16)].map(decode_address);
            let Some(network) = networks.get(&number).filter(|one| !one.is_vacant(client)) else {
                self.remove(key, flow)?;
                continue;
            };
            sweep.in_use.insert((number, service));
            let seems_open = !network.is_vacant(backend) && !has_seen_fin(flow);
            connections.push((seems_open, seen_ns(flow), key, flow));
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
        bpf::tolerate_absence(self.established.remove(key))?;
        bpf::tolerate_absence(self.established.remove(&reply_key(flow)))
    }
}

fn has_seen_fin(flow: &Flow) -> bool {
    flow[60] & 1 != 0
}

fn seen_ns(flow: &Flow) -> u64 {
    u64::from_ne_bytes(field(flow, 40))
}

fn is_reply(flow: &Flow) -> bool {
    flow[59] != 0
}

/// The key of the other direction, which is the inverse of the translated tuple.
fn reply_key(flow: &Flow) -> Tuple {
    joined(&[&flow[16..32], &flow[..16], &flow[34..36], &flow[32..34], &flow[36..40]])
}
