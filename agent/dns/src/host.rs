//! The address at which the host's own programs resolve containers.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::mpsc::Sender;
use tokio::time::sleep;

use super::sandbox_server::SandboxEvent;
use super::server::{self, Clients};
use super::{Known, Report, sockets};

/// After which pause it is tried again to listen.
const LISTEN_AGAIN: Duration = Duration::from_secs(1);

/// Answers the host's own programs at an address. What fails is tried again.
pub(super) async fn listen(at: SocketAddr, known: Arc<Known>, tell: Sender<SandboxEvent>) {
    loop {
        let bound = sockets::listen_at(at);
        let error = bound.as_ref().err().map(ToString::to_string);
        // The process ends, and with it this.
        let _ = tell
            .send(SandboxEvent::Settled(Report { sandbox: at.to_string(), error, services: None }))
            .await;
        if let Ok((udp, tcp)) = bound {
            let _tasks = server::serve(Clients::Host(known), udp, tcp);
            std::future::pending::<()>().await;
            return;
        }
        sleep(LISTEN_AGAIN).await;
    }
}
