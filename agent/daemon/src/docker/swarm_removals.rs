//! Finds the failed members that their Swarm has removed (ADR 54).
//!
//! Each agent declares the ids of its engine's Swarm and Swarm node. A manager's agent reports a
//! member of the same Swarm whose node id the Swarm no longer lists.

use std::collections::BTreeSet;
use std::convert::Infallible;
use std::time::{Duration, Instant};

use serde_json::{Value, json};
use weft_agent_client::client::segment;
use weft_agent_client::engine::swarm::{Membership, text};
use weft_agent_client::engine::{Engine, EngineError};
use weft_api::NodeId;
use weft_collections::SortedMap;
use weft_networkdb::{FactKind, MemberState};
use weft_node::Node;
use weft_node::voting::Declaration;

use super::Plugin;
use crate::quorum::SwarmIdentity;

const INTERVAL: Duration = Duration::from_secs(2);
/// The longest interval between reads of the engine's membership, for which it runs programs.
const MEMBERSHIP_INTERVAL_MAX: Duration = Duration::from_secs(30);
/// The number of node ids that fit in a request's URL.
const CANDIDATES_MAX: usize = 1024;

/// Failed members, with their Swarm node ids.
type Candidates = SortedMap<NodeId, String>;

impl Plugin {
    /// Opens no connection later, which could start a stopping engine.
    pub(super) async fn follow_swarm_removals(&self, engine: Engine) -> Infallible {
        let (mut calls, mut peers) = (self.state.engine_runs.subscribe(), self.discovered());
        let (mut membership, mut identity) = (None, None);
        let (mut due, mut delay) = (Instant::now(), INTERVAL);
        loop {
            // An engine that has joined a Swarm reports its peers, or starts a task.
            let is_active =
                calls.borrow_and_update().has_changed() | peers.borrow_and_update().has_changed();
            if is_active || due <= Instant::now() {
                membership = engine.host().await.ok().map(|host| host.swarm);
                (due, delay) = (Instant::now() + delay, (delay * 2).min(MEMBERSHIP_INTERVAL_MAX));
            }
            if let Some(current) = membership.clone() {
                let update = move |node: &mut Node, now| declare(node, &current, identity, now);
                identity = self.core.with_node(update).await.ok().flatten();
            }
            let is_manager = membership.as_ref().is_some_and(|own| own.is_manager);
            let manager = identity.clone().filter(|_| is_manager);
            let removed = match manager {
                Some(own) => self.find_removed(&engine, own).await,
                None => None,
            };
            self.report_swarm_removals(removed.unwrap_or_default()).await;
            tokio::time::sleep(INTERVAL).await;
        }
    }

    /// Reads the members before the Swarm's nodes, so that a new node cannot appear to be missing.
    async fn find_removed(&self, engine: &Engine, own: SwarmIdentity) -> Option<Candidates> {
        let read = self.core.with_node(move |node, _| candidates(node, &own.swarm));
        let mut failed = read.await.ok().filter(|failed| !failed.is_empty())?;
        let listed = list_nodes(engine, &own.node, &failed).await;
        let log = |error: &EngineError| tracing::debug!(%error, "cannot list the Swarm's nodes");
        let listed = listed.inspect_err(log).ok()?;
        failed.retain(|_, id| !listed.contains(id));
        Some(failed)
    }

    /// Replaces the evidence. Skips members that have declared another identity meanwhile.
    pub(super) async fn report_swarm_removals(&self, mut removed: Candidates) {
        let report = self.core.with_node(move |node, now| {
            removed.retain(|member, id| {
                SwarmIdentity::of(node, *member).is_some_and(|identity| identity.node == *id)
            });
            node.set_swarm_removals(removed.into_keys().collect(), now);
        });
        // Outside a cluster, there is nothing to remove.
        drop(report.await);
    }
}

/// Updates this node's declaration, and returns the engine's current or last identity.
fn declare(
    node: &mut Node,
    membership: &Membership,
    last: Option<SwarmIdentity>,
    now: Instant,
) -> Option<SwarmIdentity> {
    // The rest of the declaration is read from this record.
    if node.db().fact(FactKind::TUNNEL_END, node.id().as_bytes()).is_none() {
        return last;
    }
    let has_left = membership.node_id.is_empty();
    let last = last.or_else(|| SwarmIdentity::of(node, node.id()));
    let identity = last
        .filter(|last| has_left || last.node == membership.node_id)
        .or_else(|| identify(node, membership).filter(|_| !has_left));
    // `docker swarm leave` usually precedes a host's removal, so the last identity still counts.
    // But a host that runs containers outside the Swarm must survive its next restart.
    let is_standalone = has_left && node.endpoints().all().next().is_some();
    let swarm = identity.as_ref().filter(|_| !is_standalone).map(ToString::to_string);
    let declared = node.declaration_of(node.id());
    if declared.swarm != swarm {
        node.declare(Declaration { swarm, ..declared }, now);
    }
    identity
}

/// A worker's engine does not know the Swarm's id, so it comes from a manager's declaration.
fn identify(node: &Node, membership: &Membership) -> Option<SwarmIdentity> {
    let swarm = membership.swarm_id().map(str::to_owned).or_else(|| {
        let mut peers = node.db().members().filter_map(|peer| SwarmIdentity::of(node, peer.id));
        Some(peers.find(|peer| membership.has_manager(&peer.node))?.swarm)
    })?;
    Some(SwarmIdentity { swarm, node: membership.node_id.clone() })
}

fn candidates(node: &Node, swarm: &str) -> Candidates {
    let failed = node.db().members().filter(|member| member.state == MemberState::Failed);
    let own = failed.filter_map(|member| {
        Some((member.id, SwarmIdentity::of(node, member.id).filter(|one| one.swarm == swarm)?.node))
    });
    own.take(CANDIDATES_MAX).collect()
}

/// Returns those of the candidates' ids that the Swarm has. The manager's own id shows that the
/// list comes from the expected Swarm.
async fn list_nodes(
    engine: &Engine,
    manager: &str,
    candidates: &Candidates,
) -> Result<BTreeSet<String>, EngineError> {
    let ids: Vec<&str> = candidates.values().map(String::as_str).chain([manager]).collect();
    let path = format!("/nodes?filters={}", segment(&json!({"id": ids}).to_string()));
    let nodes: Vec<Value> = engine.read(&path).await?;
    let listed: BTreeSet<String> = nodes.iter().map(|node| text(&node["ID"])).collect();
    if !listed.contains(manager) {
        return Err(engine.bad_response("the list of nodes lacks this manager"));
    }
    Ok(listed)
}
