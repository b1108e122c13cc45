//! The agent's configuration. Precedence: flags, environment, file, defaults.
//!
//! [`Config::load`] reads and validates the whole configuration before any socket is bound.

mod advertise;
pub mod defaults;
mod effective;
mod error;
mod file;
mod host;
mod layer;
mod log_filter;
mod metrics;
mod pools;
mod raw_value;
mod sources;

use std::ffi::OsString;
use std::net::{IpAddr, SocketAddr};
use std::path::{Path, PathBuf};
use std::time::Duration;

use serde::{Deserialize, Serialize};
use weft_api::driver::Scope;

use crate::seed::{DEFAULT_PORT, Seed};

pub use advertise::{AdvertiseError, choose_advertise, choose_on_interface, is_reachable};
pub use effective::{Setting, explain};
pub use error::ConfigError;
pub use host::{Host, SystemHost};
pub use layer::{HostAddress, Layer};
pub use metrics::{MetricsAt, NeitherError};
pub use pools::Pools;
pub use sources::{Source, Sources};

/// The configuration file that is used without `--config`.
pub const DEFAULT_FILE: &str = "/etc/weft/weft.toml";
/// The default of `data_dir`.
const DATA_DIR: &str = "/var/lib/weft";
/// The WireGuard port of a new cluster. It is outside the range of ephemeral ports.
pub const WIREGUARD_PORT: u16 = 7951;
/// Maximum length of a Unix socket path, in bytes (`sun_path` without its terminating zero).
const SOCKET_PATH_MAX: usize = 107;
/// Maximum length of a node name, in bytes.
const NAME_MAX: usize = 64;

/// The log format.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum LogFormat {
    /// Human-readable text.
    #[default]
    Text,
    /// One JSON object per line.
    Json,
}

/// How the agent enters a cluster at startup. Ignored if the node is already in a cluster.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum StartUp {
    /// Wait for `weft init` or `weft join`.
    Wait,
    /// Create a cluster.
    Init,
    /// Join a cluster.
    Join {
        /// Addresses of cluster members to contact; one is enough. Empty if the addresses come from
        /// an invitation or the local Docker Engine's Swarm instead.
        seeds: Vec<Seed>,
        /// The file that holds the token.
        token_file: PathBuf,
    },
}

/// Settings of the Docker plugin.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Docker {
    /// The plugin's socket, at a path that the engine searches.
    pub socket: PathBuf,
    /// The scope, local or global, of the networks that the Docker Engine creates with the plugin.
    pub scope: Scope,
    /// The plugin's name in the engine, which users give as the driver name.
    pub name: String,
    /// The engine's API socket, used to read container names.
    pub engine: PathBuf,
    /// How long a pool or address that the Docker Engine allocated stays reserved while no network
    /// or endpoint uses it.
    pub unused: Duration,
}

/// The agent's validated configuration.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Config {
    /// The configuration file, which need not exist. Write only beside [`Self::own_file`].
    pub file: PathBuf,
    /// Directory for persistent state.
    pub data_dir: PathBuf,
    /// Directory for files that do not survive a reboot: sockets and pinned namespaces.
    pub run_dir: PathBuf,
    /// The control socket.
    pub socket: PathBuf,
    /// The node's name.
    pub name: String,
    /// The address at which peers reach this host, for both gossip and VXLAN tunnels.
    pub advertise: IpAddr,
    /// This host's own underlay address. Differs from [`Self::advertise`] behind NAT.
    pub local_address: IpAddr,
    /// Gossip port, UDP and TCP.
    pub port: u16,
    /// VXLAN port, UDP.
    pub vxlan_port: u16,
    /// Port of encrypted tunnels, UDP. `None` leaves the choice to the node (ADR 105).
    pub wireguard_port: Option<u16>,
    /// The operator's choice for a cluster that this node creates. `true` also encrypts the
    /// networks that this node creates in any other cluster.
    pub encrypted: Option<bool>,
    /// Enables the eBPF fast path, which bypasses the bridge and the VXLAN device where possible.
    pub shortcut: bool,
    /// Where Prometheus metrics are served, if enabled.
    pub metrics: Option<MetricsAt>,
    /// The log format.
    pub log_format: LogFormat,
    /// The log filter, in the syntax of `tracing`'s `EnvFilter`.
    pub log: String,
    /// How the node enters a cluster at startup.
    pub start_up: StartUp,
    /// Directories to search for third-party plugins.
    pub plugins: Directories,
    /// The Docker plugin's settings, if the plugin is enabled.
    pub docker: Option<Docker>,
    /// The default subnet pools and VNI range of a cluster created on this node.
    pub pools: Pools,
    /// How long a released IP address waits before it is allocated again.
    pub rest: Duration,
    /// This host's DNS settings.
    pub names: Names,
    /// The configured sizes of the eBPF maps.
    pub limits: MapLimits,
    /// Whether image labels and host names count like the operator's labels and names. The default
    /// depends on the node's stored state.
    pub trust_image_labels: Option<bool>,
    /// How long this node may be unreachable before the cluster removes it, in seconds.
    pub forget_after_seconds: Option<u32>,
    /// Accept VXLAN packets for Weft's networks only from members.
    pub vxlan_members_only: bool,
    /// Opts out of encryption, unless [`Self::encrypted`] asks for it.
    pub accept_plaintext: bool,
    /// The minimum time between a health check's connections to an invisible listener.
    pub health_connect_interval: Duration,
    /// Count the outcomes of containers' connections and DNS queries.
    pub observe_connections: bool,
    /// Do not report the firewall rules that block doctor's probes.
    pub accept_firewall_blocks: bool,
    /// Join as a mesh node, or become one.
    pub mesh: bool,
    /// Further addresses and DNS names at which mesh nodes reach this host.
    pub endpoints: Vec<String>,
    /// Forward packets between mesh pairs that have no direct path.
    pub relay: bool,
}

/// The configured sizes of the eBPF maps. The defaults depend on the host's memory.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct MapLimits {
    /// Open TCP connections in each connection table.
    pub max_connections: Option<u32>,
    /// Other flows in each program.
    pub max_flows: Option<u32>,
    /// Backends of all services.
    pub max_backends: Option<u32>,
}

/// This host's DNS settings.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Names {
    /// The address at which the resolver serves container names to the host's processes.
    pub listen: Option<SocketAddr>,
    /// Upstream DNS servers for names outside Weft's networks. If empty, the host's own servers are
    /// used.
    pub servers: Vec<IpAddr>,
}

impl Config {
    /// Reads `file`, or the default file if that exists, and overrides it with the environment and
    /// the flags. Then fills in defaults from the host and validates the result.
    ///
    /// # Errors
    /// [`ConfigError`], which names the invalid key and its source.
    pub fn load(
        file: Option<&Path>,
        flags: Layer,
        env: impl Fn(&str) -> Option<OsString>,
        host: &dyn Host,
    ) -> Result<Self, ConfigError> {
        Sources::read(file, flags, env)?.config(host)
    }

    /// Returns the configuration file, unless it belongs to the host's installed agent and this
    /// agent has another state.
    pub fn own_file(&self) -> Option<&Path> {
        let is_own = self.file != Path::new(DEFAULT_FILE) || self.data_dir == Path::new(DATA_DIR);
        is_own.then_some(&self.file)
    }

    /// Fills in defaults for unset keys, and validates the result.
    fn resolve(layer: Layer, host: &dyn Host) -> Result<Self, ConfigError> {
        let start_up = start_up(&layer)?;
        let pools = Pools::checked(&layer)?;
        let (port, vxlan_port, wireguard_port) = checked_ports(&layer)?;
        let addresses = checked_addresses(&layer, host);
        let current = host.current_dir();
        let absolute = |path: PathBuf| current.join(path);
        let docker = layer.docker_socket.map(|path| Docker {
            name: layer.docker_name.unwrap_or_else(|| name_by_socket(&path)),
            socket: absolute(path),
            scope: layer.docker_scope.unwrap_or(Scope::Local),
            engine: absolute(layer.docker_engine.unwrap_or_else(|| "/run/docker.sock".into())),
            unused: Duration::from_secs(layer.docker_unused_seconds.unwrap_or(300)),
        });
        let run_dir = absolute(layer.run_dir.unwrap_or_else(|| "/run/weft".into()));
        let socket = layer.socket.map_or_else(|| run_dir.join("weft.sock"), absolute);
        let metrics = layer.metrics.map(|at| match at {
            MetricsAt::Socket(path) => MetricsAt::Socket(absolute(path)),
            MetricsAt::Address(_) => at,
        });
        check_socket_paths(docker.as_ref(), &socket, metrics.as_ref())?;
        let name = match layer.name {
            Some(name) => checked_name(name)?,
            None => checked_name(host.name()?)?,
        };
        let plugins = match layer.plugin_dirs {
            None => Directories::default(),
            Some(directories) => {
                let mut directories = directories.into_iter().map(&absolute);
                let sockets = directories.next().ok_or(ConfigError::NoPluginDirectory)?;
                Directories { sockets, files: directories.collect() }
            }
        };
        // Invalid settings are reported first, because the agent waits for a missing address.
        let (advertise, local_address) = addresses?;
        Ok(Self {
            file: DEFAULT_FILE.into(),
            data_dir: absolute(layer.data_dir.unwrap_or_else(|| DATA_DIR.into())),
            run_dir,
            socket,
            name,
            advertise,
            local_address,
            port,
            vxlan_port,
            wireguard_port,
            encrypted: layer.encrypted,
            shortcut: layer.shortcut.unwrap_or(true),
            metrics,
            log_format: layer.log_format.unwrap_or_default(),
            log: log_filter::checked(layer.log.as_deref().unwrap_or("info"))?,
            start_up,
            plugins,
            docker,
            pools,
            rest: Duration::from_secs(layer.rest_seconds.unwrap_or(60)),
            names: Names {
                listen: layer.names_listen,
                servers: layer.name_servers.unwrap_or_default(),
            },
            limits: MapLimits {
                max_connections: layer.max_connections,
                max_flows: layer.max_flows,
                max_backends: layer.max_backends,
            },
            trust_image_labels: layer.trust_image_labels,
            forget_after_seconds: layer.forget_after_seconds,
            vxlan_members_only: layer.vxlan_members_only.unwrap_or(true),
            accept_plaintext: layer.accept_plaintext.unwrap_or(false),
            health_connect_interval: Duration::from_millis(
                layer.health_connect_interval_ms.unwrap_or(500).into(),
            ),
            observe_connections: layer.observe_connections.unwrap_or(true),
            accept_firewall_blocks: layer.accept_firewall_blocks.unwrap_or(false),
            mesh: layer.mesh.unwrap_or(false),
            endpoints: layer.endpoints.unwrap_or_default(),
            relay: layer.relay.unwrap_or(true),
        })
    }

    /// Returns the gossip address at which peers reach this node.
    pub const fn advertise_addr(&self) -> SocketAddr {
        SocketAddr::new(self.advertise, self.port)
    }
}

/// Docker names a plugin after its socket file, without the extension.
fn name_by_socket(socket: &Path) -> String {
    socket.file_stem().map_or_else(String::new, |stem| stem.to_string_lossy().into_owned())
}

fn start_up(layer: &Layer) -> Result<StartUp, ConfigError> {
    let joins = layer.join.clone().unwrap_or_default();
    match (layer.init.unwrap_or(false), joins.is_empty()) {
        (true, false) => Err(ConfigError::InitAndJoin),
        (true, true) => Ok(StartUp::Init),
        // Without `join`, the address comes from an invitation or from the Docker Engine's Swarm.
        (false, true) => Ok(match layer.token_file.clone() {
            Some(token_file) => StartUp::Join { seeds: Vec::new(), token_file },
            None => StartUp::Wait,
        }),
        (false, false) => {
            let seeds = joins
                .iter()
                .map(|seed| seed.parse().map_err(ConfigError::Seed))
                .collect::<Result<Vec<Seed>, _>>()?;
            let token_file = layer.token_file.clone().ok_or(ConfigError::JoinWithoutToken)?;
            Ok(StartUp::Join { seeds, token_file })
        }
    }
}

fn check_socket_paths(
    docker: Option<&Docker>,
    control: &Path,
    metrics: Option<&MetricsAt>,
) -> Result<(), ConfigError> {
    let metrics_socket = match metrics {
        Some(MetricsAt::Socket(path)) => Some(path.as_path()),
        Some(MetricsAt::Address(_)) | None => None,
    };
    for path in
        docker.iter().map(|docker| docker.socket.as_path()).chain([control]).chain(metrics_socket)
    {
        if path.as_os_str().len() > SOCKET_PATH_MAX {
            let path = path.to_owned();
            return Err(ConfigError::SocketPath { path, max: SOCKET_PATH_MAX });
        }
    }
    Ok(())
}

/// Returns the ports of gossip, VXLAN and WireGuard.
fn checked_ports(layer: &Layer) -> Result<(u16, u16, Option<u16>), ConfigError> {
    let port = checked_port("port", layer.port.unwrap_or(DEFAULT_PORT))?;
    let vxlan_port = checked_port("vxlan_port", layer.vxlan_port.unwrap_or(4789))?;
    let wireguard_port = layer.wireguard_port.map(|port| checked_port("wireguard_port", port));
    let wireguard_port = wireguard_port.transpose()?;
    let mut ports = vec![("port", port), ("vxlan_port", vxlan_port)];
    ports.extend(wireguard_port.map(|port| ("wireguard_port", port)));
    for (index, (key, port)) in ports.iter().enumerate() {
        if let Some((other, _)) = ports[index + 1..].iter().find(|(_, other)| other == port) {
            return Err(ConfigError::SamePorts(key, other, *port));
        }
    }
    Ok((port, vxlan_port, wireguard_port))
}

/// Returns the advertised address and the local address.
fn checked_addresses(layer: &Layer, host: &dyn Host) -> Result<(IpAddr, IpAddr), ConfigError> {
    let resolve = |setting: &Option<HostAddress>| {
        setting.as_ref().map(|setting| setting.resolve(host)).transpose()
    };
    let (advertise, local) = (resolve(&layer.advertise)?, resolve(&layer.local_address)?);
    let advertise = match advertise {
        Some(address) => checked_advertise(address)?,
        None => host.default_address()?,
    };
    let local = checked_advertise(local.unwrap_or(advertise))?;
    if local.is_ipv4() != advertise.is_ipv4() {
        return Err(ConfigError::Families { advertise, local });
    }
    Ok((advertise, local))
}

const fn checked_port(key: &'static str, port: u16) -> Result<u16, ConfigError> {
    match port {
        0 => Err(ConfigError::ZeroPort(key)),
        port => Ok(port),
    }
}

/// Returns whether a node may have this name.
pub fn is_node_name(name: &str) -> bool {
    (1..=NAME_MAX).contains(&name.len())
        && name.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"._-".contains(&byte))
}

fn checked_name(name: String) -> Result<String, ConfigError> {
    if is_node_name(&name) { Ok(name) } else { Err(ConfigError::Name { name, max: NAME_MAX }) }
}

fn checked_advertise(address: IpAddr) -> Result<IpAddr, ConfigError> {
    let is_link_local = match address {
        IpAddr::V4(address) => address.is_link_local() || address.is_broadcast(),
        IpAddr::V6(address) => address.is_unicast_link_local(),
    };
    if address.is_unspecified() || address.is_multicast() || is_link_local {
        return Err(ConfigError::Advertise(address));
    }
    Ok(address)
}

/// The directories to search for plugins. The defaults are Docker's.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Directories {
    /// Directory of sockets: `NAME.sock` or `NAME/NAME.sock`.
    pub sockets: PathBuf,
    /// Directories of spec files: `NAME.spec`, which holds an address, or `NAME.json`.
    pub files: Vec<PathBuf>,
}

impl Default for Directories {
    fn default() -> Self {
        Self {
            sockets: "/run/docker/plugins".into(),
            files: vec!["/etc/docker/plugins".into(), "/usr/lib/docker/plugins".into()],
        }
    }
}

impl std::fmt::Display for Directories {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "`{}`", self.sockets.display())?;
        self.files.iter().try_for_each(|directory| write!(f, ", `{}`", directory.display()))
    }
}

#[cfg(test)]
mod tests;
