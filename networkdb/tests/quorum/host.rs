//! A node with its disk.

use std::collections::BTreeMap;

use weft_api::NodeId;
use weft_networkdb::quorum::{
    Change, Decision, Epoch, Evidence, Health, Member, Members, Message, Output, Quorum, Rank, Vote,
};

pub(crate) const LIVE: Member = Member {
    health: Health::Live,
    is_supported: true,
    has_ranks: true,
    rank: Rank::Permanent,
    forget_after: None,
};

pub(crate) fn id(index: usize) -> NodeId {
    NodeId::from_bytes(((index as u128) << 96).to_be_bytes())
}

pub(crate) fn index(node: NodeId) -> usize {
    (u128::from_be_bytes(*node.as_bytes()) >> 96) as usize
}

pub(crate) fn all_live(nodes: impl IntoIterator<Item = usize>) -> Members {
    Members(nodes.into_iter().map(|node| (id(node), LIVE)).collect())
}

pub(crate) fn remove(targets: &[usize]) -> Change {
    let targets = targets.iter().copied().map(id).collect();
    Change::Remove { targets, evidence: Evidence::Operator }
}

#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub(crate) struct Packet {
    pub(crate) from: NodeId,
    pub(crate) to: NodeId,
    pub(crate) message: Message,
}

#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub(crate) struct Host {
    pub(crate) id: NodeId,
    pub(crate) quorum: Quorum,
    pub(crate) decisions: BTreeMap<Epoch, Decision>,
    pub(crate) vote: Option<Vote>,
}

impl Host {
    pub(crate) fn new(id: NodeId) -> Self {
        let quorum = Quorum::new(id, Vec::new(), None);
        Self { id, quorum, decisions: BTreeMap::new(), vote: None }
    }

    pub(crate) fn restart(&mut self) {
        let decisions = self.decisions.values().rev().cloned().collect();
        self.quorum = Quorum::new(self.id, decisions, self.vote.clone());
    }

    /// Commits the pending writes, and returns the packets and the new decisions.
    pub(crate) fn commit(&mut self) -> (Vec<Packet>, Vec<Decision>) {
        let (mut packets, mut decided) = (Vec::new(), Vec::new());
        while let Some(output) = self.quorum.poll_output() {
            match output {
                Output::StoreVote(vote) => self.vote = Some(vote),
                Output::Decided { decision, obsolete } => {
                    if let Some(epoch) = obsolete {
                        self.decisions.remove(&epoch).unwrap();
                    }
                    self.decisions.insert(decision.epoch, decision.clone());
                    decided.push(decision);
                }
                Output::Send { to, message } => packets.push(Packet { from: self.id, to, message }),
                Output::Objected(_) => {}
            }
        }
        (packets, decided)
    }
}
