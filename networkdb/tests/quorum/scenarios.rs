//! The bounds of the model. Each request starts at most once, at any time and in any order.

use weft_networkdb::quorum::Change;

use self::Request::{Automatic, Propose, Resume};
use crate::bugs::Bug;
use crate::host::{all_live, id, remove};
use crate::model::check;

#[derive(Debug)]
pub(crate) enum Request {
    Propose(Change),
    Resume,
    /// The change that the production code selects while it considers these nodes failed.
    Automatic(&'static [usize]),
}

#[derive(Debug, Default)]
pub(crate) struct Scenario {
    pub(crate) nodes: usize,
    /// This many of the first nodes are voters. With 0, the quorum is not enabled.
    pub(crate) voters: usize,
    /// Pairs of a node and a peer that is missing from its member list.
    pub(crate) unknown: Vec<(usize, usize)>,
    /// Nodes that have left when a new election starts. Their earlier votes can still arrive.
    pub(crate) departing: Vec<usize>,
    /// All other nodes are permanent.
    pub(crate) disposable: Vec<usize>,
    pub(crate) requests: Vec<(usize, Request)>,
    /// Some run must reach this many decisions, including the one that enables the quorum.
    pub(crate) epochs: usize,
    pub(crate) checks_recovery: bool,
    pub(crate) bug: Option<Bug>,
}

impl Scenario {
    pub(crate) fn new(nodes: usize, voters: usize, epochs: usize) -> Self {
        Self { nodes, voters, epochs, ..Self::default() }
    }

    pub(crate) fn with(mut self, node: usize, change: Change) -> Self {
        self.requests.push((node, Propose(change)));
        self
    }

    fn with_resume(mut self, node: usize) -> Self {
        self.requests.push((node, Resume));
        self
    }

    fn with_automatic(mut self, node: usize, failed: &'static [usize]) -> Self {
        self.requests.push((node, Automatic(failed)));
        self
    }

    fn verify(self) {
        check(self).unwrap_or_else(|error| panic!("{error}"));
    }

    /// Adds a request if `WEFT_MODEL=long` is set.
    fn with_long(mut self, node: usize, request: Request) -> Self {
        if std::env::var("WEFT_MODEL").is_ok_and(|bounds| bounds == "long") {
            self.requests.push((node, request));
        }
        self
    }
}

pub(crate) fn replace(old: usize, new: usize) -> Change {
    Change::Replace { old: id(old), new: id(new) }
}

pub(crate) fn mutual_removal() -> Scenario {
    Scenario::new(3, 3, 2).with(0, remove(&[1])).with(1, remove(&[0]))
}

/// Node 3 has joined through node 0, and node 4 through node 1.
pub(crate) fn joins_on_both_sides() -> Scenario {
    Scenario { unknown: vec![(0, 4), (3, 4), (1, 3), (4, 3)], ..Scenario::new(5, 3, 2) }
}

/// The disposable node 2 has the vote that node 3 should have, and node 1 considers node 0 failed.
pub(crate) fn exchange_during_failure() -> Scenario {
    let scenario = Scenario { disposable: vec![2], ..Scenario::new(4, 3, 3) };
    scenario.with_automatic(0, &[]).with_automatic(1, &[0])
}

#[test]
fn a_permanent_node_takes_a_vote_while_another_seems_to_have_failed() {
    exchange_during_failure().with_long(2, Resume).verify();
}

#[test]
fn a_live_disposable_node_tries_to_remove_the_voter_that_demotes_it() {
    let scenario = Scenario { disposable: vec![3], ..Scenario::new(4, 4, 3) };
    scenario.with_automatic(0, &[]).with(3, remove(&[0])).verify();
}

#[test]
fn a_majority_completes_the_proposal_of_a_dead_node() {
    Scenario { checks_recovery: true, ..mutual_removal() }
        .with_resume(2)
        .with_long(0, Resume)
        .verify();
}

#[test]
fn three_voters_try_to_remove_each_other() {
    mutual_removal().with(2, remove(&[0])).with_long(0, Resume).verify();
}

#[test]
fn a_proposal_is_resumed_while_its_proposer_runs() {
    mutual_removal().with_resume(0).with_long(1, Resume).verify();
}

#[test]
fn both_sides_give_votes_to_new_nodes() {
    let scenario = joins_on_both_sides().with(0, replace(1, 3)).with(1, replace(0, 4));
    scenario.with_long(0, Propose(remove(&[1]))).verify();
}

#[test]
fn new_nodes_try_to_remove_the_other_side() {
    joins_on_both_sides()
        .with(3, remove(&[1, 4]))
        .with(4, remove(&[0, 3]))
        .with_long(2, Resume)
        .verify();
}

#[test]
fn a_node_is_promoted_while_it_is_removed() {
    let scenario = Scenario::new(4, 3, 3).with(0, Change::Promote(id(3))).with(1, remove(&[3]));
    scenario.with_long(3, Propose(remove(&[1]))).verify();
}

#[test]
fn a_demoted_node_tries_to_remove_a_voter() {
    Scenario::new(4, 4, 3)
        .with(0, Change::Demote(id(3)))
        .with(3, remove(&[0]))
        .with_long(1, Resume)
        .verify();
}

#[test]
fn the_first_node_adds_voters_and_leaves() {
    let scenario = Scenario::new(3, 1, 4).with(0, Change::Promote(id(1)));
    let scenario = scenario.with(1, Change::Promote(id(2))).with(0, Change::Leave(id(0)));
    scenario.with(2, remove(&[0])).verify();
}

#[test]
fn nodes_with_different_member_lists_enable_the_quorum() {
    let scenario = Scenario { unknown: vec![(0, 3), (1, 2)], ..Scenario::new(4, 0, 1) };
    scenario.with(0, Change::Enable).with(1, Change::Enable).with_resume(2).verify();
}

#[test]
fn a_removed_node_tries_to_remove_its_successor() {
    Scenario::new(4, 4, 2).with(0, remove(&[3])).with(3, remove(&[0])).verify();
}

#[test]
fn a_node_without_a_vote_changes_its_proposal() {
    Scenario::new(4, 3, 2).with(3, remove(&[1])).with(3, remove(&[2])).with_resume(0).verify();
}

#[test]
fn an_election_races_with_the_last_votes_of_departed_voters() {
    let election = Change::Reelect { members: all_live([2, 3]).hash() };
    let scenario = Scenario { departing: vec![0, 1], ..Scenario::new(4, 3, 2) };
    scenario.with(2, election).with(3, Change::Promote(id(3))).with_resume(2).verify();
}
