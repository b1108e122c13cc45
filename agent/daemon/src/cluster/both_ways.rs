//! A join works in both directions, or not at all (ADR 34).
//!
//! Members use only advertised addresses, so reaching a seed at some other address proves nothing.
//! The new node therefore dials the seed's advertised address before its hello, and the seed dials
//! the new node's before its welcome. Neither side stores anything about the other until then.
//! A seed with a public address also names its peers with private ones, which the new node dials.

use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use futures_util::future::try_join_all;
use futures_util::{StreamExt, stream};
use tokio::time::{Instant, timeout_at};
use weft_agent_client::encryption::{is_encrypted_cluster, is_public};
use weft_api::ClusterId;
use weft_api::control::AgentError;
use weft_api::mesh::{is_global, is_mesh_address};
use weft_networkdb::{JoinRefusal, ProbeReply};
use weft_node::release::{self, UNSUPPORTED, UPGRADE_PATH};

use super::membership_error;
use crate::control::Answer;
use crate::core::gossip::address_probe::probe;
use crate::core::gossip::noise::{NoiseError, Secrets};
use crate::runtime::type_erasure::join_all;

const CONCURRENT_PROBES_MAX: usize = 256;
/// How long a join waits for the other seeds once one has answered.
const STRAGGLER_TIMEOUT: Duration = Duration::from_secs(1);

/// How long a seed needs to suspect a peer that has stopped.
const SUSPICION_DELAY: Duration = Duration::from_secs(3);

/// A member and the new node can connect in only one direction. Neither has a record of the other.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum OneWay {
    /// The seed answered at `seed`, but this host does not reach it at its advertised address.
    Outbound { seed: SocketAddr, name: String, advertised: SocketAddr, cause: String },
    /// This host reaches the seed, but not this other member's private address.
    PrivatePeer { name: String, advertised: SocketAddr, cause: String },
    /// Only mesh nodes have answered, and they admit no direct node.
    MeshSeed { name: String },
    /// The seed does not reach this node's advertised address. `reason` is the seed's text.
    Inbound { reason: String, may_be_behind_nat: bool },
}

impl OneWay {
    pub(super) fn into_error(self, cluster: ClusterId) -> AgentError {
        match self {
            Self::Outbound { seed, name, advertised, cause } => {
                let error = format!(
                    "cannot join: node `{name}` answers at `{seed}`, but not at its advertised \
                     address `{advertised}`, which all members use: {cause}"
                );
                let hint = if is_public(seed.ip()) && !is_public(advertised.ip()) {
                    public_addresses_hint(cluster)
                } else {
                    format!(
                        "add a route to {}, and allow TCP and UDP port {} there; or correct \
                         `advertise` on `{name}`",
                        advertised.ip(),
                        advertised.port()
                    )
                };
                AgentError::unavailable(error).with_hint(hint)
            }
            Self::PrivatePeer { name, advertised, cause } => AgentError::unavailable(format!(
                "cannot join: node `{name}` does not answer at its advertised address \
                 `{advertised}`, which is private: {cause}"
            ))
            .with_hint(format!(
                "add a route to that address; or on `{name}`, set `advertise` to the host's public \
                 address and `local_address` to its private one, and restart the agent"
            )),
            Self::MeshSeed { name } => AgentError::unavailable(format!(
                "cannot join: `{name}` is a mesh node, and so admits only mesh nodes"
            ))
            .with_hint("add the address of a direct node to `weft join`"),
            Self::Inbound { reason, .. } => AgentError::unavailable(reason).with_hint(
                "in this host's firewall, open the gossip port (TCP and UDP) only to the addresses \
                 that `weft members --addresses` prints on a member; behind NAT, forward Weft's \
                 ports to this host and set `advertise` and `local_address`, or else use a VPN \
                 (docs/guides/vpn.md)",
            ),
        }
    }
}

/// The remedy for a member that advertises a private address to hosts in other networks.
pub(super) fn public_addresses_hint(cluster: ClusterId) -> String {
    let remedy = "on both hosts, and on every other member behind NAT, set `advertise` to the \
        host's public address and `local_address` to its private one, and restart the agent";
    if is_encrypted_cluster(cluster) {
        return remedy.to_owned();
    }
    format!("{remedy}; unencrypted networks then cross the internet (docs/guides/encryption.md)")
}

/// The result of probing the seeds of a join.
#[derive(Debug)]
pub(super) struct CheckedSeeds {
    /// The seeds that may receive this node's hello.
    pub(super) seeds: Vec<SocketAddr>,
    pub(super) has_mesh_node: bool,
    /// False if the seeds see this host's own address, so that only a firewall can block them.
    pub(super) may_be_behind_nat: bool,
}

/// Checks that this host reaches the members at their advertised addresses.
///
/// # Errors
/// Only unsupported releases answer, which would keep this node as a failed member; or the seeds
/// are silent.
pub(super) async fn check_seeds(
    source: IpAddr,
    seeds: Vec<SocketAddr>,
    secrets: &Secrets,
) -> Answer<Result<CheckedSeeds, OneWay>> {
    let (mut answered, mut unsupported, mut silent) = (Vec::new(), None, None);
    let (mut deadline, mut is_key_refused) = (None, false);
    let probes = stream::iter(seeds.clone())
        .map(|seed| async move { (seed, probe(source, seed, secrets.clone()).await) });
    let mut replies = probes.buffer_unordered(CONCURRENT_PROBES_MAX).boxed();
    loop {
        let next = match deadline {
            Some(deadline) => timeout_at(deadline, replies.next()).await.ok().flatten(),
            None => replies.next().await,
        };
        let Some((seed, reply)) = next else { break };
        match reply {
            Ok(Some(reply)) if release::is_unsupported(reply.markers) => unsupported = Some(seed),
            Ok(Some(reply)) => {
                answered.push((seed, reply));
                deadline.get_or_insert(Instant::now() + STRAGGLER_TIMEOUT);
            }
            Err(error @ NoiseError::Timeout(_)) => silent = Some(format!("`{seed}`: {error}")),
            Err(NoiseError::WrongKey) => is_key_refused = true,
            Ok(None) | Err(_) => {}
        }
    }
    drop(replies);
    if answered.is_empty() {
        return match (unsupported, silent) {
            (Some(seed), _) => Err(unsupported_release(seed)),
            (None, Some(_)) if is_key_refused => {
                Err(membership_error(JoinRefusal::WrongKey.into()))
            }
            (None, Some(reason)) => Err(membership_error(JoinRefusal::Unreachable(reason).into())),
            // Every seed has refused the probe at once. The handshake reports the exact reason.
            (None, None) => {
                Ok(Ok(CheckedSeeds { seeds, has_mesh_node: false, may_be_behind_nat: true }))
            }
        };
    }
    let has_mesh_node = answered.iter().any(|(_, reply)| reply.has_mesh_node);
    let may_be_behind_nat = answered.iter().any(|(seed, reply)| {
        reply.source.is_none_or(|seen| seen.to_canonical() != source)
            || is_behind_ipv6_router(source, seed.ip())
    });
    let (mesh, direct): (Vec<_>, Vec<_>) =
        answered.into_iter().partition(|(_, reply)| is_mesh_address(reply.advertised.ip()));
    let Some((first, ProbeReply { private_peers, .. })) = direct.first().cloned() else {
        let name = mesh.into_iter().next().map(|(_, reply)| reply.name).unwrap_or_default();
        return Ok(Err(OneWay::MeshSeed { name }));
    };
    let checks =
        direct.into_iter().map(|(seed, reply)| dial_advertised(source, seed, reply, secrets));
    let peers = dial_private_peers(source, first, private_peers, secrets);
    Ok(tokio::try_join!(try_join_all(checks), peers).map(|(seeds, ())| CheckedSeeds {
        seeds,
        has_mesh_node,
        may_be_behind_nat,
    }))
}

/// Most homes have global IPv6 addresses, behind a router that accepts only replies, as NAT does.
fn is_behind_ipv6_router(own: IpAddr, seed: IpAddr) -> bool {
    let (IpAddr::V6(own_v6), IpAddr::V6(seed)) = (own, seed) else { return false };
    is_global(own) && own_v6.segments()[..4] != seed.segments()[..4]
}

/// Fails if one of the `peers` does not answer, although `seed` still reaches it.
async fn dial_private_peers(
    source: IpAddr,
    seed: SocketAddr,
    peers: Vec<(String, SocketAddr)>,
    secrets: &Secrets,
) -> Result<(), OneWay> {
    let dials = peers.into_iter().map(|peer| async move {
        // Only an agent of this cluster refuses the key, if it has missed a rotation.
        let error = probe(source, peer.1, secrets.clone()).await.err();
        Some((peer, error.filter(|it| !matches!(it, NoiseError::WrongKey))?))
    });
    let mut silent = Vec::from_iter(join_all(dials).await.into_iter().flatten());
    if silent.is_empty() {
        return Ok(());
    }
    // A peer that has just stopped must not turn this host into a mesh node.
    tokio::time::sleep(SUSPICION_DELAY).await;
    if let Ok(Some(reply)) = probe(source, seed, secrets.clone()).await {
        silent.retain(|(peer, _)| reply.private_peers.contains(peer));
    }
    silent.pop().map_or(Ok(()), |((name, advertised), error)| {
        Err(OneWay::PrivatePeer { name, advertised, cause: error.to_string() })
    })
}

/// Returns `seed` if its node also answers at its advertised address.
async fn dial_advertised(
    source: IpAddr,
    seed: SocketAddr,
    ProbeReply { node, name, advertised, .. }: ProbeReply,
    secrets: &Secrets,
) -> Result<SocketAddr, OneWay> {
    if advertised == seed {
        return Ok(seed);
    }
    let cause = match probe(source, advertised, secrets.clone()).await {
        Ok(Some(reply)) if reply.node == node => return Ok(seed),
        Ok(Some(reply)) => format!("node `{}` has that address here", reply.name),
        Ok(None) => "the stream was closed".to_owned(),
        Err(_) if advertised.ip() == source => "this host has the same address".to_owned(),
        Err(error) => error.to_string(),
    };
    Err(OneWay::Outbound { seed, name, advertised, cause })
}

fn unsupported_release(seed: SocketAddr) -> AgentError {
    AgentError::forbidden(format!(
        "the node at `{seed}` runs {UNSUPPORTED}, which cannot share a cluster with this release"
    ))
    .with_hint(format!("upgrade the cluster's nodes {UPGRADE_PATH}"))
}
