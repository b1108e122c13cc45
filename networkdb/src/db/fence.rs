//! The fence: an allowlist of node ids that prevents evicted hosts from receiving a new cluster
//! key.
//!
//! A denylist would not work, because an evicted host still has a valid key. It could join under a
//! new id, and would then receive all keys. The allowlist therefore applies until the old key is
//! retired.

use std::collections::BTreeSet;
use std::time::Instant;

use rand::Rng;
use weft_api::{NodeId, Space, Write};

use crate::db::NetworkDb;
use crate::membership::eviction::{Eviction, EvictionStep};
use crate::membership::join::JoinMessage;
use crate::output::RestoreError;
use crate::sync::Carrier;
use crate::wire::{Message, codec};

/// The key under which the eviction is stored in [`Space::Node`]. Earlier releases ignore unknown
/// keys in that space.
pub(super) const STORE_KEY: &[u8] = b"eviction";

#[derive(Debug, Default)]
pub(super) struct Fence {
    /// The last eviction, finished or not.
    eviction: Option<Eviction>,
    /// The id and current step of the eviction that this node coordinates.
    round: Option<(u64, EvictionStep)>,
    unacknowledged: BTreeSet<NodeId>,
}

impl Fence {
    pub(super) fn restore(records: &[(Space, Vec<u8>, Vec<u8>)]) -> Result<Self, RestoreError> {
        let eviction = records
            .iter()
            .find(|(space, key, _)| *space == Space::Node && key == STORE_KEY)
            .map(|(_, _, value)| codec::decode(value))
            .transpose()
            .map_err(|_| RestoreError::Undecodable { what: "eviction" })?;
        Ok(Self { eviction, ..Self::default() })
    }

    pub(super) fn acknowledge(&mut self, from: NodeId, id: u64, step: EvictionStep) {
        if self.round == Some((id, step)) {
            self.unacknowledged.remove(&from);
        }
    }
}

impl NetworkDb {
    /// Plans the eviction of the `evicted` nodes. This node and all other live nodes remain. Any
    /// unfinished eviction is merged into the plan.
    pub fn plan_eviction(&mut self, evicted: BTreeSet<NodeId>) -> Eviction {
        let live = self.membership.alive().map(|member| member.id).chain([self.config.node]);
        let remaining = live.filter(|node| !evicted.contains(node)).collect();
        let (rotation, _) = self.keyring.state().primary();
        let mut plan = Eviction { id: self.rng.next_u64(), rotation, evicted, remaining };
        if let Some(unfinished) = self.unfinished_eviction() {
            plan.merge(unfinished);
        }
        plan
    }

    /// Sends an eviction step to the remaining nodes that have not acknowledged it, and returns
    /// those nodes. Call this periodically until the list is empty.
    pub fn drive_eviction(
        &mut self,
        plan: &Eviction,
        step: EvictionStep,
        now: Instant,
    ) -> Vec<NodeId> {
        if self.fence.round.replace((plan.id, step)) != Some((plan.id, step)) {
            self.fence.unacknowledged.clone_from(&plan.remaining);
        }
        if self.apply_eviction_step(plan.clone(), step) {
            self.fence.acknowledge(self.config.node, plan.id, step);
        }
        let waiting: Vec<NodeId> = self.fence.unacknowledged.iter().copied().collect();
        let message = Message::Join(JoinMessage::Evict { plan: plan.clone(), step });
        self.post_all(&waiting, &message, Carrier::Datagram, now);
        waiting
    }

    /// Returns the eviction that currently restricts this node to communicating with the nodes that
    /// remain.
    pub fn unfinished_eviction(&self) -> Option<&Eviction> {
        let keys = self.keyring.state();
        self.fence.eviction.as_ref().filter(|eviction| !keys.is_retired(eviction.rotation))
    }

    pub(super) fn is_fenced(&self, node: NodeId) -> bool {
        self.unfinished_eviction().is_some_and(|eviction| !eviction.remaining.contains(&node))
    }

    pub(super) fn on_eviction_step(
        &mut self,
        from: NodeId,
        plan: Eviction,
        step: EvictionStep,
        now: Instant,
    ) {
        let id = plan.id;
        if plan.remaining.contains(&self.config.node) && self.apply_eviction_step(plan, step) {
            let reply = Message::Join(JoinMessage::EvictAck { id, step });
            self.post(from, &reply, Carrier::Datagram, now);
        }
    }

    /// Applies an eviction step, and returns whether the step is complete on this node.
    fn apply_eviction_step(&mut self, mut plan: Eviction, step: EvictionStep) -> bool {
        let retired = self.keyring.state().is_retired(plan.rotation);
        match step {
            EvictionStep::Prepare => true,
            EvictionStep::Finish => retired,
            // Refuse to restrict communication: the key that the evicted nodes have is already
            // retired. Either this message was delayed, or its plan is based on an outdated key
            // ring.
            EvictionStep::Fence if retired => false,
            EvictionStep::Fence => {
                if let Some(unfinished) = self.unfinished_eviction() {
                    plan.merge(unfinished);
                }
                if self.fence.eviction.as_ref() != Some(&plan) {
                    let Ok(value) = codec::encode(&plan) else { return false };
                    let key = STORE_KEY.to_vec();
                    self.writes.push_back(Write { space: Space::Node, key, value: Some(value) });
                    self.fence.eviction = Some(plan);
                }
                true
            }
        }
    }
}
