//! The cluster as a whole: made, joined, left, looked at.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::time::Duration;

use ipnetwork::IpNetwork;
use weft_agent_client::token::Token;
use weft_api::control::{
    ClusterResource, ClusterState, ControlError, InitRequest, IpamPool, IpamShare, JoinRequest,
    LeaveRequest, MemberCounts, MemberResource, MemberState, Secret, StatusResource, TokenResponse,
};
use weft_api::{Definition, EndpointId, NodeId};
use weft_ipam::{BlockPool, ClusterPools, Holding, Space};
use weft_node::endpoints::{End, Order};

use super::Controller;
use crate::control::{Answer, ErrorKind};
use crate::core::Core;
use crate::core::cluster::{MembershipError, is_unknown_address, misses_peers};
use crate::ipam_driver::GLOBAL_SPACE;
use crate::overlay_driver::DataPathStatus;

/// The id of the one key a new cluster has.
const FIRST_KEY: u8 = 1;
/// How long a node that joined or started is waited for, until it knows what the cluster has.
const IN_STEP_MAX: Duration = Duration::from_secs(3);
/// How often a starting agent checks whether the probe of its previous address has ended.
const MOVE_POLL_INTERVAL: Duration = Duration::from_millis(50);

/// The names of members.
pub(super) type Names = BTreeMap<NodeId, String>;

/// Returns a member's name; the beginning of its id where nobody here has heard of it.
pub(super) fn name(node: NodeId, names: &Names) -> String {
    names.get(&node).cloned().unwrap_or_else(|| node.short())
}

/// Names members in a sentence.
pub(super) fn listed(nodes: &[NodeId], names: &Names) -> String {
    nodes.iter().map(|node| format!("`{}`", name(*node, names))).collect::<Vec<_>>().join(", ")
}

impl Controller {
    pub(crate) async fn init_cluster(&self, request: InitRequest) -> Answer<ClusterResource> {
        let pools = overlay_pools(&self.settings.pools, &request)?;
        self.core(move |core, now| {
            core.init(&pools, now)?;
            Ok(cluster_resource(core))
        })
        .await?
        .map_err(membership_error)?
        .ok_or_else(super::no_cluster)
    }

    pub(crate) async fn join_cluster(&self, request: JoinRequest) -> Answer<ClusterResource> {
        let token: Token = request.token.reveal().parse().map_err(
            |error: weft_agent_client::token::TokenError| {
                ControlError::invalid(error.to_string()).with_hint(error.hint())
            },
        )?;
        if request.seeds.is_empty() {
            return Err(ControlError::invalid("no member to ask was named")
                .with_hint("give the address of at least one member"));
        }
        let seeds = request.seeds;
        self.core
            .call_later(move |core, answer, now| {
                core.join((token.cluster, FIRST_KEY, token.key), &seeds, answer, now);
            })
            .await
            .map_err(|_| super::stopping())?
            .map_err(membership_error)?;
        // Whoever joins goes on with what the cluster has: `weft join` and then `weft attach blue`.
        self.facts_in_step().await?;
        self.core(|core, _| cluster_resource(core)).await?.ok_or_else(super::no_cluster)
    }

    /// Waits until this node has heard what the cluster agreed on, but not for ever: a member that
    /// is dead and not yet held so keeps it waiting.
    pub(super) async fn facts_in_step(&self) -> Answer<()> {
        let deadline = tokio::time::Instant::now() + IN_STEP_MAX;
        loop {
            // Listening starts before the look, so that what comes between is not missed.
            let heard = self.defined.notified();
            if self.node(|node, _| node.db().is_ready()).await?
                || tokio::time::timeout_at(deadline, heard).await.is_err()
            {
                return Ok(());
            }
        }
    }

    pub(crate) async fn leave_cluster(&self, request: LeaveRequest) -> Answer<()> {
        let endpoints = self.endpoints(|all| all.all().count()).await?;
        if endpoints > 0 && !request.force {
            return Err(ControlError::forbidden(format!("this node has {endpoints} endpoint(s)"))
                .with_hint("detach them first, or `weft leave --force` to end them"));
        }
        if !request.force && self.node(|node, _| node.is_cut_off()).await? {
            return Err(ControlError::unavailable(
                "no other member answers, and what only this node knows would be lost",
            )
            .with_hint(
                "wait until one does (`weft members`); `weft forget` those that are gone for good, \
                 or `weft leave --force`",
            ));
        }
        let closed = self.node(|node, _| (!node.endpoints().is_closed()).then(|| node.close()));
        let endpoints = closed.await?.ok_or_else(|| {
            ControlError::conflict("this node is leaving already")
                .with_hint("`weft status` shows how far it is")
        })?;
        let left = self.end_and_leave(endpoints).await;
        if left.is_err() {
            drop(self.node(|node, _| node.open()).await);
        }
        left
    }

    async fn end_and_leave(&self, endpoints: Vec<EndpointId>) -> Answer<()> {
        for id in endpoints {
            self.order(id, Order::End(End::Always)).await?;
        }
        self.core
            .call_later(|core, answer, now| core.leave(answer, now))
            .await
            .map_err(|_| super::stopping())?
            .map_err(membership_error)
    }

    pub(crate) async fn join_token(&self) -> Answer<TokenResponse> {
        self.core(|core, _| {
            let identity = core.identity()?;
            let token = Token { cluster: identity.cluster, key: identity.key };
            let mut seeds: Vec<SocketAddr> = vec![core.settings().advertise];
            if let Some(node) = core.node() {
                let others = node.db().members().filter(|member| member.id != node.id());
                seeds.extend(others.filter(|m| m.state.is_live()).map(|m| m.addr).take(4));
            }
            Some(TokenResponse { token: Secret::new(token.to_text()), seeds })
        })
        .await?
        .ok_or_else(super::no_cluster)
    }

    pub(crate) async fn list_members(&self) -> Answer<Vec<MemberResource>> {
        self.node(|node, _| {
            let known = node.db().members().map(|member| MemberResource {
                id: member.id,
                name: member.name.clone(),
                address: member.addr,
                state: member.state,
                boot: member.boot.counter,
                this: member.id == node.id(),
                encrypted: None,
            });
            let gone = node.db().gone().filter(|(id, _)| node.db().member(*id).is_none());
            let by_id_alone = gone.map(|(id, state)| MemberResource {
                id,
                name: String::new(),
                address: SocketAddr::from(([0, 0, 0, 0], 0)),
                state,
                boot: 0,
                this: false,
                encrypted: None,
            });
            let mut members: Vec<MemberResource> = known.chain(by_id_alone).collect();
            members.sort_unstable_by_key(|member| member.id);
            members
        })
        .await
    }

    /// Returns the names of all members known.
    pub(super) async fn node_names(&self) -> Names {
        self.node(|node, _| node.db().members().map(|m| (m.id, m.name.clone())).collect())
            .await
            .unwrap_or_default()
    }

    pub(crate) async fn describe_status(&self) -> Answer<StatusResource> {
        let path = self.overlay.status().await;
        self.describe_status_with(path.as_ref()).await
    }

    /// The same, with the data path as it was read.
    pub(crate) async fn describe_status_with(
        &self,
        path: Option<&DataPathStatus>,
    ) -> Answer<StatusResource> {
        let uptime_ms = u64::try_from(self.started.elapsed().as_millis()).unwrap_or(u64::MAX);
        let mut status = self
            .core(move |core, _| {
                let mut members = MemberCounts::default();
                let (mut networks, mut endpoints) = (0, 0);
                let mut counters = core.counters().clone();
                if let Some(node) = core.node() {
                    for member in node.db().members() {
                        match member.state {
                            MemberState::Alive => members.alive += 1,
                            MemberState::Suspect => members.suspect += 1,
                            MemberState::Failed => members.failed += 1,
                            MemberState::Left | MemberState::Forgotten => {}
                        }
                    }
                    networks = node.db().definitions().count() as u64;
                    endpoints = node.endpoints().all().count() as u64;
                    counters.extend(node.counters());
                }
                StatusResource {
                    version: env!("CARGO_PKG_VERSION").to_owned(),
                    node: core.identity().map(|identity| identity.node),
                    name: core.settings().name.clone(),
                    cluster: core.identity().map(|identity| identity.cluster),
                    state: state_of(core),
                    advertise: core.settings().advertise,
                    uptime_ms,
                    members,
                    networks,
                    endpoints,
                    counters,
                }
            })
            .await?;
        if let Some(path) = path {
            status.counters.extend(
                path.repairs.iter().map(|(name, count)| (format!("repaired_{name}"), *count)),
            );
            status
                .counters
                .extend(path.refused.iter().map(|(name, count)| (format!("peers_{name}"), *count)));
            status.counters.insert("kernel_operations_failed".to_owned(), path.failed_operations);
            let dropped = ("announcements_dropped".to_owned(), path.dropped_announcements);
            let failed = ("announcements_failed".to_owned(), path.failed_announcements);
            status.counters.extend([dropped, failed]);
            if let Some(shortcut) = &path.shortcut {
                let packets = [
                    ("shortcut_within_host", shortcut.packets.within_host),
                    ("shortcut_to_hosts", shortcut.packets.to_hosts),
                    ("shortcut_from_hosts", shortcut.packets.from_hosts),
                    ("shortcut_repairs", shortcut.repairs),
                ];
                status.counters.extend(packets.map(|(name, count)| (name.to_owned(), count)));
            }
        }
        Ok(status)
    }

    pub(crate) async fn list_ipam(&self) -> Answer<Vec<IpamPool>> {
        let names = self.node_names().await;
        let (holdings, networks, me) = self
            .node(|node, _| {
                let networks: Vec<Definition> = node.db().definitions().cloned().collect();
                (node.ipam().holdings(), networks, node.id())
            })
            .await?;
        let mut pools: BTreeMap<Space, IpamPool> = BTreeMap::new();
        for holding in holdings {
            let pool =
                pools.entry(holding.space).or_insert_with(|| empty_pool(&holding.space, &networks));
            add_holding(pool, &holding, &names, me);
        }
        Ok(pools.into_values().collect())
    }
}

fn add_holding(pool: &mut IpamPool, holding: &Holding, names: &Names, me: NodeId) {
    let count = |number: u128| u64::try_from(number).unwrap_or(u64::MAX);
    if holding.owner == me {
        let local = holding.local;
        pool.used = count(local.map_or(0, |local| local.used));
        pool.free = count(local.map_or(0, |local| local.free));
        pool.resting = count(local.map_or(0, |local| local.resting));
    }
    pool.size = pool.size.saturating_add(count(holding.owned));
    pool.shares.push(IpamShare {
        node: holding.owner,
        name: names.get(&holding.owner).cloned(),
        addresses: count(holding.owned),
    });
}

fn empty_pool(space: &Space, networks: &[Definition]) -> IpamPool {
    let (name, network, pool) = match space {
        Space::Subnet { network, pool } => (GLOBAL_SPACE, Some(*network), pool.to_string()),
        Space::Vni => ("vni", None, "VNIs".to_owned()),
        Space::Blocks(blocks) => {
            (GLOBAL_SPACE, None, format!("{} cut to /{}", blocks.pool, blocks.block_prefix))
        }
    };
    IpamPool {
        space: name.to_owned(),
        network,
        network_name: network.and_then(|id| {
            networks.iter().find(|definition| definition.id == id).map(|d| d.name.clone())
        }),
        pool,
        size: 0,
        used: 0,
        resting: 0,
        free: 0,
        shares: Vec::new(),
    }
}

pub(super) fn state_of(core: &Core) -> ClusterState {
    match (core.node(), core.in_transit()) {
        (None, _) => ClusterState::None,
        (Some(_), (true, _)) => ClusterState::Joining,
        (Some(_), (_, true)) => ClusterState::Leaving,
        (Some(node), _) if node.db().is_ready() => ClusterState::Ready,
        (Some(_), _) => ClusterState::Syncing,
    }
}

fn cluster_resource(core: &Core) -> Option<ClusterResource> {
    let identity = core.identity()?;
    Some(ClusterResource {
        id: identity.cluster,
        node: identity.node,
        name: core.settings().name.clone(),
        advertise: core.settings().advertise,
    })
}

/// Lays what a request says over the configured pools.
fn overlay_pools(configured: &ClusterPools, request: &InitRequest) -> Answer<ClusterPools> {
    let block = |configured: &BlockPool, pool: Option<IpNetwork>, prefix: Option<u8>| BlockPool {
        pool: pool.unwrap_or(configured.pool),
        block_prefix: prefix.unwrap_or(configured.block_prefix),
    };
    let pools = ClusterPools {
        vnis: request.vni_first.unwrap_or(*configured.vnis.start())
            ..=request.vni_last.unwrap_or(*configured.vnis.end()),
        default4: block(&configured.default4, request.default4, request.default4_prefix),
        default6: block(&configured.default6, request.default6, request.default6_prefix),
    };
    let refused = |what: String| {
        Err(ControlError::invalid(what).with_hint("leave the option out for the default"))
    };
    if pools.vnis.is_empty() || *pools.vnis.start() == 0 || *pools.vnis.end() > weft_api::Vni::MAX {
        return refused(format!(
            "VNIs `{}` to `{}` are no range within 1 to 16777215",
            pools.vnis.start(),
            pools.vnis.end()
        ));
    }
    for (blocks, v4, longest) in [(pools.default4, true, 30), (pools.default6, false, 126)] {
        if blocks.pool.is_ipv4() != v4 || blocks.pool.ip() != blocks.pool.network() {
            return refused(format!("default pool `{}` is not usable", blocks.pool));
        }
        if blocks.block_prefix < blocks.pool.prefix() || blocks.block_prefix > longest {
            return refused(format!(
                "default pool `{}` cannot be cut to /{}",
                blocks.pool, blocks.block_prefix
            ));
        }
    }
    Ok(pools)
}

fn membership_error(error: MembershipError) -> ControlError {
    use weft_networkdb::JoinRefusal;
    let text = error.to_string();
    match error {
        MembershipError::Member(_) => ControlError::conflict(text)
            .with_hint("`weft leave` first, to make or join another cluster"),
        MembershipError::NoCluster => super::no_cluster(),
        MembershipError::Busy => {
            ControlError::conflict(text).with_hint("wait for it; `weft status` shows how far it is")
        }
        MembershipError::Refused(refusal) => {
            if let Some(reason) = refusal.dial_back_failure() {
                return ControlError::unavailable(reason).with_hint(
                    "open the gossip port (TCP and UDP) in this host's firewall; behind NAT, \
                     forward Weft's ports to this host and set `advertise` and `local_address`",
                );
            }
            let (kind, hint) = match refusal {
                JoinRefusal::Unreachable(_) => (
                    ErrorKind::Unavailable,
                    "check the address and port, that the agent there runs and is in the cluster, \
                     and that the token is of that cluster",
                ),
                JoinRefusal::WrongKey => (
                    ErrorKind::Forbidden,
                    "take a new token on a member that others hold alive: `weft token -o FILE`",
                ),
                JoinRefusal::ForeignCluster => {
                    (ErrorKind::Forbidden, "take the token of the cluster that the address is in")
                }
                JoinRefusal::Version { .. } => {
                    (ErrorKind::Forbidden, "run the same version on all nodes")
                }
                JoinRefusal::Full(_) => {
                    (ErrorKind::Unavailable, "nodes that are gone must leave first")
                }
                JoinRefusal::Left(_) | JoinRefusal::Forgotten(_) | JoinRefusal::RolledBack(_) => {
                    (ErrorKind::Forbidden, "join again: the node takes a new id")
                }
            };
            ControlError::new(kind, text).with_hint(hint)
        }
        MembershipError::System(_) => ControlError::internal(text),
    }
}

impl Controller {
    /// Waits until a node that started at a new address knows whether it is a clone. The probe's
    /// timeout bounds the wait.
    pub(crate) async fn move_verified(&self) {
        while self.node(|node, _| node.db().is_verifying_move()).await.unwrap_or(false) {
            tokio::time::sleep(MOVE_POLL_INTERVAL).await;
        }
    }

    pub(crate) async fn misses_peers(&self) -> bool {
        self.node(|node, _| misses_peers(node)).await.unwrap_or(false)
    }

    /// Dials the seeds at which no peer is known.
    pub(crate) async fn dial_seeds(&self, mut seeds: Vec<SocketAddr>) {
        let dialled = self.node(move |node, now| {
            seeds.retain(|seed| is_unknown_address(node, *seed));
            node.with_db(now, |db| db.dial_seeds(&seeds, now));
        });
        // Outside a cluster there are no peers to find.
        drop(dialled.await);
    }

    /// Tells whether this node is in a cluster.
    pub(crate) async fn is_member(&self) -> bool {
        self.core(|core, _| core.identity().is_some()).await.unwrap_or(false)
    }
}
