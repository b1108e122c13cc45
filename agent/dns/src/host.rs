//! Serves container names to the host's own programs.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::mpsc::Sender;
use tokio::time::sleep;

use super::sandbox_server::{SandboxEvent, report};
use super::server::{self, Clients};
use super::{Shared, sockets};

/// Delay before a failed bind is retried.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// Serves DNS for the host at an address. Retries on failure.
pub(super) async fn listen(at: SocketAddr, shared: Arc<Shared>, events: Sender<SandboxEvent>) {
    loop {
        let bound = sockets::listen_at(at);
        let error = bound.as_ref().err().map(ToString::to_string);
        report(&events, &at.to_string(), error, None).await;
        if let Ok((udp, tcp)) = bound {
            let _tasks = server::serve(Clients::Host(shared), udp, tcp);
            std::future::pending::<()>().await;
            return;
        }
        sleep(RETRY_INTERVAL).await;
    }
}
