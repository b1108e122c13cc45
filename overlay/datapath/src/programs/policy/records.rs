//! Reads what the policy filter has counted: new flows, and denials.

use std::collections::BTreeMap;
use std::net::IpAddr;

use aya::Ebpf;
use aya::maps::{Array, HashMap, MapData};
use weft_api::{Mac, NetworkId};
use weft_policy::{Port, Protocol, Verdict};

use crate::bpf::{self, decode_address, failed, field};
use crate::kernel::error::NetlinkError;

/// The size of `records_v1`.
const RECORDS_MAX: usize = 16_384;

/// One end of a flow.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub struct FlowEnd {
    /// The address in the packets.
    pub address: IpAddr,
    /// The MAC address of the container, or a multicast address. `None` for other ends.
    pub owner: Option<Mac>,
}

/// The new flows from one client to one port of a server.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub struct FlowRecord {
    /// The network.
    pub network: NetworkId,
    /// The client.
    pub from: FlowEnd,
    /// The server.
    pub to: FlowEnd,
    /// The server's port.
    pub port: Port,
    /// The verdict.
    pub verdict: Verdict,
    /// The number of flows. Each retry of a denied flow counts.
    pub count: u64,
}

/// What a network's policies have denied on this host.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Denials {
    /// Dropped packets.
    pub dropped: u64,
    /// Flows that a policy in audit mode would deny.
    pub audited: u64,
}

pub(super) struct Records {
    /// The keys are `struct record_key` in `maps.h`.
    flows: HashMap<MapData, [u8; 52], u64>,
    denials: Array<MapData, [u64; 2]>,
}

impl Records {
    pub(super) fn take(loaded: &mut Ebpf) -> Result<Self, NetlinkError> {
        Ok(Self {
            flows: bpf::take(loaded, "records_v1")?,
            denials: bpf::take(loaded, "denials_v1")?,
        })
    }

    pub(super) fn drain(&mut self, networks: &BTreeMap<u16, NetworkId>) -> Vec<FlowRecord> {
        let keys: Vec<_> = self.flows.keys().take(RECORDS_MAX).flatten().collect();
        let records = keys.into_iter().filter_map(|key| {
            let count = self.flows.get(&key, 0).ok()?;
            self.flows.remove(&key).ok()?;
            let end = |index: usize| FlowEnd {
                address: decode_address(field(&key, 8 + 16 * index)),
                owner: Some(field(&key, 40 + 6 * index))
                    .filter(|it| *it != [0; 6])
                    .map(Mac::from_bytes),
            };
            let verdicts = [Verdict::Allowed, Verdict::WouldDeny, Verdict::Denied];
            Some(FlowRecord {
                network: *networks.get(&u16::from_ne_bytes(field(&key, 0)))?,
                from: end(0),
                to: end(1),
                port: Port {
                    protocol: Protocol(key[2]),
                    number: u16::from_be_bytes(field(&key, 4)),
                },
                verdict: *verdicts.get(usize::from(key[3]))?,
                count,
            })
        });
        records.collect()
    }

    pub(super) fn denials(&self, number: u16) -> Denials {
        let [dropped, audited] = self.denials.get(&number.into(), 0).unwrap_or_default();
        Denials { dropped, audited }
    }

    pub(super) fn reset(&mut self, number: u16) -> Result<(), NetlinkError> {
        let reset = self.denials.set(number.into(), [0; 2], 0);
        reset.map_err(|error| failed("reset the policy filter's counters", error))
    }
}
