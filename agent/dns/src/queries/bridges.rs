//! Resolves the names of a podman container's bridge networks with aardvark-dns.

use std::net::SocketAddr;

use simple_dns::{Name, Packet};
use tokio::time::timeout;
use weft_agent_client::runtimes::PODMAN_DOMAIN;
use weft_names::Transport;

use super::{PROBE_TIMEOUT, Queries};
use crate::socket_pool::Route;
use crate::sockets::DNS;
use crate::{aardvark, upstream};

impl Queries {
    /// Returns `None` if the query must go to the host's name servers instead.
    ///
    /// aardvark-dns forwards unknown names from the host, where no policy applies. A container with
    /// a policy therefore sends it only names in its own domain, which it never forwards.
    pub(super) async fn ask_bridges(&self, query: &[u8], transport: Transport) -> Option<Vec<u8>> {
        let inode = self.namespace.inode();
        let container = self.shared.view(inode, |_, view| view.podman_id.clone())??;
        let (server, is_internal) = {
            let bridges = aardvark::subscribe();
            let bridges = bridges.borrow();
            // Each address serves the names of all the container's networks.
            let bridge = bridges.of(&container).min_by_key(|bridge| bridge.is_internal)?;
            (SocketAddr::new(*bridge.servers.first()?, DNS), bridge.is_internal)
        };
        let (servers, route) = ([server], |_| Some(Route::Engine));
        let may_forward = !is_internal && !self.shared.is_filtered(inode);
        let name = Packet::parse(query).ok()?.questions.first()?.qname.to_string();
        if may_forward || name.ends_with(&format!(".{PODMAN_DOMAIN}")) {
            let query = if may_forward { query.to_vec() } else { renamed(query, &name)? };
            return upstream::forward(&self.pool, &servers, route, &query, transport).await;
        }
        let qualified = renamed(query, &format!("{name}.{PODMAN_DOMAIN}"))?;
        let response = upstream::exchange(&self.pool, server, Route::Engine, &qualified, transport);
        weft_names::unqualify(&timeout(PROBE_TIMEOUT, response).await.ok()?.ok()?, query)
    }
}

/// Returns a query with one question, for `name`.
fn renamed(query: &[u8], name: &str) -> Option<Vec<u8>> {
    let mut packet = Packet::parse(query).ok()?;
    packet.questions.truncate(1);
    packet.questions.first_mut()?.qname = Name::new(name).ok()?;
    packet.build_bytes_vec().ok()
}
