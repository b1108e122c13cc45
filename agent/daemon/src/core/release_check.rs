//! Asks peers for their release before an upgrade changes anything (ADR 85).
//!
//! The handshake refuses an unsupported release too, but only after the peer has stored this node's
//! hello, and after this agent has converted the host's state.

use std::net::{IpAddr, SocketAddr};
use std::time::{Duration, Instant};

use futures_util::{StreamExt, stream};
use weft_agent_client::failed_nodes::abridged;
use weft_agent_client::failure::Failure;
use weft_node::release::{self, UNSUPPORTED, UPGRADE_PATH};

use super::Settings;
use super::cluster::restore_node;
use super::gossip::address_probe::probe;
use super::gossip::noise::Secrets;
use super::identity::Identity;
use super::store::Store;

/// The time limit for all probes of one check. A slower peer is left to the handshake.
const PROBES_TIMEOUT: Duration = Duration::from_secs(2);
const CONCURRENT_PROBES_MAX: usize = 256;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Reply {
    Supported,
    Unsupported,
    /// The peer closed the stream without a reply.
    Closed,
}

/// Returns the refusal to start if this start is an upgrade, and a member still runs an unsupported
/// release. A member that does not answer is no obstacle. Nothing is written.
///
/// Later starts skip the check, so that an old member that returns cannot stop the others.
///
/// # Errors
/// The state file cannot be read.
pub(crate) async fn check_upgrade(
    store: &Store,
    settings: &Settings,
    source: IpAddr,
) -> anyhow::Result<Option<Failure>> {
    let Some(identity) = Identity::load(store)?.filter(|identity| identity.joined) else {
        return Ok(None);
    };
    let (mut peers, keys) = {
        let node = restore_node(store, &identity, settings, Instant::now())?;
        let peers = Vec::from_iter(release::unsupported_members(&node).cloned());
        if peers.is_empty() || !release::is_being_upgraded(&node) {
            return Ok(None);
        }
        (peers, node.key_ring().clone())
    };
    let secrets = Secrets { cluster: identity.cluster, keys };
    let addresses = peers.iter().map(|peer| peer.addr).collect();
    let replies: Vec<_> = probe_all(source, addresses, secrets).collect().await;
    peers.retain(|peer| {
        replies.iter().any(|(address, reply)| *address == peer.addr && *reply != Reply::Supported)
    });
    if peers.is_empty() {
        return Ok(None);
    }
    let names: Vec<String> = peers.iter().map(|peer| format!("`{}`", peer.name)).collect();
    let message = format!(
        "cannot start, because {UNSUPPORTED} runs on {}, and cannot share a cluster with this \
         release; this node's state and its containers are unchanged",
        abridged(&names)
    );
    let hint =
        format!("reinstall this host's previous release, then upgrade all nodes {UPGRADE_PATH}");
    // systemd does not restart the agent after a usage error. It would otherwise repeat this check
    // until the old agents happen to be down. A closed stream can also be a stopping peer.
    let is_certain = replies.iter().any(|(_, reply)| *reply == Reply::Unsupported);
    let failure = if is_certain { Failure::usage(message) } else { Failure::failed(message) };
    Ok(Some(failure.with_hint(hint)))
}

/// Yields the replies as they arrive. An address without an agent of this cluster yields none.
fn probe_all(
    source: IpAddr,
    addresses: Vec<SocketAddr>,
    secrets: Secrets,
) -> stream::BoxStream<'static, (SocketAddr, Reply)> {
    let probes = stream::iter(addresses).map(move |address| {
        let secrets = secrets.clone();
        async move {
            let reply = match probe(source, address, secrets).await.ok()? {
                Some(peer) if release::is_unsupported(peer.markers) => Reply::Unsupported,
                Some(_) => Reply::Supported,
                None => Reply::Closed,
            };
            Some((address, reply))
        }
    });
    let replies = probes.buffer_unordered(CONCURRENT_PROBES_MAX).filter_map(std::future::ready);
    replies.take_until(tokio::time::sleep(PROBES_TIMEOUT)).boxed()
}
