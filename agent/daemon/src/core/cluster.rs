//! The node's cluster membership: resume, init, join, leave and rollback.

use std::net::SocketAddr;
use std::time::Instant;

use anyhow::Context;
use tokio::sync::oneshot;
use weft_agent_client::views::{Severity, Topic};
use weft_api::Space;
use weft_ipam::ClusterPools;
use weft_networkdb::{JoinRefusal, Key, KeyRing, MemberState, NetworkDb, RolledBackBy};
use weft_node::State;
use weft_node::{Effect, Node, NodeConfig, access, encryption};

use super::{Core, CoreEvent, Settings, mesh, quorum, wireguard_port};
use crate::core::gossip::noise::Secrets;
use crate::core::identity::{self, Identity};
use crate::core::invitations::Ledger;
use crate::core::store::Store;
use crate::core::tunnel_keys::TunnelKeys;

/// The key spaces of the state file that are wiped when the node's cluster membership ends.
const CLUSTER_SPACES: [Space; 8] = Space::ALL;

/// The reason why a membership change failed.
#[derive(Debug, thiserror::Error)]
pub enum MembershipError {
    /// The node is already in a cluster.
    #[error("this node is already in cluster {0}")]
    Member(weft_api::ClusterId),
    /// The node is not in a cluster.
    #[error("this node is not in a cluster")]
    NoCluster,
    /// A join or leave is in progress.
    #[error("a join or leave is in progress")]
    Busy,
    /// The cluster refused the join, or no seed responded.
    #[error(transparent)]
    Refused(#[from] JoinRefusal),
    /// A system error occurred.
    #[error("{0:#}")]
    System(#[from] anyhow::Error),
}

/// Returns whether some peer has failed and none is live, as on one side of a partition.
pub(crate) fn is_isolated(cluster: &State) -> bool {
    let others = cluster.members().filter(|member| member.id != cluster.id());
    let states: Vec<MemberState> = others.map(|member| member.state).collect();
    states.contains(&MemberState::Failed) && !states.iter().any(|state| state.is_live())
}

/// Returns whether any peer is suspect or failed.
pub(crate) fn misses_peers(state: &State) -> bool {
    state.members().any(|member| matches!(member.state, MemberState::Suspect | MemberState::Failed))
}

/// Returns whether this node reaches most members, and one at any of these addresses.
pub(crate) fn is_connected(state: &State, addresses: &[SocketAddr]) -> bool {
    let current = state.members().filter(|member| !member.state.is_gone());
    let (live, failed): (Vec<_>, Vec<_>) = current.partition(|member| member.state.is_live());
    live.len() > failed.len() && live.iter().any(|member| addresses.contains(&member.addr))
}

/// Restores the node from the store.
pub(crate) fn restore_node(
    store: &Store,
    identity: &Identity,
    settings: &Settings,
    now: Instant,
) -> anyhow::Result<Node> {
    Ok(Node::new(node_config(identity, settings)?, load_records(store)?, now)?)
}

type StoredRecord = (Space, Vec<u8>, Vec<u8>);

pub(super) fn load_records(store: &Store) -> anyhow::Result<Vec<StoredRecord>> {
    let mut restored = Vec::new();
    for space in CLUSTER_SPACES {
        let records = store.load(space)?;
        restored.extend(records.into_iter().map(|(key, value)| (space, key, value)));
    }
    Ok(restored)
}

pub(super) fn node_config(identity: &Identity, settings: &Settings) -> anyhow::Result<NodeConfig> {
    Ok(NodeConfig {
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
        seed: identity::random().context("cannot get random bytes")?,
        rest: settings.rest,
    })
}

impl Core {
    /// Resumes the cluster membership that the state file records. The incremented counter of agent
    /// starts is committed before any packet is sent.
    pub(super) fn resume(&mut self, now: Instant) -> anyhow::Result<()> {
        let Some(mut identity) = Identity::load(&self.store)? else { return Ok(()) };
        if !identity.joined {
            // The join never completed. Discard its state and wait for a new request.
            self.wipe(&CLUSTER_SPACES);
            let writes = std::mem::take(&mut self.writes);
            self.store.commit(&writes)?;
            return Ok(());
        }
        identity.next_boot().context("cannot get random bytes")?;
        self.store.commit(&[identity.to_write()])?;
        let node = restore_node(&self.store, &identity, &self.local.settings, now)?;
        self.restored_ports = Some(access::lost_ports::remaining(&node));
        self.run_node(node, identity, now)
    }

    fn start_node(&mut self, identity: Identity, now: Instant) -> anyhow::Result<()> {
        mesh::choose_address(self, identity.node);
        let node = restore_node(&self.store, &identity, &self.local.settings, now)?;
        self.run_node(node, identity, now)
    }

    fn run_node(&mut self, mut node: Node, identity: Identity, now: Instant) -> anyhow::Result<()> {
        node.with_db(now, NetworkDb::require_dial_back);
        node.with_db(now, |db| db.learn_source_addresses(now));
        self.tunnel_keys = match identity.boot.counter {
            // On a node identity's first start, generate new WireGuard keys. Any stored keys may
            // belong to a previous identity of this host.
            1 => None,
            _ => TunnelKeys::load(&self.store)?,
        };
        if self.tunnel_keys.is_none() {
            let (made, write) = TunnelKeys::make()?;
            self.tunnel_keys = Some(made);
            self.writes.push(write);
        }
        let keys = node.key_ring().clone();
        self.node = Some(node);
        self.secrets.set(Some(Secrets { cluster: identity.cluster, keys }));
        let Identity { node, cluster, boot, .. } = &identity;
        tracing::info!(%node, %cluster, boot = boot.counter, "node started");
        self.local.identity = Some(identity);
        mesh::declare(self);
        quorum::declare(self, now);
        Ok(())
    }

    /// Creates a cluster with this node as its only member. `is_encrypted` is the default of the
    /// cluster's networks.
    ///
    /// # Errors
    /// [`MembershipError::Member`] if the node is already in a cluster.
    pub fn init(
        &mut self,
        pools: &ClusterPools,
        is_encrypted: bool,
        now: Instant,
    ) -> Result<(), MembershipError> {
        self.snapshot().check_no_cluster()?;
        wireguard_port::start_with(self, None);
        let identity = Identity::found_with(is_encrypted).context("cannot get random bytes")?;
        self.writes.push(identity.to_write());
        self.start_node(identity, now)?;
        if let Some(node) = &mut self.node {
            node.found_cluster(pools, now);
            node.enable_quorum(now).context("cannot enable the quorum")?;
            if !is_encrypted {
                let choice = vec![encryption::decline(node)];
                node.write(choice, now).context("cannot store the choice of plaintext")?;
            }
        }
        Ok(())
    }

    /// Joins a cluster through the seeds. `answer` receives the result.
    pub fn join(
        &mut self,
        (cluster, key_id, key): (weft_api::ClusterId, u8, [u8; 32]),
        seeds: &[SocketAddr],
        answer: oneshot::Sender<Result<(), MembershipError>>,
        now: Instant,
    ) {
        if self.snapshot().can_rejoin(cluster, seeds) {
            return self.rejoin(Key::from_bytes(key), seeds, answer, now);
        }
        let checked = self.snapshot().check_no_cluster();
        let begun = checked.and_then(|()| {
            let identity =
                Identity::new(cluster, key_id, key).context("cannot get random bytes")?;
            self.writes.push(identity.to_write());
            Ok(self.start_node(identity, now)?)
        });
        match begun {
            Ok(()) => {
                self.joining = Some(answer);
                self.join_seeds = seeds.to_vec();
                // A mesh node needs its port for the join, and so has asked for the inviter's.
                if self.local.mesh.join.is_none() {
                    wireguard_port::await_inviter(self);
                }
                if let Some(node) = &mut self.node {
                    node.with_db(now, |db| db.join(seeds, now));
                }
            }
            Err(error) => drop(answer.send(Err(error))),
        }
    }

    /// Reconnects this node to its cluster with the key from a new join token. This is needed if
    /// the cluster key was rotated while this node was disconnected.
    fn rejoin(
        &mut self,
        key: Key,
        seeds: &[SocketAddr],
        answer: oneshot::Sender<Result<(), MembershipError>>,
        now: Instant,
    ) {
        let Some(node) = &mut self.node else { return };
        self.joining = Some(answer);
        self.join_seeds = seeds.to_vec();
        node.with_db(now, |db| {
            db.readmit(key, now);
            db.join(seeds, now);
        });
    }

    /// If the node's outputs report that the cluster's keys have changed, stores the new primary
    /// key in the node's identity. Both changes are committed in the same transaction.
    pub(super) fn keep_keys(&mut self, effects: &[Effect]) {
        let last = effects
            .iter()
            .rev()
            .find_map(|effect| if let Effect::Keys(ring) = effect { Some(ring) } else { None });
        if let Some(ring) = last
            && let Some(identity) = &mut self.local.identity
        {
            let (id, key) = ring.primary();
            (identity.key_id, identity.key) = (id, *key.as_bytes());
            self.writes.push(identity.to_write());
        }
    }

    pub(super) fn use_keys(&mut self, keys: KeyRing) {
        if let Some(identity) = &self.local.identity {
            self.secrets.set(Some(Secrets { cluster: identity.cluster, keys }));
        }
    }

    /// Hands over this node's address ranges and leaves the cluster. `answer` is completed once the
    /// peers are notified.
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

    /// If the node's outputs report that a join has completed, stores the identity's `joined` flag.
    /// The flag is committed in the same transaction as the cluster-wide records that the join
    /// received.
    pub(super) fn mark_joined(&mut self, effects: &[Effect]) {
        if effects.contains(&Effect::Joined)
            && let Some(identity) = &mut self.local.identity
        {
            identity.joined = true;
            self.writes.push(identity.to_write());
        }
    }

    pub(super) fn answer_join(&mut self) {
        tracing::info!("joined the cluster");
        if let Some(node) = &mut self.node {
            // Mark the join as finished, so that the node stops using the key from the join token.
            // The cluster may have retired that key.
            let now = Instant::now();
            node.with_db(now, |db| db.end_join(now));
        }
        quorum::publish(self, Instant::now());
        self.local.mesh.join = None;
        self.other_seeds.clear();
        if let Some(answer) = self.joining.take() {
            self.deferred.push(Box::new(|| drop(answer.send(Ok(())))));
        }
    }

    pub(super) fn join_failed(&mut self, refusal: JoinRefusal) {
        if mesh::retries(self, &refusal) {
            return tracing::debug!(%refusal, "join failed; retrying");
        }
        tracing::warn!(%refusal, "join failed");
        let others = std::mem::take(&mut self.other_seeds);
        if let Some(node) = self.node.as_mut().filter(|_| !others.is_empty()) {
            let now = Instant::now();
            return node.with_db(now, |db| db.join(&others, now));
        }
        // Abandon the join only if a user requested it and waits for the result. An automatic
        // rejoin, such as after this node's disk was restored from an older copy, has no such
        // caller, and `networkdb` keeps retrying it.
        if let Some(answer) = self.joining.take() {
            let goes_on = self.local.identity.as_ref().is_some_and(|identity| identity.joined)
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
            let name = |id: &weft_api::NodeId| {
                self.node.as_ref().map_or_else(|| id.short(), |node| node.member_name(*id))
            };
            let members = unacknowledged.iter().map(name).collect::<Vec<_>>().join(", ");
            tracing::warn!(
                members,
                "some peers did not confirm that they took over this node's address ranges"
            );
        }
        let now = Instant::now();
        if let Some(node) = &mut self.node {
            node.with_db(now, |db| db.leave(now));
        }
    }

    pub(super) fn left(&mut self) {
        tracing::info!("left the cluster");
        self.end_membership();
        wireguard_port::start_with(self, None);
        if let Some(answer) = self.leaving.take() {
            self.deferred.push(Box::new(move || drop(answer.send(Ok(())))));
        }
    }

    /// Rejoins with a new identity after this node's state was rolled back to an older copy, the
    /// node was cloned, or the cluster removed it (`weft forget`).
    ///
    /// The old node id must no longer write records, allocate addresses or give address ranges to
    /// peers.
    pub(super) fn rolled_back(&mut self, reason: RolledBackBy) {
        let Some(identity) = self.local.identity.clone() else { return };
        let others = self.live_members();
        // Prefer to rejoin through the peer that reported the problem to this node. The cluster may
        // have removed the other known peers too, without their knowledge.
        let told_by = self.node.as_ref().and_then(|node| node.told_by());
        let seeds = told_by.map_or_else(|| others.clone(), |seed| vec![seed]);
        let mesh_join = mesh::next_join(self);
        self.end_membership();
        self.local.mesh.join = mesh_join;
        self.other_seeds = others;
        let became = rollback_explanation(&self.local.settings.name, identity.node, reason);
        let removals = std::mem::take(&mut self.writes);
        if let Err(error) = self.store.commit(&removals) {
            // It is safe not to rejoin now. At its next start the agent loads the old identity, the
            // cluster rejects that identity again, and this function runs again.
            tracing::error!(%error, "cannot remove the records of this node's old identity");
            return;
        }
        let renewed = Identity::new(identity.cluster, identity.key_id, identity.key)
            .context("cannot get random bytes")
            .and_then(|renewed| {
                self.writes.push(renewed.to_write());
                let id = renewed.node;
                self.start_node(renewed, Instant::now()).map(|()| id)
            });
        let text = match renewed {
            Ok(id) => format!(
                "{became}: this agent joins again as a new node ({}), without its previous \
                 endpoints",
                id.short()
            ),
            Err(error) => {
                format!("{became}; this agent no longer participates in the cluster: {error:#}")
            }
        };
        tracing::error!("{text}");
        self.local.alarms.insert(text, 1);
        let now = Instant::now();
        if let Some(node) = &mut self.node {
            node.with_db(now, |db| db.join(&seeds, now));
        }
    }

    fn live_members(&self) -> Vec<SocketAddr> {
        let Some(node) = &self.node else { return Vec::new() };
        node.members()
            .filter(|member| member.id != node.id())
            .filter(|member| !member.state.is_gone())
            .map(|member| member.addr)
            .collect()
    }

    fn end_membership(&mut self) {
        drop_node(self);
        self.local.identity = None;
        mesh::reset(self);
        self.invitations = Ledger::default();
        self.secrets.set(None);
        self.operations.clear();
        self.other_seeds.clear();
        self.writes.clear();
        self.wipe(&CLUSTER_SPACES);
        self.pending_events.push(CoreEvent::Ended);
    }
}

/// Records the refusal of a node that this node cannot reach.
pub(super) fn report_failed_dial_back(core: &mut Core) {
    if let Some(node) = core.node.as_mut().filter(|node| node.has_failed_dial_back())
        && let Some((name, cause)) = node.with_db(Instant::now(), NetworkDb::take_failed_dial_back)
    {
        let text =
            format!("was refused as a direct node, because its address is unreachable: {cause}");
        // In such a cluster, a host behind NAT goes on to join as a mesh node.
        let severity =
            if core.snapshot().cluster_encrypts() { Severity::Info } else { Severity::Warning };
        core.journal.record((severity, Topic::Member), None, &name, &text);
    }
}

/// Drops the `Node` with its streams and pending requests. The data path stays unchanged.
pub(super) fn drop_node(core: &mut Core) {
    core.node = None;
    core.streams.begin_life();
    core.tickets.clear();
    core.proposals.clear();
    core.answers.clear();
    core.membership += 1;
    core.watches.clear();
}

/// Explains to the operator why a node id is no longer used.
fn rollback_explanation(name: &str, id: weft_api::NodeId, reason: RolledBackBy) -> String {
    let node = format!("node `{name}` ({})", id.short());
    let known = match reason {
        RolledBackBy::Boot(_) => "other nodes saw another agent start with this node id",
        RolledBackBy::Record => "other nodes have writes by this node that its disk lacks",
        RolledBackBy::Forgotten => {
            return format!(
                "{node} was forgotten by the other members (`weft events` gives the reason), which \
                 may now reuse its addresses"
            );
        }
    };
    format!(
        "{node} was rolled back or cloned, since {known}; unless the original \
         host still runs, the old id is listed as a failed member until you run `weft forget`"
    )
}
