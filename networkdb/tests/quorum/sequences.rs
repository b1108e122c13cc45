//! Sequences that are too long for the model checker, on a reliable network.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use weft_networkdb::quorum::{
    Change, DEMOTION_DELAY, Evidence, Health, History, Member, Members, Quorum, Refusal,
};

use crate::host::{Host, LIVE, Packet, id, index, remove};

const MINUTE: Duration = Duration::from_secs(60);

#[derive(Clone, Default)]
pub(crate) struct Cluster {
    running: BTreeMap<usize, Host>,
    pub(crate) members: Members,
}

impl Cluster {
    fn new(nodes: usize) -> Self {
        let mut cluster = Self::default();
        cluster.start(Host::new(id(0)));
        cluster.propose(0, Change::Enable).unwrap();
        (1..nodes).for_each(|node| cluster.start(Host::new(id(node))));
        cluster
    }

    fn call<T>(&mut self, node: usize, call: impl FnOnce(&mut Quorum, &Members) -> T) -> T {
        let host = self.running.get_mut(&node).unwrap();
        let result = call(&mut host.quorum, &self.members);
        let mut packets = VecDeque::from(host.commit().0);
        while let Some(Packet { from, to, message }) = packets.pop_front() {
            if let Some(host) = self.running.get_mut(&index(to)) {
                host.quorum.handle_message(from, message, &self.members);
                packets.extend(host.commit().0);
            }
        }
        result
    }

    pub(crate) fn propose(&mut self, node: usize, change: Change) -> Result<(), Refusal> {
        self.call(node, |quorum, members| quorum.propose(change, members))
    }

    fn newest(&self) -> &Host {
        self.running.values().next_back().unwrap()
    }

    pub(crate) fn history(&self) -> &History {
        self.newest().quorum.history()
    }

    pub(crate) fn voters(&self) -> Vec<usize> {
        self.history().voters().unwrap().iter().copied().map(index).collect()
    }

    pub(crate) fn member(&mut self, node: usize) -> &mut Member {
        self.members.0.entry(id(node)).or_insert(LIVE)
    }

    /// Makes the automatic changes, until none is left or one finds no majority.
    pub(crate) fn settle(&mut self) {
        let author = self.newest().id;
        while let Some(change) = self.members.next_change(self.history(), author) {
            let before = self.history().epoch();
            self.propose(index(author), change).unwrap();
            if self.history().epoch() == before {
                return;
            }
        }
    }

    pub(crate) fn start(&mut self, host: Host) {
        self.start_without_changes(host);
        self.settle();
    }

    pub(crate) fn start_without_changes(&mut self, mut host: Host) {
        host.restart();
        let (node, peers) = (index(host.id), Vec::from_iter(self.running.keys().copied()));
        self.member(node).health = Health::Live;
        self.running.insert(node, host);
        for peer in peers {
            self.call(node, |quorum, _| quorum.announce(id(peer)));
        }
    }

    pub(crate) fn fail_together(&mut self, nodes: impl IntoIterator<Item = usize>, time: Duration) {
        for node in nodes {
            self.member(node).health = Health::Failed(time);
            self.running.remove(&node);
        }
        self.settle();
    }

    fn fail(&mut self, node: usize, time: Duration) -> Option<Host> {
        self.member(node).health = Health::Failed(time);
        let host = self.running.remove(&node);
        self.settle();
        host
    }
}

#[test]
fn a_node_returns_after_all_its_peers_were_replaced_many_times() {
    let mut cluster = Cluster::new(4);
    let absent = cluster.fail(0, DEMOTION_DELAY).unwrap();
    for old in 1..=200 {
        cluster.member(old).forget_after = Some(MINUTE);
        cluster.fail(old, MINUTE / 2);
        assert!(!cluster.history().is_removed(id(old)));
        cluster.fail(old, MINUTE);
        assert!(cluster.history().is_removed(id(old)));
        cluster.start(Host::new(id(old + 3)));
    }
    cluster.start(absent);
    assert_eq!(cluster.voters(), [201, 202, 203]);
    assert_eq!(cluster.running[&0].quorum.history(), cluster.history());
    assert_eq!(cluster.running[&0].decisions.len(), 201);
    assert_eq!(cluster.history().successor(id(1)), Some(id(201)));
}

#[test]
fn three_nodes_remove_their_nine_predecessors_at_once() {
    let mut cluster = Cluster::new(3);
    for old in 0..9 {
        cluster.fail(old, Duration::ZERO);
        cluster.start(Host::new(id(old + 3)));
    }
    cluster.propose(9, remove(&Vec::from_iter(0..9))).unwrap();
    assert!((0..9).all(|old| cluster.history().successor(id(old)) == Some(id(9))));
    assert_eq!(cluster.propose(10, remove(&[0])), Err(Refusal::Removed(id(0))));
}

#[test]
fn failures_shrink_the_voters_from_seven_to_three() {
    let mut cluster = Cluster::new(8);
    for (node, before, after) in [(0, 7, 7), (1, 7, 6), (2, 6, 5), (3, 5, 4), (4, 4, 3), (5, 3, 3)]
    {
        cluster.fail(node, MINUTE);
        assert_eq!(cluster.voters().len(), before);
        cluster.fail(node, DEMOTION_DELAY);
        assert_eq!(cluster.voters().len(), after);
    }
    cluster.propose(7, remove(&[5])).unwrap();
    cluster.propose(7, remove(&[0])).unwrap();
    assert!(cluster.history().is_removed(id(0)), "two voters remove a node without a vote");
    cluster.fail(6, DEMOTION_DELAY);
    assert_eq!(cluster.propose(7, remove(&[6])), Err(Refusal::TooFewVoters));
}

#[test]
fn a_minority_needs_force_however_many_nodes_join_it() {
    let mut cluster = Cluster::new(3);
    cluster.fail(1, DEMOTION_DELAY);
    let absent = cluster.fail(2, DEMOTION_DELAY).unwrap();
    (3..6).for_each(|node| cluster.start(Host::new(id(node))));
    assert_eq!(cluster.propose(0, remove(&[1, 2])), Err(Refusal::TooFewVoters));
    cluster.propose(0, remove(&[1])).unwrap();
    assert_eq!(cluster.voters(), [0, 1, 2]);
    cluster.call(0, |quorum, members| quorum.force([id(1)].into(), members)).unwrap();
    cluster.start(absent);
    assert_eq!(cluster.voters(), [0, 2, 3, 4, 5]);
}

#[test]
fn voters_that_reach_a_node_prevent_its_removal() {
    let mut cluster = Cluster::new(3);
    assert_eq!(cluster.propose(0, remove(&[2])), Err(Refusal::Unsupported));
    let mut wrong = cluster.members.clone();
    wrong.0.insert(id(2), Member { health: Health::Failed(MINUTE), ..LIVE });
    cluster.call(0, |quorum, _| quorum.propose(remove(&[2]), &wrong)).unwrap();
    assert_eq!(cluster.voters(), [0, 1, 2]);
}

#[test]
fn an_unsupported_member_gets_no_vote_and_suspends_automatic_removal() {
    let mut cluster = Cluster::new(3);
    cluster.member(3).is_supported = false;
    cluster.member(0).forget_after = Some(MINUTE);
    cluster.fail(0, MINUTE);
    assert_eq!(cluster.voters(), [0, 1, 2]);
    let by_swarm = Change::Remove { targets: [id(0)].into(), evidence: Evidence::Swarm };
    assert_eq!(cluster.propose(1, by_swarm), Err(Refusal::Unsupported));
    cluster.member(3).health = Health::Gone;
    cluster.settle();
    assert!(cluster.history().is_removed(id(0)));
}

#[test]
fn all_remaining_members_elect_new_voters_after_a_majority_has_left() {
    let mut cluster = Cluster::new(4);
    for node in [0, 1] {
        cluster.running.remove(&node);
        cluster.member(node).health = Health::Gone;
    }
    let absent = cluster.fail(2, MINUTE).unwrap();
    assert_eq!(cluster.voters(), [0, 1, 2]);
    cluster.start(absent);
    assert_eq!(cluster.voters(), [2, 3]);
}
