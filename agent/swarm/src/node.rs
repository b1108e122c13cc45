//! The Swarm node on which a command runs.

use std::net::SocketAddr;
use std::path::Path;
use std::time::Duration;

use tokio::time::{Instant, sleep};
use weft_agent_client::client::Client;
use weft_agent_client::engine::Engine;
use weft_agent_client::engine::swarm::EngineHost;
use weft_agent_client::failure::Failure;
use weft_agent_client::token::Credential;
use weft_api::control::{InitRequest, JoinRequest, Secret, StatusResource};

pub(crate) const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// The clients of this host's Docker Engine and Weft agent, and a log of the changes that the
/// running `weft swarm` command has made.
#[derive(Debug)]
pub struct LocalNode {
    pub(crate) engine: Engine,
    /// Uses the engine's newest API version, because an older one drops a service's newer settings.
    pub(crate) newest_api: Engine,
    pub(crate) host: EngineHost,
    pub(crate) agent: Client,
    progress: fn(&str),
    steps: Vec<String>,
}

impl LocalNode {
    /// Connects to the engine. `progress` shows each step before it is taken.
    pub async fn connect(engine: &Path, agent: &Path, progress: fn(&str)) -> Result<Self, Failure> {
        let (newest_api, agent) = (Engine::new(engine), Client::new(agent));
        let engine = Engine::connect(engine).await?;
        let host = engine.host().await?;
        Ok(Self { engine, newest_api, host, agent, progress, steps: Vec::new() })
    }

    /// Returns a description of each change that the command has made so far.
    pub fn steps(&self) -> &[String] {
        &self.steps
    }

    pub(crate) fn step(&mut self, text: impl Into<String>) {
        let text = text.into();
        self.show_progress(&text);
        self.steps.push(text);
    }

    pub(crate) fn show_progress(&self, text: &str) {
        (self.progress)(text);
    }

    pub(crate) fn require_swarm(&self) -> Result<(), Failure> {
        if self.host.swarm.node_id.is_empty() {
            return Err(Failure::failed("this host's Docker Engine is not in a Swarm")
                .with_hint("run `docker swarm init` or `docker swarm join` first"));
        }
        Ok(())
    }

    pub(crate) fn require_manager(&self) -> Result<(), Failure> {
        self.require_swarm()?;
        if !self.host.swarm.is_manager {
            return Err(Failure::failed(format!("`{}` is not a Swarm manager", self.host.name))
                .with_hint("run this command on a manager"));
        }
        Ok(())
    }

    /// Waits until the agent's status satisfies `is_done`. Returns `None` on timeout.
    pub(crate) async fn await_agent(
        &self,
        timeout: Duration,
        is_done: impl Fn(&StatusResource) -> bool,
    ) -> Option<StatusResource> {
        let deadline = Instant::now() + timeout;
        while Instant::now() < deadline {
            match self.agent.status().await {
                Ok(status) if is_done(&status) => return Some(status),
                Ok(_) | Err(_) => sleep(POLL_INTERVAL).await,
            }
        }
        None
    }

    /// Creates the Weft cluster on a Swarm manager. Fails if another ready node already runs Weft's
    /// plugin, because the Swarm then already has a cluster.
    pub(crate) async fn create_cluster(&mut self, encrypted: Option<bool>) -> Result<(), Failure> {
        let nodes = self.engine.swarm_nodes().await?;
        let mut others = nodes.iter().filter(|other| other.id != self.host.swarm.node_id);
        if let Some(other) = others.find(|other| other.is_ready && other.has_plugin) {
            return Err(Failure::failed(format!("node `{}` already runs Weft", other.name))
                .with_hint("join its cluster with `weft swarm setup --token-file FILE`"));
        }
        self.agent.require_this_release().await?;
        self.step("creating the cluster");
        self.agent.init(&InitRequest { encrypted, ..InitRequest::default() }).await?;
        Ok(())
    }

    /// Joins the cluster through the Swarm's other managers. Assumes that their agents use the same
    /// gossip port, `port`, as this node. See [`JoinRequest::test_tunnels`] for the last argument.
    pub(crate) async fn join(
        &self,
        token: &Credential,
        port: u16,
        test_tunnels: bool,
    ) -> Result<(), Failure> {
        let managers = self.engine.host().await?.swarm.other_managers();
        if managers.is_empty() && token.needs_seed() {
            return Err(Failure::failed("the Swarm has no other manager to join through")
                .with_hint("use the output of `weft invite`, which contains a member's address"));
        }
        let seeds = managers.into_iter().map(|address| SocketAddr::new(address, port)).collect();
        let request = JoinRequest::new(Secret::new(token.to_text()), seeds);
        self.agent.join(&JoinRequest { test_tunnels, ..request }).await?;
        Ok(())
    }
}
