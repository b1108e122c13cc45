//! Restores the cluster-wide records, this node's logs and all nodes' attachments from disk.

use std::time::Instant;

use weft_api::{NetworkId, NodeId, Space};
use weft_collections::SortedMap;

use super::Sync;
use super::output::{Output, RestoreError};
use super::record_exchange::member_gone;
use crate::records::RecordKind;
use crate::table::Cause;
use crate::table::durable::{Coverage, Line, read};
use crate::table::log::Log;
use crate::table::record::Record;
use crate::table::replica::{Effect, Replica};

type Restored = SortedMap<(NetworkId, NodeId), (Coverage, Vec<Record>)>;

impl Sync {
    pub(crate) fn restore(
        &mut self,
        lines: &[(Space, Vec<u8>, Vec<u8>)],
        now: Instant,
    ) -> Result<(), RestoreError> {
        let mut logs = Restored::new();
        for (space, key, value) in lines {
            match space {
                Space::Records => self
                    .records
                    .restore(key, value)
                    .ok_or_else(|| RestoreError::Record(hex(key)))?,
                Space::Logs => match read(key, value) {
                    Some(Line::Record(network, owner, record)) => {
                        logs.entry((network, owner)).or_default().1.push(record);
                    }
                    Some(Line::Coverage(network, owner, coverage)) => {
                        logs.entry((network, owner)).or_default().0 = coverage;
                    }
                    None => return Err(RestoreError::Log(hex(key))),
                },
                Space::Node
                | Space::Controller
                | Space::Members
                | Space::Proposals
                | Space::Ipam
                | Space::Keys => {}
            }
        }
        let left_over = self.records.drop_left_over(&self.limits);
        self.outputs.extend(left_over.into_iter().map(Output::Persist));
        for kind in [RecordKind::LEFT, RecordKind::FORGOTTEN] {
            let gone = self.records.of_kind(kind).filter_map(|(key, _)| member_gone(kind, key));
            for node in gone.filter(|node| *node != self.node) {
                self.peers.remove(node);
            }
        }
        for ((network, owner), (coverage, records)) in logs {
            if !self.peers.is_gone(owner) {
                self.restore_log(network, owner, coverage, records, now);
            }
        }
        Ok(())
    }

    fn restore_log(
        &mut self,
        network: NetworkId,
        owner: NodeId,
        coverage: Coverage,
        records: Vec<Record>,
        now: Instant,
    ) {
        let own = owner == self.node;
        let mut log = Log::restore(coverage.extent, coverage.floor);
        let stamps = records.iter().map(|record| record.stamp);
        self.lamport = stamps.fold(self.lamport.max(coverage.lamport), u64::max);
        // This node's own log has no gaps, so all sequence numbers up to that of its newest record
        // count as received.
        let newest = records.iter().map(|record| record.seq).max().unwrap_or(0);
        if own && newest > log.extent().head {
            log.cover(1, newest);
        }
        let keys: Vec<_> = records.iter().map(|record| record.at.clone()).collect();
        records.into_iter().for_each(|record| log.hold(record, now));
        if !own {
            self.peers.add(owner);
        }
        self.replicas.entry(network).or_insert_with(|| Replica::new(network)).restore(owner, log);
        let effects: Vec<Effect> = keys
            .into_iter()
            .map(|at| Effect { by: owner, at, before: None, after: None, cause: Cause::Written })
            .collect();
        self.note_attachments(network, &effects);
    }
}

fn hex(bytes: &[u8]) -> String {
    bytes.iter().map(|byte| format!("{byte:02x}")).collect()
}
