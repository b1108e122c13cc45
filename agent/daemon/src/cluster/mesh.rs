//! Sets up the tunnels that a mesh pair's gossip runs in, and repairs them (ADR 101).

mod join;
mod responder;
mod upkeep;

use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::select_ok;
use weft_agent_client::config::SystemHost;
use weft_api::NodeId;
use weft_networkdb::Fingerprint;
use weft_node::Observation;
use weft_node::mesh::Contact;
use weft_node::mesh::endpoints::{self, Destination};
use weft_node::mesh::introduction::{self, Refusal, Reply, Request};

use crate::core::gossip::noise::{NoiseError, Purpose, Reader, Secrets, Writer, within};
use crate::core::gossip::routes::Routes;
use crate::core::gossip::streams::{RESPONSE_TIMEOUT, dial_with};
use crate::core::{self, CoreHandle};
use crate::host::WireGuard;

pub(crate) use join::{JoinOptions, Offer};
pub(crate) use responder::Responder;

/// The number of addresses that one introduction dials.
const DESTINATIONS_MAX: usize = 16;
/// How long a DNS query may take.
const RESOLVE_TIMEOUT: Duration = Duration::from_secs(5);

/// Why an introduction has failed.
#[derive(Debug, thiserror::Error)]
enum IntroductionError {
    #[error(transparent)]
    Stream(#[from] NoiseError),
    #[error(transparent)]
    Refused(#[from] Refusal),
    #[error("this node is not in a cluster")]
    NoCluster,
}

/// This node's end of its mesh pairs.
#[derive(Debug)]
pub(crate) struct Mesh {
    pub(crate) core: CoreHandle,
    pub(crate) wireguard: Arc<WireGuard>,
}

/// An authenticated stream for one request.
struct Connection {
    dialled: Destination,
    reader: Reader,
    writer: Writer,
}

impl Connection {
    /// Dials all destinations at once, and returns the first that accepts the key.
    async fn open(
        source: Option<IpAddr>,
        destinations: &[Destination],
        secrets: &Secrets,
    ) -> Result<Self, NoiseError> {
        if destinations.is_empty() {
            return Err(NoiseError::Io(std::io::ErrorKind::AddrNotAvailable.into()));
        }
        let (routes, refusal) = (Routes::of_host(source), std::sync::OnceLock::new());
        let dials = destinations.iter().take(DESTINATIONS_MAX).map(|dialled| {
            let (routes, refusal) = (&routes, &refusal);
            Box::pin(async move {
                let secrets = Some(secrets.clone());
                match dial_with(routes, dialled.address, secrets, Purpose::Introduction).await {
                    Ok((reader, writer)) => Ok(Self { dialled: dialled.clone(), reader, writer }),
                    // An agent's refusal explains more than the silence of another address.
                    Err(error @ (NoiseError::WrongKey | NoiseError::OtherVersion)) => {
                        refusal.get_or_init(|| error);
                        Err(NoiseError::WrongKey)
                    }
                    Err(error) => Err(error),
                }
            })
        });
        let opened = select_ok(dials).await.map(|(connection, _)| connection);
        opened.map_err(|last| refusal.into_inner().unwrap_or(last))
    }

    /// Returns the reply, and the cluster key that has authenticated it.
    async fn exchange(mut self, request: &Request) -> Result<(Reply, Fingerprint), NoiseError> {
        within(RESPONSE_TIMEOUT, async {
            self.writer.write_frame(&introduction::encode(request)).await?;
            let closed = || NoiseError::Io(std::io::ErrorKind::UnexpectedEof.into());
            let frame = self.reader.read_frame().await?.ok_or_else(closed)?;
            Ok((introduction::decode(&frame).ok_or(NoiseError::Damaged)?, self.writer.key()))
        })
        .await
    }
}

impl Mesh {
    fn own_address(&self) -> IpAddr {
        self.wireguard.settings.local_address
    }

    /// Returns the source of introductions. A host that has moved to another uplink has none.
    fn source(&self) -> Option<IpAddr> {
        Some(self.own_address()).filter(|own| !SystemHost::lacks_address(*own))
    }

    /// Configures WireGuard for the current peers, and opens the gossip port in its namespace.
    pub(crate) async fn apply(&self) {
        // Both calls fail only outside a cluster, or while the agent stops.
        drop(self.wireguard.update_peers().await);
        if let Ok(Err(error)) =
            self.core.with_core(|it, _| core::mesh::update_tunnel_port(it)).await
        {
            tracing::warn!(%error, "cannot open the gossip port in the WireGuard namespace");
        }
    }

    /// Returns the first of these peers that accepts a connection outside the tunnel, as a new host
    /// needs.
    pub(crate) async fn first_open(&self, peers: &[NodeId]) -> Option<NodeId> {
        let snapshot = self.core.snapshot().await.ok().filter(|_| !peers.is_empty())?;
        let mut known = endpoints::destinations(snapshot.state()?);
        known.retain(|(node, _)| peers.contains(node));
        let all = Vec::from_iter(known.iter().flat_map(|(_, all)| all).cloned());
        let open = Connection::open(self.source(), &all, &snapshot.secrets.get()?).await.ok()?;
        known.into_iter().find(|(_, all)| all.contains(&open.dialled)).map(|(node, _)| node)
    }

    /// Introduces this node to the first destination that answers, and returns the node there.
    async fn introduce(
        &self,
        destinations: &[Destination],
        resets: bool,
    ) -> Result<Contact, IntroductionError> {
        let secrets = self.core.read_snapshot(|it| it.secrets.get()).await;
        let secrets = secrets.ok().flatten().ok_or(IntroductionError::NoCluster)?;
        let connection = Connection::open(self.source(), destinations, &secrets).await?;
        let (dialled, key) = (connection.dialled.clone(), connection.writer.key());
        let request = self.core.with_node(move |node, _| node.introduction(dialled, key)).await;
        let request = request.ok().flatten().ok_or(IntroductionError::NoCluster)?;
        let request = Request { resets, ..request };
        let (reply, key) = connection.exchange(&request).await?;
        let peer = reply.responder.clone();
        let handled = self
            .core
            .with_node(move |node, now| node.handle_introduction_reply(&request, &reply, key, now));
        handled.await.map_err(|_| IntroductionError::NoCluster)??;
        self.apply().await;
        self.core.notify(Observation::TunnelReady(peer.clone())).await;
        Ok(peer)
    }
}

/// Returns a name with its addresses, of which there are none if the query fails.
async fn resolve(name: String) -> (String, Vec<IpAddr>) {
    let query = tokio::net::lookup_host((name.clone(), 0));
    let found = match tokio::time::timeout(RESOLVE_TIMEOUT, query).await {
        Ok(Ok(found)) => found.map(|address| address.ip()).collect(),
        Ok(Err(error)) => {
            tracing::debug!(name, %error, "cannot resolve an endpoint");
            Vec::new()
        }
        Err(_) => Vec::new(),
    };
    (name, found)
}
