//! Checks whether a container's TCP ports accept connections. Connects only to a port whose
//! listener is invisible, or cannot be looked up (ADR 81).

use std::io;
use std::net::SocketAddr;
use std::time::{Duration, Instant};

use weft_agent_diagnostics::doctor::endpoints::HealthCheckError;
use weft_agent_dns::open_namespace;
use weft_collections::SortedMap;
use weft_datapath::kernel::listeners::{Listener, Listeners};

use crate::runtime::errors::is_shortage;

/// Timeout for a health check's connection, which is opened inside the container.
const CONNECT_TIMEOUT: Duration = Duration::from_millis(250);

/// The result of one health check.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Health {
    Healthy,
    Unhealthy,
    /// The backend neither accepts nor refuses connections.
    Inconclusive,
    /// The check has no result yet, or could not run, so the backend keeps its state.
    Unchecked,
}

/// Checks one container. It keeps the namespace alive, so drop it after a round without a check.
#[derive(Debug, Default)]
pub(super) struct PortChecker {
    /// The sandbox's path, and its listeners.
    opened: Option<(String, Listeners)>,
    /// The connections in each full accept queue at the last check.
    queues: SortedMap<SocketAddr, Vec<u64>>,
    /// When each invisible listener last accepted a check's connection.
    connected: SortedMap<SocketAddr, Instant>,
    /// The last error since [`Self::take_error`].
    error: Option<HealthCheckError>,
}

impl PortChecker {
    /// Checks one port. `interval` is the minimum time between connections that succeed.
    pub(super) async fn check(
        &mut self,
        sandbox: &str,
        at: SocketAddr,
        interval: Duration,
    ) -> Health {
        match self.try_check(sandbox, at, interval).await {
            Ok(health) => health,
            Err(error) => {
                self.opened = None;
                self.error = Some(HealthCheckError::Check(error.to_string()));
                Health::Unchecked
            }
        }
    }

    /// Returns why a check since the last call could not run as usual.
    pub(super) const fn take_error(&mut self) -> Option<HealthCheckError> {
        self.error.take()
    }

    async fn try_check(
        &mut self,
        sandbox: &str,
        at: SocketAddr,
        interval: Duration,
    ) -> io::Result<Health> {
        if !self.opened.as_ref().is_some_and(|(path, it)| path == sandbox && it.is_current()) {
            *self = Self::default();
            if let Some(namespace) = open_namespace(sandbox).map_err(io::Error::other)? {
                self.opened = Some((sandbox.to_owned(), Listeners::new(namespace)));
            }
        }
        let Some((_, listeners)) = &mut self.opened else { return Ok(Health::Inconclusive) };
        let (queue, connected) = (self.queues.remove(&at), self.connected.remove(&at));
        let listener = match listeners.find(at) {
            Ok(listener) => listener,
            Err(error) => {
                self.error = Some(HealthCheckError::Lookup(error.to_string()));
                Listener::Invisible
            }
        };
        Ok(match (listener, connected) {
            (Listener::Ready, _) => Health::Healthy,
            (Listener::Full(now), _) => {
                // A full queue admits a connection only after the server has accepted another.
                let drains = queue.map(|old| now.iter().any(|it| old.binary_search(it).is_err()));
                self.queues.insert(at, now);
                match drains {
                    Some(true) => Health::Healthy,
                    Some(false) => Health::Inconclusive,
                    None => Health::Unchecked,
                }
            }
            (Listener::Invisible, Some(last)) if last.elapsed() < interval => {
                self.connected.insert(at, last);
                Health::Healthy
            }
            (Listener::Invisible, _) => {
                let connect = listeners.tcp_socket(at)?.connect(at);
                match tokio::time::timeout(CONNECT_TIMEOUT, connect).await {
                    Ok(Ok(_)) => {
                        self.connected.insert(at, Instant::now());
                        Health::Healthy
                    }
                    Ok(Err(it)) if it.kind() == io::ErrorKind::ConnectionRefused => {
                        Health::Unhealthy
                    }
                    Ok(Err(it)) if is_shortage(it.raw_os_error()) => return Err(it),
                    Ok(Err(_)) | Err(_) => Health::Inconclusive,
                }
            }
        })
    }
}
