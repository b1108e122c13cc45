//! Reads what the policy filter has counted: new flows, and denials.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::{Arc, Mutex, PoisonError};

use weft_api::{Mac, NetworkId};
use weft_policy::{Port, Protocol, Verdict};

use crate::bpf::Maps;
use crate::bpf::map::{self, Address, MacAddress, Map, c_struct};
use crate::kernel::error::NetlinkError;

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

c_struct! {
    /// The client comes first.
    struct RecordKey {
        network: u16,
        protocol: u8,
        verdict: u8,
        port: map::Port,
        padding: u16,
        addresses: [Address; 2],
        owners: [MacAddress; 2],
    }
    struct DenialCounters { dropped: u64, audited: u64 }
}

#[derive(Debug)]
pub(super) struct Records {
    flows: Arc<Mutex<Map<RecordKey, u64>>>,
    denials: Map<u32, DenialCounters>,
}

impl Records {
    pub(super) fn take(maps: &mut Maps) -> Result<Self, NetlinkError> {
        let flows = Arc::new(Mutex::new(maps.take("records_v1")?));
        Ok(Self { flows, denials: maps.take("denials_v1")? })
    }

    /// Returns a function that takes the records of these networks, and deletes all others.
    pub(super) fn reader(
        &self,
        networks: BTreeMap<u16, NetworkId>,
    ) -> impl FnOnce() -> Vec<FlowRecord> + use<> {
        let flows = self.flows.clone();
        move || drain(&mut flows.lock().unwrap_or_else(PoisonError::into_inner), &networks)
    }

    pub(super) fn denials(&self, number: u16) -> Denials {
        let counters = self.denials.get(&number.into()).unwrap_or_default();
        Denials { dropped: counters.dropped, audited: counters.audited }
    }

    pub(super) fn reset(&mut self, number: u16) -> Result<(), NetlinkError> {
        self.denials.insert(&number.into(), &DenialCounters::default())
    }
}

fn drain(flows: &mut Map<RecordKey, u64>, networks: &BTreeMap<u16, NetworkId>) -> Vec<FlowRecord> {
    let keys: Vec<_> = flows.keys().take(flows.capacity()).collect();
    let records = keys.into_iter().filter_map(|key| {
        let count = flows.get(&key)?;
        flows.remove(&key).ok()?;
        let end =
            |at: usize| FlowEnd { address: key.addresses[at].into(), owner: key.owners[at].get() };
        let verdicts = [Verdict::Allowed, Verdict::WouldDeny, Verdict::Denied];
        Some(FlowRecord {
            network: *networks.get(&key.network)?,
            from: end(0),
            to: end(1),
            port: Port { protocol: Protocol(key.protocol), number: key.port.get() },
            verdict: *verdicts.get(usize::from(key.verdict))?,
            count,
        })
    });
    records.collect()
}
