//! The connection over which the engine is polled.
//!
//! With systemd's socket activation, a new connection restarts an engine that is stopping. So a
//! lost connection is replaced only once the engine has restarted, or has had time to stop.

use std::io;
use std::time::{Duration, Instant, SystemTime};

use serde_json::Value;
use tokio::time::timeout;
use weft_agent_client::engine::{Engine, EngineError};

use crate::docker::Plugin;

/// Longer than systemd's default timeout for stopping a service.
const STOP_TIMEOUT: Duration = Duration::from_secs(120);
const CHECK_TIMEOUT: Duration = Duration::from_secs(2);

#[derive(Debug, Default)]
pub(super) struct Connection {
    engine: Option<Engine>,
    /// When the engine that was last connected had created its socket or its PID file.
    started: Option<SystemTime>,
    lost_at: Option<Instant>,
}

impl Connection {
    pub(super) async fn open(&mut self, plugin: &Plugin) -> Result<Engine, EngineError> {
        if let Some(engine) = &self.engine {
            return Ok(engine.clone());
        }
        let path = plugin.engine.clone();
        let files = [path.with_extension("pid"), path.clone()];
        let started = files.iter().filter_map(|file| file.metadata().ok()?.modified().ok()).max();
        let may_be_stopping =
            started <= self.started && self.lost_at.is_some_and(|at| at.elapsed() < STOP_TIMEOUT);
        // A running engine keeps its PID file, which is newer than a socket that systemd created.
        if may_be_stopping || started < self.started || plugin.engine_is_stopped() {
            return Err(EngineError::Socket { path, source: io::ErrorKind::NotConnected.into() });
        }
        let engine = Engine::connect(&path).await?.on_one_connection().await?;
        *self = Self { engine: Some(engine.clone()), started, lost_at: None };
        Ok(engine)
    }

    /// Keeps the connection after an error response, such as that of a Swarm without a leader.
    pub(super) async fn close_if_broken(&mut self) {
        if let Some(engine) = &self.engine
            && let Ok(Ok(_)) = timeout(CHECK_TIMEOUT, engine.read::<Value>("/plugins")).await
        {
            return;
        }
        if self.engine.take().is_some() {
            self.lost_at = Some(Instant::now());
        }
    }
}
