//! `weft forget` and `weft evict`: proposes the removal of members, and explains refusals.
//!
//! An eviction also makes the remaining nodes reject the evicted nodes' traffic, rotates the
//! cluster key, and retires the old key. The remaining nodes keep rejecting that traffic after a
//! restart, and every step can be repeated. A retry therefore starts at the first step.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use weft_agent_client::backoff::Backoff;
use weft_api::NodeId;
use weft_api::control::{
    AgentError, ForgetRequest, KeyQuery, KeyRole, MemberResource, MemberState, RotateRequest,
};
use weft_networkdb::{Eviction, EvictionStep, Member, Outcome, ProposalError};
use weft_node::{Node, State};

use super::keys::reach;
use super::{Cluster, relay_check};
use crate::control::{Answer, ErrorKind, resolve};
use crate::core::quorum;
use crate::networks::requests;
use crate::peer_calls::PeerCalls;
use crate::runtime::errors::{Names, listed};

const FORCE: &str = "\
    or add --force if all named members are permanently stopped; addresses that an \
    unreachable member got from the named members may then be allocated twice";
/// The delays before a step or a proposal is sent again.
const BACKOFF: Backoff = Backoff::new(Duration::from_millis(50), Duration::from_millis(500));
/// Time limit for all nodes that stay in the cluster to acknowledge one step of an eviction.
const STEP_TIMEOUT: Duration = Duration::from_secs(10);
/// Time for all remaining nodes to declare an evicted node failed, once they reject its traffic.
const FAILURE_TIMEOUT: Duration = Duration::from_secs(60);

impl Cluster {
    /// Permanently removes members from the cluster (`weft forget`), and returns them. It is not an
    /// error to name a member that has already left or been removed.
    pub(crate) async fn forget(
        &self,
        request: ForgetRequest,
        peers: &PeerCalls,
    ) -> Answer<Vec<MemberResource>> {
        if !request.force {
            // A relay's kernel forwards while its agent is down.
            let victims = named(&request.nodes, &self.members().await?)?;
            relay_check::check_removal(&self.core, peers, &victims).await?;
        }
        self.remove(request).await
    }

    async fn remove(&self, request: ForgetRequest) -> Answer<Vec<MemberResource>> {
        let members = self.members().await?;
        let victims = named(&request.nodes, &members)?;
        if !self.core.with_node(|node, _| node.ipam().knows_owners()).await? {
            return Err(AgentError::unavailable("this node has not synced address ownership yet")
                .with_hint("try again when `weft status` shows `ready`, or on another member"));
        }
        let reach = reach(request.force);
        let named: Vec<NodeId> = victims.iter().copied().collect();
        let forget = move |node: &mut Node, now| node.forget(named, reach, now);
        match requests::propose(&self.core, forget).await? {
            Ok(Outcome::Forgotten(nodes)) => {
                let named = members.iter().filter(|member| nodes.contains(&member.id));
                let names: Vec<&str> = named.map(|member| member.name.as_str()).collect();
                tracing::warn!(members = names.join(", "), "members forgotten");
            }
            Ok(_) | Err(ProposalError::AlreadyGone { .. }) => {}
            Err(error) => {
                let names = self.core.node_names().await;
                let explain = move |state: &State| {
                    let by_voters = refused_by_voters(state, &victims, &error, &names);
                    by_voters.filter(|_| !request.force).unwrap_or_else(|| refused(&error, &names))
                };
                return Err(self.core.read(explain).await?);
            }
        }
        let members = self.members().await?;
        Ok(members.into_iter().filter(|member| victims.contains(&member.id)).collect())
    }

    /// Evicts nodes. Returns the evicted nodes, and the unreachable nodes that lost access because
    /// they did not receive the new cluster key.
    pub(crate) async fn evict(
        &self,
        request: ForgetRequest,
        peers: &PeerCalls,
    ) -> Answer<Vec<MemberResource>> {
        let _exclusive = self.evicting.try_lock().map_err(|_| {
            AgentError::conflict("an eviction is already running on this node")
                .with_hint("wait for that eviction; `weft doctor` shows whether it is finished")
        })?;
        let (plan, excluded) = self.prepare_eviction(&request, peers).await?;
        self.run_eviction(&plan, request.force).await.map_err(|error| {
            let ids: Vec<String> = plan.evicted().iter().map(|node| node.short()).collect();
            error.with_context("the eviction is not finished").with_hint(format!(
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
        peers: &PeerCalls,
    ) -> Answer<(Eviction, BTreeSet<NodeId>)> {
        if request.nodes.is_empty() {
            return Err(AgentError::invalid("no node was specified").with_hint("name at least one"));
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
            self.core.read(move |state| check_voters(state, &evicted)).await??;
            relay_check::check_removal(&self.core, peers, plan.evicted()).await?;
        }
        self.eviction_step(&plan, EvictionStep::Prepare).await.map_err(|error| {
            error.with_hint(
                "nothing was changed; start the agents on those nodes, or repeat the command once \
                 `weft members` shows them as failed",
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
        self.require_answers(&self.unconfirmed(plan).await?).await?;
        for old in keys.into_iter().filter(|key| key.role == KeyRole::Accepted) {
            self.retire_key(old.id, KeyQuery { force }).await?;
        }
        self.eviction_step(plan, EvictionStep::Finish).await
    }

    /// Waits until the remaining nodes use the new key, and returns those that still do not.
    async fn unconfirmed(&self, plan: &Eviction) -> Answer<Vec<NodeId>> {
        let deadline = tokio::time::Instant::now() + STEP_TIMEOUT;
        loop {
            let seen = self.core.snapshot().await?.revision();
            let missing = self.core.keys().await?.into_iter().take(1).flat_map(|it| it.missing);
            let missing = Vec::from_iter(missing.filter(|node| plan.remaining().contains(node)));
            let changed = tokio::time::timeout_at(deadline, self.core.changed_since(seen));
            if missing.is_empty()
                || tokio::time::Instant::now() >= deadline
                || changed.await.is_err()
            {
                return Ok(missing);
            }
        }
    }

    /// Permanently removes the evicted nodes from the cluster. Retries for up to `FAILURE_TIMEOUT`
    /// while any node still considers one of them alive.
    async fn forget_once_failed(&self, nodes: &BTreeSet<NodeId>, force: bool) -> Answer<()> {
        let (deadline, mut backoff) = (Instant::now() + FAILURE_TIMEOUT, BACKOFF);
        loop {
            let nodes = nodes.iter().map(ToString::to_string).collect();
            match self.remove(ForgetRequest { nodes, force }).await {
                Err(error) if error.kind() == ErrorKind::Conflict && Instant::now() < deadline => {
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
        Err(AgentError::unavailable(format!("no answer from {nodes}")))
    }
}

/// Finds the nodes that `weft forget` should remove. If several nodes share a name and exactly one
/// of them has failed, the name selects the failed node.
fn named(wanted: &[String], members: &[MemberResource]) -> Answer<BTreeSet<NodeId>> {
    if wanted.is_empty() {
        return Err(AgentError::invalid("no member was specified").with_hint("name at least one"));
    }
    let find = |text: &String| match only_named(text, members, |state| state == MemberState::Failed)
    {
        Some(failed) => Ok(failed.id),
        None => find_member(text, members),
    };
    wanted.iter().map(find).collect()
}

/// Returns the node with this name and a matching state, if there is exactly one.
pub(crate) fn only_named<'a>(
    name: &str,
    members: &'a [MemberResource],
    matches: fn(MemberState) -> bool,
) -> Option<&'a MemberResource> {
    let mut found = members.iter().filter(|member| member.name == name && matches(member.state));
    found.next().filter(|_| found.next().is_none())
}

/// Finds a member by name or id. Members that left or were removed with `weft forget` are searched
/// only if no current member matches.
pub(super) fn find_member(text: &str, members: &[MemberResource]) -> Answer<NodeId> {
    let describe = |member: &&MemberResource| (member.id.to_string(), member.name.clone());
    let present = members.iter().filter(|member| !member.state.is_gone());
    let found = match resolve("member", text, present, describe) {
        Err(error) if error.kind() == ErrorKind::NotFound => {
            resolve("member", text, members, describe)
        }
        found => found,
    };
    let member = found.map_err(|error| {
        error.with_hint("`weft members` lists the members this node knows, with their ids")
    })?;
    if member.this {
        return Err(AgentError::invalid(format!("`{text}` is this node"))
            .with_hint("run `weft leave` to remove this node from the cluster"));
    }
    Ok(member.id)
}

/// Explains the refusals whose meaning differs if the cluster has voters.
fn refused_by_voters(
    state: &State,
    targets: &BTreeSet<NodeId>,
    error: &ProposalError,
    names: &Names,
) -> Option<AgentError> {
    let voters = state.quorum_status().voters?;
    let refusal = if let ProposalError::Half { named, members } = error {
        AgentError::forbidden(format!(
            "cannot forget {named} of {members} members: a removal needs three voters and must \
             leave a majority of them, but {} of {} would remain",
            voters.difference(targets).count(),
            voters.len()
        ))
    } else if let ProposalError::Unanswered { members } = error {
        AgentError::unavailable(format!(
            "the removal is not confirmed: no answer from {}, and a majority of the voters must \
             agree; it may still take effect",
            listed(members, names)
        ))
    } else {
        return None;
    };
    let remedy =
        if state.quorum_status().has_majority && matches!(error, ProposalError::Half { .. }) {
            "add nodes until three are running"
        } else {
            "start the unreachable voters (`weft quorum status`)"
        };
    Some(refusal.with_hint(format!("{remedy} and try again, {FORCE}")))
}

fn refused(error: &ProposalError, names: &Names) -> AgentError {
    match error {
        ProposalError::Answers { nodes } => {
            AgentError::conflict(format!("member {} is still reachable", listed(nodes, names)))
                .with_hint("run `weft leave` there, or stop its agent and wait a few seconds")
        }
        ProposalError::Unanswered { members } => AgentError::unavailable(format!(
            "cannot forget: no answer from {}; all remaining members must confirm the removal",
            listed(members, names)
        ))
        .with_hint(format!(
            "start the unreachable node and try again; if it is permanently gone, remove it too \
             (`weft forget --failed --dry-run` shows how); {FORCE}"
        )),
        ProposalError::Half { named, members } => AgentError::forbidden(format!(
            "cannot forget {named} of {members} members: if the network is only partitioned, \
             those members could also remove the remaining nodes"
        ))
        .with_hint(format!("start some of the unreachable members and try again, {FORCE}")),
        ProposalError::Contended { node, .. } => AgentError::conflict(format!(
            "{} is already running `weft forget` for one of these members",
            listed(&[*node], names)
        ))
        .with_hint("try again in a few seconds; if that node has failed, start it or forget it"),
        ProposalError::NoSuchMember(_) => AgentError::not_found(error.to_string())
            .with_hint("`weft members` lists the members this node knows"),
        ProposalError::Named { .. } => AgentError::invalid(error.to_string()),
        ProposalError::NameTaken { .. }
        | ProposalError::PoolOverlap { .. }
        | ProposalError::VniTaken { .. }
        | ProposalError::NoSuchNetwork(_)
        | ProposalError::InUse { .. }
        | ProposalError::IdUsed(_)
        | ProposalError::Invalid { .. }
        | ProposalError::ClusterFull { .. }
        | ProposalError::AlreadyGone { .. }
        | ProposalError::Rotated
        | ProposalError::Rotating
        | ProposalError::Full
        | ProposalError::Leaving => {
            AgentError::conflict(error.to_string()).with_hint("try again in a few seconds")
        }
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
            return Err(AgentError::conflict(format!("{old} has the same address as {new}"))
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
        return Err(AgentError::forbidden(error).with_hint(
            "start the unreachable nodes first; or add --force, and run `weft join` with a new \
             invitation on each of them; until then, their encrypted traffic stops within three \
             minutes",
        ));
    }
    if evicted.len() >= others.len() {
        let total = evicted.len() + others.len();
        let error = format!("{} of {total} nodes would be evicted", evicted.len());
        return Err(AgentError::forbidden(error)
            .with_hint("to evict half of the cluster or more, add --force"));
    }
    Ok(())
}

/// Refuses an eviction whose removal would fail after the nodes have been disconnected.
fn check_voters(state: &State, evicted: &BTreeSet<NodeId>) -> Answer<()> {
    let is_target = |member: &Member| evicted.contains(&member.id) && !member.state.is_gone();
    if state.members().any(is_target) && quorum::lacks_voters(state, is_target) {
        let error = "an eviction needs three voters, and must leave a majority of them";
        return Err(AgentError::forbidden(error)
            .with_hint("evict fewer voters at a time (`weft quorum status`), or add --force"));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn member(n: u8, name: &str, state: MemberState) -> MemberResource {
        MemberResource {
            id: NodeId::from_bytes([n; 16]),
            name: name.to_owned(),
            address: ([192, 0, 2, n], 7950).into(),
            state,
            boot: 1,
            this: n == 1,
            encrypted: None,
        }
    }

    fn members() -> Vec<MemberResource> {
        vec![
            member(1, "a", MemberState::Alive),
            member(2, "b", MemberState::Forgotten),
            member(3, "b", MemberState::Failed),
            member(4, "c", MemberState::Left),
        ]
    }

    #[test]
    fn name_prefers_current_member_and_id_selects_any() {
        let ids = |wanted: &[&str]| {
            let wanted: Vec<String> = wanted.iter().map(|text| (*text).to_owned()).collect();
            let found = named(&wanted, &members()).map_err(|error| error.kind())?;
            Ok(found.into_iter().map(|id| id.as_bytes()[0]).collect::<Vec<_>>())
        };
        assert_eq!(ids(&["b"]), Ok(vec![3]));
        assert_eq!(ids(&["0202", "c"]), Ok(vec![2, 4]));
        assert_eq!(ids(&["0303", "b"]), Ok(vec![3]));
        assert_eq!(ids(&["x"]), Err(ErrorKind::NotFound));
        assert_eq!(ids(&["a"]), Err(ErrorKind::InvalidParameter));
        assert_eq!(ids(&[]), Err(ErrorKind::InvalidParameter));
    }

    #[test]
    fn refusal_names_unreachable_members_and_suggests_force() {
        let unreachable = vec![NodeId::from_bytes([3; 16])];
        let names = members().into_iter().map(|member| (member.id, member.name)).collect();
        let error = refused(&ProposalError::Unanswered { members: unreachable }, &names);
        assert!(error.message.contains("no answer from `b`"), "{error:?}");
        let hint = |error: AgentError| error.hint.unwrap();
        assert!(hint(error).contains("--force"));
        let half = ProposalError::Half { named: 1, members: 2 };
        assert!(hint(refused(&half, &names)).contains("--force"));
    }
}
