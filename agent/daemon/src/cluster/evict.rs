//! Evicts nodes: makes the remaining nodes reject their traffic, removes them from the member list,
//! rotates the cluster key, and retires the old key.
//!
//! The remaining nodes keep rejecting that traffic after a restart, and every step can be repeated.
//! A retry therefore starts at the first step.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use weft_agent_client::backoff::Backoff;
use weft_api::NodeId;
use weft_api::control::{
    ControlError, ForgetRequest, KeyQuery, KeyRole, MemberResource, RotateRequest,
};
use weft_networkdb::{Eviction, EvictionStep, Member};
use weft_node::Node;

use super::Cluster;
use super::forget::find_member;
use crate::control::{Answer, ErrorKind};
use crate::core::quorum;
use crate::runtime::errors::listed;

/// The delays before a step or a proposal is sent again.
const BACKOFF: Backoff = Backoff::new(Duration::from_millis(50), Duration::from_millis(500));
/// Time limit for all nodes that stay in the cluster to acknowledge one step of an eviction.
const STEP_TIMEOUT: Duration = Duration::from_secs(10);
/// Time for all remaining nodes to declare an evicted node failed, once they reject its traffic.
const FAILURE_TIMEOUT: Duration = Duration::from_secs(60);

impl Cluster {
    /// Evicts nodes. Returns the evicted nodes, and the unreachable nodes that lost access because
    /// they did not receive the new cluster key.
    pub(crate) async fn evict(&self, request: ForgetRequest) -> Answer<Vec<MemberResource>> {
        let _exclusive = self.evicting.try_lock().map_err(|_| {
            ControlError::conflict("an eviction is already running on this node")
                .with_hint("wait for that eviction; `weft doctor` shows whether it is finished")
        })?;
        let (plan, excluded) = self.prepare_eviction(&request).await?;
        self.run_eviction(&plan, request.force).await.map_err(|error| {
            let ids: Vec<String> = plan.evicted().iter().map(|node| node.short()).collect();
            ControlError::new(error.kind, format!("the eviction is not finished: {}", error.error))
                .with_hint(format!(
                    "no node can join until `weft evict {}{}` succeeds",
                    ids.join(" "),
                    if request.force { " --force" } else { "" }
                ))
        })?;
        let mut members = self.members().await?;
        members.retain(|member| excluded.contains(&member.id));
        Ok(members)
    }

    /// Checks an eviction request without changing anything. Returns the plan, and all nodes that
    /// will lose access: the evicted nodes and the unreachable ones.
    async fn prepare_eviction(
        &self,
        request: &ForgetRequest,
    ) -> Answer<(Eviction, BTreeSet<NodeId>)> {
        if request.nodes.is_empty() {
            return Err(
                ControlError::invalid("no node was specified").with_hint("name at least one")
            );
        }
        self.definitions.wait_for_sync().await?;
        let members = self.members().await?;
        let named = request.nodes.iter().map(|text| find_member(text, &members));
        let named = named.collect::<Answer<BTreeSet<NodeId>>>()?;
        let plan = self
            .core
            .with_node(|node, now| node.with_db(now, |db| db.plan_eviction(named)))
            .await?;
        if !request.force {
            check_safety(&plan, &members)?;
            let evicted = plan.evicted().clone();
            self.core.with_node(move |node, _| check_voters(node, &evicted)).await??;
        }
        self.eviction_step(&plan, EvictionStep::Prepare).await.map_err(|error| {
            error.with_hint(
                "nothing was changed; check that the agents on those nodes are running and are \
                 upgraded to this version",
            )
        })?;
        let present = members.iter().filter(|member| !member.state.is_gone()).map(|m| m.id);
        let excluded = present.filter(|node| !plan.remaining().contains(node));
        let excluded = excluded.chain(plan.evicted().iter().copied()).collect();
        Ok((plan, excluded))
    }

    async fn run_eviction(&self, plan: &Eviction, force: bool) -> Answer<()> {
        self.eviction_step(plan, EvictionStep::Fence).await?;
        self.forget_once_failed(plan.evicted(), force).await?;
        let keys = self.rotate_key(RotateRequest { force }).await?;
        let remaining = plan.remaining().clone();
        let unconfirmed = move |node: &Node| -> Vec<NodeId> {
            let missing = node.db().keys().into_iter().take(1).flat_map(|primary| primary.missing);
            missing.filter(|node| remaining.contains(node)).collect()
        };
        let pending = unconfirmed.clone();
        if !self.core.wait_until(STEP_TIMEOUT, move |node, _| pending(node).is_empty()).await? {
            let silent = self.core.with_node(move |node, _| unconfirmed(node)).await?;
            self.require_answers(&silent).await?;
        }
        for old in keys.into_iter().filter(|key| key.role == KeyRole::Accepted) {
            self.retire_key(old.id, KeyQuery { force }).await?;
        }
        self.eviction_step(plan, EvictionStep::Finish).await
    }

    /// Permanently removes the evicted nodes from the cluster. Retries for up to `FAILURE_TIMEOUT`
    /// while any node still considers one of them alive.
    async fn forget_once_failed(&self, nodes: &BTreeSet<NodeId>, force: bool) -> Answer<()> {
        let (deadline, mut backoff) = (Instant::now() + FAILURE_TIMEOUT, BACKOFF);
        loop {
            let nodes = nodes.iter().map(ToString::to_string).collect();
            match self.forget(ForgetRequest { nodes, force }).await {
                Err(error) if error.kind == ErrorKind::Conflict && Instant::now() < deadline => {
                    backoff.wait().await;
                }
                result => return result.map(drop),
            }
        }
    }

    /// Sends a step until all remaining nodes have acknowledged it.
    async fn eviction_step(&self, plan: &Eviction, step: EvictionStep) -> Answer<()> {
        let (deadline, mut backoff) = (Instant::now() + STEP_TIMEOUT, BACKOFF);
        loop {
            let plan = plan.clone();
            let send = move |node: &mut Node, now| {
                node.with_db(now, |db| db.drive_eviction(&plan, step, now))
            };
            let silent = self.core.with_node(send).await?;
            if silent.is_empty() || Instant::now() >= deadline {
                return self.require_answers(&silent).await;
            }
            backoff.wait().await;
        }
    }

    async fn require_answers(&self, silent: &[NodeId]) -> Answer<()> {
        if silent.is_empty() {
            return Ok(());
        }
        let nodes = listed(silent, &self.core.node_names().await);
        Err(ControlError::unavailable(format!("no answer from {nodes}")))
    }
}

/// Returns an error if the planned eviction is risky, so that the user must confirm it with
/// `--force`.
fn check_safety(plan: &Eviction, members: &[MemberResource]) -> Answer<()> {
    let is_evicted = |member: &&MemberResource| plan.evicted().contains(&member.id);
    let (evicted, others): (Vec<_>, Vec<_>) =
        members.iter().filter(|member| !member.state.is_gone()).partition(is_evicted);
    let describe = |member: &MemberResource| format!("`{}` ({})", member.name, member.id.short());
    for old in members.iter().filter(is_evicted) {
        if let Some(new) = others.iter().find(|other| other.address == old.address) {
            let (old, new) = (describe(old), describe(new));
            return Err(ControlError::conflict(format!("{old} has the same address as {new}"))
                .with_hint(
                    "if both nodes are the same host, pass both ids to `weft evict`; otherwise \
                     add --force",
                ));
        }
    }
    let absent = others.iter().filter(|member| !plan.remaining().contains(&member.id));
    let absent: Vec<String> = absent.map(|member| describe(member)).collect();
    if !absent.is_empty() {
        let error = format!("unreachable nodes would be locked out: {}", absent.join(", "));
        return Err(ControlError::forbidden(error).with_hint(
            "start the unreachable nodes first; or add --force, and later run `weft join` with a \
             new token on each of them",
        ));
    }
    if evicted.len() >= others.len() {
        let total = evicted.len() + others.len();
        let error = format!("{} of {total} nodes would be evicted", evicted.len());
        return Err(ControlError::forbidden(error)
            .with_hint("to evict half of the cluster or more, add --force"));
    }
    Ok(())
}

/// Refuses an eviction whose removal would fail after the nodes have been disconnected.
fn check_voters(node: &Node, evicted: &BTreeSet<NodeId>) -> Answer<()> {
    let is_target = |member: &Member| evicted.contains(&member.id) && !member.state.is_gone();
    if node.db().members().any(is_target) && quorum::lacks_voters(node, is_target) {
        let error = "an eviction needs three voters, and must leave a majority of them";
        return Err(ControlError::forbidden(error)
            .with_hint("evict fewer voters at a time (`weft quorum status`), or add --force"));
    }
    Ok(())
}
