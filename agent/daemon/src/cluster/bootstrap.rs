//! Creates or joins the configured cluster when the agent starts.

use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::watch;
use tokio_util::sync::CancellationToken;
use weft_agent_client::backoff::Backoff;
use weft_agent_client::config::StartUp;
use weft_agent_client::token::{TokenSource, read_credential};
use weft_api::control::{AgentError, InitRequest, JoinRequest, Secret};
use weft_node::Observation;
use weft_node::State;
use weft_node::mesh::is_mesh_node;

use super::{Cluster, invalid_credential};
use crate::control::ErrorKind;
use crate::core::Snapshot;
use crate::core::cluster::{is_isolated, misses_peers};

/// The delays between join attempts at start-up.
const JOIN_BACKOFF: Backoff = Backoff::new(Duration::from_secs(1), Duration::from_secs(60));
/// The delays with which a node that misses peers connects to its configured join addresses.
const REDIAL_BACKOFF: Backoff = Backoff::new(Duration::from_secs(1), Duration::from_secs(5));

/// The settings and discovered addresses with which the agent creates or joins a cluster at
/// start-up.
#[derive(Clone)]
pub(crate) struct Bootstrap {
    pub(crate) configured: StartUp,
    /// This node's gossip port, also assumed for the nodes that the engine reports.
    pub(crate) port: u16,
    /// The addresses of the other nodes in the Docker Engine's Swarm.
    pub(crate) discovered: Option<watch::Receiver<BTreeSet<IpAddr>>>,
}

impl Bootstrap {
    /// Returns the addresses of the seeds and of the Swarm's nodes, and the DNS errors.
    async fn resolve(
        &self,
        seeds: &[weft_agent_client::seed::Seed],
    ) -> (Vec<SocketAddr>, Vec<String>) {
        let (mut addresses, mut errors) = (Vec::new(), Vec::new());
        for seed in seeds {
            match seed.resolve().await {
                Ok(resolved) => addresses.extend(resolved),
                Err(error) => errors.push(error.to_string()),
            }
        }
        if let Some(discovered) = &self.discovered {
            addresses.extend(discovered.borrow().iter().map(|ip| SocketAddr::new(*ip, self.port)));
        }
        (addresses, errors)
    }
}

/// Connects to the configured join addresses (seeds) while any peer is unreachable. If all hosts
/// have changed their addresses, none of the stored peer addresses works.
pub(crate) async fn redial_seeds(cluster: Arc<Cluster>, bootstrap: Bootstrap) {
    let StartUp::Join { seeds, .. } = &bootstrap.configured else { return };
    let has_lost_peer = |snapshot: &Snapshot| snapshot.state().is_some_and(misses_peers);
    while cluster.core.wait_for_snapshot(Duration::MAX, has_lost_peer).await.is_ok() {
        let mut backoff = REDIAL_BACKOFF;
        while cluster.core.read(misses_peers).await.unwrap_or(false) {
            let (addresses, errors) = bootstrap.resolve(seeds).await;
            tracing::debug!(seeds = addresses.len(), errors = errors.join("; "), "dialling seeds");
            if cluster.core.read(lacks_entry).await == Ok(true) {
                cluster.mesh.try_addresses(&addresses).await;
                backoff.wait().await;
                continue;
            }
            cluster.core.notify(Observation::Seeds(addresses)).await;
            backoff.wait().await;
        }
    }
}

/// Returns whether this is a mesh node without a live peer.
fn lacks_entry(state: &State) -> bool {
    is_mesh_node(state) && is_isolated(state)
}

/// Creates or joins a cluster as configured. Does nothing if the node is already in a cluster.
pub(crate) async fn start_up(
    cluster: Arc<Cluster>,
    mut bootstrap: Bootstrap,
    stop: CancellationToken,
) {
    let mut backoff = JOIN_BACKOFF;
    loop {
        let result = match &bootstrap.configured {
            StartUp::Wait => return,
            StartUp::Init => cluster.init(InitRequest::default()).await,
            StartUp::Join { seeds, token_file } => {
                join_at_start(&cluster, seeds, &bootstrap, token_file).await
            }
        };
        match result {
            Ok(cluster) => {
                tracing::info!(cluster = %cluster.id, "created or joined the configured cluster");
                return;
            }
            Err(error) if error.kind() == ErrorKind::Conflict => return,
            Err(error) => {
                let retry_s = backoff.delay().as_secs();
                tracing::warn!(%error, hint = error.hint, retry_s, "start-up action failed");
            }
        }
        tokio::select! {
            () = backoff.wait() => {}
            () = discovery_changed(&mut bootstrap.discovered) => backoff.reset(),
            () = stop.cancelled() => return,
        }
    }
}

async fn discovery_changed(discovered: &mut Option<watch::Receiver<BTreeSet<IpAddr>>>) {
    if let Some(receiver) = discovered
        && receiver.changed().await.is_ok()
    {
        return;
    }
    std::future::pending().await
}

async fn join_at_start(
    cluster: &Cluster,
    seeds: &[weft_agent_client::seed::Seed],
    bootstrap: &Bootstrap,
    token_file: &Path,
) -> crate::control::Answer<weft_api::control::ClusterResource> {
    if cluster.core.is_member().await {
        return Err(AgentError::conflict("this node is already in a cluster"));
    }
    let (addresses, errors) = bootstrap.resolve(seeds).await;
    for error in errors {
        tracing::warn!(%error, "cannot resolve seed");
    }
    let credential = read_credential(&TokenSource::File(token_file.to_owned()));
    let needs_seed = credential.as_ref().is_ok_and(|(credential, _)| credential.needs_seed());
    if needs_seed && addresses.is_empty() && seeds.is_empty() {
        return Err(AgentError::unavailable("cannot join a cluster: no other node is known yet")
            .with_hint(
                "name a member with --join, or wait for the Docker Engine to report its Swarm's \
                 nodes",
            ));
    }
    let token = Secret::new(credential.map_err(invalid_credential)?.0.to_text());
    let names = seeds.iter().filter_map(|seed| seed.name()).map(str::to_owned).collect();
    // No operator waits for this join, and each repetition would leave a former member behind.
    // So doctor reports a tunnel that does not work.
    let joined = cluster.join(JoinRequest { names, ..JoinRequest::new(token, addresses) }).await?;
    cluster.complete_join();
    Ok(joined)
}
