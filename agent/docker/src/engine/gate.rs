//! The rule that decides when the agent may open a connection to the engine.
//!
//! With systemd's socket activation, any connection starts an engine that is stopped or stopping.

use std::time::{Duration, Instant};

/// Longer than systemd's default timeout for stopping a service.
const STOP_TIMEOUT: Duration = Duration::from_secs(120);

/// What the host shows about the process that listens on the engine's socket.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Listener {
    /// The process in the engine's PID file has the socket open. A stopping engine closes it first.
    Engine,
    /// The socket is the system's, systemd runs, and no engine has the socket open.
    Systemd,
    /// The socket is the system's, but the agent cannot see the host's processes.
    Hidden,
    /// Any other socket, such as a proxy's.
    Other,
}

/// Combines a [`Listener`] with the engine's calls and the lost connections.
#[derive(Debug, Default)]
pub struct Gate {
    /// The engine was seen with the socket, so its absence is significant.
    has_seen_engine: bool,
    /// The engine has shown that it runs since the last connection was lost.
    is_active: bool,
    lost_at: Option<Instant>,
}

impl Gate {
    /// Records something that a stopping engine never does, such as starting a container.
    pub fn handle_activity(&mut self, observe: impl FnOnce() -> Listener) {
        // The engine may begin to stop before the agent's first connection.
        self.has_seen_engine = self.has_seen_engine || observe() == Listener::Engine;
        self.is_active = true;
    }

    /// Records that the engine has closed a connection, which is the first sign of a stop.
    pub const fn handle_loss(&mut self, now: Instant) {
        (self.is_active, self.lost_at) = (false, Some(now));
    }

    /// Returns whether a new connection cannot start the engine.
    pub fn may_connect(&mut self, listener: Listener, now: Instant) -> bool {
        self.has_seen_engine |= listener == Listener::Engine;
        match listener {
            Listener::Engine => true,
            // A stopping engine may keep its connections, so `is_active` can be outdated.
            _ if self.has_seen_engine => false,
            _ if self.is_active => true,
            Listener::Systemd => false,
            Listener::Hidden => self.lost_at.is_none_or(|at| now >= at + STOP_TIMEOUT),
            Listener::Other => true,
        }
    }
}
