//! `weft swarm setup`: connects the packaged agent to the host's Swarm.

use std::os::unix::net::UnixStream;
use std::path::Path;
use std::time::Duration;

use weft_agent_client::config::{Host, HostAddress, Layer, SystemHost, defaults};
use weft_agent_client::docker_names::{PLUGIN_SOCKET, relay_socket};
use weft_agent_client::encryption::is_encrypted_cluster;
use weft_agent_client::failure::Failure;
use weft_agent_client::token::Credential;
use weft_api::control::StatusResource;

use crate::node::LocalNode;
use crate::{Outcome, relay, unit};

const SOCKET_TIMEOUT: Duration = Duration::from_secs(10);

/// How a node that is not yet in a Weft cluster becomes a member.
#[derive(Debug)]
pub enum Entry {
    /// The node creates the cluster.
    Init {
        /// Whether the cluster encrypts its networks. `None` leaves that to the agent.
        encrypted: Option<bool>,
    },
    /// The node joins the cluster through an invitation's issuer or the Swarm's managers.
    Join(Credential),
    /// The node must already be a member of a cluster.
    Member,
}

/// Configures the agent, creates or joins the cluster, and installs the relay plugin, which passes
/// Docker's calls to the agent. Skips steps that are already done.
pub async fn run(node: &mut LocalNode, config: &Path, entry: Entry) -> Result<(), Failure> {
    node.require_swarm()?;
    relay::find(node).await?;
    let mut status = start_agent(node, config).await?;
    if status.cluster.is_none() {
        match entry {
            // Only a manager may create the cluster, because other nodes join through the managers'
            // addresses.
            Entry::Init { .. } => node.require_manager()?,
            Entry::Join(_) => {}
            Entry::Member => return Err(no_cluster()),
        }
        // Advertise the node's Swarm address, because the other nodes are known to reach it.
        let address = node.host.swarm.address().filter(|own| *own != status.advertise.ip());
        let advertise = address.filter(|own| !SystemHost::lacks_address(*own)).map(HostAddress::Ip);
        if advertise.is_some() && configure(node, config, Layer { advertise, ..Layer::default() })?
        {
            status = unit::restart(node).await?;
        }
    }
    match (entry, status.cluster) {
        (Entry::Init { encrypted }, None) => node.create_cluster(encrypted).await?,
        (Entry::Init { encrypted: Some(true) }, Some(id)) if !is_encrypted_cluster(id) => {
            return Err(Failure::failed("this node's cluster was created without encryption")
                .with_hint("run `weft network encrypt --all`, then omit --encrypted here"));
        }
        (Entry::Init { encrypted: Some(false) }, Some(id)) if is_encrypted_cluster(id) => {
            return Err(Failure::failed("this node's cluster was created with encryption")
                .with_hint("omit --encrypted here, and exempt networks with `encrypted=false`"));
        }
        (Entry::Join(token), None) => {
            node.step("joining the cluster");
            node.join(&token, status.advertise.port(), true).await?;
        }
        (Entry::Join(token), Some(cluster)) if cluster != token.cluster() => {
            return Err(Failure::failed(
                "this node is in another cluster than the one that the join token is for",
            )
            .with_hint("run `weft leave`, then repeat this command"));
        }
        (Entry::Init { .. } | Entry::Join(_), Some(_)) | (Entry::Member, _) => {}
    }
    relay::install(node).await
}

/// Stores the setting `forget_after_seconds`, and restarts a running agent to apply it.
pub async fn make_disposable(
    node: &mut LocalNode,
    config: &Path,
    seconds: u32,
) -> Result<(), Failure> {
    node.require_swarm()?;
    if defaults::update_forget_after(config, seconds)? {
        node.step(format!("storing settings in {}", defaults::path(config).display()));
        if node.agent.status().await.is_ok() {
            unit::restart(node).await?;
        }
    }
    Ok(())
}

/// Makes sure that the agent runs and listens on the socket that the relay plugin connects to.
pub(crate) async fn start_agent(node: &mut LocalNode, config: &Path) -> Outcome<StatusResource> {
    let socket = relay_socket(Path::new(PLUGIN_SOCKET));
    let running = node.agent.status().await.ok();
    let mut settings = Layer { docker_socket: Some(PLUGIN_SOCKET.into()), ..Layer::default() };
    match running {
        Some(status) if UnixStream::connect(&socket).is_ok() => return Ok(status),
        // The agent is not running, and cannot choose its own address on this host, for example
        // because there are several candidates. Give it the node's Swarm address.
        None if SystemHost.default_address().is_err() => {
            settings.advertise = node.host.swarm.address().map(HostAddress::Ip)
        }
        Some(_) | None => {}
    }
    configure(node, config, settings)?;
    let status = unit::restart(node).await?;
    // Wait for the relay's socket, which the agent opens shortly after its control socket.
    if node.await_agent(SOCKET_TIMEOUT, |_| UnixStream::connect(&socket).is_ok()).await.is_none() {
        let error = format!("the agent does not serve `{}`", socket.display());
        return Err(Failure::failed(error).with_hint(format!(
            "remove `docker_socket` and `docker_scope` from `{}`, then repeat this command",
            config.display()
        )));
    }
    Ok(status)
}

/// Stores settings in the agent's defaults file, `weft.defaults.toml`. Returns whether the file
/// changed.
pub(crate) fn configure(node: &mut LocalNode, config: &Path, settings: Layer) -> Outcome<bool> {
    let is_changed = defaults::update(config, settings)?;
    if is_changed {
        node.step(format!("storing settings in {}", defaults::path(config).display()));
    }
    Ok(is_changed)
}

fn no_cluster() -> Failure {
    Failure::usage("this node is not in a Weft cluster yet").with_hint(
        "add --init on the first manager; on every other node, add --token-file with the output \
         of `weft invite`",
    )
}
