//! Planted bugs that the model checker must find. They alter a host's disk or its input, so the
//! production code needs no hooks.

use weft_networkdb::quorum::{Ballot, Body, Change};

use crate::host::{Host, Packet, id, remove};
use crate::model::check;
use crate::properties::{
    AGREEMENT, COMPLETENESS, FINALITY, NO_MUTUAL_REMOVAL, PERMANENCE, RECOVERY,
};
use crate::scenarios::{Scenario, exchange_during_failure, joins_on_both_sides, mutual_removal};

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Bug {
    PromiseNotStored,
    AcceptanceNotStored,
    AcceptedProposalIgnored,
    /// The first node counts the nodes that have joined it, without a decision.
    JoiningGivesVote,
    RemovalNotStored,
    CatchUpSkipsEpochs,
    /// A voter that has accepted a proposal waits for its proposer for ever.
    NoPreemption,
    /// A failed node does not count as permanent.
    FailedVoterLosesRank,
}

impl Bug {
    pub(crate) const fn violates(self) -> &'static str {
        match self {
            Self::PromiseNotStored | Self::AcceptanceNotStored | Self::AcceptedProposalIgnored => {
                AGREEMENT
            }
            Self::JoiningGivesVote => NO_MUTUAL_REMOVAL,
            Self::RemovalNotStored => FINALITY,
            Self::CatchUpSkipsEpochs => COMPLETENESS,
            Self::NoPreemption => RECOVERY,
            Self::FailedVoterLosesRank => PERMANENCE,
        }
    }

    pub(crate) fn damage_disk(self, host: &mut Host) {
        match (self, &mut host.vote) {
            (Self::PromiseNotStored, Some(vote)) => vote.promised = Ballot::default(),
            (Self::AcceptanceNotStored, Some(vote)) => vote.accepted = None,
            (Self::NoPreemption, Some(vote)) if vote.accepted.is_some() => {
                vote.promised.round = u64::MAX;
            }
            (Self::JoiningGivesVote, _) if host.id == id(0) => {
                host.decisions.values_mut().for_each(|one| one.voters.extend([id(3), id(4)]));
            }
            (Self::RemovalNotStored, _) => {
                host.decisions.values_mut().for_each(|one| one.change = Change::Enable);
            }
            _ => {}
        }
    }

    pub(crate) fn damage_delivery(self, packet: &mut Packet, host: &Host) {
        match (self, &mut packet.message.body) {
            (Self::AcceptedProposalIgnored, Body::Promise { accepted, .. }) => *accepted = None,
            (Self::CatchUpSkipsEpochs, Body::Decisions(_)) => {
                packet.message.epoch = host.quorum.history().epoch();
            }
            _ => {}
        }
    }
}

#[test]
fn the_model_checker_finds_each_planted_bug() {
    let removal = || Scenario::new(3, 3, 3).with(0, remove(&[2]));
    let split = joins_on_both_sides().with(0, remove(&[1, 2])).with(1, remove(&[0]));
    for (bug, scenario) in [
        (Bug::PromiseNotStored, mutual_removal()),
        (Bug::AcceptanceNotStored, mutual_removal()),
        (Bug::AcceptedProposalIgnored, mutual_removal()),
        (Bug::JoiningGivesVote, split),
        (Bug::RemovalNotStored, removal().with(1, Change::Promote(id(2)))),
        (Bug::CatchUpSkipsEpochs, removal().with(1, Change::Leave(id(1)))),
        (Bug::NoPreemption, Scenario { checks_recovery: true, ..removal() }),
        (Bug::FailedVoterLosesRank, exchange_during_failure()),
    ] {
        let result = check(Scenario { bug: Some(bug), ..scenario });
        assert!(result.is_err_and(|error| error.contains(bug.violates())), "{bug:?}");
    }
}
