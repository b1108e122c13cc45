//! `weft swarm`.

use std::path::PathBuf;

use clap::{Args, Subcommand};
use weft_agent_client::config::DEFAULT_FILE;
use weft_agent_client::text::duration_in;

use crate::cli::value::path;
use crate::cli::{Connection, Output};

/// Sets up Weft as the network driver of a Docker Swarm.
///
/// Afterwards, `driver: weft:latest` selects Weft for a network of a stack. It is safe to repeat
/// each of these commands.
#[derive(Debug, Subcommand)]
#[command(after_help = "\
Examples:
  weft swarm setup --init                          # on the first manager
  ssh manager weft invite | weft swarm setup --token-file -    # on each other node")]
pub(crate) enum SwarmCommand {
    Setup(SwarmSetupArgs),
    Adopt(SwarmAdoptArgs),
    Migrate(SwarmMigrateArgs),
    Deploy(SwarmDeployArgs),
    /// Undoes `setup` on this node, or `deploy` on all nodes.
    ///
    /// The command fails while a network uses the plugin. A packaged agent keeps running.
    #[command(after_help = "Examples:\n  weft swarm remove")]
    Remove(SwarmNodeArgs),
    Task(SwarmTaskArgs),
}

/// How to reach this node's engine and agent.
#[derive(Debug, Args)]
pub(crate) struct SwarmNodeArgs {
    #[command(flatten)]
    pub(crate) connection: Connection,
    #[command(flatten)]
    pub(crate) output: Output,
    /// Path of the Docker Engine's socket
    #[arg(long, env = "WEFT_DOCKER_ENGINE", default_value = "/run/docker.sock")]
    #[arg(value_parser = path(), value_name = "PATH")]
    pub(crate) engine: PathBuf,
}

/// Connects this node's packaged agent to the Swarm.
///
/// The agent advertises the node's Swarm address, and joins the Weft cluster through the Swarm's
/// managers. The command then installs the managed plugin `weft:latest`, which passes the engine's
/// calls to the agent. Run it on every node, including managers that run no tasks.
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  weft swarm setup --init                 # on the first manager
  weft swarm setup --token-file FILE      # on each other node
  weft swarm setup                        # on a node that is already in the Weft cluster")]
pub(crate) struct SwarmSetupArgs {
    #[command(flatten)]
    pub(crate) node: SwarmNodeArgs,
    /// Create the Weft cluster, unless this node is in one
    #[arg(long, conflicts_with = "token_file")]
    pub(crate) init: bool,
    /// With --init, encrypt the cluster's networks [default: true]
    #[arg(long, num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    #[arg(requires = "init", conflicts_with = "token_file")]
    pub(crate) encrypted: Option<bool>,
    /// Join with the invitation or join token in this file; `-` for standard input
    #[arg(long, value_parser = path(), value_name = "FILE")]
    pub(crate) token_file: Option<PathBuf>,
    /// Let the cluster remove this node once it has been unreachable for this long: `900` or `15m`
    #[arg(long, value_name = "SECONDS", value_parser = forget_after)]
    pub(crate) forget_after_seconds: Option<u32>,
    /// The agent's configuration file
    #[arg(long, env = "WEFT_CONFIG", default_value = DEFAULT_FILE)]
    #[arg(value_parser = path(), value_name = "FILE")]
    pub(crate) config: PathBuf,
}

/// Replaces a Docker overlay with a Weft network of the same name.
///
/// The network's services restart, and this host's containers are reconnected. Run the command on a
/// manager. It checks all nodes, shows its plan and asks. Repeat it after an interruption.
#[derive(Debug, Args)]
#[command(after_help = "Examples:\n  weft swarm adopt dokploy-network")]
pub(crate) struct SwarmAdoptArgs {
    #[command(flatten)]
    pub(crate) node: SwarmNodeArgs,
    /// The network's name
    pub(crate) network: String,
    /// Return to Docker's overlay, also from an unfinished move
    #[arg(long)]
    pub(crate) undo: bool,
    /// With --undo, override the refusals about services, and list what they lose
    #[arg(long, requires = "undo")]
    pub(crate) force: bool,
    /// Do not ask for confirmation
    #[arg(short, long)]
    pub(crate) yes: bool,
}

/// Moves this node from the full managed plugin to the package.
///
/// The packaged agent takes over the plugin's state and settings. Running tasks keep their
/// networks.
#[derive(Debug, Args)]
#[command(after_help = "Examples:\n  weft swarm migrate")]
pub(crate) struct SwarmMigrateArgs {
    #[command(flatten)]
    pub(crate) node: SwarmNodeArgs,
    /// The agent's configuration file
    #[arg(long, env = "WEFT_CONFIG", default_value = DEFAULT_FILE)]
    #[arg(value_parser = path(), value_name = "FILE")]
    pub(crate) config: PathBuf,
}

/// Installs or upgrades Weft on all nodes from its image.
///
/// The command creates the global service `weft`, which also installs Weft on nodes that join the
/// Swarm later. Its WEFT_ environment variables become the settings of all agents.
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  weft swarm deploy registry.example/weft:0.3
  docker run --rm --security-opt label=disable -v /run/docker.sock:/run/docker.sock \
IMAGE swarm deploy IMAGE")]
pub(crate) struct SwarmDeployArgs {
    #[command(flatten)]
    pub(crate) node: SwarmNodeArgs,
    /// Weft's image, in a registry that all nodes can reach
    pub(crate) image: String,
    /// Encrypt the networks of a new cluster; sets WEFT_ENCRYPTED [default: true]
    #[arg(long, num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    pub(crate) encrypted: Option<bool>,
}

/// Runs as a task of the service that `deploy` creates.
#[derive(Debug, Args)]
#[command(after_help = "Examples:\n  weft swarm task --remove")]
pub(crate) struct SwarmTaskArgs {
    #[command(flatten)]
    pub(crate) node: SwarmNodeArgs,
    /// Swarm ID of the node that creates the Weft cluster
    #[arg(long, value_name = "ID", conflicts_with = "remove")]
    pub(crate) first_node: Option<String>,
    /// Uninstall Weft from this node
    #[arg(long)]
    pub(crate) remove: bool,
}

fn forget_after(text: &str) -> Result<u32, &'static str> {
    let seconds = duration_in(text, 1000).and_then(|seconds| u32::try_from(seconds).ok());
    seconds.filter(|seconds| *seconds >= 10).ok_or("give at least 10 seconds, as `900` or `15m`")
}
