//! A change to a record, which a feature returns and the node stores.

use std::time::Instant;

use weft_networkdb::{NetworkDb, RecordError, RecordKind};

use super::table;

/// Writes that are stored in order, and committed together.
pub type Writes = Vec<RecordWrite>;

/// A new state of one cluster-wide record.
#[derive(Debug, Clone, PartialEq, Eq)]
#[must_use = "pass it to `Node::write`"]
pub struct RecordWrite {
    kind: RecordKind,
    subject: Vec<u8>,
    content: Content,
    is_limited: bool,
    is_pushed: bool,
    is_removed_if_refused: bool,
    /// The name of the limit that has made the writer omit a part of the value.
    pub(crate) exceeded_limit: Option<&'static str>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
enum Content {
    /// A table's value as JSON. Without a version, it supersedes all versions that the node knows
    /// when it stores the write.
    Value { json: Option<String>, version: Option<u64> },
    /// The whole encoded record.
    State(Vec<u8>),
}

impl RecordWrite {
    const fn new(kind: RecordKind, subject: Vec<u8>, content: Content) -> Self {
        Self {
            kind,
            subject,
            content,
            is_limited: false,
            is_pushed: true,
            is_removed_if_refused: false,
            exceeded_limit: None,
        }
    }

    pub(super) const fn of_table(subject: Vec<u8>, json: Option<String>) -> Self {
        Self::new(RecordKind::ACCESS, subject, Content::Value { json, version: None })
    }

    pub(super) const fn of_state(kind: RecordKind, subject: Vec<u8>, state: Vec<u8>) -> Self {
        Self::new(kind, subject, Content::State(state))
    }

    /// Returns the write of a change that the address allocator has emitted.
    pub(crate) fn of_ipam(kind: weft_ipam::RecordKind, subject: Vec<u8>, delta: Vec<u8>) -> Self {
        Self::of_state(RecordKind(kind as u8), subject, delta)
    }

    /// Returns the write that switches the cluster to the archive.
    pub(crate) fn archiving() -> Self {
        Self::of_state(RecordKind::ARCHIVING, Vec::new(), vec![1])
    }

    /// Marks a write that a user has requested. A full cluster refuses it if the record is new.
    pub(crate) fn limited(self) -> Self {
        Self { is_limited: true, ..self }
    }

    /// Fixes the version of a table's record. Version 0 loses against any other write.
    pub(crate) fn at_version(mut self, fixed: u64) -> Self {
        if let Content::Value { version, .. } = &mut self.content {
            *version = Some(fixed);
        }
        self
    }

    /// Marks a write that the peers learn without a push from this node.
    pub(crate) fn without_push(self) -> Self {
        Self { is_pushed: false, ..self }
    }

    /// Marks a write whose record must not become stale. If the write is refused, the record is
    /// removed, and the following writes are still stored.
    pub(crate) fn or_removed(self) -> Self {
        Self { is_removed_if_refused: true, ..self }
    }

    /// Marks a write whose value omits items, if `is_exceeded`. The node reports the limit.
    pub(crate) fn exceeding(self, limit: &'static str, is_exceeded: bool) -> Self {
        Self { exceeded_limit: is_exceeded.then_some(limit), ..self }
    }

    /// Returns the write to store if this one is refused. With `None`, a refusal ends the batch.
    pub(crate) fn fallback(&self) -> Option<Self> {
        self.is_removed_if_refused.then(|| Self::of_table(self.subject.clone(), None))
    }

    /// Returns whether the write needs room for a new record.
    pub(crate) fn needs_room(&self, db: &NetworkDb) -> bool {
        self.is_limited
            && !matches!(self.content, Content::Value { json: None, .. })
            && !self.replaces_value(db)
    }

    /// Returns whether the record exists, and is no removal marker.
    pub(crate) fn replaces_value(&self, db: &NetworkDb) -> bool {
        db.record_store().has_value(self.kind, &self.subject)
    }

    pub(crate) fn store(&self, db: &mut NetworkDb, now: Instant) -> Result<(), RecordError> {
        let (kind, subject) = (self.kind, &self.subject);
        let state = match &self.content {
            Content::State(state) => state,
            // A record that never existed needs no removal marker.
            Content::Value { json: None, .. } if db.record(kind, subject).is_none() => {
                return Ok(());
            }
            Content::Value { json, version } => {
                &table::encode(version.unwrap_or_else(|| self.next_version(db)), json.as_deref())
            }
        };
        if self.is_pushed {
            db.put_record(kind, subject, state, now)
        } else {
            db.keep_record(kind, subject, state, now)
        }
    }

    fn next_version(&self, db: &NetworkDb) -> u64 {
        let stored = db.record(self.kind, &self.subject).and_then(|it| table::version(it).ok());
        let archived = db.record_store().removed_version(self.kind, &self.subject);
        stored.max(archived).unwrap_or_default().saturating_add(1).max(db.lamport())
    }
}
