//! Makes every name server in a podman container's `resolv.conf` reach this resolver (ADR 98).
//!
//! podman lists the servers of the container's networks in a random order, and a client believes
//! the first server that does not know a name.

use std::net::{IpAddr, Ipv6Addr};
use std::sync::Arc;

use ipnetwork::{IpNetwork, Ipv4Network};
use tokio::sync::watch;
use tokio::task::JoinSet;
use weft_agent_client::runtimes::{PODMAN_RESOLVERS, has_owned_tables};
use weft_datapath::firewall::dns_aliases::{DnsAliases, Listener};
use weft_datapath::kernel::namespace::Namespace;

use super::aardvark::{self, Bridges};
use super::queries::Queries;
use super::server::{self, Clients};
use super::sockets;

/// The redirection in one container.
pub(super) struct PodmanAliases {
    container: String,
    namespace: Arc<Namespace>,
    queries: Arc<Queries>,
    bridges: watch::Receiver<Bridges>,
    aliases: DnsAliases,
    listeners: Vec<Listener>,
    /// The servers of the container's bridge networks at the last update, unless that failed.
    servers: Option<Vec<IpAddr>>,
    ipv6_tasks: Option<JoinSet<()>>,
}

impl PodmanAliases {
    pub(super) async fn open(
        container: String,
        namespace: Arc<Namespace>,
        queries: Arc<Queries>,
        listener: Listener,
    ) -> anyhow::Result<Self> {
        let aliases = DnsAliases::open(&namespace, listener.udp).await?;
        let (bridges, listeners) = (aardvark::subscribe(), vec![listener]);
        let (servers, ipv6_tasks) = (None, None);
        Ok(Self { container, namespace, queries, bridges, aliases, listeners, servers, ipv6_tasks })
    }

    /// Waits until any container has joined or left a bridge network.
    pub(super) async fn changed(&mut self) {
        if self.bridges.changed().await.is_err() {
            std::future::pending().await
        }
    }

    /// Updates the redirection. Returns `None` if it is already up to date.
    pub(super) async fn follow(&mut self) -> Option<anyhow::Result<()>> {
        let servers: Vec<IpAddr> = {
            let bridges = self.bridges.borrow_and_update();
            bridges.of(&self.container).flat_map(|it| it.servers.iter().copied()).collect()
        };
        if self.servers.as_ref() == Some(&servers) {
            return None;
        }
        let redirected = match self.redirect(&servers).await {
            // Such a kernel refuses the table, and only a bridge's server needs it there.
            Err(_) if servers.is_empty() && !has_owned_tables() => Ok(()),
            redirected => redirected,
        };
        self.servers = redirected.is_ok().then_some(servers);
        Some(redirected)
    }

    async fn redirect(&mut self, servers: &[IpAddr]) -> anyhow::Result<()> {
        if self.ipv6_tasks.is_none() && servers.iter().any(IpAddr::is_ipv6) {
            let address = Ipv6Addr::LOCALHOST.into();
            let (udp, tcp) = sockets::listen(&self.namespace, address).await?;
            let (udp_port, tcp_port) = (udp.local_addr()?.port(), tcp.local_addr()?.port());
            self.listeners.push(Listener { address, udp: udp_port, tcp: tcp_port });
            self.ipv6_tasks = Some(server::serve(Clients::Sandbox(self.queries.clone()), udp, tcp));
        }
        let own = IpNetwork::from(Ipv4Network::new(PODMAN_RESOLVERS, 24)?);
        let all = servers.iter().copied().map(IpNetwork::from).chain([own]).collect();
        Ok(self.aliases.set(all, &self.listeners).await?)
    }

    /// Stops redirecting new queries. Responses to earlier queries still pass.
    pub(super) async fn end_queries(&mut self) {
        // After a failure, the table is deleted when this process exits.
        let _ = self.aliases.set(Vec::new(), &[]).await;
    }
}
