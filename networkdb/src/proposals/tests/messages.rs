use super::cluster::{Cluster, id};
use super::*;
use crate::proposals::message::{Refusal, Subject, Verdict};
use crate::proposals::{MemberChange, Message, ProposalError};

fn proposal(n: u8, number: u64) -> ProposalId {
    ProposalId { node: id(n), number }
}

fn propose(cluster: &mut Cluster, proposal: ProposalId, body: ProposalBody) {
    let from = proposal.node.as_bytes()[0];
    cluster.deliver(from, 2, Message::Propose { proposal, round: 0, body });
}

/// Returns the last message, which node 2 must have sent.
fn answer(cluster: &Cluster) -> &Message {
    let (from, _, message) = cluster.sent.last().expect("a message was sent");
    assert_eq!(*from, id(2));
    message
}

#[test]
fn an_inquiry_recovers_a_lost_record() {
    let mut cluster = Cluster::new(2, 1);
    let open = cluster.submit(1, by_name(1, "blue"));
    cluster.run_for(MS);
    cluster.cut(&[1], &[2]);
    cluster.run_for(MS);
    assert!(has(&cluster, 1, network(1)) && !has(&cluster, 2, network(1)));
    let subject = Subject::Definition(network(1));
    cluster.deliver(2, 1, Message::Inquire { proposal: open, subject });
    let settled = cluster.sent.last().unwrap().2.clone();
    assert_eq!(settled, Message::Settled { proposal: open, verdict: Verdict::InForce });
    cluster.deliver(1, 2, settled);
    assert!(has(&cluster, 2, network(1)));
}

#[test]
fn a_joiner_that_holds_two_conflicting_proposals_accepts_neither() {
    let mut cluster = Cluster::new(3, 1);
    let (one, three) = (proposal(1, 0), proposal(3, 0));
    let proposals = vec![(one, by_name(1, "blue")), (three, by_name(3, "blue"))];
    cluster.deliver(1, 2, Message::Pending { proposals });
    propose(&mut cluster, one, by_name(1, "blue"));
    let refusal = Refusal::Pending { proposal: three, body: by_name(3, "blue") };
    assert_eq!(*answer(&cluster), Message::Refused { proposal: one, refusal });
    cluster.deliver(3, 2, Message::Settled { proposal: three, verdict: Verdict::Withdrawn });
    propose(&mut cluster, one, by_name(1, "blue"));
    assert!(matches!(answer(&cluster), Message::Accepted { proposal, .. } if *proposal == one));
}

#[test]
fn a_proposers_newer_proposal_takes_the_place_of_its_older_one() {
    let mut cluster = Cluster::new(3, 1);
    propose(&mut cluster, proposal(1, 4), by_name(1, "blue"));
    // Send a second proposal without withdrawing the first, as if the withdrawal was lost.
    propose(&mut cluster, proposal(1, 5), by_name(1, "blue"));
    assert!(matches!(answer(&cluster), Message::Accepted { proposal, .. } if proposal.number == 5));
    let sent = cluster.sent.len();
    propose(&mut cluster, proposal(1, 4), by_name(1, "blue"));
    assert_eq!(cluster.sent.len(), sent, "a late copy of the first is ignored");
    cluster.deliver(
        1,
        2,
        Message::Settled { proposal: proposal(1, 5), verdict: Verdict::Withdrawn },
    );
    assert_eq!(cluster.node(2).disk.len(), 0);
}

#[test]
fn a_refusal_that_cites_a_deleted_network_is_retried() {
    let mut cluster = Cluster::new(3, 1);
    let blue = given(&mut cluster, 1, asked(1, "blue", "10.1.0.0/16"));
    let deleted = cluster.submit(2, ProposalBody::Delete(blue));
    cluster.run_for(MS);
    cluster.cut_one_way(2, 3);
    cluster.run_for(MS);
    assert_eq!(outcome(&cluster, 2, deleted), &Outcome::Deleted(blue));
    cluster.heal();
    assert!(has(&cluster, 3, blue));
    let again = cluster.submit(2, asked(2, "blue", "10.1.0.0/16"));
    cluster.run_for(SECOND);
    assert_eq!(got(&cluster, 2, again), network(2));
}

#[test]
fn a_network_of_the_name_is_joined_though_the_pool_chosen_overlaps_yet_another() {
    let mut cluster = Cluster::new(2, 1);
    given(&mut cluster, 1, asked(1, "red", "10.128.0.0/16"));
    given(&mut cluster, 1, asked(2, "blue", "10.2.0.0/16"));
    assert_eq!(given(&mut cluster, 2, by_name(3, "blue")), network(2));
}

#[test]
fn an_attachment_that_turns_up_while_others_accept_stops_the_delete() {
    let mut cluster = Cluster::new(3, 1);
    let blue = given(&mut cluster, 1, by_name(1, "blue"));
    cluster.crash(3);
    cluster.declare_to_all(3, MemberChange::Failed);
    let delete = cluster.submit(1, ProposalBody::Delete(blue));
    cluster.run_for(MS);
    // Simulate node 1 learning through anti-entropy that node 3 is attached to the network.
    cluster.node_mut(1).view.attached.entry(blue).or_default().insert(id(3));
    cluster.run_for(SECOND);
    let error = ProposalError::InUse { network: blue, nodes: vec![id(3)] };
    assert_eq!(outcome(&cluster, 1, delete), &Outcome::Refused(error));
    assert!(!cluster.bars(2, blue));
}
