//! `weft init`, `token`, `join`, `leave`, `forget`, `members`, `status`, `doctor`, `ipam`.

use std::path::PathBuf;

use clap::{Args, Subcommand};
use ipnetwork::IpNetwork;
use weft_agent_client::seed::Seed;

use crate::cli::value::{cidr, path};
use crate::cli::{Connection, Output};

/// Creates a cluster with this node as its first member.
///
/// The command generates the cluster's ID and key, and prints the ID to standard output.
///
/// On every node, networks without an explicit subnet get one from the default pools. You cannot
/// change the pools later. Options that you omit are taken from the agent's configuration.
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  weft init
  weft init --encrypted=false             # only if you trust the network between the hosts
  weft init --default4 172.20.0.0/14 --default4-prefix 24
  weft init --default6 fd12:3456:789a::/48")]
pub(crate) struct InitArgs {
    #[command(flatten)]
    pub(crate) connection: Connection,
    #[command(flatten)]
    pub(crate) output: Output,
    /// Default pool for IPv4 subnets [default: 10.64.0.0/12]
    #[arg(long, value_parser = cidr, value_name = "CIDR")]
    pub(crate) default4: Option<IpNetwork>,
    /// Prefix length of each subnet from the IPv4 pool [default: 20]
    #[arg(long, value_name = "BITS")]
    pub(crate) default4_prefix: Option<u8>,
    /// Default pool for IPv6 subnets [default: a random /48 of fd00::/8]
    #[arg(long, value_parser = cidr, value_name = "CIDR")]
    pub(crate) default6: Option<IpNetwork>,
    /// Prefix length of each subnet from the IPv6 pool [default: 64]
    #[arg(long, value_name = "BITS")]
    pub(crate) default6_prefix: Option<u8>,
    /// First VXLAN network identifier of the cluster's range [default: 8388608]
    #[arg(long, value_name = "VNI")]
    pub(crate) vni_first: Option<u32>,
    /// Last VXLAN network identifier of the cluster's range [default: 16777215]
    #[arg(long, value_name = "VNI")]
    pub(crate) vni_last: Option<u32>,
    /// Encrypt the cluster's networks, which needs WireGuard on each node [default: true]
    #[arg(long, num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    pub(crate) encrypted: Option<bool>,
}

/// Prints the join token.
///
/// Keep the token secret: anyone who has it can join the cluster and read all of its data. `-o`
/// writes the token to a file that only its owner can read. The token never expires, so prefer
/// `weft invite`.
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  weft token -o token
  weft token | ssh node-b weft join 192.0.2.1")]
pub(crate) struct TokenArgs {
    #[command(flatten)]
    pub(crate) connection: Connection,
    #[command(flatten)]
    pub(crate) output: Output,
    /// Write the token to this file (mode 0600), or to standard output with `-`
    #[arg(short = 'o', long = "output", value_name = "FILE", conflicts_with = "json")]
    pub(crate) file: Option<PathBuf>,
}

/// Joins a cluster with an invitation or the join token.
///
/// The secret is read from a file or from standard input. It is never an argument, because other
/// users of this host can read the command line. It is safe to repeat the command.
///
/// An invitation includes the address of the node that created it. The join token needs the
/// addresses of one or more nodes, which are tried in turn.
///
/// In a cluster that encrypts by default, a host behind NAT joins as a mesh node, which its peers
/// reach only through WireGuard.
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  ssh node-a weft invite | weft join
  weft join --token-file invitation
  weft join 192.0.2.1:7950 [2001:db8::2]:7950 < token
  WEFT_TOKEN_FILE=/run/secrets/weft weft join node-a")]
pub(crate) struct JoinArgs {
    #[command(flatten)]
    pub(crate) connection: Connection,
    #[command(flatten)]
    pub(crate) output: Output,
    /// File that contains the invitation or join token; if omitted or `-`, read standard input
    #[arg(long, env = "WEFT_TOKEN_FILE", value_parser = path(), value_name = "FILE")]
    pub(crate) token_file: Option<PathBuf>,
    /// IP addresses or hostnames of nodes in the cluster; optional with an invitation
    #[arg(value_name = "ADDR[:PORT]")]
    pub(crate) seeds: Vec<Seed>,
    /// Join as a mesh node, which needs no open port, and uses only encrypted networks
    #[arg(long)]
    pub(crate) mesh: bool,
}

/// Removes this node from the cluster permanently.
///
/// The node transfers its address ranges to its peers, announces that it has left, and deletes its
/// copy of the cluster's state. The host can join again as a new node. To take a node offline
/// temporarily, stop its agent instead.
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  weft leave
  weft leave --force          # removes this node's endpoints first")]
pub(crate) struct LeaveArgs {
    #[command(flatten)]
    pub(crate) connection: Connection,
    /// Remove this node's endpoints first, and leave even if no peer responds
    #[arg(long)]
    pub(crate) force: bool,
}

/// Removes nodes that are permanently down.
///
/// Only forget a node if neither its agent nor its containers will run again with the old state,
/// for example because its host or disk is gone.
///
/// This node becomes the successor: it takes over the forgotten node's addresses and can allocate
/// them. The forgotten node's endpoints are removed from all tables, and you can then remove
/// networks that only that node used. A majority of at least three voters must agree (`weft quorum
/// status`). If the quorum is not enabled, all other nodes must agree.
///
/// If a forgotten node starts again, its peers notify it, and it rejoins as a new node without its
/// endpoints. To prevent a host from rejoining, use `weft evict`.
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  weft forget node-c
  weft forget --failed --dry-run          # list the failed nodes and what they hold
  weft forget --failed
  weft forget node-c node-d --force       # even without a majority
  weft forget 3f9a1c --json")]
pub(crate) struct ForgetArgs {
    #[command(flatten)]
    pub(crate) connection: Connection,
    #[command(flatten)]
    pub(crate) output: Output,
    /// Do not wait for unreachable nodes, and do not require a majority
    #[arg(long)]
    pub(crate) force: bool,
    /// Nodes to forget: names, IDs or ID prefixes
    #[arg(required_unless_present = "failed", value_name = "NODE")]
    pub(crate) nodes: Vec<String>,
    /// Forget all failed nodes, and list the addresses, subnets and VNIs that they hold
    #[arg(long, conflicts_with = "nodes")]
    pub(crate) failed: bool,
    /// With --failed, only list the nodes
    #[arg(long, requires = "failed", conflicts_with = "nodes")]
    pub(crate) dry_run: bool,
}

/// Lists the cluster's nodes, as seen from this node.
///
/// The list includes unreachable nodes, because they may return.
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  weft members
  weft members --all                      # include nodes that left or were forgotten
  weft members --json | jq -r '.[] | select(.state == \"failed\").name'")]
pub(crate) struct MembersArgs {
    #[command(flatten)]
    pub(crate) connection: Connection,
    #[command(flatten)]
    pub(crate) output: Output,
    /// Include nodes that left or were removed with `weft forget`; `--json` always includes them
    #[arg(long)]
    pub(crate) all: bool,
    /// Print only the members' IP addresses, one per line, for firewall rules
    #[arg(long, conflicts_with_all = ["all", "json"])]
    pub(crate) addresses: bool,
}

/// Shows this node's state and counters.
///
/// The output covers the cluster, its nodes and networks, and the counts of drops and repairs.
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  weft status
  weft status --json | jq .state          # none, joining, syncing, ready or leaving")]
pub(crate) struct StatusArgs {
    #[command(flatten)]
    pub(crate) connection: Connection,
    #[command(flatten)]
    pub(crate) output: Output,
}

/// Runs health checks and suggests a fix for each problem.
///
/// The checks cover kernel features, privileges, ports, the MTU, the clock and peers. The exit code
/// is 1 if a check fails, and 0 if all checks pass or only report warnings.
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  weft doctor
  weft doctor --cluster
  weft doctor h2 --verbose
  weft doctor --json | jq '.checks[] | select(.status != \"ok\")'")]
pub(crate) struct DoctorArgs {
    #[command(flatten)]
    pub(crate) connection: Connection,
    #[command(flatten)]
    pub(crate) output: Output,
    /// Check this node instead of the local one: its name, address, ID or ID prefix
    #[arg(value_parser = super::value::name)]
    pub(crate) node: Option<String>,
    /// Check all nodes, and merge equal results
    #[arg(long, conflicts_with = "node")]
    pub(crate) cluster: bool,
    /// Show the result of every check, instead of one entry for each problem
    #[arg(short, long)]
    pub(crate) verbose: bool,
}

/// Shows the address pools and each node's share of them.
#[derive(Debug, Args)]
#[command(after_help = "Examples:\n  weft ipam ls")]
pub(crate) struct IpamArgs {
    #[command(subcommand)]
    pub(crate) command: IpamCommand,
}

/// The commands of `weft ipam`.
#[derive(Debug, Subcommand)]
pub(crate) enum IpamCommand {
    Ls(IpamLsArgs),
}

/// Lists the address pools.
///
/// FREE HERE is the number of addresses that this node can allocate without requesting more from a
/// peer. IN REUSE DELAY is the number of released addresses that are waiting to be reused. The
/// delay (`rest_seconds`) is one minute by default.
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  weft ipam ls
  weft ipam ls --json | jq '.[] | {pool, free}'")]
pub(crate) struct IpamLsArgs {
    #[command(flatten)]
    pub(crate) connection: Connection,
    #[command(flatten)]
    pub(crate) output: Output,
}
