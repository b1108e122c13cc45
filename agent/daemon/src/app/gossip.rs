//! Starts the tasks that accept and repair connections to peers.

use std::sync::Arc;

use tokio::net::TcpListener;
use tokio::sync::mpsc;

use super::api::Handlers;
use crate::cluster::mesh::{Mesh, Responder};
use crate::core::gossip::streams::{Incoming, Listener, SharedSecrets};
use crate::runtime::supervisor::TaskGroup;

/// Serves the host's gossip port.
pub(super) fn start(
    api: &Handlers,
    (socket, secrets, accepted): (TcpListener, SharedSecrets, mpsc::Sender<Incoming>),
    tasks: &mut TaskGroup,
) {
    let mesh = api.cluster.mesh.clone();
    let listener = Listener {
        secrets,
        accepted,
        issuer: Some(api.cluster.clone()),
        introductions: Some(Arc::new(Responder { mesh: mesh.clone(), peers: api.peers.clone() })),
    };
    let parts = (mesh, listener.clone());
    tasks.supervise("IPv6 listener", &parts, |(this, listener), _| this.accept_ipv6(listener));
    tasks.essential("gossip listener", |_| listener.run(socket));
}

pub(super) fn start_mesh(mesh: &Arc<Mesh>, tasks: &mut TaskGroup) {
    tasks.supervise("mesh tunnels", mesh, |this, _| this.maintain());
    tasks.supervise("endpoint names", mesh, |this, _| this.resolve_names());
}
