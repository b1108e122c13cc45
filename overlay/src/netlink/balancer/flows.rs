//! Reads the load balancer's flow tables, and frees room in the table of TCP connections.

use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};

use aya::Ebpf;
use aya::maps::{Array, HashMap, MapData};

use super::program::{ServiceKey, decode_address, encode_address, field};
use crate::netlink::bpf::{self, joined};
use crate::netlink::error::NetlinkError;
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

    /// Deletes the connections of networks that are not in `networks`. A connection that ends
    /// without a FIN or reset stays in the table, so if the table is three quarters full, the
    /// connections that have been idle for longest are deleted until it is half full.
    pub(super) fn sweep(&mut self, networks: &BTreeSet<u16>) -> Result<Sweep, NetlinkError> {
        let mut sweep = Sweep::default();
        let mut connections = Vec::new();
        // The iteration restarts if its current entry is deleted, so it needs a bound.
        let entries: Vec<_> = self.established.iter().take(2 * ENTRIES_MAX).flatten().collect();
        for (key, flow) in entries {
            let network = u16::from_ne_bytes(field(&key, 36));
            if !networks.contains(&network) {
                bpf::tolerate_absence(self.established.remove(&key))?;
            } else if !is_reply(&flow) {
                sweep.in_use.insert((network, decode_address(field(&key, 16))));
                connections.push((seen_ns(&flow), key, reply_key(&flow)));
            }
        }
        connections.sort_unstable();
        connections.dedup_by_key(|(_, key, _)| *key);
        if connections.len() * 2 < ENTRIES_MAX / 4 * 3 {
            return Ok(sweep);
        }
        for (_, key, reply) in &connections[..connections.len() - ENTRIES_MAX / 4] {
            bpf::tolerate_absence(self.established.remove(key))?;
            bpf::tolerate_absence(self.established.remove(reply))?;
            sweep.evicted += 1;
        }
        Ok(sweep)
    }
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
