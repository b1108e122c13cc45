//! Separates the flow records of a trace's probes from those of real traffic (ADR 40).
//!
//! The filter tags each record whose source port a running trace uses. A tagged record goes to that
//! trace only if the trace also recognises its addresses. Otherwise it counts as real traffic.

use std::fmt;
use std::time::{Duration, Instant};

use weft_collections::SortedMap;

use super::FlowRecord;
use crate::bpf::map::{Map, Port};
use crate::kernel::error::NetlinkError;

/// How long probes are expected if their trace never ends, as when its node fails.
const LIFETIME: Duration = Duration::from_secs(15);

pub(super) type Recogniser = Box<dyn Fn(&FlowRecord) -> bool + Send>;

struct Expected {
    ports: Vec<u16>,
    recognises: Recogniser,
    /// Recognises the one flow that a proxy opens for a probe, from an unknown port.
    relayed: Option<Recogniser>,
    since: Instant,
    /// The records so far, each with its source port.
    records: Vec<(u16, FlowRecord)>,
}

/// The probes of the running traces, by trace id.
pub(super) struct Probes {
    ports: Map<Port, u8>,
    traces: SortedMap<u64, Expected>,
}

impl Probes {
    pub(super) const fn new(ports: Map<Port, u8>) -> Self {
        Self { ports, traces: SortedMap::new() }
    }

    pub(super) fn add(
        &mut self,
        id: u64,
        ports: &[u16],
        recognises: Recogniser,
    ) -> Result<(), NetlinkError> {
        self.remove(id);
        let (since, records) = (Instant::now(), Vec::new());
        self.traces.insert(
            id,
            Expected { ports: ports.to_vec(), recognises, relayed: None, since, records },
        );
        ports.iter().try_for_each(|port| self.ports.insert(&Port::new(*port), &1))
    }

    pub(super) fn add_relayed(&mut self, id: u64, recognises: Recogniser) {
        if let Some(trace) = self.traces.get_mut(&id) {
            trace.relayed = Some(recognises);
        }
    }

    /// Passes a record to the trace whose probe it is. Returns false if real flows remain in it.
    pub(super) fn claim(&mut self, port: u16, record: &mut FlowRecord) -> bool {
        let mut all = self.traces.values_mut();
        if port == 0 {
            let Some(trace) = all.find(|one| one.relayed.as_ref().is_some_and(|is| is(record)))
            else {
                return false;
            };
            trace.relayed = None;
            trace.records.push((port, *record));
            record.count = record.count.saturating_sub(1);
            return record.count == 0;
        }
        let found = all.find(|one| one.ports.contains(&port) && (one.recognises)(record));
        found.map(|trace| trace.records.push((port, *record))).is_some()
    }

    pub(super) fn remove(&mut self, id: u64) -> Vec<(u16, FlowRecord)> {
        let Some(Expected { ports, records, .. }) = self.traces.remove(&id) else {
            return Vec::new();
        };
        for port in ports {
            if !self.traces.values().any(|other| other.ports.contains(&port)) {
                // A leftover port hides nothing, because no trace claims its records.
                drop(self.ports.remove(&Port::new(port)));
            }
        }
        records
    }

    pub(super) fn expire(&mut self) {
        let old = self.traces.iter().filter(|(_, one)| one.since.elapsed() > LIFETIME);
        for id in old.map(|(id, _)| *id).collect::<Vec<_>>() {
            self.remove(id);
        }
    }
}

impl fmt::Debug for Probes {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_set().entries(self.traces.keys()).finish()
    }
}
