//! Joins a cluster as a mesh node, and reconnects a mesh node to its cluster.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::time::{Duration, SystemTime};

use tokio::time::{Instant, sleep, timeout};
use weft_agent_client::seed::Seed;
use weft_agent_client::text::listed;
use weft_agent_client::token::Token;
use weft_api::ClusterId;
use weft_api::control::AgentError;
use weft_api::mesh::{Family, is_global};
use weft_networkdb::{JoinRefusal, Key, KeyRing};
use weft_node::mesh::endpoints::Destination;
use weft_node::mesh::introduction::{Refusal, Reply, Request};
use weft_node::mesh::{self, Contact};
use weft_planner::wireguard::PublicKey;

use super::{Connection, IntroductionError, Mesh, resolve};
use crate::cluster::{FIRST_KEY, join_through, membership_error};
use crate::control::Answer;
use crate::core;
use crate::core::gossip::noise::{NoiseError, Secrets};
use crate::core::mesh::Join;
use crate::runtime::errors::{no_cluster, stopping};
use crate::runtime::type_erasure::join_all;

/// How long the handshake in the tunnel may take. WireGuard makes three attempts in that time.
const TUNNEL_TIMEOUT: Duration = Duration::from_secs(12);
/// How long a join waits for its introductions to further addresses.
const OTHERS_TIMEOUT: Duration = Duration::from_secs(3);
/// The kernel sends no notification of a handshake.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// What a join request says about mesh nodes.
#[derive(Debug, Clone, Default)]
pub(crate) struct JoinOptions {
    /// Do not try to join as a direct node.
    pub(crate) is_requested: bool,
    /// The DNS names among the join addresses.
    pub(crate) names: Vec<String>,
}

impl JoinOptions {
    /// Adds an invitation's endpoints to the join addresses, except names that do not resolve.
    pub(crate) async fn add_endpoints(&mut self, endpoints: &[Seed], seeds: &mut Vec<SocketAddr>) {
        let endpoints = || endpoints.iter().take(super::DESTINATIONS_MAX);
        let queries = endpoints().map(|it| timeout(super::RESOLVE_TIMEOUT, it.resolve()));
        for address in join_all(queries).await.into_iter().flatten().flatten().flatten() {
            if !seeds.contains(&address) {
                seeds.push(address);
            }
        }
        self.names.extend(endpoints().filter_map(Seed::name).map(str::to_owned));
    }
}

/// A member's answer to the question whether this host could join.
#[derive(Debug)]
pub(crate) struct Offer {
    reply: Reply,
    /// The address that has answered comes first.
    destinations: Vec<Destination>,
}

impl Offer {
    /// Returns whether the cluster encrypts new networks by default.
    pub(crate) const fn is_encrypted(&self) -> bool {
        self.reply.encrypts
    }
}

impl Mesh {
    /// Asks the first member that answers whether this host could join. Nothing changes.
    pub(crate) async fn inquire(
        &self,
        token: &Token,
        seeds: &[SocketAddr],
        options: &JoinOptions,
    ) -> Answer<Offer> {
        let mut destinations = destinations(seeds, options).await;
        let asked = async {
            let connection =
                Connection::open(self.source(), &destinations, &secrets(token)).await?;
            let request = Request::inquiry(connection.dialled.clone());
            Ok::<_, IntroductionError>((connection.exchange(&request).await?.0, request.dialled))
        };
        let (reply, dialled) = asked.await.map_err(|error| explain(&error, &destinations))?;
        destinations.retain(|other| *other != dialled);
        destinations.insert(0, dialled);
        Ok(Offer { reply, destinations })
    }

    /// Joins through the member that has made the offer.
    pub(crate) async fn join(&self, token: &Token, offer: Offer) -> Answer<()> {
        let Offer { reply: Reply { responder, verdict, .. }, destinations } = offer;
        let (first, others) = destinations.split_at(1);
        let port = verdict.map_err(|refusal| explain(&refusal.into(), first))?;
        let join =
            Join { family: Family::of(responder.address.ip()), destinations: first.to_vec() };
        let (credentials, seeds) = ((token.cluster, FIRST_KEY, token.key), [responder.address]);
        let inviters_port = responder.port;
        let (answer, mut admitted) = tokio::sync::oneshot::channel();
        let begun = self.core.with_core(move |core, now| {
            let checked = core.snapshot().check_no_cluster();
            checked.map(|()| {
                core::wireguard_port::start_with(core, Some(inviters_port));
                core.local.mesh.join = Some(join);
                core.join(credentials, &seeds, answer, now);
            })
        });
        begun.await?.map_err(membership_error)?;
        // Through a forwarded connection, only these addresses lead the member to this host.
        self.read_host_addresses().await;
        let started = SystemTime::now();
        let mut failure = self.introduce(first, false).await.err().map(|it| explain(&it, first));
        if failure.is_none() {
            // Members behind 1:1 NAT learn their public addresses only from being dialled there.
            let public = others.iter().filter(|it| it.name.is_some() || is_global(it.address.ip()));
            let others = public.map(|it| self.introduce(std::slice::from_ref(it), false));
            let others = timeout(OTHERS_TIMEOUT, join_all(others));
            if let (Ok(result), _) = tokio::join!(timeout(TUNNEL_TIMEOUT, &mut admitted), others) {
                return result.map_err(|_| stopping())?.map_err(membership_error);
            }
            let endpoint = SocketAddr::new(first[0].address.ip(), port);
            let has_tunnel = self.has_handshake(&responder, started).await;
            failure = (!has_tunnel).then(|| no_tunnel(endpoint));
        }
        self.core.with_core(|core, _| core::mesh::abandon_join(core)).await?;
        // The member may have admitted this node meanwhile.
        let result = admitted.await.map_err(|_| stopping())?;
        result.map_err(|error| failure.unwrap_or_else(|| membership_error(error)))
    }

    /// Returns whether this node is a mesh node of `cluster`.
    pub(crate) async fn is_member_of(&self, cluster: ClusterId) -> Answer<bool> {
        let snapshot = self.core.snapshot().await?;
        Ok(snapshot.is_member_of(cluster) && snapshot.state().is_some_and(mesh::is_mesh_node))
    }

    /// Reconnects a mesh node through new addresses. Returns `false` if the cluster no longer
    /// accepts this node's keys.
    pub(crate) async fn reconnect(
        &self,
        seeds: &[SocketAddr],
        options: &JoinOptions,
    ) -> Answer<bool> {
        let (destinations, started) = (destinations(seeds, options).await, SystemTime::now());
        let peer = match self.introduce(&destinations, false).await {
            Ok(peer) => peer,
            Err(IntroductionError::Stream(NoiseError::WrongKey)) => return Ok(false),
            Err(error) => return Err(explain(&error, &destinations)),
        };
        let id = peer.node;
        if self.core.wait_until(TUNNEL_TIMEOUT, |state| state.is_in_contact(id)).await? {
            Ok(true)
        } else if self.has_handshake(&peer, started).await {
            Err(membership_error(JoinRefusal::Unreachable(core::mesh::NO_ANSWER.into()).into()))
        } else {
            Err(no_tunnel(SocketAddr::new(destinations[0].address.ip(), peer.port)))
        }
    }

    /// Introduces a mesh node at addresses that may belong to members that have moved.
    pub(crate) async fn try_addresses(&self, seeds: &[SocketAddr]) {
        let destinations = destinations(seeds, &JoinOptions::default()).await;
        if let Err(error) = self.introduce(&destinations, false).await {
            tracing::debug!(%error, "no introduction at the configured join addresses");
        }
    }

    /// Readmits a locked-out mesh node (ADR 75). Only WireGuard gets the token's key beforehand.
    pub(crate) async fn readmit(
        &self,
        token: &Token,
        seeds: &[SocketAddr],
        options: &JoinOptions,
    ) -> Answer<()> {
        let destinations = destinations(seeds, options).await;
        let connection = Connection::open(self.source(), &destinations, &secrets(token)).await;
        let connection = connection.map_err(|error| explain(&error.into(), &destinations))?;
        let dialled = connection.dialled.clone();
        let request = self.core.read(move |state| Request::of_locked_out(state, dialled));
        let request = request.await?.ok_or_else(no_cluster)?;
        let exchanged = connection.exchange(&request).await;
        let (reply, _) = exchanged.map_err(|error| explain(&error.into(), &destinations))?;
        let port = reply.verdict.map_err(|refusal| explain(&refusal.into(), &destinations))?;
        let endpoint = SocketAddr::new(request.dialled.address.ip(), port);
        let (key, peer) = (Key::from_bytes(token.key), reply.responder.clone());
        self.core.with_node(move |node, now| node.lend_key(&key, &peer, endpoint, now)).await?;
        let result = self.rejoin(token, &reply.responder, endpoint).await;
        self.core.notify_node(|node, _| node.return_key()).await;
        result
    }

    async fn rejoin(&self, token: &Token, peer: &Contact, endpoint: SocketAddr) -> Answer<()> {
        let (started, deadline) = (SystemTime::now(), Instant::now() + TUNNEL_TIMEOUT);
        self.apply().await;
        while !self.has_handshake(peer, started).await {
            if Instant::now() >= deadline {
                return Err(no_tunnel(endpoint));
            }
            sleep(POLL_INTERVAL).await;
        }
        join_through(&self.core, token, vec![peer.address]).await?.map_err(membership_error)
    }

    async fn has_handshake(&self, peer: &Contact, since: SystemTime) -> bool {
        let key = PublicKey::from_bytes(peer.key);
        let peers = self.wireguard.overlay.encrypted_peers(BTreeSet::from([key])).await;
        let last = peers.ok().and_then(|peers| peers.get(&key)?.last_handshake);
        // WireGuard may report whole seconds.
        last.is_some_and(|at| at + Duration::from_secs(1) >= since)
    }
}

fn secrets(token: &Token) -> Secrets {
    Secrets {
        cluster: token.cluster,
        keys: KeyRing::of_token(FIRST_KEY, Key::from_bytes(token.key)),
    }
}

/// Gives each join address the name that resolves to it, so that the member publishes the name.
async fn destinations(seeds: &[SocketAddr], options: &JoinOptions) -> Vec<Destination> {
    let names = options.names.clone().into_iter().take(super::DESTINATIONS_MAX);
    let resolved = join_all(names.map(resolve)).await;
    let destination = |&address: &SocketAddr| {
        let name = resolved.iter().find(|(_, found)| found.contains(&address.ip()));
        Destination { address, name: name.map(|(name, _)| name.clone()) }
    };
    seeds.iter().map(destination).collect()
}

fn no_tunnel(endpoint: SocketAddr) -> AgentError {
    if endpoint.ip().is_loopback() {
        return AgentError::unavailable(
            "cannot join as a mesh node: the member behind the forwarded port does not reach \
             WireGuard on this host",
        )
        .with_hint(format!(
            "allow UDP port {} in this host's firewall, or its `wireguard_port` if that is \
                 set; if the host's public address is not on its interface, set `endpoints`",
            endpoint.port()
        ));
    }
    AgentError::unavailable(format!(
        "cannot join as a mesh node: the member accepts TCP, but WireGuard at `{endpoint}` (UDP) \
         does not answer"
    ))
    .with_hint(format!(
        "allow UDP port {} in that member's firewall; if this host's network blocks the port, set \
         `wireguard_port = 443` on the member, or use a VPN",
        endpoint.port()
    ))
}

fn explain(error: &IntroductionError, destinations: &[Destination]) -> AgentError {
    let at = listed(destinations.iter().map(|it| format!("`{}`", it.address)));
    let names = |names: &[String]| listed(names.iter().map(|name| format!("`{name}`")));
    let text = |cause: &str| format!("cannot join as a mesh node: {cause}");
    match error {
        IntroductionError::Stream(NoiseError::OtherVersion) => {
            AgentError::forbidden(text(&format!("the agent at {at} runs an older release")))
                .with_hint("upgrade all members, then repeat the command")
        }
        IntroductionError::Stream(NoiseError::WrongKey) => {
            membership_error(JoinRefusal::WrongKey.into())
        }
        IntroductionError::Stream(NoiseError::ForeignCluster) => {
            membership_error(JoinRefusal::ForeignCluster.into())
        }
        IntroductionError::Stream(error) => {
            AgentError::unavailable(text(&format!("cannot reach {at}: {error}"))).with_hint(
                "give `weft join` the public address of a member that accepts Weft's TCP port \
                 (7950) and WireGuard's UDP port (7951 by default) from this host",
            )
        }
        IntroductionError::Refused(Refusal::Unsupported(members)) => {
            AgentError::forbidden(text(&format!("an older release runs on {}", names(members))))
                .with_hint("upgrade those nodes, or remove failed ones with `weft forget`")
        }
        IntroductionError::Refused(Refusal::NoWireguard(members)) => {
            AgentError::forbidden(text(&format!("WireGuard is unavailable on {}", names(members))))
                .with_hint("`weft doctor` on those hosts shows the remedy")
        }
        IntroductionError::Refused(refusal @ (Refusal::Forgotten | Refusal::Left)) => {
            AgentError::forbidden(text(&refusal.to_string()))
                .with_hint("run `weft leave --force`, then repeat the command")
        }
        IntroductionError::Refused(
            refusal @ (Refusal::Evicting | Refusal::Conflict | Refusal::Busy | Refusal::Invalid),
        ) => AgentError::unavailable(text(&refusal.to_string()))
            .with_hint("repeat the command once `weft status` on the member shows `ready`"),
        IntroductionError::NoCluster => no_cluster(),
    }
}
