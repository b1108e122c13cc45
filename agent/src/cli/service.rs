//! `weft service`.

use std::net::IpAddr;

use clap::{Args, Subcommand, ValueEnum};
use ipnetwork::IpNetwork;
use weft_api::access::PortRange;

use crate::cli::value::name;
use crate::cli::{Connection, Output};

/// Manages load-balanced services.
///
/// A service is one virtual IP address for all containers that share a name, on any host. These
/// containers are its backends. Each new connection goes to a random healthy backend. Clients keep
/// using the same DNS name, which now resolves to the virtual IP address.
#[derive(Debug, Subcommand)]
#[command(after_help = "\
Examples:
  weft service create web --network blue --port 80
  weft service ls
  weft service inspect web
  weft service move db --to h2
  weft service rm web")]
pub(crate) enum ServiceCommand {
    Create(ServiceCreateArgs),
    Ls(ServiceLsArgs),
    Rm(ServiceRemoval),
    Inspect(ServiceInspectArgs),
    Move(ServiceMoveArgs),
}

/// Creates a load-balanced virtual IP address for all containers that share a name.
///
/// The address is printed to standard output. If an identical service already exists, the command
/// succeeds and prints that service's address.
///
/// With `--publish`, every node forwards a port to the backends, which see the client's address.
/// For an existing service, `--publish` replaces the published ports and their options.
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  weft service create web --network blue --port 80
  weft service create web --network blue --port 80 --publish 8080:80
  weft service create db --network blue --port 5432 --single
  weft service create syslog --network blue          # UDP: no health check")]
pub(crate) struct ServiceCreateArgs {
    #[command(flatten)]
    pub(crate) connection: Connection,
    #[command(flatten)]
    pub(crate) output: Output,
    /// Name that the backends share: a container name, an alias or a Compose service name
    #[arg(value_parser = name)]
    pub(crate) name: String,
    /// Network of the service
    #[arg(long, value_parser = name)]
    pub(crate) network: String,
    /// TCP port for health checks; without it, all containers with the name receive connections
    #[arg(long, value_parser = clap::value_parser!(u16).range(1..))]
    pub(crate) port: Option<u16>,
    /// Fixed virtual IP address; can be given once for IPv4 and once for IPv6
    #[arg(long, value_name = "ADDRESS")]
    pub(crate) ip: Vec<IpAddr>,
    /// Publish the service on a port of every node; can be repeated
    #[arg(long, short, value_name = "[ADDRESS:]PORT:TARGET[/udp]")]
    pub(crate) publish: Vec<PortRange>,
    /// Accept only these clients on the published ports; can be repeated
    #[arg(long, value_name = "CIDR", requires = "publish", value_delimiter = ',')]
    pub(crate) from: Vec<IpNetwork>,
    /// On the published ports, keep each client address on one backend until the backends change
    #[arg(long, requires = "publish")]
    pub(crate) sticky: bool,
    /// Use a node's own backends if it has a healthy one. Without a value, this applies to the
    /// published ports if `--publish` is given, and otherwise to the virtual IP
    #[arg(long, require_equals = true, value_name = "SCOPE", requires_if("ports", "publish"))]
    pub(crate) prefer_local: Option<Option<LocalScope>>,
    /// Keep the service on the first host that runs it; containers on other hosts get no clients
    #[arg(long)]
    pub(crate) single: bool,
}

/// The connections that prefer local backends.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub(crate) enum LocalScope {
    /// Connections to the published ports
    Ports,
    /// Containers' connections to the virtual IP
    Vip,
    /// Both kinds of connections
    All,
    /// Neither kind
    None,
}

/// Lists services, including Swarm services.
#[derive(Debug, Args)]
#[command(after_help = "Examples:\n  weft service ls\n  weft service ls blue --json")]
pub(crate) struct ServiceLsArgs {
    #[command(flatten)]
    pub(crate) connection: Connection,
    #[command(flatten)]
    pub(crate) output: Output,
    /// List only the services of this network
    #[arg(value_parser = name)]
    pub(crate) network: Option<String>,
}

/// Shows a service and its healthy backends.
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  weft service inspect web
  weft service inspect web --network blue --json")]
pub(crate) struct ServiceInspectArgs {
    #[command(flatten)]
    pub(crate) connection: Connection,
    #[command(flatten)]
    pub(crate) output: Output,
    /// Name of the service
    #[arg(value_parser = name)]
    pub(crate) name: String,
    /// Network of the service; required if several networks have a service with this name
    #[arg(long, value_parser = name)]
    pub(crate) network: Option<String>,
}

/// Gives a single service to another host.
///
/// Clients then reach only that host's containers, and their connections to the previous host's
/// containers are reset. The command copies no data, and neither starts nor stops a container.
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  weft service move db --to h2
  weft service move shop_db --to h2          # if several projects have a `db`")]
pub(crate) struct ServiceMoveArgs {
    #[command(flatten)]
    pub(crate) connection: Connection,
    #[command(flatten)]
    pub(crate) output: Output,
    /// Name of the service
    #[arg(value_parser = name)]
    pub(crate) name: String,
    /// Name, ID or address of the new owner's node
    #[arg(long, value_name = "HOST", value_parser = name)]
    pub(crate) to: String,
    /// Network of the service; without it, a project's service moves in all of its networks
    #[arg(long, value_parser = name)]
    pub(crate) network: Option<String>,
}

/// Removes a service, but not its containers.
///
/// The service's name resolves to the containers' own addresses again. A single service loses its
/// owner, unless a running container's label declares it.
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  weft service rm web
  weft service rm web --network blue
  weft service rm --project blog          # after `docker compose -p blog down`")]
pub(crate) struct ServiceRemoval {
    #[command(flatten)]
    pub(crate) connection: Connection,
    /// Names of the services to remove
    #[arg(required_unless_present = "project", value_parser = name, value_name = "NAME")]
    pub(crate) names: Vec<String>,
    /// Remove all services that the labels of this Compose project have created
    #[arg(long, value_parser = name, conflicts_with = "names")]
    pub(crate) project: Option<String>,
    /// Network of the service; required if several networks have a service with this name
    #[arg(long, value_parser = name)]
    pub(crate) network: Option<String>,
}
