//! Ends all simulated faults, and repairs the cluster as an operator would.

use std::collections::BTreeSet;
use std::time::Duration;

use weft_api::NodeId;
use weft_collections::SortedMap;
use weft_networkdb::{Member, MemberState, Reach};

use super::Nodes;

/// Maximum number of rounds of `weft forget` to remove the nodes that no longer exist.
const ROUNDS: usize = 6;

impl Nodes {
    /// Ends all faults: heals the network, restarts crashed agents, runs `weft forget` for nodes
    /// whose disks are lost, and detaches endpoints that still run in deleted networks.
    pub fn mend(&mut self) {
        self.note("mend");
        self.heal();
        self.steady();
        self.network.loss = 0.0;
        self.network.duplicate = 0.0;
        self.odd_engines = false;
        self.odd_drivers = false;
        for host in 0..self.len() {
            self.hosts[host].crash_point = None;
            // Restart every crashed agent. An agent that crashed before it was admitted to the
            // cluster finds at startup that it is not a member.
            if !self.runs(host) && self.hosts[host].identity.is_some() {
                self.restart(host);
            }
        }
        // Long enough for partitions to merge and for network deletions to reach all nodes.
        for _ in 0..100 {
            if self.discord().is_none() {
                break;
            }
            self.run(Duration::from_millis(200));
        }
        for host in 0..self.len() {
            if self.is_stranded(host) {
                self.lose_disk(host);
            }
        }
        self.forget_lost();
        self.remove_unused_endpoints();
    }

    /// Returns whether a disk fault has left a member with no way back into the cluster. Either its
    /// backup is older than its leave, or all nodes that it ever met have lost their disks.
    fn is_stranded(&self, host: usize) -> bool {
        let (own, others): (Vec<_>, Vec<_>) = self.members().partition(|one| *one == host);
        if own.is_empty() || others.is_empty() || !self.ledger.allowance.disks_lost {
            return false;
        }
        let standing = |at: usize, of: usize| self.node(at).db().standing(self.node(of).id());
        let has_left = others.iter().all(|at| standing(*at, host) == Some(MemberState::Left));
        let is_unknown =
            |other: &usize| standing(*other, host).is_none() && standing(host, *other).is_none();
        (has_left && self.ledger.copied.contains(&self.node(host).id()))
            || others.iter().all(is_unknown)
    }

    /// Removes the endpoints of deleted networks, and those that engines abandoned.
    pub(super) fn remove_unused_endpoints(&mut self) {
        for host in 0..self.len() {
            for (endpoint, network) in self.endpoints(host) {
                if self.node(host).db().is_deleted(network) {
                    self.detach(host, endpoint);
                }
            }
            if self.runs(host) {
                self.tidy(host);
                self.drain(host);
            }
        }
    }

    /// Returns the failed nodes that cannot come back, because no host has their node id any more.
    /// Each maps to a host that sees it as failed, preferably one that can run `weft forget`.
    pub(super) fn lost(&self) -> SortedMap<NodeId, usize> {
        let here: BTreeSet<NodeId> = self.hosts.iter().filter_map(|host| host.id()).collect();
        let mut hosts: Vec<usize> = self.members().collect();
        hosts.sort_by_key(|host| self.may_forget(*host));
        let members = hosts.into_iter().flat_map(|host| {
            let members = self.node(host).db().members();
            let failed = members.filter(|member| member.state == MemberState::Failed);
            failed.map(move |member| (member.id, host))
        });
        members.filter(|(node, _)| !here.contains(node)).collect()
    }

    fn may_forget(&self, host: usize) -> bool {
        let node = self.node(host);
        node.db().is_ready() && node.ipam().knows_owners()
    }

    /// Returns whether any member has yet to detect the failure of a node that no longer exists.
    ///
    /// A member that was stalled probes its peers slowly, and may not even suspect the node yet.
    fn has_undetected_failure(&self) -> bool {
        let here: BTreeSet<NodeId> = self.hosts.iter().filter_map(|host| host.id()).collect();
        self.members().any(|host| {
            let is_live =
                |member: &Member| matches!(member.state, MemberState::Alive | MemberState::Suspect);
            let mut members = self.node(host).db().members();
            members.any(|member| is_live(member) && !here.contains(&member.id))
        })
    }

    /// Removes the nodes that cannot come back, because no host has their node id any more.
    ///
    /// In each round, one member runs `weft forget` for all such nodes that it knows. `--force` is
    /// harmless here, because all remaining members are reachable and are asked to agree.
    fn forget_lost(&mut self) {
        for _ in 0..ROUNDS {
            if self.has_undetected_failure() {
                self.run(Duration::from_secs(10));
            }
            let lost = self.lost();
            let may_forget = |host: &&usize| self.may_forget(**host);
            let Some(successor) = lost.values().find(may_forget).copied() else {
                if lost.is_empty() && !self.has_undetected_failure() {
                    return;
                }
                self.run(Duration::from_secs(10));
                continue;
            };
            let knows = |node: &NodeId| self.node(successor).db().member(*node).is_some();
            let known = lost.into_keys().filter(knows).collect();
            self.note_on(successor, "forgets the lost nodes");
            self.forget_nodes(successor, known, Reach::Present);
            self.run(Duration::from_secs(10));
        }
    }
}
