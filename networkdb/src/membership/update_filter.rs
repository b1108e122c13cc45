//! Filters a received member list down to the records that foca (the SWIM library) does not have.
//!
//! foca searches its whole list for each record that it is given, and most records of a long list
//! are already known.

use weft_api::NodeId;
use weft_collections::SortedMap;

use crate::membership::identity::{Record, Standing};

/// foca's records, indexed by node.
pub(crate) struct Known<'a>(SortedMap<NodeId, &'a Record>);

impl<'a> Known<'a> {
    pub(crate) fn new(members: impl Iterator<Item = &'a Record>) -> Self {
        Self(members.map(|member| (member.id().node, member)).collect())
    }

    /// Returns whether a received member record may change the state of foca (the SWIM library).
    pub(crate) fn is_update(&self, record: &Record) -> bool {
        self.same(record).is_none_or(|member| {
            member.incarnation() < record.incarnation() || member.state() != record.state()
        })
    }

    /// Returns whether a record marks as down an identity that this node considers alive.
    pub(crate) fn is_false_death(&self, record: &Record) -> bool {
        let is_up = |member: &Record| member.state() != Standing::Down;
        record.state() == Standing::Down && self.same(record).is_some_and(is_up)
    }

    /// Returns foca's record that has exactly the same identity as `record`.
    fn same(&self, record: &Record) -> Option<&'a Record> {
        let member = self.0.get(&record.id().node).copied();
        member.filter(|member| member.id() == record.id())
    }
}

#[cfg(test)]
mod tests {
    use weft_api::Boot;

    use super::*;
    use crate::membership::identity::Identity;

    fn record(boot: u64, incarnation: u16, standing: Standing) -> Record {
        let addr = "10.0.0.1:7950".parse().expect("an address");
        let boot = Boot { counter: boot, nonce: 0 };
        let node = NodeId::from_bytes([1; 16]);
        let identity = Identity { node, boot, renewal: 0, addr, name: "one".to_owned() };
        Record::new(identity, incarnation, standing)
    }

    #[test]
    fn only_records_unknown_to_foca_are_updates() {
        use foca::State::{Alive, Down, Suspect};
        let known = record(2, 5, Alive);
        let known = Known::new(std::iter::once(&known));
        let updates = [
            record(1, 5, Alive),
            record(3, 0, Alive),
            record(2, 6, Alive),
            record(2, 5, Suspect),
            record(2, 4, Down),
        ];
        assert!(updates.iter().all(|record| known.is_update(record)));
        assert!(!known.is_update(&record(2, 5, Alive)) && !known.is_update(&record(2, 4, Alive)));
        assert!(Known::new(std::iter::empty()).is_update(&record(2, 5, Alive)));
        let deaths = updates.iter().filter(|record| known.is_false_death(record)).count();
        assert_eq!(deaths, 1);
    }
}
