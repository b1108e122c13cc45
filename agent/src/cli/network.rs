//! `weft network`.

use std::net::IpAddr;

use clap::{ArgGroup, Args, Subcommand};
use ipnetwork::IpNetwork;
use weft_names::NameMode;

use crate::cli::value::{KeyValue, address, cidr, key_value, name};
use crate::cli::{Connection, Output};

/// Creates, lists, inspects, encrypts and removes networks.
///
/// You can create a network on any node and use it by name on every node. You can refer to a
/// network by its name, its ID or a prefix of its ID.
#[derive(Debug, Subcommand)]
#[command(after_help = "\
Examples:
  weft network create blue --docker
  weft network ls
  weft network inspect blue --verbose
  weft network rm blue")]
pub(crate) enum NetworkCommand {
    Create(NetworkCreateArgs),
    Ls(NetworkLsArgs),
    Inspect(NetworkInspectArgs),
    Names(NetworkNamesArgs),
    Encrypt(NetworkEncryptArgs),
    Rm(NetworkRmArgs),
}

/// Creates a network.
///
/// Every live member of the cluster must confirm that the name and the address pools are free. The
/// network's ID is printed to standard output. If a network with the same name and options already
/// exists, the command succeeds and prints that network's ID.
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  weft network create shop --docker      # also in Docker, on every host
  weft network create blue               # for CNI, podman and `weft attach`
  weft network create green --ipv6 --internal
  weft network create red --subnet 10.9.0.0/16 --gateway 10.9.0.1 --ip-range 10.9.128.0/17
  weft network create both --subnet 10.8.0.0/24 --subnet fd00:8::/64 --mtu 1300")]
pub(crate) struct NetworkCreateArgs {
    #[command(flatten)]
    pub(crate) connection: Connection,
    #[command(flatten)]
    pub(crate) output: Output,
    /// Network name, which must be unique in the cluster
    #[arg(value_parser = name)]
    pub(crate) name: String,
    /// Subnet; can be repeated [default: a subnet from the cluster's default pool]
    #[arg(long, value_parser = cidr, value_name = "CIDR")]
    pub(crate) subnet: Vec<IpNetwork>,
    /// Gateway address for the subnet that contains it [default: the subnet's first address]
    #[arg(long, value_parser = address, value_name = "ADDR")]
    pub(crate) gateway: Vec<IpAddr>,
    /// Range within a subnet from which addresses are allocated automatically
    #[arg(long, value_parser = cidr, value_name = "CIDR")]
    pub(crate) ip_range: Vec<IpNetwork>,
    /// Add an IPv6 subnet from the cluster's default pool
    #[arg(long)]
    pub(crate) ipv6: bool,
    /// MTU of the endpoints [default: each host's uplink MTU minus the encapsulation overhead]
    #[arg(long, value_name = "BYTES", value_parser = clap::value_parser!(u32).range(68..=65535))]
    pub(crate) mtu: Option<u32>,
    /// Disable egress, so that endpoints can only reach each other
    #[arg(long)]
    pub(crate) internal: bool,
    /// Encrypt traffic between hosts with WireGuard; `--encrypted=false` overrides the default
    /// of the cluster and of the agent
    #[arg(long, num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    pub(crate) encrypted: Option<bool>,
    /// Deliver broadcast and multicast traffic to endpoints on all hosts
    #[arg(long)]
    pub(crate) multicast: bool,
    /// Let containers claim unallocated addresses as floating addresses, as keepalived does
    #[arg(long)]
    pub(crate) floating: bool,
    /// Allow a subnet that overlaps a node's own network. That host keeps its routes, and cannot
    /// reach endpoints in the overlapping range
    #[arg(long)]
    pub(crate) force: bool,
    /// Network driver option; can be repeated
    #[arg(short = 'o', long = "opt", value_parser = key_value, value_name = "KEY=VALUE")]
    pub(crate) options: Vec<KeyValue>,
    /// Network driver: the built-in driver, or the name of a Docker plugin
    #[arg(long, default_value = "overlay")]
    pub(crate) driver: String,
    /// IP address management (IPAM) driver: the built-in driver, or the name of a Docker plugin
    #[arg(long, default_value = "weft", value_name = "DRIVER")]
    pub(crate) ipam_driver: String,
    /// IPAM driver option; can be repeated
    #[arg(long = "ipam-opt", value_parser = key_value, value_name = "KEY=VALUE")]
    pub(crate) ipam_options: Vec<KeyValue>,
    /// Also create the network in the Docker Engine of every host, now and later. On a Swarm
    /// manager, create one attachable Swarm network instead. Outside a Swarm, you can add this flag
    /// to an existing network
    #[arg(long, display_order = 0)]
    pub(crate) docker: bool,
    /// Whether each Compose project and stack has its own DNS names, or all share them as in
    /// Docker's networks [default: the mode of the last network with this name, or `project`]
    #[arg(long, value_name = "project|shared")]
    pub(crate) names: Option<NameMode>,
}

/// Shows or switches whether a network's DNS names belong to projects.
///
/// In the mode `project`, a container gets its own Compose project's or stack's `db`, and never
/// another project's. In the mode `shared`, it gets every `db` in the network, as in Docker's
/// networks. A switch restarts nothing, and also applies to later networks with the same name.
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  weft network names apps
  weft network names apps project")]
pub(crate) struct NetworkNamesArgs {
    #[command(flatten)]
    pub(crate) connection: Connection,
    #[command(flatten)]
    pub(crate) output: Output,
    /// Network name, ID or ID prefix
    #[arg(value_parser = name)]
    pub(crate) network: String,
    /// The new mode
    #[arg(value_name = "project|shared")]
    pub(crate) mode: Option<NameMode>,
}

/// Encrypts a running network's traffic between hosts with WireGuard.
///
/// Containers keep running, and their open TCP connections survive a brief pause. The command first
/// checks every member and container, and changes nothing if one cannot follow. Later networks with
/// the same name are encrypted too. The change cannot be undone. If the command is interrupted,
/// repeat it.
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  weft network encrypt blue
  weft network encrypt --all")]
#[command(group(ArgGroup::new("networks").args(["network", "all"]).required(true)))]
pub(crate) struct NetworkEncryptArgs {
    #[command(flatten)]
    pub(crate) connection: Connection,
    #[command(flatten)]
    pub(crate) output: Output,
    /// Network name, ID or ID prefix
    #[arg(value_parser = name)]
    pub(crate) network: Option<String>,
    /// Encrypt every network, and make encryption the cluster's default
    #[arg(long)]
    pub(crate) all: bool,
}

/// Lists the cluster's networks.
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  weft network ls
  weft network ls --name blue --json | jq -r '.[].id'")]
pub(crate) struct NetworkLsArgs {
    #[command(flatten)]
    pub(crate) connection: Connection,
    #[command(flatten)]
    pub(crate) output: Output,
    /// List only the network with this name
    #[arg(long)]
    pub(crate) name: Option<String>,
}

/// Shows a network's subnets and options, and its endpoints on this node.
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  weft network inspect blue
  weft network inspect blue --verbose     # include the nodes and endpoints of all hosts")]
pub(crate) struct NetworkInspectArgs {
    #[command(flatten)]
    pub(crate) connection: Connection,
    #[command(flatten)]
    pub(crate) output: Output,
    /// Network name, ID or ID prefix
    #[arg(value_parser = name)]
    pub(crate) network: String,
    /// Also show the network's nodes and the endpoints on all hosts
    #[arg(long)]
    pub(crate) verbose: bool,
}

/// Removes networks from the whole cluster, with their policies.
///
/// The command fails if a network has endpoints on any node. A removed network's subnets can be
/// reused, but its VXLAN network identifiers (VNIs) are never reused. A network that was created
/// with `--docker` is also removed from Docker.
#[derive(Debug, Args)]
#[command(after_help = "Examples:\n  weft network rm blue\n  weft network rm blue green")]
pub(crate) struct NetworkRmArgs {
    #[command(flatten)]
    pub(crate) connection: Connection,
    /// Also remove a network that this host's Docker Engine has lost track of
    #[arg(long)]
    pub(crate) force: bool,
    /// Networks to remove: names, IDs or ID prefixes
    #[arg(required = true, value_parser = name, value_name = "NETWORK")]
    pub(crate) networks: Vec<String>,
}
