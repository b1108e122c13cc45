//! One source of settings: the flags, the environment, or the file. Every key may be absent.

use std::ffi::OsString;
use std::net::{IpAddr, SocketAddr};
use std::path::{Path, PathBuf};
use std::str::FromStr;

use ipnetwork::{Ipv4Network, Ipv6Network};
use serde::Serialize;
use weft_api::driver::Scope;

use super::file;
use super::raw_value::{
    RawValue, addresses, between, duration_between, endpoints, format, host_address, list,
    listen_address, network, parse, path, paths, scope, seconds, switch,
};
use crate::config::{ConfigError, Host, LogFormat, MetricsAt};
use crate::text::{address, bare, names_interface, nearest};

/// Generates [`Layer`], and the code that merges and parses it, from one list of configuration
/// keys, so that they stay consistent.
macro_rules! layer {
    (
        $(#[$about:meta])* $name:ident;
        $($(#[$doc:meta])* $key:ident: $type:ty = $read:expr, $expected:literal;)*
    ) => {
        $(#[$about])*
        #[derive(Debug, Clone, PartialEq, Eq, Default, Serialize)]
        pub struct $name {
            $($(#[$doc])* pub $key: Option<$type>,)*
        }

        impl $name {
            /// Every key, in the order of the example file.
            pub const KEYS: &[&str] = &[$(stringify!($key)),*];

            /// Merges the settings of two sources. Keys that are set in `self` override those in
            /// `lower`.
            #[must_use]
            pub fn over(self, lower: Self) -> Self {
                Self { $($key: self.$key.or(lower.$key),)* }
            }

            /// Returns whether this source of settings has a value for `key`.
            pub(super) fn has(&self, key: &str) -> bool {
                match key {
                    $(stringify!($key) => self.$key.is_some(),)*
                    _ => false,
                }
            }

            /// Sets one of [`Self::KEYS`]. The error holds the invalid value and a description of
            /// the valid ones.
            pub(super) fn set(
                &mut self,
                key: &str,
                given: &RawValue,
            ) -> Result<(), (String, String)> {
                $(if key == stringify!($key) {
                    self.$key = Some($read(given).map_err(|better| {
                        let expected = $expected.to_owned();
                        let expected = match better {
                            Some(reason) => format!("{expected}: {reason}"),
                            None => expected,
                        };
                        (given.to_string(), expected)
                    })?);
                })*
                Ok(())
            }
        }
    };
}

layer! {
    /// One source of settings. The keys are those of `weft.toml`. A key's environment variable
    /// is `WEFT_` followed by the key in upper case.
    Layer;
    /// Directory for persistent state.
    data_dir: PathBuf = path, "a path";
    /// Directory for sockets and pinned namespaces.
    run_dir: PathBuf = path, "a path";
    /// The control socket.
    socket: PathBuf = path, "a path";
    /// The node's name.
    name: String = parse, "a name";
    /// The underlay address at which peers reach this node.
    advertise: HostAddress = host_address, "an IP address or an interface name";
    /// This host's own address, if NAT translates the advertised address.
    local_address: HostAddress = host_address, "an IP address or an interface name";
    /// Gossip port.
    port: u16 = parse, "a port";
    /// VXLAN port.
    vxlan_port: u16 = parse, "a port";
    /// WireGuard's port.
    wireguard_port: u16 = parse, "a port";
    /// Whether a cluster that this node creates is encrypted. `true` also applies to networks.
    encrypted: bool = switch, "true or false";
    /// Enable the eBPF fast path.
    shortcut: bool = switch, "true or false";
    /// Where Prometheus metrics are served.
    metrics: MetricsAt = parse,
        "an address with a port, such as 127.0.0.1:9464, or the path of a socket";
    /// The log format.
    log_format: LogFormat = format, "text or json";
    /// The log filter.
    log: String = parse, "a filter such as info or weft_agent=debug";
    /// Create a cluster at startup.
    init: bool = switch, "true or false";
    /// Join a cluster at startup through one of these nodes.
    join: Vec<String> = list, "addresses separated by commas";
    /// The file that holds the join token.
    token_file: PathBuf = path, "a path";
    /// Directories to search for third-party Docker plugins. The first holds plugin sockets, and
    /// the others hold `.spec` and `.json` files.
    plugin_dirs: Vec<PathBuf> = paths, "absolute paths separated by commas";
    /// The socket of the Docker plugin.
    docker_socket: PathBuf = path, "a path";
    /// The Docker Engine's API socket.
    docker_engine: PathBuf = path, "a path";
    /// The scope, local or global, of the networks that the Docker Engine creates.
    docker_scope: Scope = scope, "local or global";
    /// The name under which the Docker Engine knows Weft's plugin.
    docker_name: String = parse, "a name such as weft or weft:latest";
    /// How long a pool or address that the Docker Engine allocated stays reserved while nothing
    /// uses it, in seconds.
    docker_unused_seconds: u64 = seconds, "a number of seconds, or a duration such as 5m";
    /// The address at which the resolver serves container names to the host's processes.
    names_listen: SocketAddr = listen_address, "an address with a port, such as 127.0.0.1:5354";
    /// Upstream DNS servers for containers that do not have Docker's embedded DNS server.
    name_servers: Vec<IpAddr> = addresses, "IP addresses separated by commas";
    /// Pool of the default IPv4 subnets.
    default4: Ipv4Network = network, "an IPv4 network such as 10.64.0.0/12";
    /// Prefix length of each default IPv4 subnet.
    default4_prefix: u8 = parse, "a prefix length";
    /// Pool of the default IPv6 subnets.
    default6: Ipv6Network = network, "an IPv6 network such as fd00:1234:5678::/48";
    /// Prefix length of each default IPv6 subnet.
    default6_prefix: u8 = parse, "a prefix length";
    /// First VNI.
    vni_first: u32 = parse, "a VNI";
    /// Last VNI.
    vni_last: u32 = parse, "a VNI";
    /// How long a released IP address waits before it is allocated again, in seconds.
    rest_seconds: u64 = seconds, "a number of seconds, or a duration such as 5m";
    /// Open TCP connections in each connection table.
    max_connections: u32 = between::<12_288, 786_432>, "a number from 12288 to 786432";
    /// Other flows in each program.
    max_flows: u32 = between::<2048, 524_288>, "a number from 2048 to 524288";
    /// Backends of all services.
    max_backends: u32 = between::<4096, 1_048_576>, "a number from 4096 to 1048576";
    /// Whether image labels and host names count like the operator's labels and names.
    trust_image_labels: bool = switch, "true or false";
    /// How long this node may be unreachable before the cluster removes it, in seconds.
    forget_after_seconds: u32 = duration_between::<1000, 10, { u32::MAX }>,
        "a number of seconds from 10 to 4294967295, or a duration such as 15m";
    /// Accept VXLAN packets for Weft's networks only from members.
    vxlan_members_only: bool = switch, "true or false";
    /// Opt out of encryption, unless `encrypted` asks for it.
    accept_plaintext: bool = switch, "true or false";
    /// The minimum time between a health check's connections to an invisible listener.
    health_connect_interval_ms: u32 = duration_between::<1, 500, 3_600_000>,
        "a number of milliseconds from 500 to 3600000, or a duration such as 5s";
    /// Count the outcomes of containers' connections and DNS queries.
    observe_connections: bool = switch, "true or false";
    /// Do not report the firewall rules that block doctor's probes.
    accept_firewall_blocks: bool = switch, "true or false";
    /// Join as a mesh node, or become one.
    mesh: bool = switch, "true or false";
    /// Further addresses and DNS names at which mesh nodes reach this host.
    endpoints: Vec<String> = endpoints, "addresses or names separated by commas";
    /// Forward packets between mesh pairs that have no direct path.
    relay: bool = switch, "true or false";
}

/// A setting that selects one of this host's addresses.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
#[serde(untagged)]
pub enum HostAddress {
    /// The address itself.
    Ip(IpAddr),
    /// An interface's name. It is resolved late, because the interface may get its address only
    /// after the agent has started.
    Interface(String),
}

impl HostAddress {
    /// Returns the address, unless the setting names an interface.
    pub const fn ip(&self) -> Option<IpAddr> {
        match self {
            Self::Ip(address) => Some(*address),
            Self::Interface(_) => None,
        }
    }

    pub(super) fn resolve(&self, host: &dyn Host) -> Result<IpAddr, ConfigError> {
        match self {
            Self::Ip(address) => Ok(*address),
            Self::Interface(name) => host.interface_address(name),
        }
    }
}

impl FromStr for HostAddress {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        if names_interface(text) {
            return Ok(Self::Interface(text.to_owned()));
        }
        address(text).map(Self::Ip)
    }
}

/// Alternative names of configuration keys, as (alias, key).
const ALIASES: [(&str, &str); 1] = [("fast_path", "shortcut")];

/// Lists every accepted key name, including aliases, each with the configuration key that it sets.
pub(super) fn names() -> impl Iterator<Item = (&'static str, &'static str)> + Clone {
    Layer::KEYS.iter().map(|key| (*key, *key)).chain(ALIASES)
}

impl Layer {
    /// Reads the text of a configuration file.
    ///
    /// # Errors
    /// [`ConfigError::File`] with the line of the first unknown key, wrong type or wrong syntax.
    pub fn from_toml(path: &Path, text: &str) -> Result<Self, ConfigError> {
        Ok(file::read(path, text)?.layer)
    }

    /// Reads the environment. An empty variable counts as unset. Surrounding quotes are stripped,
    /// because some parsers of environment files leave them in place.
    ///
    /// # Errors
    /// [`ConfigError::Env`] for the first invalid variable.
    pub fn from_env(env: impl Fn(&str) -> Option<OsString>) -> Result<Self, ConfigError> {
        let mut layer = Self::default();
        for (name, key) in names() {
            let variable = format!("WEFT_{}", name.to_uppercase());
            let Some(value) = env(&variable) else { continue };
            let Some(text) = value.to_str() else {
                let value = value.to_string_lossy().into_owned();
                return Err(ConfigError::Env { variable, value, expected: "in UTF-8".to_owned() });
            };
            let text = bare(text);
            if !text.is_empty() {
                if layer.has(key) {
                    let expected = format!("unset, because WEFT_{} is set", key.to_uppercase());
                    return Err(ConfigError::Env { variable, value: text.to_owned(), expected });
                }
                let set = layer.set(key, &RawValue::Text(text.to_owned()));
                set.map_err(|(value, expected)| ConfigError::Env { variable, value, expected })?;
            }
        }
        Ok(layer)
    }

    /// Finds environment variables that look like misspelled Weft settings, and returns each with
    /// the correct name. Ignores `WEFT_PORT_*`, which Kubernetes sets for a service called `weft`.
    pub fn mistyped(variables: impl Iterator<Item = String>) -> Vec<(String, String)> {
        let meant = |variable: &String| {
            let key = variable.strip_prefix("WEFT_")?.to_lowercase();
            let is_other =
                names().any(|(name, _)| name == key) || key == "config" || key.starts_with("port_");
            let meant = nearest(&key, names().map(|(name, _)| name)).filter(|_| !is_other)?;
            Some(format!("WEFT_{}", meant.to_uppercase()))
        };
        variables
            .filter_map(|variable| {
                let meant = meant(&variable)?;
                Some((variable, meant))
            })
            .collect()
    }
}
