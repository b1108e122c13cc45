//! The node's membership of a cluster: resumed, founded, joined, left, lost.

use std::net::SocketAddr;
use std::time::Instant;

use anyhow::Context;
use tokio::sync::oneshot;
use weft_agent_diagnostics::other_clusters::ForeignHost;
use weft_api::{Space, Write};
use weft_ipam::ClusterPools;
use weft_networkdb::{JoinRefusal, Key, KeyRing, MemberState, NetworkDb, RolledBackBy};
use weft_node::{Effect, Node, NodeConfig};

use super::{Core, CoreEvent, Settings};
use crate::gossip::noise::Secrets;
use crate::identity::{self, Identity};
use crate::store::Store;
use crate::tunnel_keys::TunnelKeys;

/// Spaces that end with a membership.
const CLUSTER_SPACES: [Space; 8] = [
    Space::Node,
    Space::Controller,
    Space::Members,
    Space::Facts,
    Space::Logs,
    Space::Claims,
    Space::Ipam,
    Space::Keys,
];

/// Why the node's membership cannot change as asked.
#[derive(Debug, thiserror::Error)]
pub enum MembershipError {
    /// There is one already.
    #[error("this node is in cluster {0} already")]
    Member(weft_api::ClusterId),
    /// There is none.
    #[error("this node is in no cluster")]
    NoCluster,
    /// A join or leave is under way.
    #[error("a join or leave is under way")]
    Busy,
    /// The cluster refused, or nobody answered.
    #[error(transparent)]
    Refused(#[from] JoinRefusal),
    /// The system failed.
    #[error("{0:#}")]
    System(#[from] anyhow::Error),
}

/// Tells whether other members failed and none is alive: this node is cut off, or they are.
pub(crate) fn hears_nobody(node: &Node) -> bool {
    let others = node.db().members().filter(|member| member.id != node.id());
    let states: Vec<MemberState> = others.map(|member| member.state).collect();
    states.contains(&MemberState::Failed) && !states.iter().any(|state| state.is_live())
}

/// Returns whether any peer is suspect or failed.
pub(crate) fn misses_peers(node: &Node) -> bool {
    node.db()
        .members()
        .any(|member| matches!(member.state, MemberState::Suspect | MemberState::Failed))
}

/// Returns whether the node does not dial this address by itself.
pub(crate) fn is_unknown_address(node: &Node, address: SocketAddr) -> bool {
    node.db().members().all(|member| member.addr != address || member.state == MemberState::Left)
}

/// Makes the node that a store holds.
pub(crate) fn restore_node(
    store: &Store,
    identity: &Identity,
    settings: &Settings,
    now: Instant,
) -> anyhow::Result<Node> {
    let mut restored = Vec::new();
    for space in CLUSTER_SPACES {
        let records = store.load(space)?;
        restored.extend(records.into_iter().map(|(key, value)| (space, key, value)));
    }
    let config = NodeConfig {
        cluster: identity.cluster,
        node: identity.node,
        boot: identity.boot,
        name: settings.name.clone(),
        advertise: settings.advertise,
        keys: if identity.joined {
            KeyRing::new(identity.key_id, Key::from_bytes(identity.key))
        } else {
            KeyRing::of_token(identity.key_id, Key::from_bytes(identity.key))
        },
        seed: identity::random().context("no randomness")?,
        rest: settings.rest,
    };
    Ok(Node::new(config, restored, now)?)
}

impl Core {
    /// Starts the node of an earlier membership, at its next boot, on disk before any packet.
    pub(super) fn resume(&mut self, now: Instant) -> anyhow::Result<()> {
        let Some(mut identity) = Identity::load(&self.store)? else { return Ok(()) };
        if !identity.joined {
            // The cluster never let this NodeId in: begin again when asked to.
            self.wipe(&CLUSTER_SPACES);
            let writes = std::mem::take(&mut self.writes);
            self.store.commit(&writes)?;
            return Ok(());
        }
        identity.next_boot().context("no randomness")?;
        self.store.commit(&[identity.to_write()])?;
        self.start_node(identity, now)
    }

    fn start_node(&mut self, identity: Identity, now: Instant) -> anyhow::Result<()> {
        let mut node = restore_node(&self.store, &identity, &self.settings, now)?;
        node.with_db(now, NetworkDb::require_dial_back);
        self.tunnel_keys = match identity.boot.counter {
            // What is on disk may be that of the node before this one.
            1 => None,
            _ => TunnelKeys::load(&self.store)?,
        };
        if self.tunnel_keys.is_none() {
            let (made, write) = TunnelKeys::make()?;
            self.tunnel_keys = Some(made);
            self.writes.push(write);
        }
        let keys = node.db().key_ring().clone();
        self.node = Some(node);
        self.secrets.set(Some(Secrets { cluster: identity.cluster, keys }));
        let Identity { node, cluster, boot, .. } = &identity;
        tracing::info!(%node, %cluster, boot = boot.counter, "node started");
        self.identity = Some(identity);
        Ok(())
    }

    /// Founds a cluster with this node as its only member.
    ///
    /// # Errors
    /// [`MembershipError::Member`] when there is one already.
    pub fn init(&mut self, pools: &ClusterPools, now: Instant) -> Result<(), MembershipError> {
        self.no_membership()?;
        let identity = Identity::found().context("no randomness")?;
        self.writes.push(identity.to_write());
        self.start_node(identity, now)?;
        if let Some(node) = &mut self.node {
            node.found_cluster(pools, now);
        }
        Ok(())
    }

    /// Asks members of a cluster to let this node in; the answer comes when they have.
    pub fn join(
        &mut self,
        (cluster, key_id, key): (weft_api::ClusterId, u8, [u8; 32]),
        seeds: &[SocketAddr],
        answer: oneshot::Sender<Result<(), MembershipError>>,
        now: Instant,
    ) {
        if self.can_rejoin(cluster, seeds) {
            return self.rejoin(Key::from_bytes(key), seeds, answer, now);
        }
        let begun = self.no_membership().and_then(|()| {
            let identity = Identity::new(cluster, key_id, key).context("no randomness")?;
            self.writes.push(identity.to_write());
            Ok(self.start_node(identity, now)?)
        });
        match begun {
            Ok(()) => {
                self.joining = Some(answer);
                if let Some(node) = &mut self.node {
                    node.with_db(now, |db| db.join(seeds, now));
                }
            }
            Err(error) => drop(answer.send(Err(error))),
        }
    }

    /// Returns whether this node is in the cluster already, and the seeds may lead to more of it.
    fn can_rejoin(&self, cluster: weft_api::ClusterId, seeds: &[SocketAddr]) -> bool {
        let joined = self.identity.as_ref().is_some_and(|identity| identity.joined);
        let own = self.identity.as_ref().is_some_and(|identity| identity.cluster == cluster);
        let idle = self.joining.is_none() && self.leaving.is_none();
        let useful = |node: &Node| {
            misses_peers(node) || seeds.iter().all(|seed| is_unknown_address(node, *seed))
        };
        joined && own && idle && self.node.as_ref().is_some_and(useful)
    }

    /// Gets in touch with the cluster by a key that came after this node was last in it.
    fn rejoin(
        &mut self,
        key: Key,
        seeds: &[SocketAddr],
        answer: oneshot::Sender<Result<(), MembershipError>>,
        now: Instant,
    ) {
        let Some(node) = &mut self.node else { return };
        self.joining = Some(answer);
        node.with_db(now, |db| {
            db.readmit(key, now);
            db.join(seeds, now);
        });
    }

    /// Puts the key that seals from now on into the commit of what made it so.
    pub(super) fn keep_keys(&mut self, effects: &[Effect]) {
        let last = effects
            .iter()
            .rev()
            .find_map(|effect| if let Effect::Keys(ring) = effect { Some(ring) } else { None });
        if let (Some(ring), Some(identity)) = (last, &mut self.identity) {
            let (id, key) = ring.primary();
            (identity.key_id, identity.key) = (id, *key.as_bytes());
            self.writes.push(identity.to_write());
        }
    }

    pub(super) fn use_keys(&mut self, keys: KeyRing) {
        if let Some(identity) = &self.identity {
            self.secrets.set(Some(Secrets { cluster: identity.cluster, keys }));
        }
    }

    fn no_membership(&self) -> Result<(), MembershipError> {
        match &self.identity {
            Some(_) if self.joining.is_some() || self.leaving.is_some() => {
                Err(MembershipError::Busy)
            }
            Some(identity) => Err(MembershipError::Member(identity.cluster)),
            None => Ok(()),
        }
    }

    /// Hands everything over and leaves; the answer comes when the members know.
    pub fn leave(&mut self, answer: oneshot::Sender<Result<(), MembershipError>>, now: Instant) {
        if self.joining.is_some() || self.leaving.is_some() {
            drop(answer.send(Err(MembershipError::Busy)));
        } else if let Some(node) = &mut self.node {
            self.leaving = Some(answer);
            node.leave(now);
        } else {
            drop(answer.send(Err(MembershipError::NoCluster)));
        }
    }

    /// Puts the joined mark into the same commit as the facts that came with it.
    pub(super) fn mark_joined(&mut self, effects: &[Effect]) {
        if effects.contains(&Effect::Joined)
            && let Some(identity) = &mut self.identity
        {
            identity.joined = true;
            self.writes.push(identity.to_write());
        }
    }

    pub(super) fn answer_join(&mut self) {
        tracing::info!("joined the cluster");
        if let Some(node) = &mut self.node {
            // The token's key may be a retired one, which must not stay in use.
            let now = Instant::now();
            node.with_db(now, |db| db.end_join(now));
        }
        self.other_seeds.clear();
        if let Some(answer) = self.joining.take() {
            drop(answer.send(Ok(())));
        }
    }

    pub(super) fn join_failed(&mut self, refusal: JoinRefusal) {
        tracing::warn!(%refusal, "join failed");
        let others = std::mem::take(&mut self.other_seeds);
        if let Some(node) = self.node.as_mut().filter(|_| !others.is_empty()) {
            let now = Instant::now();
            return node.with_db(now, |db| db.join(&others, now));
        }
        // Not asked for, as after a rollback: networkdb goes on trying.
        if let Some(answer) = self.joining.take() {
            let goes_on = self.identity.as_ref().is_some_and(|identity| identity.joined)
                && !matches!(refusal, JoinRefusal::Left(_) | JoinRefusal::Forgotten(_));
            match &mut self.node {
                Some(node) if goes_on => {
                    let now = Instant::now();
                    node.with_db(now, |db| db.end_join(now));
                }
                Some(_) | None => self.end_membership(),
            }
            self.deferred.push(Box::new(move || drop(answer.send(Err(refusal.into())))));
        }
    }

    pub(super) fn handed_over(&mut self, unacknowledged: &[weft_api::NodeId]) {
        if !unacknowledged.is_empty() {
            let members = self.names(unacknowledged);
            tracing::warn!(members, "ranges handed over without every acknowledgement");
        }
        let now = Instant::now();
        if let Some(node) = &mut self.node {
            node.with_db(now, |db| db.leave(now));
        }
    }

    pub(super) fn left(&mut self) {
        tracing::info!("left the cluster");
        self.end_membership();
        if let Some(answer) = self.leaving.take() {
            self.deferred.push(Box::new(move || drop(answer.send(Ok(())))));
        }
    }

    /// This NodeId was seen with another life, or was forgotten: it may not write, allocate or
    /// donate any more.
    pub(super) fn rolled_back(&mut self, reason: RolledBackBy) {
        let Some(identity) = self.identity.clone() else { return };
        let others = self.live_members();
        // One that is forgotten may know others that are, and have not heard of it either.
        let told_by = self.node.as_ref().and_then(|node| node.db().told_by());
        let seeds = told_by.map_or_else(|| others.clone(), |seed| vec![seed]);
        self.end_membership();
        self.other_seeds = others;
        let became = what_became_of(&self.settings.name, identity.node, reason);
        let removals = std::mem::take(&mut self.writes);
        if let Err(error) = self.store.commit(&removals) {
            // The next start finds the old identity, and the cluster tells it the same again.
            tracing::error!(%error, "records of the rolled-back node were not removed");
            return;
        }
        let renewed = Identity::new(identity.cluster, identity.key_id, identity.key)
            .context("no randomness")
            .and_then(|renewed| {
                self.writes.push(renewed.to_write());
                let id = renewed.node;
                self.start_node(renewed, Instant::now()).map(|()| id)
            });
        let text = match renewed {
            Ok(id) => format!(
                "{became}: this agent joins again as a new node ({}), without the endpoints it had",
                id.short()
            ),
            Err(error) => format!("{became}; this agent takes no part any more: {error:#}"),
        };
        tracing::error!("{text}");
        self.alarms.insert(text, 1);
        let now = Instant::now();
        if let Some(node) = &mut self.node {
            node.with_db(now, |db| db.join(&seeds, now));
        }
    }

    fn live_members(&self) -> Vec<SocketAddr> {
        let Some(node) = &self.node else { return Vec::new() };
        node.db()
            .members()
            .filter(|member| member.id != node.id())
            .filter(|member| !member.state.is_gone())
            .map(|member| member.addr)
            .collect()
    }

    fn end_membership(&mut self) {
        self.node = None;
        self.identity = None;
        self.secrets.set(None);
        self.streams.begin_life();
        self.tickets.clear();
        self.claims.clear();
        self.answers.clear();
        self.membership += 1;
        self.operations.clear();
        self.watches.clear();
        self.teller = None;
        self.other_seeds.clear();
        self.writes.clear();
        self.wipe(&CLUSTER_SPACES);
        self.news.push(CoreEvent::Ended);
    }

    /// Returns who this node is, while it is in a cluster.
    pub const fn identity(&self) -> Option<&Identity> {
        self.identity.as_ref()
    }

    pub(crate) fn foreign_hosts(&self) -> Vec<ForeignHost> {
        self.secrets.foreign_hosts()
    }

    /// Tells whether a join or a leave is under way.
    pub const fn in_transit(&self) -> (bool, bool) {
        (self.joining.is_some(), self.leaving.is_some())
    }

    /// Adds durable writes of the controller to this call's commit.
    pub fn persist(&mut self, writes: impl IntoIterator<Item = Write>) {
        self.writes.extend(writes);
    }
}

/// Why a NodeId is not used any more, for people.
fn what_became_of(name: &str, id: weft_api::NodeId, reason: RolledBackBy) -> String {
    let node = format!("node `{name}` ({})", id.short());
    let known = match reason {
        RolledBackBy::Boot(_) => "another start of it",
        RolledBackBy::Record => "what it wrote, and its disk does not",
        RolledBackBy::Forgotten => {
            return format!(
                "{node} was forgotten by the other members, who may use its addresses now"
            );
        }
    };
    format!(
        "{node} was rolled back or cloned, since others know {known}; unless the original host \
         still runs, the old id stays among the members as failed until `weft forget`"
    )
}
