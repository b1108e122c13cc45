//! Converts log changes into events for drivers and watches.

use weft_api::{NetworkId, NodeId};

use super::output::Output;
use super::{ATTACHMENTS, Sync};
use crate::table::record::EntryKey;
use crate::table::replica::{Effect, Winner};
use crate::table::{Cause, Change, TableEvent};

impl Sync {
    /// Emits the driver events and watch events for these changes of keys, in order.
    pub(crate) fn emit_events(&mut self, network: NetworkId, effects: &[Effect]) {
        if network == ATTACHMENTS {
            return;
        }
        for effect in effects {
            let Effect { at, before, after, .. } = effect;
            let cause = effect.cause();
            if let Some(event) = event(network, at, before.as_ref(), after.as_ref(), cause) {
                self.outputs.push_back(Output::Table(event));
            }
            let shown = |counted: &Option<Winner>| {
                counted.clone().filter(|counted| !self.peers.is_hidden(counted.owner))
            };
            let (seen, sees) = (shown(before), shown(after));
            let cause = match (&seen, &sees, after) {
                (Some(_), None, Some(_)) => Cause::Hidden,
                _ => cause,
            };
            if let Some(event) = event(network, at, seen.as_ref(), sees.as_ref(), cause) {
                self.notify_watches(event);
            }
        }
    }

    /// Hides a failed node's entries from reads. Other nodes' older records for the same keys do
    /// not become visible instead (rule 5 in `sync.rs`).
    pub(crate) fn hide(&mut self, owner: NodeId) {
        if let Some(peer) = self.peers.get_mut(owner) {
            peer.hidden = true;
        }
        self.peers.hide_never(owner);
        self.emit_all(owner, Cause::Hidden);
    }

    /// Makes a failed node's entries visible again as soon as the node returns (rule 6 in
    /// `sync.rs`).
    pub(crate) fn unhide(&mut self, owner: NodeId) {
        self.peers.hide_never(owner);
        let peer = self.peers.get_mut(owner);
        let was_hidden = peer.is_some_and(|peer| std::mem::replace(&mut peer.hidden, false));
        if was_hidden {
            self.emit_all(owner, Cause::Returned);
        }
    }

    fn emit_all(&mut self, owner: NodeId, cause: Cause) {
        let mut events = Vec::new();
        for (network, replica) in &self.replicas {
            if *network == ATTACHMENTS {
                continue;
            }
            for (at, _) in replica.log(owner).into_iter().flat_map(|log| log.iter()) {
                let counted = replica.counted(at).filter(|counted| counted.owner == owner);
                let (before, after) =
                    if cause == Cause::Returned { (None, counted) } else { (counted, None) };
                events.extend(event(*network, at, before.as_ref(), after.as_ref(), cause));
            }
        }
        for event in events {
            self.outputs.push_back(Output::Table(event.clone()));
            self.notify_watches(event);
        }
    }

    fn notify_watches(&mut self, event: TableEvent) {
        let matching = self.watches.matching(event.network, &event.table, &event.key);
        let outputs = matching.map(|id| Output::Watch { id, event: event.clone() });
        self.outputs.extend(outputs);
    }
}

impl Effect {
    fn cause(&self) -> Cause {
        match (self.cause, &self.before, &self.after) {
            (Cause::Written, Some(before), Some(after)) if before.owner != after.owner => {
                Cause::Superseded
            }
            (cause, _, _) => cause,
        }
    }
}

fn event(
    network: NetworkId,
    at: &EntryKey,
    before: Option<&Winner>,
    after: Option<&Winner>,
    cause: Cause,
) -> Option<TableEvent> {
    let (change, counted) = match (before, after) {
        (None, None) => return None,
        (None, Some(after)) => (Change::Create, after),
        (Some(before), None) => (Change::Delete, before),
        (Some(before), Some(after)) => {
            if (before.owner, before.seq) == (after.owner, after.seq) {
                return None;
            }
            (Change::Update, after)
        }
    };
    Some(TableEvent {
        network,
        table: at.table.clone(),
        key: at.key.clone(),
        change,
        cause,
        owner: counted.owner,
        value: counted.value.clone(),
        prev: before.map(|before| before.value.clone()),
    })
}
