//! `weft attach`, `weft detach` and `weft endpoint`.

use std::net::IpAddr;
use std::path::PathBuf;

use clap::{Args, Subcommand};
use weft_api::Mac;

use crate::cli::value::{KeyValue, address, ifname, key_value, name};
use crate::cli::{Connection, Output};

/// Attaches a network namespace to a network.
///
/// The command combines `weft endpoint create` and `weft endpoint join`. It adds a veth interface
/// to the namespace, configures its name, MAC address, MTU, IP addresses and default routes, and
/// brings up that interface and `lo`. If any step fails, all steps are rolled back. The endpoint's
/// ID is printed to standard output.
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  weft attach blue --netns /run/netns/web
  weft attach blue --pid 4711 --name web --ip 10.64.0.7
  weft attach blue --netns /run/netns/web --ifname eth1 --mac 02:42:0a:80:00:07
  ENDPOINT=$(weft attach blue --netns /run/netns/web); weft detach \"$ENDPOINT\"")]
pub(crate) struct AttachArgs {
    #[command(flatten)]
    pub(crate) connection: Connection,
    #[command(flatten)]
    pub(crate) output: Output,
    /// Network name, ID or ID prefix
    #[arg(value_parser = name)]
    pub(crate) network: String,
    /// The network namespace to join.
    #[command(flatten)]
    pub(crate) sandbox: SandboxArgs,
    /// The endpoint's settings.
    #[command(flatten)]
    pub(crate) address: AddressArgs,
}

/// A network namespace, and the name of the interface in it.
#[derive(Debug, Args)]
pub(crate) struct SandboxArgs {
    /// Network namespace: a path, or a name from `ip netns`
    #[arg(long, value_name = "NETNS", required_unless_present = "pid", conflicts_with = "pid")]
    pub(crate) netns: Option<PathBuf>,
    /// Use the network namespace of this process
    #[arg(long, value_name = "PID", value_parser = clap::value_parser!(u32).range(1..))]
    pub(crate) pid: Option<u32>,
    /// Interface name in the namespace [default: eth0, or the next free name]
    #[arg(long, value_parser = ifname)]
    pub(crate) ifname: Option<String>,
}

/// An endpoint's addresses, name and driver options.
#[derive(Debug, Args)]
pub(crate) struct AddressArgs {
    /// Fixed IP address, at most one per IP family; the command fails if it is not available
    #[arg(long = "ip", value_parser = address, value_name = "ADDR")]
    pub(crate) addresses: Vec<IpAddr>,
    /// MAC address [default: derived from the IP address]
    #[arg(long)]
    pub(crate) mac: Option<Mac>,
    /// Endpoint name, which must be unique in its network
    #[arg(long, value_parser = name)]
    pub(crate) name: Option<String>,
    /// Network driver option; can be repeated
    #[arg(short = 'o', long = "opt", value_parser = key_value, value_name = "KEY=VALUE")]
    pub(crate) options: Vec<KeyValue>,
}

/// Detaches endpoints from their network.
///
/// The command combines `weft endpoint leave` and `weft endpoint rm`.
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  weft detach web
  weft detach blue/web 3f9c")]
pub(crate) struct DetachArgs {
    #[command(flatten)]
    pub(crate) connection: Connection,
    /// Endpoints to detach: name, ID, ID prefix or NETWORK/NAME
    #[arg(required = true, value_parser = name, value_name = "ENDPOINT")]
    pub(crate) endpoints: Vec<String>,
}

/// Manages endpoints step by step.
///
/// An endpoint is a container's attachment to a network: its interface, MAC address and IP
/// addresses. `create` allocates the addresses, and `join` adds the endpoint to a network
/// namespace. `leave` removes it from the namespace but keeps the addresses, and `rm` releases
/// them. If its namespace disappears, an endpoint leaves automatically and is shown as stale.
///
/// You can refer to an endpoint by its name, its ID, a prefix of its ID, or NETWORK/NAME.
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  weft endpoint create blue --name web
  weft endpoint join web --netns /run/netns/web
  weft endpoint leave web
  weft endpoint rm web")]
pub(crate) struct EndpointArgs {
    #[command(subcommand)]
    pub(crate) command: EndpointCommand,
}

/// The commands of `weft endpoint`.
#[derive(Debug, Subcommand)]
pub(crate) enum EndpointCommand {
    Ls(EndpointLsArgs),
    Inspect(EndpointInspectArgs),
    Create(EndpointCreateArgs),
    Join(EndpointJoinArgs),
    Leave(EndpointLeaveArgs),
    Rm(EndpointRmArgs),
}

/// Lists this node's endpoints.
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  weft endpoint ls
  weft endpoint ls blue --json")]
pub(crate) struct EndpointLsArgs {
    #[command(flatten)]
    pub(crate) connection: Connection,
    #[command(flatten)]
    pub(crate) output: Output,
    /// List only the endpoints of this network
    #[arg(value_parser = name)]
    pub(crate) network: Option<String>,
}

/// Shows one of this node's endpoints.
#[derive(Debug, Args)]
#[command(
    after_help = "Examples:\n  weft endpoint inspect web\n  weft endpoint inspect blue/web --json"
)]
pub(crate) struct EndpointInspectArgs {
    #[command(flatten)]
    pub(crate) connection: Connection,
    #[command(flatten)]
    pub(crate) output: Output,
    /// Endpoint name, ID, ID prefix or NETWORK/NAME
    #[arg(value_parser = name)]
    pub(crate) endpoint: String,
}

/// Creates an endpoint and allocates its addresses.
///
/// The endpoint is not yet in a network namespace. Its ID is printed to standard output.
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  weft endpoint create blue
  weft endpoint create blue --name web --ip 10.64.0.7")]
pub(crate) struct EndpointCreateArgs {
    #[command(flatten)]
    pub(crate) connection: Connection,
    #[command(flatten)]
    pub(crate) output: Output,
    /// Network name, ID or ID prefix
    #[arg(value_parser = name)]
    pub(crate) network: String,
    /// The endpoint's settings.
    #[command(flatten)]
    pub(crate) address: AddressArgs,
}

/// Adds an endpoint to a network namespace.
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  weft endpoint join web --netns /run/netns/web
  weft endpoint join web --pid 4711 --ifname eth1")]
pub(crate) struct EndpointJoinArgs {
    #[command(flatten)]
    pub(crate) connection: Connection,
    #[command(flatten)]
    pub(crate) output: Output,
    /// Endpoint name, ID, ID prefix or NETWORK/NAME
    #[arg(value_parser = name)]
    pub(crate) endpoint: String,
    /// The network namespace to join.
    #[command(flatten)]
    pub(crate) sandbox: SandboxArgs,
}

/// Removes an endpoint from its namespace, but keeps its addresses.
///
/// The endpoint has the same addresses when it next joins a namespace.
#[derive(Debug, Args)]
#[command(after_help = "Examples:\n  weft endpoint leave web")]
pub(crate) struct EndpointLeaveArgs {
    #[command(flatten)]
    pub(crate) connection: Connection,
    /// Endpoint name, ID, ID prefix or NETWORK/NAME
    #[arg(value_parser = name)]
    pub(crate) endpoint: String,
}

/// Deletes an endpoint and releases its addresses.
///
/// The command fails if the endpoint is still in a namespace. Run `weft endpoint leave` first.
#[derive(Debug, Args)]
#[command(after_help = "Examples:\n  weft endpoint rm web")]
pub(crate) struct EndpointRmArgs {
    #[command(flatten)]
    pub(crate) connection: Connection,
    /// Endpoint name, ID, ID prefix or NETWORK/NAME
    #[arg(value_parser = name)]
    pub(crate) endpoint: String,
}
