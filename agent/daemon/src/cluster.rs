//! Cluster operations: init, join, leave, status and quorum.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use ipnetwork::IpNetwork;
use weft_agent_client::encryption::is_encrypted_cluster;
use weft_agent_client::failure::Failure;
use weft_agent_client::quorum::QuorumStatus;
use weft_agent_client::token::{Credential, Token};
use weft_api::control::{
    AgentError, ClusterResource, InitRequest, IpamPool, IpamShare, JoinRequest, LeaveRequest,
    MemberCounts, MemberResource, MemberState, Secret, StatusResource, TokenResponse,
};
use weft_api::mesh::is_mesh_address;
use weft_api::{ClusterId, EndpointId};
use weft_collections::{SharedSort, SortedMap};
use weft_ipam::{BlockPool, ClusterPools, Holding, Space};
use weft_networkdb::{Key, KeyRing};
use weft_node::endpoints::{End, EndpointCommand};
use weft_node::release::{UNSUPPORTED, UPGRADE_PATH};
use weft_node::{Node, State};

use crate::control::{Answer, ErrorKind};
use crate::core::cluster::{MembershipError, is_connected};
use crate::core::definitions::Definitions;
use crate::core::gossip::noise::Secrets;
use crate::core::mesh::outer_address;
use crate::core::{CoreHandle, Snapshot, failed_nodes, quorum};
use crate::drivers::ipam_driver::GLOBAL_SPACE;
use crate::drivers::overlay_driver::{DataPathStatus, OverlayDriver};
use crate::host::WireGuard;
use crate::networks::requests;
use crate::peer_calls::PeerCalls;
use crate::runtime::errors::{container_names, no_cluster, stopping};
use crate::runtime::settings::Settings;

pub(crate) mod bootstrap;
mod both_ways;
mod delegation;
mod encryption;
mod forget;
mod invitations;
mod join_mode;
mod keys;
pub(crate) mod mesh;
pub(crate) mod relay_check;

use both_ways::OneWay;
pub(crate) use forget::only_named;
use mesh::JoinOptions;

/// The id of a new cluster's only key.
const FIRST_KEY: u8 = 1;
/// A little longer than the node repeats its proposal.
const ENABLE_TIMEOUT: Duration = Duration::from_secs(6);
/// How long a leave waits for the removal of the data path, which a third-party driver can delay.
const CLEAR_TIMEOUT: Duration = Duration::from_secs(10);

/// This node's membership, and the operations on the cluster's members and keys.
#[derive(Debug)]
pub(crate) struct Cluster {
    pub(crate) core: CoreHandle,
    pub(crate) settings: Arc<Settings>,
    pub(crate) overlay: OverlayDriver,
    pub(crate) definitions: Arc<Definitions>,
    pub(crate) wireguard: Arc<WireGuard>,
    pub(crate) mesh: Arc<mesh::Mesh>,
    /// The agent's start time.
    pub(crate) started: Instant,
    /// Held while this node coordinates an eviction.
    pub(crate) evicting: tokio::sync::Mutex<()>,
    /// Held while this node joins with an invitation.
    pub(crate) redeeming: tokio::sync::Mutex<()>,
    /// Held during a join that may yet be undone, so that a repeated one does not report success.
    pub(crate) testing_join: tokio::sync::Mutex<()>,
}

impl Cluster {
    pub(crate) async fn init(&self, request: InitRequest) -> Answer<ClusterResource> {
        let is_encrypted = request.encrypted.unwrap_or(!self.settings.declines_encryption());
        let pools = merge_pools(&self.settings.pools, &request)?;
        if is_encrypted {
            let required = self.require_wireguard("create an encrypted cluster").await;
            required.map_err(encryption::offer_opt_out)?;
        }
        let created = self.core.with_core(move |core, now| core.init(&pools, is_encrypted, now));
        created.await?.map_err(membership_error)?;
        self.resource().await
    }

    /// Joins a cluster. Call [`Self::complete_join`] once the node is to stay.
    pub(crate) async fn join(&self, request: JoinRequest) -> Answer<ClusterResource> {
        let JoinRequest { token, mut seeds, names, mesh: is_requested, .. } = request;
        let mut options = JoinOptions { is_requested, names };
        let credential: Credential = token.reveal().parse().map_err(invalid_credential)?;
        if is_encrypted_cluster(credential.cluster()) {
            self.require_wireguard("join an encrypted cluster").await?;
        }
        if let Credential::Invitation(invitation) = &credential {
            options.add_endpoints(&invitation.endpoints, &mut seeds).await;
        }
        match credential {
            _ if self.reconnects_mesh_node(&credential, &seeds, &options).await? => {}
            Credential::Token(token) => self.join_with_token(token, seeds, &options).await?,
            Credential::Invitation(invitation) => {
                self.join_invited(&invitation, seeds, &options).await?
            }
        }
        if self.core.snapshot().await?.local.needs_restart {
            // The client waits for the restart, so the marker must precede the response.
            weft_agent_client::runtime_info::set_restart_marker(&self.settings.socket);
        }
        // Wait for the sync, so that `weft attach blue` works right after `weft join`.
        self.definitions.wait_for_sync().await?;
        self.resource().await
    }

    async fn resource(&self) -> Answer<ClusterResource> {
        let snapshot = self.core.snapshot().await?;
        let (own, settings) =
            (snapshot.identity().ok_or_else(no_cluster)?, &snapshot.local.settings);
        let (name, advertise) = (settings.name.clone(), settings.advertise);
        Ok(ClusterResource { id: own.cluster, node: own.node, name, advertise })
    }

    /// Returns whether this node is in `cluster`, and has no reason to reconnect through `seeds`.
    /// Fails if this node is in another cluster.
    async fn has_joined(&self, cluster: ClusterId, seeds: &[SocketAddr]) -> Answer<bool> {
        let snapshot = self.core.snapshot().await?;
        let Some(own) = snapshot.identity().filter(|_| !snapshot.is_in_transit()) else {
            return Ok(false);
        };
        if own.cluster == cluster {
            let reaches = snapshot.state().is_some_and(|state| is_connected(state, seeds));
            return Ok(own.joined && reaches && !snapshot.can_rejoin(cluster, seeds));
        }
        let error = format!(
            "this node is already in cluster {}, but the invitation or token is for another \
             cluster, {cluster}",
            own.cluster
        );
        Err(AgentError::conflict(error)
            .with_hint("to move this node, run `weft leave`, then repeat this command"))
    }

    /// Joins at this node's advertised address.
    async fn try_join(
        &self,
        token: &Token,
        mut seeds: Vec<SocketAddr>,
    ) -> Answer<Result<(), OneWay>> {
        let key = Key::from_bytes(token.key);
        let has_key = |it: &Snapshot| it.secrets.get().is_some_and(|own| own.keys.contains(&key));
        if self.has_joined(token.cluster, &seeds).await? && self.core.read_snapshot(has_key).await?
        {
            return Ok(Ok(()));
        }
        if seeds.is_empty() {
            return Err(AgentError::invalid("no member address was given")
                .with_hint("give the address of at least one member"));
        }
        let mut may_be_behind_nat = true;
        if !self.core.is_member().await {
            let keys = KeyRing::of_token(FIRST_KEY, Key::from_bytes(token.key));
            let secrets = Secrets { cluster: token.cluster, keys };
            match both_ways::check_seeds(self.settings.local_address, seeds, &secrets).await? {
                Ok(checked) => {
                    if checked.has_mesh_node {
                        self.require_wireguard("join a cluster with mesh nodes").await?;
                    }
                    (seeds, may_be_behind_nat) = (checked.seeds, checked.may_be_behind_nat);
                }
                Err(one_way) => return Ok(Err(one_way)),
            }
        }
        let joined = join_through(&self.core, token, seeds).await?;
        if let Err(MembershipError::Refused(refusal)) = &joined
            && let Some(reason) = refusal.dial_back_failure()
        {
            return Ok(Err(OneWay::Inbound { reason: reason.to_owned(), may_be_behind_nat }));
        }
        joined.map(Ok).map_err(membership_error)
    }

    pub(crate) async fn leave(&self, request: LeaveRequest, peers: &PeerCalls) -> Answer<()> {
        let names = self.core.read_endpoints(|all| container_names(all.all())).await?;
        if !names.is_empty() && !request.force {
            return Err(AgentError::forbidden(format!("this node has containers: {names}"))
                .with_hint(
                    "stop them or run `weft detach`; `weft leave --force` disconnects them",
                ));
        }
        if !request.force && self.core.state().await?.is_cut_off() {
            return Err(AgentError::unavailable(
                "no peer is reachable, so data that only this node has would be lost",
            )
            .with_hint("wait for a peer (`weft members`), or run `weft leave --force`"));
        }
        if !request.force {
            relay_check::check_leave(&self.core, peers).await?;
        }
        let closed =
            self.core.with_node(|node, _| (!node.endpoints().is_closed()).then(|| node.close()));
        let endpoints = closed.await?.ok_or_else(|| {
            AgentError::conflict("this node is already leaving")
                .with_hint("`weft status` shows the progress")
        })?;
        let left = self.delete_endpoints_and_leave(endpoints).await;
        if left.is_err() {
            self.core.notify_node(|node, _| node.open()).await;
        }
        left
    }

    async fn delete_endpoints_and_leave(&self, endpoints: Vec<EndpointId>) -> Answer<()> {
        for id in endpoints {
            requests::command(&self.core, id, EndpointCommand::End(End::Always)).await?;
        }
        let cleared = self.overlay.cleared.notified();
        self.core
            .call_later(|core, answer, now| core.leave(answer, now))
            .await
            .map_err(|_| stopping())?
            .map_err(membership_error)?;
        // The operator may stop the agent next, before its queue has removed the WireGuard device.
        drop(tokio::time::timeout(CLEAR_TIMEOUT, cleared).await);
        // Outside a cluster this fails, after it has undone any update that was in progress.
        drop(self.wireguard.update_peers().await);
        Ok(())
    }

    pub(crate) async fn join_token(&self) -> Answer<TokenResponse> {
        let snapshot = self.core.snapshot().await?;
        let (own, state) = snapshot.identity().zip(snapshot.state()).ok_or_else(no_cluster)?;
        let token = Token { cluster: own.cluster, key: own.key };
        let peers = state.members().filter(|it| it.id != own.node && it.state.is_live());
        let peers = peers.map(|peer| peer.addr).filter(|address| !is_mesh_address(address.ip()));
        let seeds = [outer_address(&snapshot)].into_iter().chain(peers.take(4)).collect();
        Ok(TokenResponse { token: Secret::new(token.to_text()), seeds })
    }

    pub(crate) async fn members(&self) -> Answer<Vec<MemberResource>> {
        self.core
            .read(|cluster| {
                let known = cluster.members().map(|member| MemberResource {
                    id: member.id,
                    name: member.name.clone(),
                    address: member.addr,
                    state: member.state,
                    boot: member.boot.counter,
                    this: member.id == cluster.id(),
                    encrypted: None,
                });
                let gone = cluster.gone().filter(|(id, _)| cluster.member(*id).is_none());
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
                members.shared_sort_by_key(|member| member.id);
                members
            })
            .await
    }

    pub(crate) async fn status(&self) -> Answer<StatusResource> {
        let path = self.overlay.status().await;
        self.status_with(path.as_ref()).await
    }

    /// Builds the status from a data path status that the caller has already read.
    pub(crate) async fn status_with(
        &self,
        path: Option<&DataPathStatus>,
    ) -> Answer<StatusResource> {
        let uptime_ms = u64::try_from(self.started.elapsed().as_millis()).unwrap_or(u64::MAX);
        let (counters, snapshot) = (self.core.counters().await?, self.core.snapshot().await?);
        let (state, mut members) = (snapshot.state(), MemberCounts::default());
        for member in state.into_iter().flat_map(|state| state.members()) {
            match member.state {
                MemberState::Alive => members.alive += 1,
                MemberState::Suspect => members.suspect += 1,
                MemberState::Failed => members.failed += 1,
                MemberState::Left | MemberState::Forgotten => {}
            }
        }
        let mut status = StatusResource {
            version: env!("CARGO_PKG_VERSION").to_owned(),
            node: snapshot.identity().map(|identity| identity.node),
            name: snapshot.local.settings.name.clone(),
            cluster: snapshot.identity().map(|identity| identity.cluster),
            state: snapshot.cluster_state(),
            advertise: snapshot.local.settings.advertise,
            uptime_ms,
            members,
            networks: state.map_or(0, |state| state.definitions().count() as u64),
            endpoints: state.map_or(0, |state| state.endpoints().all().count() as u64),
            counters,
        };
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
        let (holdings, state) = (self.core.holdings().await?, self.core.state().await?);
        let mut pools: SortedMap<Space, IpamPool> = SortedMap::new();
        for holding in holdings {
            let pool =
                pools.entry(holding.space).or_insert_with(|| empty_pool(&state, &holding.space));
            add_holding(&state, pool, &holding);
        }
        Ok(pools.into_values().collect())
    }

    /// If this node started at a new address, waits until a probe of its previous address shows
    /// whether the node moved or was cloned. The probe's timeout bounds the wait.
    pub(crate) async fn move_verified(&self) {
        drop(self.core.wait_until(Duration::MAX, |state| !state.is_verifying_move()).await);
    }

    pub(crate) async fn quorum_status(&self) -> Answer<QuorumStatus> {
        self.core.read(quorum::status).await
    }

    pub(crate) async fn enable_quorum(&self) -> Answer<QuorumStatus> {
        self.definitions.wait_for_sync().await?;
        self.core.with_node(propose).await??;
        if self.core.wait_until(ENABLE_TIMEOUT, |state| quorum::status(state).enabled).await? {
            return self.quorum_status().await;
        }
        Err(AgentError::unavailable(
            "the quorum is not enabled yet, because not all members have agreed",
        )
        .with_hint("`weft doctor` names unreachable peers; it is safe to repeat this command"))
    }
}

/// Joins or reconnects through the seeds. The inner error is the cluster's or the core's refusal.
async fn join_through(
    core: &CoreHandle,
    token: &Token,
    seeds: Vec<SocketAddr>,
) -> Answer<Result<(), MembershipError>> {
    let credentials = (token.cluster, FIRST_KEY, token.key);
    let joined =
        core.call_later(move |core, answer, now| core.join(credentials, &seeds, answer, now));
    joined.await.map_err(|_| stopping())
}

fn add_holding(state: &State, pool: &mut IpamPool, holding: &Holding) {
    let count = |number: u128| u64::try_from(number).unwrap_or(u64::MAX);
    if holding.owner == state.id() {
        let local = holding.local;
        pool.used = count(local.map_or(0, |local| local.used));
        pool.free = count(local.map_or(0, |local| local.free));
        pool.resting = count(local.map_or(0, |local| local.resting));
    }
    pool.size = pool.size.saturating_add(count(holding.owned));
    pool.shares.push(IpamShare {
        node: holding.owner,
        name: state.member(holding.owner).map(|member| member.name.clone()),
        addresses: count(holding.owned),
    });
}

fn empty_pool(state: &State, space: &Space) -> IpamPool {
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
        network_name: network.and_then(|id| Some(state.definition(id)?.name.clone())),
        pool,
        size: 0,
        used: 0,
        resting: 0,
        free: 0,
        shares: Vec::new(),
    }
}

/// Overrides the configured pools with the request's values, and validates the result.
fn merge_pools(configured: &ClusterPools, request: &InitRequest) -> Answer<ClusterPools> {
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
        Err(AgentError::invalid(what).with_hint("omit the option to use the default"))
    };
    if pools.vnis.is_empty() || *pools.vnis.start() == 0 || *pools.vnis.end() > weft_api::Vni::MAX {
        return refused(format!(
            "VNIs `{}` to `{}` are not a valid range within 1 to 16777215",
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
                "default pool `{}` cannot be split into /{} subnets",
                blocks.pool, blocks.block_prefix
            ));
        }
    }
    Ok(pools)
}

fn invalid_credential(failure: Failure) -> AgentError {
    AgentError::invalid(failure.to_string()).with_hint(failure.hint().unwrap_or_default())
}

fn membership_error(error: MembershipError) -> AgentError {
    use weft_networkdb::JoinRefusal;
    let text = error.to_string();
    match error {
        MembershipError::Member(_) => AgentError::conflict(text).with_hint(
            "`weft members` lists its nodes; to create or join a cluster, run `weft leave` first",
        ),
        MembershipError::NoCluster => no_cluster(),
        MembershipError::Busy => AgentError::conflict(text)
            .with_hint("wait for it to finish; `weft status` shows the progress"),
        MembershipError::Refused(refusal) => {
            let unreachable = "check the address and port, that the agent there is running and in \
                the cluster, and that the token belongs to that cluster; every member's firewall \
                must allow the gossip port (TCP and UDP 7950) from this host's address";
            let (kind, hint) = match refusal {
                JoinRefusal::Unreachable(_) => (ErrorKind::Unavailable, unreachable),
                JoinRefusal::WrongKey => (
                    ErrorKind::Forbidden,
                    "run `weft invite -o FILE` on a node that `weft members` on \
                     the other nodes lists as alive",
                ),
                JoinRefusal::ForeignCluster => (
                    ErrorKind::Forbidden,
                    "use the token of the cluster that the address belongs to",
                ),
                JoinRefusal::Version { .. } => {
                    (ErrorKind::Forbidden, "run the same version on all nodes")
                }
                JoinRefusal::Full(_) => {
                    (ErrorKind::Unavailable, "remove unused nodes from the cluster first")
                }
                JoinRefusal::Left(_) | JoinRefusal::Forgotten(_) | JoinRefusal::RolledBack(_) => {
                    (ErrorKind::Forbidden, "join again; the node will get a new id")
                }
            };
            AgentError::new(kind, text).with_hint(hint)
        }
        MembershipError::System(_) => AgentError::internal(text),
    }
}

fn propose(node: &mut Node, now: Instant) -> Answer<()> {
    let status = quorum::status(node);
    let refusal = |cause: String| format!("cannot enable the quorum: {cause}");
    if status.enabled {
        return Ok(());
    }
    if let Some(names) = status.names(|one| one.older_release) {
        let error = refusal(format!("{UNSUPPORTED} last ran on {names}"));
        let hint = format!("upgrade those nodes {UPGRADE_PATH}; {}", failed_nodes::remedy(node));
        return Err(AgentError::forbidden(error).with_hint(hint));
    }
    if let Some(names) = status.names(|one| !one.state.is_live()) {
        let hint = format!("all members must agree, so start them; {}", failed_nodes::remedy(node));
        let error = refusal(format!("no answer from {names}"));
        return Err(AgentError::unavailable(error).with_hint(hint));
    }
    node.enable_quorum(now).map_err(|cause| AgentError::conflict(refusal(cause.to_string())))
}
