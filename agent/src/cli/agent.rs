//! `weft agent`.

use std::path::PathBuf;

use clap::{Args, ValueEnum};
use weft_agent_client::config::{HostAddress, Layer, LogFormat, MetricsAt};
use weft_api::driver::Scope;

use crate::cli::value::path;

const EXAMPLES: &str = "\
Examples:
  weft agent
  weft agent --advertise eth1 --log-format json
  weft agent --join 192.0.2.1 --token-file /etc/weft/token
  weft agent --data-dir /tmp/a/data --run-dir /tmp/a/run     # a second agent on the same host
  weft agent --check                                         # print the effective configuration

Each setting is also a key in the configuration file and an environment variable. For example,
--data-dir is data_dir and WEFT_DATA_DIR. Flags override environment variables, which override the
file. `weft agent --check` lists all keys.";

/// Runs this host's agent in the foreground.
///
/// The agent needs root. If you stop it with SIGTERM or SIGINT, the node stays in the cluster and
/// container traffic continues. To remove the node from the cluster, run `weft leave`.
#[derive(Debug, Args)]
#[command(after_help = EXAMPLES)]
pub(crate) struct AgentArgs {
    /// Configuration file [default: /etc/weft/weft.toml, if it exists]
    #[arg(long, env = "WEFT_CONFIG", value_parser = path(), value_name = "FILE")]
    pub(crate) config: Option<PathBuf>,
    /// Directory for persistent state [default: /var/lib/weft]
    #[arg(long, value_name = "DIR")]
    pub(crate) data_dir: Option<PathBuf>,
    /// Runtime directory, for the control socket and pinned network namespaces [default: /run/weft]
    #[arg(long, value_name = "DIR")]
    pub(crate) run_dir: Option<PathBuf>,
    /// Path of the control socket [default: weft.sock in the runtime directory]
    #[arg(long, value_name = "PATH")]
    pub(crate) socket: Option<PathBuf>,
    /// Display name of the node [default: the hostname]
    #[arg(long)]
    pub(crate) name: Option<String>,
    /// IP address or interface at which peers reach this node [default: the default route's
    /// interface]
    #[arg(long, value_name = "ADDR|INTERFACE")]
    pub(crate) advertise: Option<HostAddress>,
    /// UDP and TCP port for gossip [default: 7950]
    #[arg(long)]
    pub(crate) port: Option<u16>,
    /// UDP port for VXLAN [default: 4789]
    #[arg(long, value_name = "PORT")]
    pub(crate) vxlan_port: Option<u16>,
    /// UDP port for WireGuard, which encrypted networks use [default: the inviter's, or 7951]
    #[arg(long, value_name = "PORT")]
    pub(crate) wireguard_port: Option<u16>,
    /// Enable the eBPF fast path, which bypasses the bridge and the VXLAN device where possible
    /// [default: true]
    #[arg(long = "fast-path", visible_alias = "shortcut", value_name = "BOOL")]
    pub(crate) shortcut: Option<bool>,
    /// Serve the Docker plugin API on this socket, such as /run/docker/plugins/weft.sock
    #[arg(long, value_name = "PATH")]
    pub(crate) docker_socket: Option<PathBuf>,
    /// Scope of Docker networks: `local`, or `global` for the plugin in a Swarm [default: local]
    #[arg(long, value_name = "SCOPE")]
    pub(crate) docker_scope: Option<Scope>,
    /// Serve Prometheus metrics on this address or Unix socket [default: disabled]
    #[arg(long, value_name = "ADDR:PORT|PATH")]
    pub(crate) metrics: Option<MetricsAt>,
    /// Log format [default: text]
    #[arg(long, value_enum, ignore_case = true, value_name = "FORMAT")]
    pub(crate) log_format: Option<LogFormatArg>,
    /// Log level, or a list of levels per module [default: info]
    #[arg(long, value_name = "FILTER")]
    pub(crate) log: Option<String>,
    /// Create a cluster at startup, unless the node is already in one
    #[arg(long, conflicts_with = "join")]
    pub(crate) init: bool,
    /// Join a cluster through this node at startup, unless already in a cluster; can be repeated
    #[arg(long, value_name = "ADDR[:PORT]")]
    pub(crate) join: Vec<String>,
    /// File that contains an invitation or the join token
    #[arg(long, value_name = "FILE")]
    pub(crate) token_file: Option<PathBuf>,
    /// Check and print the effective configuration without starting the agent
    #[arg(long)]
    pub(crate) check: bool,
    /// Print the output of `--check` as JSON
    #[arg(long, requires = "check")]
    pub(crate) json: bool,
}

/// The log format.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub(crate) enum LogFormatArg {
    /// Human-readable text
    Text,
    /// One JSON object per line
    Json,
}

impl AgentArgs {
    /// Returns the configuration layer that the flags set.
    pub(crate) fn layer(&self) -> Layer {
        Layer {
            data_dir: self.data_dir.clone(),
            run_dir: self.run_dir.clone(),
            socket: self.socket.clone(),
            name: self.name.clone(),
            advertise: self.advertise.clone(),
            port: self.port,
            vxlan_port: self.vxlan_port,
            wireguard_port: self.wireguard_port,
            shortcut: self.shortcut,
            metrics: self.metrics.clone(),
            docker_socket: self.docker_socket.clone(),
            docker_scope: self.docker_scope,
            log_format: self.log_format.map(|format| match format {
                LogFormatArg::Text => LogFormat::Text,
                LogFormatArg::Json => LogFormat::Json,
            }),
            log: self.log.clone(),
            init: self.init.then_some(true),
            join: (!self.join.is_empty()).then(|| self.join.clone()),
            token_file: self.token_file.clone(),
            ..Layer::default()
        }
    }
}
