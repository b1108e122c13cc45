//! `weft swarm task`: a task of the global Swarm service, which installs Weft on its own node.
//!
//! The installed plugins run independently of the task, so replacing the task or draining its node
//! does not interrupt networking.

use std::fs::{self, DirBuilder};
use std::io;
use std::os::unix::fs::{DirBuilderExt, symlink};
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::time::Duration;

use tokio::signal::unix::{SignalKind, signal};
use tokio::time::sleep;
use weft_agent_client::client::DEFAULT_SOCKET;
use weft_agent_client::config::Layer;
use weft_agent_client::failure::Failure;
use weft_agent_client::token::{Credential, Token, TokenSource, read_token};
use weft_api::control::{ClusterState, ErrorCode, LeaveRequest};

use crate::node::LocalNode;
use crate::{agent_plugin, deployment, relay, token_secret};

/// The path of the host's Weft state directory inside the installer task's container.
const DATA_DIR: &str = "/host/var/lib/weft";
/// A file that marks the state directory as created by this installer, not by Weft's package.
const MARKER: &str = "installed-by-swarm";
/// Interval between attempts to join the cluster. Once joined, the task checks at the same interval
/// whether the cluster key, and so the join token, has changed.
const POLL_INTERVAL: Duration = Duration::from_secs(2);

/// Installs Weft, and then keeps the service's token current until SIGTERM. If the service has no
/// token yet, the Swarm node `first_node` creates the cluster.
pub async fn run(node: &mut LocalNode, first_node: Option<&str>) -> Result<(), Failure> {
    // Install the SIGTERM handler first, so that the signal cannot kill this task while it is
    // replacing the agent plugin.
    let mut terminate = signal(SignalKind::terminate()).map_err(host_error)?;
    relay::find(node).await?;
    if !is_packaged() {
        install_agent(node).await?;
    } else {
        node.show_progress(
            "using the agent from the Weft package; if the package was uninstalled, delete \
             /var/lib/weft",
        );
    }
    let file = Path::new(token_secret::FILE);
    let token = file.exists().then(|| read_token(&TokenSource::File(file.to_owned())));
    let token = token.transpose()?.map(|(token, _)| token);
    let is_first = token.is_none() && first_node == Some(&node.host.swarm.node_id);
    let (mut is_ready, mut last_failure) = (false, None);
    loop {
        let round = async {
            if !is_ready && enter_cluster(node, token.as_ref(), is_first).await? {
                check_relay_socket()?;
                relay::install(node).await?;
                // Link the agent's socket to the default path, which the task's health check and
                // any other `weft` command in the task use.
                symlink(node.agent.socket(), DEFAULT_SOCKET).map_err(host_error)?;
                is_ready = true;
            }
            if is_ready { refresh_token(node, token.as_ref()).await } else { Ok(()) }
        };
        let failure = round.await.err();
        // Only an operator can help, and `weft swarm deploy` reports a task that has failed.
        let codes = [ErrorCode::WireguardMissing, ErrorCode::WireguardPortInUse];
        if let Some(failure) = &failure
            && codes.into_iter().any(|code| failure.is_refusal(code))
        {
            return Err(failure.clone());
        }
        if let Some(new) = failure.as_ref().filter(|_| failure != last_failure) {
            node.show_progress(&new.report());
        }
        last_failure = failure;
        tokio::select! {
            _ = terminate.recv() => return Ok(()),
            () = sleep(POLL_INTERVAL) => {}
        }
    }
}

/// Removes Weft's Docker plugins from this node. An agent that was installed from Weft's package
/// stays in the cluster.
pub async fn remove(node: &mut LocalNode) -> Result<(), Failure> {
    relay::remove(node).await?;
    let agents = agent_plugin::installed(node).await?;
    let leaves = agents.iter().any(|plugin| plugin.is_enabled);
    if leaves {
        let status = node.agent.status().await?;
        if status.cluster.is_some() {
            node.step("leaving the cluster");
            // Force the leave if this node has no endpoints. All peers are leaving too, so there
            // may be no peer left to confirm it.
            node.agent.leave(&LeaveRequest { force: status.endpoints == 0 }).await?;
        }
    }
    for plugin in agents {
        node.step(format!("removing the plugin `{}`", plugin.name));
        plugin.remove(&node.engine).await?;
    }
    // Delete the node's state, so that the host starts as a new node if Weft's package is installed
    // on it later.
    let files = ["weft.redb", MARKER].map(|name| Path::new(DATA_DIR).join(name));
    if leaves && files.iter().all(|file| file.exists()) {
        files.iter().try_for_each(fs::remove_file).map_err(host_error)?;
    }
    Ok(())
}

/// Checks that the agent listens on the socket that the relay plugin connects to. A packaged agent
/// may not be configured to do so.
fn check_relay_socket() -> Result<(), Failure> {
    UnixStream::connect(relay::agent_socket()).map(drop).map_err(|error| {
        Failure::failed(format!("the agent does not serve the plugin's socket: {error}"))
            .with_hint("if this node has the Weft package, run `weft swarm setup` on it")
    })
}

fn is_packaged() -> bool {
    let directory = Path::new(DATA_DIR);
    directory.join("weft.redb").exists() && !directory.join(MARKER).exists()
}

async fn install_agent(node: &mut LocalNode) -> Result<(), Failure> {
    DirBuilder::new().recursive(true).mode(0o700).create(DATA_DIR).map_err(host_error)?;
    fs::write(Path::new(DATA_DIR).join(MARKER), "").map_err(host_error)?;
    let mut settings = deployment::settings();
    let address = node.host.swarm.address().map(|address| address.to_string());
    let defaults = [
        ("WEFT_ADVERTISE", address.unwrap_or_default()),
        ("WEFT_DOCKER_ENGINE", "/host/run/docker.sock".to_owned()),
    ];
    for (name, value) in defaults {
        if settings.iter().all(|(other, _)| other != name) {
            settings.push((name.to_owned(), value));
        }
    }
    agent_plugin::install(node, &settings, &Path::new(DATA_DIR).join("failed-plugin")).await
}

/// Creates or joins the cluster if needed, and returns whether the node is a member. A task without
/// a join token cannot join. Swarm replaces that task once the service has a token.
async fn enter_cluster(
    node: &mut LocalNode,
    token: Option<&Token>,
    is_first: bool,
) -> Result<bool, Failure> {
    let status = node.agent.status().await?;
    match (status.cluster, token) {
        (Some(own), Some(token)) if own != token.cluster => {
            return Err(Failure::failed(
                "this node is in another cluster than the Swarm's other Weft nodes",
            )
            .with_hint("run `weft leave` on this node"));
        }
        (Some(_), _) => {}
        (None, Some(token)) => {
            // The task repeats a failed join, and each failed test would leave a former member.
            node.join(&Credential::Token(token.clone()), status.advertise.port(), false).await?
        }
        // An agent from the package does not get the service's settings.
        (None, None) if is_first => {
            let settings = Layer::from_env(|name| std::env::var_os(name))?;
            let opt_out = (settings.accept_plaintext == Some(true)).then_some(false);
            node.create_cluster(settings.encrypted.or(opt_out)).await?
        }
        (None, None) => return Ok(false),
    }
    Ok(true)
}

/// Stores the agent's current join token in the Swarm secret, if it differs from the token that
/// this task was started with.
async fn refresh_token(node: &mut LocalNode, given: Option<&Token>) -> Result<(), Failure> {
    let status = node.agent.status().await?;
    let is_same_cluster = given.is_none_or(|token| status.cluster == Some(token.cluster));
    if status.state != ClusterState::Ready || !is_same_cluster {
        return Ok(());
    }
    let current = node.agent.token().await?.token;
    if given.is_some_and(|token| token.to_text() == current.reveal()) {
        return Ok(());
    }
    token_secret::publish(node, current.reveal()).await
}

fn host_error(error: io::Error) -> Failure {
    Failure::failed(format!("cannot prepare the node: {error}"))
        .with_hint("this command runs only in the service that `weft swarm deploy` creates")
}
