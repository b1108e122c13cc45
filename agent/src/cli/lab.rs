//! `weft lab`.

use std::path::PathBuf;

use clap::{Args, Subcommand};
use weft_agent_lab::DEFAULT_NAME;

/// Runs a multi-host test cluster in network namespaces on this machine.
///
/// Each simulated host is a network namespace that runs a real agent. The lab needs root, and
/// `wireguard-go` if the kernel has no WireGuard. It leaves nothing behind on this machine.
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  weft lab run                                   # create, measure and remove a cluster
  weft lab run --nodes 4 --networks 3 --ipv6 --json
  weft lab up; weft lab down                     # explore the cluster in between")]
pub(crate) struct LabArgs {
    #[command(subcommand)]
    pub(crate) command: LabCommand,
}

/// The commands of `weft lab`.
#[derive(Debug, Subcommand)]
pub(crate) enum LabCommand {
    Run(LabRunArgs),
    Up(LabUpArgs),
    Down(LabDownArgs),
}

/// The size and options of a test cluster.
#[derive(Debug, Clone, PartialEq, Eq, Args)]
pub(crate) struct LabShape {
    /// Number of hosts
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u32).range(2..=64))]
    pub(crate) nodes: u32,
    /// Number of overlay networks
    #[arg(long, default_value_t = 2, value_parser = clap::value_parser!(u32).range(1..=32))]
    pub(crate) networks: u32,
    /// Number of endpoints per host in each network
    #[arg(long, default_value_t = 2, value_parser = clap::value_parser!(u32).range(1..=32))]
    pub(crate) endpoints: u32,
    /// Add IPv6 to the networks
    #[arg(long)]
    pub(crate) ipv6: bool,
    /// Connect the hosts to each other over IPv6
    #[arg(long)]
    pub(crate) underlay_ipv6: bool,
    /// Encrypt the networks [default: true]
    #[arg(long, num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    pub(crate) encrypted: Option<bool>,
    /// Binary to run as the agents [default: this binary]
    #[arg(long, value_name = "PROGRAM", value_hint = clap::ValueHint::ExecutablePath)]
    pub(crate) weft_bin: Option<PathBuf>,
}

/// Creates a test cluster, measures it, prints the results and removes it.
///
/// The command checks that all endpoints in a network can ping each other, including with full-size
/// packets, that endpoints in different networks cannot, and that all addresses are unique. It then
/// kills and restarts one agent, and repeats the checks. The exit code is 0 only if all checks
/// pass. The cluster is also removed if you press Ctrl-C.
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  weft lab run
  weft lab run --nodes 4 --networks 3 --endpoints 2 --ipv6
  weft lab run --json | jq .first_ping_ms")]
pub(crate) struct LabRunArgs {
    /// The test cluster's size and options.
    #[command(flatten)]
    pub(crate) shape: LabShape,
    /// Name of the test cluster; concurrent runs need different names
    #[arg(long, value_name = "NAME", default_value_t = name_of_this_run())]
    #[arg(hide_default_value = true)]
    pub(crate) name: String,
    /// Print the results as one JSON object
    #[arg(long)]
    pub(crate) json: bool,
}

/// Creates a test cluster, leaves it running and shows how to explore it.
#[derive(Debug, Args)]
#[command(after_help = "Examples:\n  weft lab up --nodes 2\n  weft lab down")]
pub(crate) struct LabUpArgs {
    /// The test cluster's size and options.
    #[command(flatten)]
    pub(crate) shape: LabShape,
    /// Name of the test cluster, for `weft lab down`
    #[arg(long, value_name = "NAME", default_value = DEFAULT_NAME)]
    pub(crate) name: String,
}

/// Removes a test cluster that `weft lab up` created.
#[derive(Debug, Args)]
#[command(after_help = "Examples:\n  weft lab down")]
pub(crate) struct LabDownArgs {
    /// Name of the test cluster to remove
    #[arg(long, value_name = "NAME", default_value = DEFAULT_NAME)]
    pub(crate) name: String,
}

/// Includes the process ID, so that concurrent runs get different names.
fn name_of_this_run() -> String {
    format!("{DEFAULT_NAME}-{}", std::process::id())
}
