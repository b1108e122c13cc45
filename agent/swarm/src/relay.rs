//! The managed plugin `weft:latest`, which passes the engine's calls to the host's agent.
//!
//! An installed relay is never upgraded, so it must work with every later agent.

mod proxy;

use std::ffi::OsStr;
use std::path::{Path, PathBuf};
use std::process::ExitCode;

use serde_json::{Value, json};
use weft_agent_client::docker_names::{PLUGIN_SOCKET, SWARM_PLUGIN, relay_socket};
use weft_agent_client::engine::swarm::{items, text};
use weft_agent_client::failure::Failure;

use crate::archive;
use crate::node::LocalNode;
use crate::plugin::Plugin;

const PROGRAM: &str = "/bin/weft-relay";
/// The host directory that contains the agent's socket. Docker creates this directory before it
/// starts a plugin, so the relay can start before the agent.
const HOST_DIRECTORY: &str = "/run/docker/plugins";
/// The directory under which the host's files are mounted inside the relay plugin.
const HOST_ROOT: &str = "/host";

/// Returns whether `program` (`argv[0]`) shows that this executable was started as the relay
/// plugin, which passes Docker's calls to the agent.
pub fn is_called_by(program: Option<&OsStr>) -> bool {
    program == Some(OsStr::new(PROGRAM))
}

/// Returns the path of the agent's socket inside the relay plugin and the installer task.
pub(crate) fn agent_socket() -> PathBuf {
    relay_socket(Path::new(&format!("{HOST_ROOT}{PLUGIN_SOCKET}")))
}

/// The relay's `main`.
pub fn run() -> ExitCode {
    let agent = agent_socket();
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    match runtime.and_then(|runtime| runtime.block_on(proxy::serve(PLUGIN_SOCKET.as_ref(), agent)))
    {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            proxy::log(&error.to_string());
            ExitCode::FAILURE
        }
    }
}

/// Returns the relay plugin, if it is installed. Fails if a different plugin has the relay's name.
pub(crate) async fn find(node: &LocalNode) -> Result<Option<Plugin>, Failure> {
    match Plugin::find(&node.engine, SWARM_PLUGIN).await? {
        Some(plugin) if !is_relay(&plugin) => Err(Failure::failed(format!(
            "the plugin `{SWARM_PLUGIN}` on `{}` contains an agent and its state",
            node.host.name
        ))
        .with_hint("install the Weft package on that node, and run `weft swarm migrate`")),
        found => Ok(found),
    }
}

pub(crate) fn is_relay(plugin: &Plugin) -> bool {
    plugin.program == PROGRAM
}

/// Creates the relay plugin if it is missing, and enables it if it is disabled.
pub(crate) async fn install(node: &mut LocalNode) -> Result<(), Failure> {
    let plugin = match find(node).await? {
        Some(plugin) => plugin,
        None => {
            node.step(format!("installing the plugin `{SWARM_PLUGIN}`"));
            let archive = archive::pack(&config(), &archive::executable()?, &[])?;
            Plugin::create(&node.engine, SWARM_PLUGIN, archive).await?
        }
    };
    if !plugin.is_enabled {
        node.step(format!("enabling the plugin `{SWARM_PLUGIN}`"));
        plugin.enable(&node.engine).await?;
    }
    Ok(())
}

/// Removes the relay plugin, `weft:latest`, unless a Docker network still uses it.
pub async fn remove(node: &mut LocalNode) -> Result<(), Failure> {
    let Some(plugin) = find(node).await? else { return Ok(()) };
    check_unused(node).await?;
    node.step(format!("removing the plugin `{SWARM_PLUGIN}`"));
    Ok(plugin.remove(&node.engine).await?)
}

/// Fails if a Docker network uses the relay plugin. On a manager this covers all of the Swarm's
/// networks, but on a worker only the networks of that worker's tasks.
pub(crate) async fn check_unused(node: &LocalNode) -> Result<(), Failure> {
    let networks: Value = node.engine.read("/networks").await?;
    let is_used = |network: &&Value| {
        network["Driver"] == SWARM_PLUGIN || network["IPAM"]["Driver"] == SWARM_PLUGIN
    };
    let names = Vec::from_iter(items(&networks).filter(is_used).map(|one| text(&one["Name"])));
    if names.is_empty() {
        return Ok(());
    }
    let error = format!("these networks use the plugin `{SWARM_PLUGIN}`: {}", names.join(", "));
    Err(Failure::failed(error).with_hint(
        "move their services to other networks, and run `docker network rm` first; for a network \
         with --docker, run `weft network rm` instead",
    ))
}

fn config() -> Value {
    json!({
        "description": "Weft: passes network calls to the host's agent",
        "documentation": "man weft-swarm",
        "entrypoint": [PROGRAM],
        "interface": {
            "socket": "weft.sock",
            "types": ["docker.networkdriver/1.0", "docker.ipamdriver/1.0"],
        },
        "network": {"type": "none"},
        "mounts": [{
            "source": HOST_DIRECTORY,
            "destination": format!("{HOST_ROOT}{HOST_DIRECTORY}"),
            "type": "bind",
            "options": ["bind"],
        }],
    })
}
