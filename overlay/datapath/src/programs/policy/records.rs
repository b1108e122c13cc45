//! Reads what the policy filter has counted: new flows, and denials.

use std::net::IpAddr;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use weft_api::{Mac, NetworkId};
use weft_collections::SortedMap;
use weft_policy::{Port, Protocol, Verdict};

use super::probes::Probes;
use crate::bpf::Maps;
use crate::bpf::capacity::{Content, Resizable};
use crate::bpf::map::{self, Address, MacAddress, Map, c_struct};
use crate::kernel::error::NetlinkError;

pub(super) const TABLES: &[Resizable] =
    &[Resizable::new::<RecordKey, u64>("records_v1", Content::Cache, 16_384)];

/// One end of a flow.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct FlowEnd {
    /// The address in the packets.
    pub address: IpAddr,
    /// The MAC address of the container, or a multicast address. `None` for other ends.
    pub owner: Option<Mac>,
}

/// The new flows from one client to one port of a server.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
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

impl FlowRecord {
    /// Describes flows that the host has opened on behalf of a container.
    pub const fn forwarded(
        network: NetworkId,
        (client, mac): (IpAddr, Mac),
        (server, port): (IpAddr, Port),
        verdict: Verdict,
        count: u64,
    ) -> Self {
        let from = FlowEnd { address: client, owner: Some(mac) };
        Self { network, from, to: FlowEnd { address: server, owner: None }, port, verdict, count }
    }
}

/// What a network's policies have denied on this host.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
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
        probe_port: map::Port,
        addresses: [Address; 2],
        owners: [MacAddress; 2],
    }
    struct DenialCounters { dropped: u64, audited: u64 }
}

#[derive(Debug)]
struct Flows {
    counts: Map<RecordKey, u64>,
    probes: Probes,
}

#[derive(Debug)]
pub(super) struct Records {
    flows: Arc<Mutex<Flows>>,
    denials: Map<u32, DenialCounters>,
}

impl Records {
    pub(super) fn take(maps: &mut Maps) -> Result<Self, NetlinkError> {
        let probes = Probes::new(maps.take("probe_ports")?);
        let flows = Arc::new(Mutex::new(Flows { counts: maps.take("records_v1")?, probes }));
        Ok(Self { flows, denials: maps.take("denials_v1")? })
    }

    pub(super) fn reader(&self, networks: SortedMap<u16, NetworkId>) -> FlowReader {
        FlowReader { flows: self.flows.clone(), networks }
    }

    pub(super) fn denials(&self, number: u16) -> Denials {
        let counters = self.denials.get(&number.into()).unwrap_or_default();
        Denials { dropped: counters.dropped, audited: counters.audited }
    }

    pub(super) fn reset(&mut self, number: u16) -> Result<(), NetlinkError> {
        self.denials.insert(&number.into(), &DenialCounters::default())
    }
}

/// Reads the flow records. Its methods walk a map or wait for a walk, so they block.
#[derive(Debug)]
pub struct FlowReader {
    flows: Arc<Mutex<Flows>>,
    networks: SortedMap<u16, NetworkId>,
}

impl FlowReader {
    /// Takes the records of real traffic in the known networks, and deletes all others.
    pub(crate) fn drain(&self) -> Vec<FlowRecord> {
        let Flows { counts, probes } = &mut *self.lock();
        let keys: Vec<_> = counts.keys().take(counts.capacity()).collect();
        let records = keys.into_iter().filter_map(|key| {
            let count = counts.get(&key)?;
            counts.remove(&key).ok()?;
            let mut record = self.decode(&key, count)?;
            (!probes.claim(key.probe_port.get(), &mut record)).then_some(record)
        });
        let records = records.collect();
        probes.expire();
        records
    }

    /// Sets aside the records that have one of these source ports and that `recognises` accepts.
    ///
    /// # Errors
    /// Too many traces are running.
    pub fn expect_probes(
        &self,
        id: u64,
        ports: &[u16],
        recognises: impl Fn(&FlowRecord) -> bool + Send + 'static,
    ) -> Result<(), NetlinkError> {
        self.lock().probes.add(id, ports, Box::new(recognises))
    }

    /// Also sets aside one flow from any source port, which is then returned with port 0.
    pub fn expect_relayed(
        &self,
        id: u64,
        recognises: impl Fn(&FlowRecord) -> bool + Send + 'static,
    ) {
        self.lock().probes.add_relayed(id, Box::new(recognises));
    }

    /// Ends [`Self::expect_probes`], and returns the probes' records with their source ports.
    pub fn take_probes(&self, id: u64) -> Vec<(u16, FlowRecord)> {
        let Flows { counts, probes } = &mut *self.lock();
        for (key, count) in counts.entries().collect::<SortedMap<_, _>>() {
            let Some(mut record) = self.decode(&key, count) else { continue };
            if probes.claim(key.probe_port.get(), &mut record) {
                drop(counts.remove(&key));
            } else if record.count != count {
                drop(counts.insert(&key, &record.count));
            }
        }
        probes.remove(id)
    }

    fn lock(&self) -> MutexGuard<'_, Flows> {
        self.flows.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn decode(&self, key: &RecordKey, count: u64) -> Option<FlowRecord> {
        let end =
            |at: usize| FlowEnd { address: key.addresses[at].into(), owner: key.owners[at].get() };
        let verdicts = [Verdict::Allowed, Verdict::WouldDeny, Verdict::Denied];
        Some(FlowRecord {
            network: *self.networks.get(&key.network)?,
            from: end(0),
            to: end(1),
            port: Port { protocol: Protocol(key.protocol), number: key.port.get() },
            verdict: *verdicts.get(usize::from(key.verdict))?,
            count,
        })
    }
}
